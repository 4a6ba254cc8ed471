"""The base of zmesh's picklers for code. cloudpickle is slow to import, so this module is imported only when needed."""

import annotationlib
import types
from collections import ChainMap
from typing import Any, ClassVar

import cloudpickle

from zmesh._base import type_hints

_own, *_others = cloudpickle.Pickler.dispatch_table.maps


class CloudPickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Also pickles type aliases, type parameters, and annotations with names that only type checkers import."""

    dispatch_table: ClassVar[Any] = ChainMap(_own | type_hints.reducers(), *_others)

    def _dynamic_function_reduce(self, function: types.FunctionType) -> Any:
        try:
            _ = function.__annotations__
        except Exception:
            function = _evaluated_copy(function)
        return super()._dynamic_function_reduce(function)


def annotations_of(function: types.FunctionType) -> dict[str, Any]:
    """Return a function's annotations, with forward references or text for those that cannot be evaluated."""
    try:
        return annotationlib.get_annotations(function, format=annotationlib.Format.FORWARDREF)
    except Exception:
        return annotationlib.get_annotations(function, format=annotationlib.Format.STRING)


def _evaluated_copy(function: types.FunctionType) -> types.FunctionType:
    """Return a copy of a function whose `__annotations__` can be read without an error."""
    twin = types.FunctionType(function.__code__, function.__globals__, closure=function.__closure__)
    for name in ("__name__", "__qualname__", "__module__", "__doc__", "__defaults__", "__kwdefaults__", "__dict__"):
        setattr(twin, name, getattr(function, name))
    twin.__annotations__ = annotations_of(function)
    return twin

"""Finds the objects, such as sentinels, that a stored instance shares with the variables of its class.

A class update is a separate pickle, so it would give the class another copy of such an object than the instance has.
"""

import contextlib
import enum
import io
import pickle
import types
from collections.abc import Mapping
from typing import Any

from zmesh._runtime.values.state import THREAD


def shared_names(value: Any, attributes: Mapping[str, Any]) -> list[str]:
    """Return the class attributes, and globals of methods, that `value` contains and that compare by identity."""
    variables = dict(attributes)
    for attribute in attributes.values():
        if isinstance(attribute, types.FunctionType) and attribute.__module__ == "__main__":
            variables |= attribute.__globals__
    candidates = {name: one for name, one in variables.items() if not name.startswith("__") and _has_identity(one)}
    if not candidates:
        return []
    pickler = _DataPickler(io.BytesIO(), 5, buffer_callback=lambda buffer: False)
    THREAD.ref_lists.append([])
    try:
        with contextlib.suppress(Exception):
            pickler.dump(value)
    finally:
        THREAD.ref_lists.pop()
    contained = pickler.memo.copy()
    return [name for name, one in candidates.items() if id(one) in contained]


def _has_identity(value: Any) -> bool:
    cls: Any = type(value)
    is_of_script = cls.__module__ == "__main__" and not isinstance(value, type | enum.Enum)
    return cls is object or (is_of_script and cls.__eq__ is object.__eq__)


class _DataPickler(pickle.Pickler):
    """Visits a value, but not the classes and functions in it."""

    def reducer_override(self, value: Any) -> Any:
        return (int, ()) if isinstance(value, type | types.FunctionType) and value is not int else NotImplemented

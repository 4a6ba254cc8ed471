"""Finds the objects, such as registry entries, that a stored instance shares with the variables of its class.

A class update is a separate pickle, so it would give the class another copy of such an object than the instance has.
"""

import contextlib
import enum
import math
import pickle
import types
from collections.abc import Mapping
from typing import Any

from zmesh._base.pickling import LimitedFile
from zmesh._runtime.values import reducers
from zmesh._runtime.values.state import PROCESS, THREAD


def shared_names(value: Any, cls: type[Any], attributes: Mapping[type[Any], Mapping[str, Any]]) -> list[str]:
    """Return the class attributes, and globals of methods, that `value` contains and that compare by identity.

    Closures of methods, and the items of built-in containers such as registries, are included too.

    Args:
        attributes: The stored attributes of the class and its bases.
    """
    variables = {name: one for base in reversed(cls.__mro__) for name, one in attributes.get(base, {}).items()}
    functions = [one.fget if type(one) is property else one for one in variables.values()]
    of_script = [one for one in functions if type(one) is types.FunctionType and one.__module__ == "__main__"]
    for namespace in {id(function.__globals__): function.__globals__ for function in of_script}.values():
        variables |= namespace
    for function in of_script:
        cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
        variables |= {name: cell.cell_contents for name, cell in cells if cell != types.CellType()}
    candidates = {name: _candidates(one) for name, one in variables.items() if not name.startswith("__")}
    if not any(candidates.values()):
        return []
    contained = ids_in(value) - PROCESS.sentinel_keys.keys()  # those are never copied
    return [name for name, objects in candidates.items() if not contained.isdisjoint(map(id, objects))]


def ids_in(value: Any, bytes_max: float = math.inf) -> set[int]:
    """Return the id() of each object in a value, apart from numbers and the contents of classes and functions.

    The search stops when the value's pickle exceeds `bytes_max`.
    """
    pickler = _DataPickler(LimitedFile(bytes_max), 5, buffer_callback=lambda buffer: False)
    pickler.dispatch_table = reducers.table()
    THREAD.ref_lists.append([])
    try:
        with contextlib.suppress(Exception):
            pickler.dump(value)
    finally:
        THREAD.ref_lists.pop()
    return set(pickler.memo.copy())


def _candidates(variable: Any) -> list[Any]:
    if type(variable) not in (list, tuple, set, frozenset, dict):
        return [variable] if _has_identity(type(variable)) else []
    items = [*variable, *variable.values()] if type(variable) is dict else variable
    kinds = set(filter(_has_identity, set(map(type, items))))
    return [item for item in items if type(item) in kinds] if kinds else []


def _has_identity(cls: Any) -> bool:
    is_of_script = cls.__module__ == "__main__" and not issubclass(cls, type | enum.Enum)
    return cls is object or (is_of_script and cls.__eq__ is object.__eq__)


class _DataPickler(pickle.Pickler):
    """Visits a value, but not the classes and functions in it."""

    def reducer_override(self, value: Any) -> Any:
        return (int, ()) if isinstance(value, type | types.FunctionType) and value is not int else NotImplemented

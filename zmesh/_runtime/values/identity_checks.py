"""Warns when a value contains an object that the script's code compares with `is`, such as `NIL = Node()`.

The value and the code are separate pickles, so a worker has two copies of the object, and the comparison is false.
"""

import functools
import sys
import types
from typing import Any

from zmesh._base.log import warn
from zmesh._base.pickling import dispatch_table
from zmesh._runtime.values.code_names import identity_operands
from zmesh._runtime.values.reducers import is_singleton
from zmesh._runtime.values.state import PROCESS
from zmesh._runtime.values.versions import objects_in


def record(function: types.FunctionType) -> None:
    """Record the variables that a function compares by identity, if workers get copies of them."""
    if function.__globals__ is not vars(sys.modules["__main__"]):
        return
    for first, *rest in identity_operands(function.__code__):
        name = ".".join([function.__qualname__.rpartition(".")[0] if first in ("self", "cls") else first, *rest])
        if name not in PROCESS.compared_names and name not in PROCESS.reported_names and _is_copied(_look_up(name)):
            PROCESS.compared_names[name] = function.__qualname__


def check(value: Any) -> None:
    """Warn once about each recorded variable that a value contains. Thread-safe; runs user code."""
    contained = objects_in(value)
    for name in list(PROCESS.compared_names):
        variable = _look_up(name)
        if id(variable) in contained and _is_copied(variable) and (function := PROCESS.compared_names.pop(name, "")):
            PROCESS.reported_names.add(name)
            warn(
                "program.identity",
                f"`is {name}` in {function} may be false in workers, because each argument and result has its own copy "
                "of that object. Compare by value, or use None, an enum member or object()",
            )


def _look_up(name: str) -> Any:
    """Return the value of a dotted name in the script, or None. Only modules and classes are searched."""
    return functools.reduce(_attribute, name.split("."), sys.modules["__main__"])


def _attribute(owner: Any, name: str) -> Any:
    if issubclass(type(owner), type):
        return next((vars(base)[name] for base in owner.__mro__ if name in vars(base)), None)
    return vars(owner).get(name) if type(owner) is types.ModuleType else None


def _is_copied(value: Any) -> bool:
    """Return whether unpickling certainly creates another object. A class with its own hooks may be a singleton."""
    cls: Any = type(value)
    if cls is types.FunctionType:
        return "<" in value.__qualname__
    if cls in (str, bytes):
        return len(value) > 1  # Python caches the shortest ones
    if cls is object or hasattr(cls, "__get__") or is_singleton(value) or cls in dispatch_table():
        return False  # a descriptor, such as that of `self.__class__`, is not the value itself
    has_hooks = any(
        getattr(cls, hook) is not getattr(object, hook) for hook in ("__new__", "__reduce__", "__reduce_ex__")
    )
    return not has_hooks or cls in (tuple, list, dict, set, frozenset)

"""Manages a worker's `__main__` module, which holds the script's functions and classes that tasks have sent.

Workers do not import the script. Its functions and classes arrive by value (by_value.py), and are defined here under
their names. Libraries that look up definitions by name, such as pickle, joblib and multiprocessing, therefore work in
tasks as they do in the script.
"""

import types
from collections.abc import Callable
from typing import Any

PLAIN = (bool, int, float, complex, str, bytes, type(None))  # equal values of these types are interchangeable


class _Main:
    """Holds the module that replaces `__main__` in a worker. A driver keeps its own, and has None."""

    module: types.ModuleType | None = None


MAIN = _Main()


def define(name: str, definition: Any) -> None:
    """Define a function or class in `__main__`, in place of an older one with the same name. Thread-safe.

    Args:
        name: qualified name. If the outer class of "Outer.Inner" is missing, a namespace takes its place.
    """
    namespace: Any = MAIN.module
    if namespace is None:
        return
    *outer, last = name.split(".")
    for part in outer:
        if not hasattr(namespace, part):
            setattr(namespace, part, types.SimpleNamespace())
        namespace = getattr(namespace, part)
    if getattr(namespace, last, None) is not definition:
        setattr(namespace, last, definition)


def is_worker() -> bool:
    """Return whether this process has the `__main__` of a worker, and not that of a driver."""
    return MAIN.module is not None


def is_defined(name: str, definition: Any) -> bool:
    """Return whether a function or class is bound to `name` in a worker's `__main__`."""
    return name in names() and names()[name] is definition


def names() -> dict[str, Any]:
    """Return the contents of `__main__` in a worker, or an empty dict in a driver."""
    return {} if MAIN.module is None else vars(MAIN.module)


def adopt(definition: Any, define: Callable[[str, Any], None]) -> None:
    """Bind the undecorated function or class of a task or actor to its name in the worker's `__main__`."""
    name = getattr(definition, "__qualname__", None)
    if MAIN.module is None or not name or getattr(definition, "__module__", None) != "__main__":
        return
    if "<locals>" not in name:
        define(name, definition)
    for member in (definition, *vars(definition).values()):
        if type(member) is types.FunctionType and "__file__" in member.__globals__:
            # `inspect` needs `__main__.__file__` to find the source code of classes.
            MAIN.module.__file__ = member.__globals__["__file__"]

"""Detects changes of the working directory, the umask, modules and loggers, by wrapping functions.

Reading each of these at every submission would cost more than a tenth of an empty task's CPU time: the directory an
eighth, the specs of 20 modules a sixth, and the umask a whole task. The directory's path is not enough, since a program
may replace the directory and enter it again. An audit hook would be slower too, since it is called for many unrelated
events. working_directory.py notices what C code does.
"""

import functools
import importlib
import os
import sys
import types
from collections.abc import Callable, Iterable
from typing import Any

from zmesh._runtime.program import notebook, working_directory

IN_DRIVER = ((os, "chdir"), (os, "fchdir"), (os, "umask"), (importlib, "reload"))
# A worker must learn that a task has changed its environment. Assignments to `os.environ` call these two.
IN_WORKER = (*IN_DRIVER, (os, "putenv"), (os, "unsetenv"))
_LOGGER_METHODS = ("addHandler", "setLevel")

_replaced: list[tuple[dict[str, Any], str, Any]] = []  # (namespace, name, original)


def wrap(functions: Iterable[tuple[types.ModuleType, str]], importers: Iterable[types.ModuleType] = ()) -> None:
    """Make each of the functions expire the current cell, until `restore` is called.

    Args:
        importers: modules that, like `__main__`, may have run `from os import chdir` already.
    """
    if _replaced:
        return
    namespaces = [vars(module) for module in (sys.modules["__main__"], *importers)]
    for module, name in functions:
        original = getattr(module, name)
        wrapper = _wrapper_of(original, module.__name__)
        if original in os.supports_fd:
            os.supports_fd.add(wrapper)
        for namespace in (vars(module), *namespaces):
            if namespace.get(name) is original:
                namespace[name] = wrapper
                _replaced.append((namespace, name, original))


def wrap_loggers() -> None:
    """Like `wrap`, for the methods that configure a logger. Without `logging`, there is none yet."""
    if "logging" not in sys.modules:
        return
    cls = sys.modules["logging"].Logger
    for name in _LOGGER_METHODS:
        if not hasattr(original := vars(cls)[name], "_zmesh_original"):
            setattr(cls, name, _wrapper_of(original, "logging"))


def restore() -> None:
    """Undo `wrap`, except for functions that other code has replaced since."""
    working_directory.stop()
    cls = getattr(sys.modules.get("logging"), "Logger", None)
    for name in _LOGGER_METHODS:
        if method := getattr(getattr(cls, name, None), "_zmesh_original", None):
            setattr(cls, name, method)
    while _replaced:
        namespace, name, original = _replaced.pop()
        if getattr(wrapper := namespace.get(name), "_zmesh_original", None) is original:
            namespace[name] = original
            os.supports_fd.discard(wrapper)


# Reuse the wrappers, so that a wrapper imported during one session can still be pickled by name in later sessions.
@functools.cache
def _wrapper_of(original: Callable[..., Any], module: str) -> Callable[..., Any]:
    @functools.wraps(original)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        if is_chdir := original.__name__.endswith("chdir"):
            working_directory.end_burst()
        result = original(*args, **kwargs)
        if is_chdir:
            working_directory.accept()
        notebook.invalidate()
        return result

    wrapper.__module__ = module  # so that pickle finds it by name
    vars(wrapper)["_zmesh_original"] = original
    return wrapper

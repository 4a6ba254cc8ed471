"""Creates a worker's `__main__`, in a form that multiprocessing passes on to the processes that it spawns."""

import builtins
import contextlib
import importlib.machinery
import pickle
import sys
import types
from typing import Any

from zmesh._runtime.values import by_value, main_module


def install_main() -> None:
    """Give this process an empty `__main__`, which `main_module.define` fills."""
    main = types.ModuleType("__main__")
    main.__spec__ = _Spec("__main__", None)
    main_module.MAIN.module = sys.modules["__main__"] = main


class _Spec(importlib.machinery.ModuleSpec):
    """Makes multiprocessing send the contents of `__main__` to spawned processes, instead of running the script."""

    @property
    def name(self) -> str:
        return _Name("__main__")

    @name.setter
    def name(self, name: str) -> None:
        pass


class _Name(str):
    """A module name that populates a spawned process's `__main__` as a side effect of being unpickled.

    Source: get_preparation_data and _fixup_main_from_name in CPython's Lib/multiprocessing/spawn.py
    """

    __slots__ = ()

    def __reduce__(self) -> tuple[Any, ...]:
        # multiprocessing unpickles the name before it sets the child's `sys.path`, so set the path before importing.
        boot = "__import__('sys').path.__setitem__(slice(None), path) or __import__(us, fromlist='x').receive(names)"
        return builtins.eval, (boot, {"path": list(sys.path), "us": __name__, "names": _packed_names()})


def _packed_names() -> bytes:
    """Pickle the contents of `__main__`, skipping unpicklable items such as functions that capture ObjectRefs."""
    defined = {name: definition for name, definition in main_module.names().items() if name[:2] != "__"}
    try:
        return by_value.dumps(defined)
    except Exception:
        picklable = {}
        for name, definition in defined.items():
            with contextlib.suppress(Exception):
                by_value.dumps(definition)
                picklable[name] = definition
        return by_value.dumps(picklable)


def receive(packed: bytes) -> str:
    """Populate `__main__` in a process that multiprocessing has spawned from a worker, and return "__main__"."""
    install_main()
    for name, definition in pickle.loads(packed).items():
        main_module.define(name, definition)
    return "__main__"

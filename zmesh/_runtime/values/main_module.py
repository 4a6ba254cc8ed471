"""The module `__main__` of a worker: it has the functions and classes of the script that arrived with tasks.

Workers do not import the script. Its functions and classes arrive by value (by_value.py), and are defined here under
their names. So code that looks them up by name works in tasks as in the script: pickle, joblib and multiprocessing.
"""

import builtins
import contextlib
import importlib
import importlib.machinery
import pickle
import sys
import types
from collections.abc import Callable
from typing import Any

PLAIN = (bool, int, float, complex, str, bytes, type(None))  # types of which two are alike if they are equal

_main: types.ModuleType | None = None  # None in a program, which has its own __main__
_known: dict[str, dict[str, Any]] = {}  # {module: {global: value}} as the program was last known to have them


def install() -> None:
    """Give this process an empty `__main__`, which `define` fills."""
    global _main
    _main = types.ModuleType("__main__")
    _main.__spec__ = _Spec("__main__", None)
    sys.modules["__main__"] = _main


def define(name: str, thing: Any) -> None:
    """Define a function or class in `__main__`, in place of an older one with the same name. Any thread.

    Args:
        name: qualified name. If the outer class of "Outer.Inner" is missing, a namespace takes its place.
    """
    space: Any = _main
    if space is None:
        return
    *outer, last = name.split(".")
    for one in outer:
        if not hasattr(space, one):
            setattr(space, one, types.SimpleNamespace())
        space = getattr(space, one)
    if getattr(space, last, None) is not thing:
        setattr(space, last, thing)


def is_worker() -> bool:
    """Return whether this process has the `__main__` of a worker, and not that of a program."""
    return _main is not None


def is_defined(name: str, thing: Any) -> bool:
    """Return whether a function or class has this name in the `__main__` of a worker."""
    return name in names() and names()[name] is thing


def names() -> dict[str, Any]:
    """Return the contents of `__main__` in a worker; nothing in a program."""
    return {} if _main is None else vars(_main)


def adopt(thing: Any, define: Callable[[str, Any], None]) -> None:
    """Define a remote function or actor class, although in the program its name refers to the wrapper."""
    name = getattr(thing, "__qualname__", None)
    if _main is None or not name or getattr(thing, "__module__", None) != "__main__":
        return
    if "<locals>" not in name:
        define(name, thing)
    for one in (thing, *vars(thing).values()):
        if type(one) is types.FunctionType and "__file__" in one.__globals__:
            _main.__file__ = one.__globals__["__file__"]  # inspect finds the source of classes with it


def settle(module: str, settings: dict[str, Any]) -> None:
    """Import a module, and if this is a worker, set there what the program has set since it imported it. Any thread.

    Args:
        settings: {global: value, which is PLAIN} in the program. What is there as it was is left alone: the code of the
            module may have changed it here, as if it had opened a connection.
    """
    is_new = module not in sys.modules
    space = vars(importlib.import_module(module))
    if _main is None:
        return
    known = _known.setdefault(module, {})
    if is_new:
        known |= {name: value for name, value in space.items() if type(value) in PLAIN}
    for name, value in settings.items():
        before = known.setdefault(name, space.get(name))
        if type(before) is not type(value) or before != value:
            known[name] = space[name] = value


class _Spec(importlib.machinery.ModuleSpec):
    """Makes multiprocessing send the contents of `__main__` to spawned processes, instead of running the script."""

    @property
    def name(self) -> str:
        return _Name("__main__")

    @name.setter
    def name(self, name: str) -> None:
        pass


class _Name(str):
    """The name that multiprocessing pickles for a spawned process. Unpickling it fills `__main__` there.

    Source: get_preparation_data and _fixup_main_from_name in CPython's Lib/multiprocessing/spawn.py
    """

    __slots__ = ()

    def __reduce__(self) -> tuple[Any, ...]:
        # The new process unpickles this before it has the import path, so this sets the path first.
        boot = "__import__('sys').path.__setitem__(slice(None), path) or __import__(us, fromlist='x').receive(names)"
        return builtins.eval, (boot, {"path": list(sys.path), "us": __name__, "names": _packed_names()})


def _packed_names() -> bytes:
    """Return the pickled contents of `__main__`, without what cannot be pickled, e.g. functions that refer to refs."""
    from zmesh._runtime.values import by_value

    defined = {name: thing for name, thing in names().items() if name[:2] != "__"}
    try:
        return by_value.dumps(defined)
    except Exception:
        kept = {}
        for name, thing in defined.items():
            with contextlib.suppress(Exception):
                by_value.dumps(thing)
                kept[name] = thing
        return by_value.dumps(kept)


def receive(packed: bytes) -> str:
    """Fill `__main__` in a process that multiprocessing has spawned from a worker. Return its name."""
    install()
    for name, thing in pickle.loads(packed).items():
        define(name, thing)
    return "__main__"

"""Handles module-level functions and classes whose name is bound to a wrapper, such as that of `@zmesh.remote`.

pickle looks for them under their name and finds another thing, so they would travel by value, each with a copy of the
module's globals of its own. So the reader imports the module, and unwraps what it finds: all that run in one process
then share the globals, as in the program. What the program has set in these since, if it is plain, goes with them.

Source: `__wrapped__`, https://docs.python.org/3/library/functools.html#functools.update_wrapper
"""

import contextlib
import operator
import os
import sys
import types
from typing import Any

from zmesh._runtime.program import ray_mode
from zmesh._runtime.values import definitions, main_module
from zmesh._runtime.values.change_detection import Excerpt

_WRAPPERS_MAX = 32

_INSTALLED = tuple(os.path.join(path, "") for path in {sys.prefix, sys.base_prefix, sys.exec_prefix})

_count = 0  # of sys.modules, when they were looked at last
_can_be_found = {"__main__": True}  # {module: whether an import finds it}
_unimportable: tuple[bytes, ...] = ()
_extensions: dict[str, str] = {}  # {extension module that no import finds: its file}


def reduce_wrapped(thing: Any, excerpt: Excerpt | None) -> tuple[Any, ...] | None:
    """Return how to pickle a function or class that its module's name stands for a wrapper of; None for others.

    `excerpt` is told what goes with it.
    """
    module = sys.modules.get(thing.__module__)
    if module is None or thing.__module__ == "__main__":
        return None
    if ray_mode.has_semantics() and thing.__module__.partition(".")[0] != "zmesh":
        return None  # Ray sends these by value, with the current values of all the globals that they use
    try:
        found = operator.attrgetter(thing.__qualname__)(module)
    except AttributeError:
        return None
    for depth in range(_WRAPPERS_MAX):
        if found is thing:
            if not depth or thing.__module__.encode() in unimportable():
                return None
            settings = _settings(thing, vars(module))
            if excerpt is not None:
                excerpt.add_globals(vars(module), settings)
            return _unwrap, (thing.__module__, thing.__qualname__, depth, settings)
        found = getattr(found, "__wrapped__", None)
    return None


def unimportable() -> tuple[bytes, ...]:
    """Return the modules, as pickles name them, that no reader could import: made by code, or loaded from a path.

    So are the tests that `pytest --import-mode=importlib` loads. They travel by value. Costs 50 ns, and more if modules
    have come since. Any thread.
    """
    global _count, _unimportable
    if len(sys.modules) != _count:
        _count = len(sys.modules)
        _unimportable += tuple(
            name.encode() for name in list(sys.modules) if name not in _can_be_found and not _look_for(name)
        )
    return _unimportable


def is_by_value(module: types.ModuleType) -> bool:
    """Return whether a module is pickled with its contents, as no import would find it."""
    return module.__name__ not in sys.modules or module.__name__.encode() in unimportable()


def extensions() -> dict[str, str]:
    """Return {name: file} of the extension modules that no import finds. They cannot travel by value."""
    unimportable()
    return dict(_extensions)


def _look_for(name: str) -> bool:
    """Return whether an import would find a module, if it were not there yet."""
    if name not in _can_be_found:
        _can_be_found[name] = True  # those that are none, and packages that import themselves
        module = sys.modules.get(name)
        if issubclass(type(module), types.ModuleType):  # the `lib` of cffi only claims to be one
            # Not by its attributes: a lazy module would be loaded.
            facts = object.__getattribute__(module, "__dict__")
            own = facts.get("__name__", name)
            # multiprocessing names the script so, and in the processes that it spawns nothing else has that name. What
            # a module holds is pickled under its own name, whatever others it has: `sys.modules["ray"] = zmesh`.
            is_alias = own != name and sys.modules.get(own) is module
            with contextlib.suppress(Exception):  # of a finder, or of odd attributes: no reason to fail a pickle
                _can_be_found[name] = own == "__main__" or is_alias or _is_found(name, facts)
            if not _can_be_found[name] and str(facts.get("__file__")).endswith(".so"):
                _can_be_found[name], _extensions[name] = True, facts["__file__"]
    return _can_be_found[name]


def _is_found(name: str, facts: dict[str, Any]) -> bool:
    path, spec = facts.get("__file__"), facts.get("__spec__")
    if path and path.startswith(_INSTALLED):
        return True
    if not (path or "__path__" in facts or any(type(one) is types.FunctionType for one in facts.values())):
        return True  # part of a module in C
    parent, _, _ = name.rpartition(".")
    places = None
    if parent:
        if not _look_for(parent):
            return False
        places = list(getattr(sys.modules.get(parent), "__path__", ()))
        folder = os.path.dirname(path or "")
        if not (path and places) or folder in places or os.path.dirname(folder) in places:
            return True  # beside its package, or made by that
    elif spec is None:
        return False
    for finder in sys.meta_path:
        found = finder.find_spec(name, places) if hasattr(finder, "find_spec") else None
        if found is not None:
            if path:
                return found.origin is not None and os.path.realpath(found.origin) == os.path.realpath(path)
            return set(facts.get("__path__", ())) <= set(found.submodule_search_locations or ())
    return False


def _settings(thing: Any, space: dict[str, Any]) -> dict[str, Any]:
    """Return {global: value} of what is plain among all that a thing of a module refers to there, also by others."""
    settings: dict[str, Any] = {}
    seen: set[int] = set()
    todo = [thing]
    while todo:
        one = todo.pop()
        if id(one) in seen:
            continue
        seen.add(id(one))
        if isinstance(one, types.CodeType):
            todo += one.co_consts
            for name in one.co_names:
                if type(space.get(name, space)) in main_module.PLAIN:
                    settings[name] = space[name]
                else:
                    todo.append(space.get(name))
        elif isinstance(one, types.FunctionType):
            todo += [one.__code__] if one.__globals__ is space else []
        elif isinstance(one, type):
            todo += vars(one).values() if one.__module__ == thing.__module__ else []
        elif isinstance(one, staticmethod | classmethod):
            todo.append(one.__func__)
        elif isinstance(one, property):
            todo += (one.fget, one.fset)
        else:  # what wraps a function: a cache, a remote function
            todo.append(getattr(one, "__dict__", {}).get("__wrapped__"))
    return settings


def _unwrap(module: str, name: str, depth: int, settings: dict[str, Any]) -> Any:
    """Return what is under so many wrappers at that name, and set in the module what the program has set there."""
    definitions.step(main_module.settle, module, settings)
    thing = operator.attrgetter(name)(sys.modules[module])
    for _ in range(depth):
        thing = getattr(thing, "__wrapped__", thing)
    return thing

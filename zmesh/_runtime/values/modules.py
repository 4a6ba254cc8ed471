"""Handles module-level functions and classes whose name is bound to a wrapper, such as that of `@zmesh.remote`.

pickle looks for them under their name and finds another thing, so they would travel by value, each with a copy of the
module's globals of its own. So the reader imports the module, and unwraps what it finds: all that run in one process
then share the globals, as in the program. What the program has set in these since, if it is plain, goes with them.

Source: `__wrapped__`, https://docs.python.org/3/library/functools.html#functools.update_wrapper
"""

import operator
import sys
import types
from typing import Any

from zmesh._runtime.program import ray_mode
from zmesh._runtime.values import definitions, main_module
from zmesh._runtime.values.change_detection import Excerpt
from zmesh._runtime.values.importability import unimportable

_WRAPPERS_MAX = 32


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

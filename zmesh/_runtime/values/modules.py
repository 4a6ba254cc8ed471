"""Handles module-level functions and classes whose name is bound to a wrapper, such as that of `@zmesh.remote`.

pickle finds a different object under their name, so they would be pickled by value, each with its own copy of the
module's globals. Instead, the receiver imports the module and unwraps what it finds. All functions in one process then
share the globals, as they do in the driver. The pickle includes the driver's current values of scalar globals.

Source: `__wrapped__`, https://docs.python.org/3/library/functools.html#functools.update_wrapper
"""

import operator
import sys
import types
from typing import Any

from zmesh._runtime.program import ray_mode
from zmesh._runtime.values import definitions, main_module
from zmesh._runtime.values.change_detection import CapturedGlobals
from zmesh._runtime.values.importability import unimportable

_WRAPPERS_MAX = 32


def reduce_wrapped(definition: Any, captured: CapturedGlobals | None) -> tuple[Any, ...] | None:
    """Return a reduce tuple that imports and unwraps a decorated function or class, or None if that does not apply.

    The tuple includes the scalar module globals that the definition uses. These globals are also added to `captured`,
    so that the function is pickled again if any of them is reassigned.
    """
    module = sys.modules.get(definition.__module__)
    if module is None or definition.__module__ == "__main__":
        return None
    if ray_mode.has_semantics() and definition.__module__.partition(".")[0] != "zmesh":
        # Ray pickles decorated functions and classes by value, with all the globals that they use.
        return None
    try:
        candidate = operator.attrgetter(definition.__qualname__)(module)
    except AttributeError:
        return None
    for depth in range(_WRAPPERS_MAX):
        if candidate is definition:
            if not depth or definition.__module__.encode() in unimportable():
                return None
            settings = _plain_globals(definition, vars(module))
            if captured is not None:
                captured.add_globals(vars(module), settings)
            return _unwrap, (definition.__module__, definition.__qualname__, depth, settings)
        candidate = getattr(candidate, "__wrapped__", None)
    return None


def _plain_globals(definition: Any, namespace: dict[str, Any]) -> dict[str, Any]:
    """Return the names and values of the scalar globals that a function or class uses, directly or indirectly."""
    settings: dict[str, Any] = {}
    seen: set[int] = set()
    todo = [definition]
    while todo:
        item = todo.pop()
        if id(item) in seen:
            continue
        seen.add(id(item))
        if isinstance(item, types.CodeType):
            todo += item.co_consts
            for name in item.co_names:
                if type(namespace.get(name, namespace)) in main_module.PLAIN:
                    settings[name] = namespace[name]
                else:
                    todo.append(namespace.get(name))
        elif isinstance(item, types.FunctionType):
            todo += [item.__code__] if item.__globals__ is namespace else []
        elif isinstance(item, type):
            todo += vars(item).values() if item.__module__ == definition.__module__ else []
        elif isinstance(item, staticmethod | classmethod):
            todo.append(item.__func__)
        elif isinstance(item, property):
            todo += (item.fget, item.fset)
        else:  # a wrapper, such as a cache or a remote function
            todo.append(getattr(item, "__dict__", {}).get("__wrapped__"))
    return settings


def _unwrap(module: str, name: str, depth: int, settings: dict[str, Any]) -> Any:
    """Apply the driver's globals to a module, look up `name` in the module, and unwrap the result `depth` times."""
    definitions.step(main_module.settle, module, settings)
    definition = operator.attrgetter(name)(sys.modules[module])
    for _ in range(depth):
        definition = getattr(definition, "__wrapped__", definition)
    return definition

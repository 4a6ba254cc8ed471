"""Handles module-level functions and classes whose name is bound to a wrapper, such as that of `@zmesh.remote`.

pickle finds a different object under their name, so they are pickled by value with the globals that they use, like
those of the script. A variable that cannot be pickled is taken from the receiver's own import of the module.

Source: `__wrapped__`, https://docs.python.org/3/library/functools.html#functools.update_wrapper
"""

import importlib
import operator
import sys
from typing import Any

from zmesh._base.pickling import Call
from zmesh._runtime.values.importability import unimportable
from zmesh._runtime.values.main_module import is_worker
from zmesh.exceptions import SerializationError

_WRAPPERS_MAX = 32


def is_importable(namespace: dict[str, Any]) -> bool:
    """Return whether these are the globals, or a received copy of the globals, of a module that workers can import."""
    name = str(namespace.get("__name__"))
    return name != "__main__" and name.encode() not in unimportable() and (name in sys.modules or is_worker())


def reduce_by_name(definition: Any) -> tuple[Any, ...] | None:
    """Return a reduce tuple that imports and unwraps a decorated function or class, or None if that does not apply."""
    module, name = sys.modules.get(definition.__module__), definition.__qualname__
    if module is None or not is_importable(vars(module)):
        return None
    try:
        candidate = operator.attrgetter(name)(module)
    except AttributeError:
        return None
    for depth in range(1, _WRAPPERS_MAX):
        candidate = getattr(candidate, "__wrapped__", None)
        if candidate is definition:
            return _unwrap, (module.__name__, name, depth)
    return None


def _unwrap(module: str, name: str, depth: int, *_constants: object) -> Any:
    """Look up `name` in a module, and unwrap the result `depth` times. A stored pickle may pass a further argument."""
    definition = operator.attrgetter(name)(importlib.import_module(module))
    for _ in range(depth):
        definition = getattr(definition, "__wrapped__", definition)
    return definition


def own_value(module: str, name: str, cls: str = "") -> Call:
    """Return what unpickles as the receiver's value of a module's global, or of an attribute of one of its classes."""
    return Call(_own_value, module, name, cls)


def _own_value(module: str, name: str, cls: str) -> Any:
    owner = _unwrap(module, cls, _WRAPPERS_MAX) if cls else importlib.import_module(module)
    if name not in vars(owner):
        path = ".".join(filter(None, (module, cls, name)))
        raise SerializationError(f"{path} cannot be pickled, and importing {module} does not create it", path)
    return vars(owner)[name]

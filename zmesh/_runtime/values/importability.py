"""Determines which of the loaded modules another process could import. The others are pickled by value."""

import operator
import os
import sys
import types
from typing import Any

from zmesh._base.user_modules import is_in_environment


class _ScannedModules:
    """What is known about the imported modules. They are scanned again when their number changes."""

    def __init__(self) -> None:
        self.module_count = 0
        self.is_importable = {"__main__": True}
        self.unimportable: tuple[bytes, ...] = ()
        self.extensions: dict[str, str] = {}  # files of extension modules outside the import path, by module name


_scanned = _ScannedModules()


def unimportable() -> tuple[bytes, ...]:
    """Return the encoded names of the modules that were created dynamically or loaded from a path. Thread-safe.

    No receiver could import them, so they are pickled by value. The tests that `pytest --import-mode=importlib` loads
    are an example. The result is cached until the number of modules changes.
    """
    if len(sys.modules) != _scanned.module_count:
        # Threads may scan at the same time, so each thread works on a copy and publishes its result before marking the
        # modules as scanned. There is no lock, because it could deadlock if a finder imports a module, and a forked
        # child could inherit it locked.
        names, known = list(sys.modules), _scanned.is_importable.copy()
        unimportable = [name.encode() for name in names if name not in known and not _is_importable(name, known)]
        added = tuple(name for name in unimportable if name not in _scanned.unimportable)
        _scanned.unimportable += added
        _scanned.is_importable.update(known)
        _scanned.module_count = len(names)
    return _scanned.unimportable


def mark_unimportable(name: str) -> None:
    """Have a module pickled by value that has replaced another one, which may have been scanned."""
    _scanned.is_importable[name] = False
    _scanned.unimportable += (name.encode(),)


def is_bound(definition: Any) -> bool:
    """Return whether looking up a function's or class's qualified name in its module finds that same object."""
    try:
        return operator.attrgetter(definition.__qualname__)(sys.modules.get(definition.__module__)) is definition
    except AttributeError:
        return False


def is_by_name(definition: Any) -> bool:
    """Return whether other processes can import a function or class."""
    module = str(definition.__module__)
    return module != "__main__" and is_bound(definition) and module.encode() not in unimportable()


def is_by_value(module: types.ModuleType) -> bool:
    """Return whether a module must be pickled with its contents because it cannot be imported."""
    return module.__name__ not in sys.modules or module.__name__.encode() in unimportable()


def extensions() -> dict[str, str]:
    """Return {module name: file} for loaded extension modules that an import would not find."""
    unimportable()
    return dict(_scanned.extensions)


def _is_importable(name: str, known: dict[str, bool]) -> bool:
    """Return whether an import would find a module if it were not already loaded. `known` caches the results."""
    if name not in known:
        # Assume True until the check below finishes. This remains the answer for entries that are not modules, and it
        # ends the recursion if the check reaches this module again.
        known[name] = True
        module = sys.modules.get(name)
        if issubclass(type(module), types.ModuleType):  # cffi's `lib` passes isinstance() but is not a module
            # Bypass normal attribute access, which would load a lazily imported module.
            attributes = object.__getattribute__(module, "__dict__")
            if is_in_environment(name, attributes.get("__file__")):
                return True
            own_name = attributes.get("__name__", name)
            # multiprocessing registers the script under a second name. A module's contents are pickled under its own
            # name, so aliases such as `sys.modules["ray"] = zmesh` need not be importable.
            is_alias = own_name != name and sys.modules.get(own_name) is module
            try:
                known[name] = own_name == "__main__" or is_alias or _is_found(name, attributes, known)
            except Exception:  # a faulty finder or an odd attribute must not fail the pickle
                return True
            if not known[name] and str(attributes.get("__file__")).endswith(".so"):
                known[name], _scanned.extensions[name] = True, attributes["__file__"]
    return known[name]


def _is_found(name: str, attributes: dict[str, Any], known: dict[str, bool]) -> bool:
    path, spec = attributes.get("__file__"), attributes.get("__spec__")
    if getattr(spec, "origin", None) == "built-in" and name in sys.builtin_module_names:
        return True
    if not (
        path or "__path__" in attributes or any(type(value) is types.FunctionType for value in attributes.values())
    ):
        return True  # a module without a file or Python functions was created by an extension module
    parent, _, _ = name.rpartition(".")
    search_path = None
    if parent:
        if not _is_importable(parent, known):
            return False
        search_path = list(getattr(sys.modules.get(parent), "__path__", ()))
        folder = os.path.dirname(path or "")
        if not (path and search_path) or folder in search_path or os.path.dirname(folder) in search_path:
            return True  # the submodule lies in its package's directory, or importing the package creates it
    elif spec is None:
        return False
    for finder in sys.meta_path:
        found_spec = finder.find_spec(name, search_path) if hasattr(finder, "find_spec") else None
        if found_spec is not None:
            if path:
                return found_spec.origin is not None and os.path.realpath(found_spec.origin) == os.path.realpath(path)
            return set(attributes.get("__path__", ())) <= set(found_spec.submodule_search_locations or ())
    return False

"""Preserves the identity of sentinels, which are instances of `object` itself, across pickles. Thread-safe.

A function, its arguments and their classes are separate pickles. With a copy in each, `value is MISSING` would be
false. So each sentinel is pickled as a key, and a process has at most one object for each key.

A key consists of a random token, and the module and name of the sentinel, which are empty if it has none. The name
identifies the sentinel in a process that imports the module itself, and in files, whose keys have no token.
"""

import contextlib
import importlib
import itertools
import os
import re
import sys
import threading
import types
from collections.abc import Mapping
from typing import Any

from zmesh._base.log import warn
from zmesh._runtime.values.importability import unimportable
from zmesh._runtime.values.state import SentinelKey

PRUNE_MIN = 1024  # unused sentinels are removed once the table has grown by this number, and has doubled
_TOKEN_PREFIX, _TOKEN_BYTES = b"zmesh sentinel", 16


class _KnownSentinels:
    """The sentinels that this process has sent or received, and those in its modules."""

    def __init__(self) -> None:
        self.by_key: dict[SentinelKey, object] = {}
        self.keys: dict[int, SentinelKey] = {}  # by the sentinel's id()
        self.in_use = 0  # the size of those two tables when they were last pruned
        self.lock = threading.RLock()  # guards the three attributes above
        self.modules: dict[tuple[int, bool], str] = {}  # by id(), and whether it is an attribute of a class
        self.searched = {"__main__", "__mp_main__"}
        self.module_count = 0  # the size of `sys.modules` at the last search


_known = _KnownSentinels()


def key_of(sentinel: object) -> SentinelKey:
    """Return the key of a sentinel. Its name is the one that the sentinel had when it was first pickled."""
    key = _known.keys.get(id(sentinel))
    if key is None:
        key = (_TOKEN_PREFIX + os.urandom(_TOKEN_BYTES), *_location_of(sentinel))
        with _known.lock:
            if id(sentinel) not in _known.keys:
                _intern(key, sentinel)
    return _known.keys[id(sentinel)]


def load(key: SentinelKey) -> object:
    """Return this process's sentinel for a key, which is a new object if the process has none."""
    token, module, name = key
    with _known.lock:
        sentinel = _known.by_key.get(key)
    # A token with `__main__` is not looked up by name, because it may be from another script.
    if sentinel is None and module and (module != "__main__" or not token):
        sentinel = _find(module, name)
    with _known.lock:
        if sentinel is None and not token:  # a worker has received the script's sentinels, but not under their names
            sentinel = next((one for other, one in reversed(_known.by_key.items()) if other[1:] == key[1:]), None)
        return _intern(key, object()) if sentinel is None else sentinel


def report_unnamed() -> None:
    """Warn once that a sentinel without a name is part of a cache key or a file."""
    warn(
        "program.unnamed_sentinel",
        "an object() without a name cannot be recognized in another run: a cached call that takes it runs again, "
        "and a saved value contains a copy. Assign it to a constant, such as MISSING",
    )


def without_tokens(data: bytes) -> bytes:
    """Remove the random parts of the keys from a pickle, so that it can be compared with one of another run."""
    return re.sub(b"(?s)%b.{%d}" % (_TOKEN_PREFIX, _TOKEN_BYTES), b"", data)


def _intern(key: SentinelKey, default: object) -> object:
    if len(_known.by_key) >= 2 * _known.in_use + PRUNE_MIN:
        _prune()
    sentinel = _known.by_key.setdefault(key, default)
    _known.keys[id(sentinel)] = key
    return sentinel


def _find(module: str, name: str) -> object | None:
    """Return a module's sentinel. A variable that holds a sentinel with another name does not count."""
    with contextlib.suppress(Exception):  # the module may not be usable in this process
        importlib.import_module(module)
        names = _names_in_script() if module == "__main__" else _names_in_module(module, of_classes="." in name)
        return next(sentinel for sentinel in names if names[sentinel] == name)
    return None


def _names_in(namespace: Mapping[str, Any]) -> dict[object, str]:
    """Return the first name of each sentinel in a namespace."""
    return {value: name for name, value in reversed(list(namespace.items())) if type(value) is object}


def _names_in_script() -> dict[object, str]:
    """Like `_names_in`, for the script and its classes. A lowercase global may be a loop variable, so it is ignored."""
    constants: dict[str, Any] = {}
    for name, value in list(vars(sys.modules["__main__"]).items()):
        if issubclass(type(value), type) and value.__module__ == "__main__":
            constants |= {f"{name}.{attribute}": sentinel for sentinel, attribute in _names_in(vars(value)).items()}
        elif name.strip("_") and not name[0].islower():
            constants[name] = value
    return _names_in(constants)


def _names_in_module(module: str, *, of_classes: bool) -> dict[object, str]:
    """Name the sentinels at the top level of an imported module, or those of its classes.

    The latter are named by all their attributes, except lowercase ones, so that an assignment cannot make one
    sentinel pass for another.
    """
    imported = sys.modules.get(module)
    # Bypass normal attribute access, which would load a lazy module.
    namespace = object.__getattribute__(imported, "__dict__") if issubclass(type(imported), types.ModuleType) else {}
    if not of_classes:
        return _names_in(namespace)
    names: dict[object, list[str]] = {}
    for name, cls in list(namespace.items()):
        body = type.__getattribute__(cls, "__dict__") if issubclass(type(cls), type) else {}
        if body.get("__module__") == module:
            for attribute, value in list(body.items()):
                if type(value) is object and not str(attribute)[:1].islower():
                    names.setdefault(value, []).append(f"{name}.{attribute}")
    return {sentinel: " ".join(aliases) for sentinel, aliases in names.items()}


def _location_of(sentinel: object) -> tuple[str, str]:
    """Return the (module, name) of a sentinel, or empty strings. An importable module takes precedence."""
    if len(sys.modules) != _known.module_count:
        _search_modules()
    for of_classes in (False, True):
        module = _known.modules.get((id(sentinel), of_classes))
        if module and (name := _names_in_module(module, of_classes=of_classes).get(sentinel)):
            return module, name
    name = _names_in_script().get(sentinel)
    return ("__main__", name) if name else ("", "")


def _search_modules() -> None:
    modules = list(sys.modules)
    for module, of_classes in itertools.product(modules, (False, True)):
        if module not in _known.searched and module.encode() not in unimportable():
            for sentinel in _names_in_module(module, of_classes=of_classes):
                _known.modules.setdefault((id(sentinel), of_classes), module)
    _known.searched.update(modules)
    _known.module_count = len(modules)


def _prune() -> None:
    """Remove the sentinels that only the table refers to. An `object()` does not support weak references."""
    table, unused = _known.by_key, [object()]
    for key in list(table):
        if sys.getrefcount(table[key]) == sys.getrefcount(unused[0]):
            del _known.keys[id(table[key])], table[key]
    _known.in_use = len(table)


def _reset_lock() -> None:
    _known.lock = threading.RLock()


os.register_at_fork(after_in_child=_reset_lock)

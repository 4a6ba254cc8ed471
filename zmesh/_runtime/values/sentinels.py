"""Preserves the identity of sentinels, which are instances of `object` itself, across pickles. Thread-safe.

A function, its arguments and their classes are separate pickles. With a copy in each, `value is MISSING` would be
false. So each sentinel is pickled as a key, and a process has at most one object for each key.

A key consists of a random token, and the module and name of the sentinel, which are empty if it has none. The name
identifies the sentinel in a process that imports the module itself, and in files, whose keys have no token.
"""

import contextlib
import importlib
import os
import re
import sys
import threading
import types
from collections.abc import Mapping
from typing import Any

from zmesh._runtime.values.importability import unimportable
from zmesh._runtime.values.state import PROCESS, SentinelKey

PRUNE_MIN = 1024  # unused sentinels are removed once the table has grown by this number, and has doubled
_TOKEN_PREFIX, _TOKEN_BYTES = b"zmesh sentinel", 16


def key_of(sentinel: object) -> SentinelKey:
    """Return the key of a sentinel. Its name is the one that the sentinel had when it was first pickled."""
    key = PROCESS.sentinel_keys.get(id(sentinel))
    if key is None:
        key = (_TOKEN_PREFIX + os.urandom(_TOKEN_BYTES), *(location_of(sentinel) or _location_in_script(sentinel)))
        with PROCESS.sentinels_lock:
            if id(sentinel) not in PROCESS.sentinel_keys:
                _intern(key, sentinel)
    return PROCESS.sentinel_keys[id(sentinel)]


def load(key: SentinelKey) -> object:
    """Return this process's sentinel for a key, which is a new object if the process has none."""
    token, module, name = key
    with PROCESS.sentinels_lock:
        sentinel = PROCESS.sentinels.get(key)
    # A token with `__main__` is not looked up by name, because it may be from another script.
    if sentinel is None and module and (module != "__main__" or not token):
        sentinel = _find(module, name)
    with PROCESS.sentinels_lock:
        if sentinel is None and not token:  # a worker has received the script's sentinels, but not under their names
            sentinel = next((one for other, one in reversed(PROCESS.sentinels.items()) if other[1:] == key[1:]), None)
        return _intern(key, object()) if sentinel is None else sentinel


def without_tokens(data: bytes) -> bytes:
    """Remove the random parts of the keys from a pickle, so that it can be compared with one of another run."""
    return re.sub(b"(?s)%b.{%d}" % (_TOKEN_PREFIX, _TOKEN_BYTES), b"", data)


def _intern(key: SentinelKey, default: object) -> object:
    if len(PROCESS.sentinels) >= 2 * PROCESS.sentinels_in_use + PRUNE_MIN:
        _prune()
    sentinel = PROCESS.sentinels.setdefault(key, default)
    PROCESS.sentinel_keys[id(sentinel)] = key
    return sentinel


def _find(module: str, name: str) -> object | None:
    """Return a module's sentinel. A variable that holds a sentinel with another name does not count."""
    with contextlib.suppress(Exception):  # the module may not be usable in this process
        names = _names_in_script() if module == "__main__" else _names_in(vars(importlib.import_module(module)))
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


def _location_in_script(sentinel: object) -> tuple[str, str]:
    name = _names_in_script().get(sentinel)
    return ("__main__", name) if name else ("", "")


def location_of(sentinel: object) -> tuple[str, str] | None:
    """Return the (module, attribute) under which an importable module holds a sentinel, or None."""
    if len(sys.modules) != PROCESS.sentinel_module_count:
        _search_modules()
    location = PROCESS.sentinel_locations.get(id(sentinel))
    return location if location and getattr(sys.modules.get(location[0]), location[1], None) is sentinel else None


def _search_modules() -> None:
    modules = sys.modules.copy()
    for name, module in modules.items():
        is_new = name not in PROCESS.searched_for_sentinels
        if is_new and issubclass(type(module), types.ModuleType) and name.encode() not in unimportable():
            # Bypass normal attribute access, which would load a lazy module.
            for sentinel, attribute in _names_in(object.__getattribute__(module, "__dict__")).items():
                PROCESS.sentinel_locations.setdefault(id(sentinel), (name, attribute))
    PROCESS.searched_for_sentinels.update(modules)
    PROCESS.sentinel_module_count = len(modules)


def _prune() -> None:
    """Remove the sentinels that only the table refers to. An `object()` does not support weak references."""
    table, unused = PROCESS.sentinels, [object()]
    for key in list(table):
        if sys.getrefcount(table[key]) == sys.getrefcount(unused[0]):
            del PROCESS.sentinel_keys[id(table[key])], table[key]
    PROCESS.sentinels_in_use = len(table)


def _reset_lock() -> None:
    PROCESS.sentinels_lock = threading.RLock()


os.register_at_fork(after_in_child=_reset_lock)

"""Preserves the identity of sentinels, which are instances of `object` itself, across pickles. Thread-safe.

A function, its arguments and their classes are separate pickles. With a copy in each, `value is MISSING` would be
false. So each sentinel is pickled as a key, and a process has at most one object for each key.
"""

import contextlib
import importlib
import os
import sys
import threading
import types

from zmesh._runtime.values.importability import unimportable
from zmesh._runtime.values.state import PROCESS, SentinelKey

PRUNE_MIN = 1024  # unused sentinels are removed once the table has grown by this number, and has doubled


def key_of(sentinel: object) -> SentinelKey:
    """Return the location of an importable sentinel, or a random key for any other."""
    location = location_of(sentinel)
    with PROCESS.sentinels_lock:
        key = PROCESS.sentinel_keys.get(id(sentinel)) or location
        if key is None:
            key = os.urandom(16)
            intern(key, sentinel)
        return key


def intern(key: SentinelKey, default: object) -> object:
    """Return this process's sentinel for a key. If there is none, `default` becomes that sentinel."""
    with PROCESS.sentinels_lock:
        if len(PROCESS.sentinels) >= 2 * PROCESS.sentinels_in_use + PRUNE_MIN:
            _prune()
        sentinel = PROCESS.sentinels.setdefault(key, default)
        PROCESS.sentinel_keys[id(sentinel)] = key
        return sentinel


def of_module(module: str, name: str) -> object:
    """Return a module's sentinel, or a substitute if this process lacks the module or the sentinel."""
    with contextlib.suppress(ImportError, AttributeError):
        sentinel = getattr(importlib.import_module(module), name)
        if type(sentinel) is object:
            return sentinel
    return intern((module, name), object())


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
            for attribute, candidate in list(object.__getattribute__(module, "__dict__").items()):
                if type(candidate) is object:
                    PROCESS.sentinel_locations.setdefault(id(candidate), (name, attribute))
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

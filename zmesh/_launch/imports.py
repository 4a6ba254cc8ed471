"""Notes the variables of the modules that a launched program imports.

A forked worker inherits the variables of every module, whereas one in the mesh imports the modules again. The
difference is what has changed since the import. It is found by comparing identities, two levels deep.
"""

import contextlib
import mmap
import operator
import sys
import threading
import types
import weakref
import zlib
from collections import Counter
from contextvars import ContextVar
from typing import Any

from zmesh._base.user_modules import ANNOTATORS

DEPTH = 2
ITEMS_MAX = 100  # the items of a larger container are not examined in turn
PIECE_ITEMS = 1 << 16  # of an array, for its checksum
_ATOMS = {
    *(types.FunctionType, types.BuiltinFunctionType, types.ModuleType, types.NoneType, types.GenericAlias),
    *(str, bytes, int, float, bool, tuple, frozenset, property, classmethod, staticmethod),
    *(types.GetSetDescriptorType, types.MemberDescriptorType, types.MethodDescriptorType, types.WrapperDescriptorType),
}
_SET_BY_PYTHON = {
    *(*ANNOTATORS, "__annotations__", "__annotations_cache__"),
    *("__doc__", "__module__", "__signature__", "__slotnames__"),
}
_WITH_CACHES = {"functools", "logging", "threading", "typing", "weakref", "_weakrefset"}  # their objects keep changing

_importing: Counter[str] = Counter()  # the unfinished imports in each top-level package
_finished: dict[str, list[str]] = {}  # by package: its modules, until none of its imports is unfinished
_imported: dict[str, "Variables"] = {}
_all: "weakref.WeakSet[Variables]" = weakref.WeakSet()


def _parts_of(value: Any, module: str, depth: int) -> list[Any]:
    """Return the objects in a value that may be replaced. A class counts only in the module that defines it."""
    cls = type(value)
    if issubclass(cls, dict):
        parts = [*dict.values(value)]
    elif cls is list or cls is set:
        parts = [*value]
    elif issubclass(cls, type):
        attributes = type.__getattribute__(value, "__dict__")
        parts = _ordinary(attributes) if attributes.get("__module__") == module else []
    elif cls.__name__ == "ndarray" and cls.__module__ == "numpy":
        return [_checksum(value)]
    elif cls is ContextVar:
        parts = [value.get(None)]
    elif issubclass(cls, threading.local):
        parts = _ordinary(vars(value))
    elif cls.__dictoffset__ and cls.__module__ not in _WITH_CACHES and not issubclass(cls, types.ModuleType):
        parts = []
        with contextlib.suppress(Exception):  # a proxy without a target
            parts = _ordinary(object.__getattribute__(value, "__dict__"))
    else:
        return []
    if depth > 1 and len(parts) <= ITEMS_MAX and not _ATOMS.issuperset(map(type, parts)):
        for part in [part for part in parts if type(part) not in _ATOMS]:
            parts += _parts_of(part, module, depth - 1)
    return parts


def _checksum(array: Any) -> int:
    """Return a checksum of the memory that an array views. A mapped file is not read: a fork does not copy it."""
    while hasattr(array.base, "ravel"):
        array = array.base
    if isinstance(array.base, mmap.mmap) or not array.flags.forc:
        return 0
    items, checksum = array.ravel("K"), 0
    for start in range(0, items.size, PIECE_ITEMS):
        checksum = zlib.crc32(items[start : start + PIECE_ITEMS].tobytes(), checksum)
    return checksum


def _ordinary(attributes: Any) -> list[Any]:
    copied = dict(attributes)
    for name in _SET_BY_PYTHON.intersection(copied):
        del copied[name]
    return [*copied.values()]


class Variables:
    """The globals of a module at one moment."""

    def __init__(self, module: str, values: dict[str, Any]) -> None:
        self._module, self.values = module, values
        _all.add(self)
        self._parts: dict[str, list[Any]] = {}
        for name, value in values.items():
            try:
                if type(value) not in _ATOMS and name[:2] != "__":
                    self._parts[name] = _parts_of(value, module, DEPTH)
            except Exception:  # an unusual metaclass must not fail the program's import
                continue

    def is_modified(self, name: str) -> bool:
        """Return whether the object that a variable held has been modified since."""
        if name not in self._parts:
            return False
        before, now = self._parts[name], _parts_of(self.values[name], self._module, DEPTH)
        if len(before) == len(now) and all(map(operator.is_, before, now, strict=False)):
            return False
        return len(before) != len(now) or not all(map(_is_same, before, now, strict=False))

    def is_assigned(self, name: str, value: Any) -> bool:
        """Return whether a variable that now has this value was assigned since."""
        return name not in self.values or not _is_same(self.values[name], value)

    def contents(self, name: str) -> list[Any]:
        """Return the value of a variable, and the first objects in it."""
        return [self.values.get(name), *self._parts.get(name, [])[: ITEMS_MAX**DEPTH]]


def forget() -> None:
    """Release all values at exit, so that Python finalizes them in the usual order."""
    for variables in list(_all):
        variables.values.clear()
        variables._parts.clear()


def _is_same(first: Any, second: Any) -> bool:
    return first is second or (type(first) is type(second) is int and first == second)


def globals_of(module: str) -> dict[str, Any]:
    """Return a copy of a module's globals, without loading a lazy module."""
    found = sys.modules.get(module)
    return dict(object.__getattribute__(found, "__dict__")) if issubclass(type(found), types.ModuleType) else {}


def modules() -> list[str]:
    """Return the modules that the program has imported, except those of Python and zmesh."""
    return [*_imported, *(name for names in list(_finished.values()) for name in names)]


def changed_since_import(module: str, values: dict[str, Any]) -> dict[str, Any]:
    """Return those of a module's globals that importing it again would not give."""
    before = _imported.get(module) or Variables(module, {})
    return {
        name: value
        for name, value in values.items()
        if str(name)[:2] != "__"
        and (name in before.values or not issubclass(type(value), types.ModuleType))
        and (before.is_assigned(name, value) or before.is_modified(name))
    }


def new_parts(module: str, name: str, value: Any) -> list[Any] | None:
    """Return the objects that a variable's value has gained since the import, or None if it was assigned since."""
    if module not in _imported or _imported[module].values.get(name, _imported) is not value:
        return None
    before = set(map(id, _imported[module]._parts.get(name, ())))
    return [part for part in _parts_of(value, module, DEPTH) if id(part) not in before]


def note_import(name: str, *, has_begun: bool) -> None:
    """Record that a module's code begins or ends. Its variables are noted when its whole package has been imported."""
    package = name.partition(".")[0]
    if package in sys.stdlib_module_names or package in ("zmesh", "zmesh_cli"):
        return
    _importing[package] += 1 if has_begun else -1
    if not has_begun:
        _finished.setdefault(package, []).append(name)
    if _importing[package] <= 0:
        del _importing[package]
        for module in _finished.pop(package, ()):
            _imported[module] = Variables(module, globals_of(module))

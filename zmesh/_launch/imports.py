"""Notes the variables of the modules that a launched program imports.

A forked worker inherits the variables of every module, whereas one in the mesh imports the modules again. The
difference is what has changed since the import. It is found by comparing the identities of all parts.
"""

import enum
import mmap
import operator
import sys
import threading
import time
import types
import weakref
import zlib
from collections import Counter, deque
from contextvars import ContextVar
from typing import Any

from zmesh._base.user_modules import ANNOTATORS, is_python_or_zmesh, is_user_module

STARTED_S = time.time()  # the launcher imports this module as Python starts
ITEMS_MAX = 1000  # the items of a larger container are not examined in turn
PIECE_ITEMS = 1 << 16  # of an array, for its checksum
_ATOMS = {
    *(types.FunctionType, types.BuiltinFunctionType, types.ModuleType, types.NoneType, types.GenericAlias),
    *(str, bytes, int, float, bool, property, classmethod, staticmethod),
    *(types.GetSetDescriptorType, types.MemberDescriptorType, types.MethodDescriptorType, types.WrapperDescriptorType),
}
_ATOM_IDS = set(map(id, _ATOMS))  # a metaclass may make its classes unhashable
_ENUMS = enum.Enum, enum.EnumType
_SET_BY_PYTHON = {
    *(*ANNOTATORS, "__annotations__", "__annotations_cache__"),
    *("__doc__", "__module__", "__signature__", "__slotnames__"),
}
# The state of these modules is about their own process, or is sent to workers in another way.
_IGNORED = {
    *("zmesh", "zmesh_cli", "__main__", "abc", "asyncio", "concurrent", "copyreg", "ctypes", "encodings", "importlib"),
    *("inspect", "linecache", "logging", "multiprocessing", "pickle", "site", "sitecustomize", "sys", "tempfile"),
    *("threading", "typing", "warnings", "weakref"),
}
_WITH_CACHES = {"functools", "logging", "threading", "typing", "weakref", "_weakrefset"}  # their objects keep changing

type _Parts = dict[int, tuple[Any, list[Any]]]  # by id(): an object, and its `_parts_of`

_importing: Counter[str] = Counter()  # the unfinished imports in each top-level package
_finished: dict[str, list[str]] = {}  # by package: its modules, until none of its imports is unfinished
_of_ignored: dict[int, Any] = {}  # by id(): the globals of some ignored modules
_imported: dict[str, "Variables"] = {}
_all: "weakref.WeakSet[Variables]" = weakref.WeakSet()


def _parts_of(value: Any) -> list[Any]:
    """Return the objects in a value that may be replaced."""
    cls = type(value)
    if issubclass(cls, dict):
        return [*dict.values(value)]
    if cls is list or cls is tuple or cls is set or cls is deque:
        return [*value]
    if issubclass(cls, _ENUMS):  # flags add members as they are combined
        return []
    if issubclass(cls, type):
        return _ordinary(type.__getattribute__(value, "__dict__"))
    if cls.__name__ == "ndarray" and cls.__module__ == "numpy":
        return [_checksum(value)]
    if cls is ContextVar:
        return [value.get(None)]
    if issubclass(cls, threading.local):
        return _ordinary(vars(value))
    if cls.__dictoffset__ and cls.__module__ not in _WITH_CACHES and not issubclass(cls, types.ModuleType):
        return _ordinary(object.__getattribute__(value, "__dict__"))
    return []


def _contents(values: list[Any], module: str, parts: _Parts, *, is_new: bool = False) -> list[Any]:
    """Return these containers and objects, and those in them at any depth. A class counts only in its own module.

    Args:
        parts: The parts that objects had at some moment. Those of further objects are added.
        is_new: Omit what is in it already.
    """
    contents: dict[int, Any] = {}
    seen = parts if is_new else contents
    pending = [value for value in values if id(type(value)) not in _ATOM_IDS]
    for value in pending:
        key = id(value)
        if key in seen or key in _of_ignored:
            continue
        try:
            if issubclass(type(value), type) and type.__getattribute__(value, "__module__") != module:
                continue
            own = parts[key][1] if key in parts else _parts_of(value)
            parts[key], contents[key] = (value, own), value
            if len(own) <= ITEMS_MAX and not _ATOMS.issuperset(map(type, own)):
                pending += [part for part in own if type(part) not in _ATOMS]
        except Exception:  # a proxy or an unusual metaclass must not fail the program's import
            continue
    return [*contents.values()]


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
    """The globals of a module at one moment. The modules of a package may share their `parts`."""

    def __init__(self, module: str, values: dict[str, Any], parts: _Parts | None = None) -> None:
        self._module, self.values = module, values
        self._parts = {} if parts is None else parts
        _all.add(self)
        ordinary = [value for name, value in values.items() if type(name) is str and name[:2] != "__"]
        _contents(ordinary, module, self._parts, is_new=True)

    def is_modified(self, name: str) -> bool:
        """Return whether the object that a variable held has been modified since."""
        if id(self.values.get(name)) not in self._parts:
            return False
        for value in _contents([self.values[name]], self._module, self._parts):
            before, now = self._parts[id(value)][1], _parts_of(value)
            if len(before) != len(now):
                return True
            if not all(map(operator.is_, before, now, strict=True)) and not all(
                map(_is_same, before, now, strict=True)
            ):
                return True
        return False

    def is_assigned(self, name: str, value: Any) -> bool:
        """Return whether a variable that now has this value was assigned since."""
        return name not in self.values or not _is_same(self.values[name], value)

    def new_parts(self, name: str, value: Any) -> list[Any] | None:
        """Return the objects that a variable's value has gained since, or None if it was assigned."""
        if self.values.get(name, self) is not value:
            return None
        gained = []
        for holder in _contents([value], self._module, self._parts):
            before = set(map(id, self._parts[id(holder)][1]))
            gained += [part for part in _parts_of(holder) if id(part) not in before]
        return gained


def contents(value: Any, module: str) -> list[Any]:
    """Return a module's value, and the containers and objects in it."""
    return _contents([value], module, {})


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
    names = [*_imported, *(name for names in list(_finished.values()) for name in names)]
    return [name for name in names if not is_python_or_zmesh(name.partition(".")[0])]


def is_own(module: Any) -> bool:
    """Return whether a module is the script, or another one of the program."""
    return module == "__mp_main__" or (module in sys.modules and is_user_module(module))


def own_modules() -> list[str]:
    """Return the script, and the modules of the program that it has imported."""
    return ["__main__", *filter(is_own, modules())]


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
    return _imported[module].new_parts(name, value) if module in _imported else None


def at_import(module: str) -> dict[str, Any] | None:
    """Return the globals that a module had after its import, if they are known."""
    return _imported[module].values if module in _imported else None


def note_import(name: str, *, has_begun: bool) -> None:
    """Record that a module's code begins or ends. Its variables are noted when its whole package has been imported."""
    package = name.partition(".")[0]
    if package in _IGNORED or (package[:1] == "_" and package in sys.stdlib_module_names):
        if package in ("copyreg", "sys", "typing"):  # packages refer to their tables
            _of_ignored.update({id(value): value for value in globals_of(name).values()})
        return
    _importing[package] += 1 if has_begun else -1
    if not has_begun:
        _finished.setdefault(package, []).append(name)
    if _importing[package] <= 0:
        del _importing[package]
        parts: _Parts = {}
        for module in _finished.pop(package, ()):
            _imported[module] = Variables(module, globals_of(module), parts)

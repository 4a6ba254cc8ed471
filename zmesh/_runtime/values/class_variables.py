"""Compares the variables of a stored class with those of its update. Runs user code.

The variables of a class are its attributes and the globals of its methods, and those of the classes that it uses. An
update replaces them all with new copies. That must not discard what a task has assigned, or separate a stored instance
from a sentinel that it shares with its class.
"""

import enum
import functools
import io
import pickle
import sys
import types
import weakref
import zlib
from collections.abc import Callable, Container, Iterable, Mapping
from typing import Any

from zmesh._base.digest import blake2b
from zmesh._runtime.values import reducers
from zmesh._runtime.values.code_names import global_names
from zmesh._runtime.values.state import PROCESS, THREAD, VariableKey

COMPARED_BYTES_MAX = 128 << 10  # keeping a larger array is faster than finding out that its new copy is equal

_UNDEFINED = NotImplemented  # the value of a global that does not exist
_METHOD_WRAPPERS = (property, functools.cached_property, classmethod, staticmethod, type(functools.cache(len)))


class Variables:
    """The variables of some classes. A variable's scope is the identity of a class, or the name of a module.

    Args:
        attributes_of: Returns the attributes of a class, or None to leave the class out.
    """

    def __init__(self, roots: Iterable[Any], attributes_of: Callable[[Any], Mapping[str, Any] | None] = vars) -> None:
        self.values: dict[VariableKey, Any] = {}
        self.classes: dict[str, type[Any]] = {}
        self.namespaces: dict[VariableKey, dict[str, Any]] = {}  # the dict that holds each global
        self.captured: dict[VariableKey, Any] = {}  # the default arguments and closure of each function
        todo, seen = list(roots), set()
        for item in todo:
            if id(item) in seen:
                continue
            seen.add(id(item))
            if type(item) is types.FunctionType:
                todo += self._add_function(item)
            elif type(item) in _METHOD_WRAPPERS:
                todo += [getattr(item, name, None) for name in ("fget", "fset", "func", "__wrapped__")]
            elif issubclass(type(item), type) and item in PROCESS.by_value_classes:
                todo += self._add_class(item, dict(attributes_of(item) or {}))

    def _add_class(self, cls: type[Any], attributes: dict[str, Any]) -> list[Any]:
        scope = PROCESS.by_value_classes[cls]
        self.classes[scope] = cls
        for name, value in attributes.items():
            if not (name[0] == name[-1] == "_" or name == "_abc_impl"):
                self.values[scope, name] = value
        return [*attributes.values(), *cls.__bases__]

    def _add_function(self, function: types.FunctionType) -> list[Any]:
        namespace = function.__globals__
        cells = [cell.cell_contents for cell in function.__closure__ or () if cell != types.CellType()]
        scope = str(namespace.get("__name__"))
        if scope != "__main__" and "<locals>" not in function.__qualname__:
            return cells
        if cells or function.__defaults__ or function.__kwdefaults__:
            self.captured[scope, function.__qualname__] = cells, function.__defaults__, function.__kwdefaults__
        used = {(scope, name): namespace.get(name, _UNDEFINED) for name in global_names(function.__code__)}
        self.values |= used
        self.namespaces |= dict.fromkeys(used, namespace)
        return [*used.values(), *cells]


class History:
    """Tells which variables have had more than one value in the classes that this process has sent."""

    def __init__(self) -> None:
        self.changes = 0  # the number of such variables
        # The first digest of each variable, or b"" once it has changed or if it cannot be compared.
        self._globals: dict[VariableKey, bytes] = {}
        self._attributes: weakref.WeakKeyDictionary[type[Any], dict[VariableKey, bytes]] = weakref.WeakKeyDictionary()

    def record(self, members: list[type[Any]]) -> None:
        """Record a version of these classes."""
        variables = Variables(members)
        tables = {}
        for scope, cls in variables.classes.items():
            is_known = cls in self._attributes
            table = tables[scope] = self._attributes.setdefault(cls, {})
            for key in table.keys() ^ {(scope, name) for name in list(vars(cls))} if is_known else ():
                self._mark_changed(table, key)  # the attribute was added or deleted
        for key, value in variables.values.items():
            table = tables.get(key[0], self._globals)
            if table.get(key) != b"":
                digest = _Data(value).digest()
                if table.setdefault(key, digest) != digest:
                    self._mark_changed(table, key)

    def _mark_changed(self, table: dict[VariableKey, bytes], key: VariableKey) -> None:
        self.changes += table.get(key) != b""
        table[key] = b""

    def changed(self, members: list[type[Any]]) -> list[VariableKey]:
        """Return the variables of these classes that have changed."""
        variables = Variables(members)
        digests = {key: self._globals.get(key, b"") for key in variables.namespaces}
        for cls in variables.classes.values():
            digests |= self._attributes.get(cls, {})
        return [key for key, digest in digests.items() if not digest]


def assigned(stored: Variables, current: Variables, changed: Container[VariableKey]) -> dict[VariableKey, Any]:
    """Return the stored values that differ from the current ones, although the script has not changed them."""
    return {
        key: value
        for key, value in stored.values.items()
        if key not in changed and value is not _UNDEFINED and (key in current.namespaces or key[0] in current.classes)
        if _may_differ(value, current.values.get(key, _UNDEFINED))
    }


def _may_differ(stored: Any, current: Any) -> bool:
    if type(current) in (int, float, str) and type(stored) is type(current):
        return bool(stored != current)
    if stored is current or not (new := _Data(current)).is_complete:
        return False
    old = _Data(stored)
    return (sum(map(len, old.buffers)) > COMPARED_BYTES_MAX and not old.sentinels) or old.digest() != new.digest()


def shared_names(value: Any, stored: Variables, kept: Mapping[VariableKey, Any]) -> list[str]:
    """Return the variables that share an object which compares by identity with `value`, or with those `kept`."""
    others = {key: one for key, one in (stored.values | stored.captured).items() if key not in kept}
    if not _Data(list(others.values())).sentinels:
        return []
    contained = _Data((value, kept)).sentinels.keys()
    return [name for (_, name), one in others.items() if contained and not contained.isdisjoint(_Data(one).sentinels)]


class _Data(pickle.Pickler):
    """The pickle of a value, without the classes, modules and functions in it.

    Attributes:
        is_complete: Whether the pickle changes whenever the value does.
        sentinels: The objects that compare by identity, by their id().
    """

    def __init__(self, value: Any) -> None:
        self._file = io.BytesIO()
        self.is_complete = True
        self.sentinels: dict[int, Any] = {}
        buffers: list[memoryview] = []
        self.buffers = buffers
        self.dispatch_table = reducers.table()
        super().__init__(self._file, 5, buffer_callback=lambda buffer: buffers.append(buffer.raw()))
        THREAD.ref_lists.append([])
        try:
            self.dump(value)
        except Exception:
            self.is_complete = False
        finally:
            THREAD.ref_lists.pop()

    def reducer_override(self, value: Any) -> Any:
        cls: Any = type(value)
        if issubclass(cls, type):
            return (str, (PROCESS.by_value_classes[value],)) if value in PROCESS.by_value_classes else NotImplemented
        if cls is types.ModuleType or cls in _METHOD_WRAPPERS or (cls is types.FunctionType and _is_by_value(value)):
            self.is_complete = False
            return str, ()
        is_of_script = cls in PROCESS.by_value_classes and not issubclass(cls, enum.Enum)
        if cls is object or (is_of_script and cls.__eq__ is object.__eq__):
            self.sentinels[id(value)] = value
        return NotImplemented

    def digest(self) -> bytes:
        """Return a digest of the value, or b"" if the pickle is incomplete."""
        if not self.is_complete:
            return b""
        hasher = blake2b(self._file.getbuffer(), digest_size=16)
        hasher.update(repr(list(map(zlib.crc32, self.buffers))).encode())
        return hasher.digest()


def _is_by_value(function: types.FunctionType) -> bool:
    module = str(function.__module__)
    return module == "__main__" or getattr(sys.modules.get(module), function.__qualname__, None) is not function

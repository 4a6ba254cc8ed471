"""Finds the variables of a stored class that a task has assigned, and that an update would reset. Runs user code.

The variables of a class are its attributes and the globals of its methods, and those of the classes that it uses. They
are not merged with the update: a task's result cannot be told from a cache that the script's change has outdated.
"""

import functools
import pickle
import sys
import types
import weakref
from collections.abc import Callable, Container, Iterable, Mapping
from typing import Any

from zmesh._base.digest import blake2b
from zmesh._runtime.values import reducers
from zmesh._runtime.values.code_names import global_names
from zmesh._runtime.values.state import PROCESS, THREAD, VariableKey

COMPARED_BYTES_MAX = 128 << 10  # larger variables of the script are not compared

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
        used = {(scope, name): namespace.get(name, _UNDEFINED) for name in global_names(function.__code__)}
        self.values |= used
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
        digests = {key: self._globals.get(key, b"") for key in variables.values if key[0] not in variables.classes}
        for cls in variables.classes.values():
            digests |= self._attributes.get(cls, {})
        return [key for key, digest in digests.items() if not digest]


def assigned(stored: Variables, current: Variables, changed: Container[VariableKey]) -> list[str]:
    """Return the names of the variables that differ between two versions, although the script has not changed them."""
    names = []
    for key, value in stored.values.items():
        scope, name = key
        cls = current.classes.get(scope)
        is_comparable = key not in changed and (cls is not None or key in current.values)
        if is_comparable and _differs(value, current.values.get(key, _UNDEFINED)):
            names.append(name if cls is None else f"{cls.__name__}.{name}")
    return names


def _differs(stored: Any, current: Any) -> bool:
    if stored is current or _Data(current).digest() in (b"", _Data(stored).digest()):
        return False
    # Equal values may have different pickles, for example because sets have no order.
    try:
        return bool(stored != current)
    except Exception:
        return True


class _DigestFile:
    """Hashes what is written, and raises OverflowError after COMPARED_BYTES_MAX."""

    def __init__(self) -> None:
        self.hasher, self._nbytes = blake2b(digest_size=16), 0

    def write(self, data: Any) -> None:
        view = pickle.PickleBuffer(data).raw()
        self._nbytes += len(view)
        if self._nbytes > COMPARED_BYTES_MAX:
            raise OverflowError
        self.hasher.update(view)


class _Data(pickle.Pickler):
    """The pickle of a value, without the classes, modules, functions and tensors in it."""

    def __init__(self, value: Any) -> None:
        self._file = _DigestFile()
        self.is_complete = True  # whether the pickle changes whenever the value does
        self.dispatch_table = reducers.table()
        super().__init__(self._file, 5)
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
        is_code = cls in (types.ModuleType, *_METHOD_WRAPPERS) or (cls is types.FunctionType and _is_by_value(value))
        if is_code or str(cls.__module__).startswith("torch"):  # the pickle of a tensor includes its address
            self.is_complete = False
            return str, ()
        return NotImplemented

    def digest(self) -> bytes:
        """Return a digest of the value, or b"" if the pickle is incomplete."""
        return self._file.hasher.digest() if self.is_complete else b""


def _is_by_value(function: types.FunctionType) -> bool:
    module = str(function.__module__)
    return module == "__main__" or getattr(sys.modules.get(module), function.__qualname__, None) is not function

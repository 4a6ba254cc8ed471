"""Records the variables of the program's own modules for a pool, as a fork would. Runs user code.

The rule: a worker imports a module itself, and then takes the program's value of every variable, except for a
*constant*, which the import computes and no statement changes, and for what cannot be copied.

Python does not remember what a variable held after its import, so module_source.py tells which ones are constants. It
cannot see changes through an alias. A mutable value that is passed around is copied anyway, unless it is large.
"""

import abc
import contextlib
import importlib
import io
import math
import os
import sys
import threading
import types
import weakref
import zlib
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from zmesh._base.pickling import Call
from zmesh._base.user_modules import is_zmesh_module
from zmesh._runtime.host.interrupts import is_from_handler, wraps_handlers
from zmesh._runtime.values import by_value, importability, module_source
from zmesh._runtime.values.change_detection import CapturedGlobals, user_modules
from zmesh._runtime.values.main_module import PLAIN
from zmesh._runtime.values.state import THREAD

COMPARED_BYTES_MAX = 16 << 20  # a larger value is recorded only if it is no constant
DEPTH_MAX = 3  # how deeply a value that cannot be pickled is split into its items or attributes
PARTS_MAX = 1000  # a value with more items is not split

_LOCKS = {type(threading.Lock()): "Lock", type(threading.RLock()): "RLock"}


class Variable(NamedTuple):
    """The driver's value of a global, or of an item or attribute in it."""

    identity: int  # equal for variables that share one mutable object; otherwise 0
    is_assigned: bool  # by a function, or by another module
    data: Any = None  # the pickle or its ObjectRef; None if there is none
    checksum: int = 0
    parts: "dict[Any, Variable] | None" = None  # of a class, or of a value that cannot be pickled as a whole
    inputs: frozenset[str] = frozenset()  # of a constant: the names from which the import computes it
    is_fixed: bool = False  # it cannot have been changed through an alias


def parts_of(value: Any) -> Any:
    """Return the mapping that holds a value's items or attributes, which is empty if there is none."""
    return value if issubclass(type(value), dict) else vars(value) if type(value).__dictoffset__ else {}


def is_immutable(value: Any) -> bool:
    """Return whether a value is hashed by its content, as strings, paths and dates are."""
    cls: Any = type(value)
    if issubclass(cls, tuple) or (hasattr(cls, "__dataclass_fields__") and cls.__hash__ not in (None, object.__hash__)):
        parts = value if issubclass(cls, tuple) else [getattr(value, name, None) for name in cls.__dataclass_fields__]
        return all(map(is_immutable, parts))
    return cls in PLAIN or cls.__hash__ not in (None, object.__hash__)


def _is_renamed(value: Any, key: str) -> bool:
    return type(value) in (type, types.FunctionType) and value.__name__ != key


class _File(io.BytesIO):
    bytes_max = math.inf

    def write(self, data: Any) -> int:
        if self.tell() + memoryview(data).nbytes > self.bytes_max:
            raise OverflowError
        return super().write(data)


class _Pickler(by_value._Pickler):
    is_assigned, bytes_max = False, math.inf

    def reducer_override(self, value: Any) -> Any:
        cls = type(value)
        if self.is_assigned and cls in _LOCKS:
            return _new_lock, (_LOCKS[cls],)
        if value is os.environ:
            return getattr, (os, "environ")
        # Such an object owns a file, a directory or a connection, which a copy would lack or destroy.
        if cls is weakref.finalize or (hasattr(cls, "__del__") and not is_zmesh_module(str(cls.__module__))):
            raise TypeError
        if hasattr(cls, "nbytes") and (value.nbytes > self.bytes_max or getattr(value, "_mmap", None) is not None):
            raise OverflowError  # before the array is copied, or a mapped file is read
        return super().reducer_override(value)

    def _reduce_function(self, function: types.FunctionType, reduced: Any) -> Any:
        module = sys.modules.get(name := str(function.__globals__.get("__name__")))
        if module is None or name == "__main__" or importability.is_by_value(module):
            return super()._reduce_function(function, reduced)
        # A lambda or closure of a module must use the globals of the worker's module, and not a copy.
        create, (code, _, *rest), (attributes, slots), *others = reduced
        namespace = Call(vars, Call(importlib.import_module, name))
        return create, (code, namespace, *rest), (attributes, slots | {"__globals__": {}}), *others


def _new_lock(name: str) -> Any:
    return getattr(threading, name)()


def dumps(
    value: Any, refs: list[Any], is_assigned: bool = False, bytes_max: float = math.inf, normalize: Any = None
) -> bytes | None:
    """Pickle a variable, and add the ObjectRefs in it to `refs`. Return None if it cannot be sent."""
    file = _File()
    pickler = by_value._with_cloudpickle(_Pickler)(file, None, None, CapturedGlobals())
    pickler.is_assigned, pickler.bytes_max, file.bytes_max = is_assigned, bytes_max, bytes_max
    if normalize:
        pickler.persistent_id = normalize
    try:
        with THREAD.using(ref_lists=[refs]):
            pickler.dump(value)
    except BaseException as error:  # a value that no call needs must not end the program
        if is_from_handler(error) or not (isinstance(error, Exception) or wraps_handlers()):
            raise
        return None
    return file.getvalue()


class ModuleState(NamedTuple):
    """One of the driver's modules."""

    path: str
    variables: dict[str, Variable]
    deleted: list[str]


class Recorder:
    """Records the modules once. `wrap` turns a pickle into what the variable holds as its `data`."""

    def __init__(self, wrap: Callable[[bytes], Any]) -> None:
        self._wrap = wrap
        self.refs: list[Any] = []
        self._modules = {module.__name__: module for module in user_modules()}
        self._sources = {name: module_source.of_module(module) for name, module in self._modules.items()}
        sources = [*self._sources.values(), *module_source.of_script()]
        self._modified = {name for source in sources for name in source.modified}
        self._exposed = {name for source in sources for name in source.passed | source.called}
        reflecting = {part for name, source in self._sources.items() if source.reflects for part in name.split(".")}
        self._reflected: set[str] = set()  # what a file passes to `setattr` or the like, or to a module that uses it
        for source in sources:
            if source.reflects or reflecting & {*source.imported.values(), *source.origins}:
                self._reflected |= source.passed
        self._assigned: dict[str, set[str]] = {}  # by owner
        for source in sources:
            for owner, names in source.assigned.items():
                self._assigned.setdefault(owner, set()).update(() if owner in ("", "self") else names)
        self._reassigned: set[str] = set()  # in any module
        for name, source in self._sources.items():
            self._reassigned.update(source.assigned.get("", ()), self._assigned.get(name.rpartition(".")[2], ()))
        self._passed_imports = {name for source in sources for name in source.passed & {*source.imported.values()}}
        imported = {name for source in self._sources.values() for name in source.imported.values()}
        # Objects such as `sys.path` belong to a library, also if a module has a name for them.
        self._of_libraries = {
            id(vars(module)[key])
            for name, module in sys.modules.copy().items()
            if type(module) is types.ModuleType and name not in self._modules and name != "__main__"
            for key in (list(vars(module)) if name in imported else imported & vars(module).keys())
            if not is_immutable(vars(module)[key])
        }
        self._pickled: dict[int, tuple[Any, Variable]] = {}  # by id(); the value keeps that from being reused

    def modules(self) -> Iterator[tuple[str, ModuleState]]:
        """Yield the name and state of each module that workers can import."""
        by_value._register_by_value_modules()
        for name, module in self._modules.items():
            if not importability.is_by_value(module):
                yield name, self._record_module(name, vars(module).copy())

    def _record_module(self, name: str, values: dict[str, Any]) -> ModuleState:
        short, source = name.rpartition(".")[2], self._sources[name]
        assigned = source.assigned.get("", set()) | self._assigned.get(short, set())
        deleted = list(assigned - values.keys())
        # The worker may run `from other import x` after it has taken a later value of `other.x`.
        assigned |= {alias for alias, original in source.imported.items() if original in self._reassigned}
        if is_passed := short in self._passed_imports:  # it has another name there
            assigned = assigned.union(*self._assigned.values())
        if "globals" in source.passed or (is_passed and short in self._reflected):
            assigned |= {key for key, value in values.items() if is_immutable(value) or _is_renamed(value, key)}
            self._exposed |= values.keys()
        variables = self._record_all(values, assigned, name, DEPTH_MAX)
        # A flag such as `is_connected` stands for something that cannot be copied: a variable, or a library's state.
        uncopied = {key for key, variable in variables.items() if variable.data is None}
        containers = {key for key in variables if type(values[key]).__hash__ is None}
        for key, (others, used) in source.guards.items():
            if others & uncopied or (
                values.get(key) is True and not (others or used & containers or key in self._exposed)
            ):
                variables.pop(key, None)
        return ModuleState(values["__file__"], variables, deleted)

    def _record_all(self, values: Any, assigned: set[str], module: str, depth: int) -> dict[Any, Variable]:
        variables = {}
        for key, value in list(values.items()):
            if type(key) in PLAIN and not str(key).startswith(("__", "_abc_")):
                with contextlib.suppress(AttributeError, RuntimeError, TypeError):  # a proxy without a target
                    if variable := self._record(key, value, key in assigned, module, depth):
                        variables[key] = variable
        return variables

    def _record(self, key: Any, value: Any, is_assigned: bool, module: str, depth: int) -> Variable | None:
        cls, of_value = type(value), self._assigned.get(key, set())
        is_definition = issubclass(cls, type | types.FunctionType) and value.__name__ == key
        if is_definition and value.__module__ == module and depth and not (is_assigned and cls is types.FunctionType):
            # Another metaclass, such as that of an enum or a database model, manages the attributes itself.
            parts = {name: part for name, part in vars(value).items() if cls in (type, abc.ABCMeta) or name in of_value}
            if {key, "cls"} & self._modified & self._reflected:
                of_value = of_value | {name for name, part in parts.items() if is_immutable(part)}
            parts = self._record_all(parts, of_value | self._assigned.get("cls", set()), module, depth - 1)
            return Variable(0, False, parts=parts) if parts else None
        is_code = (
            issubclass(cls, type | types.ModuleType) or hasattr(cls, "__get__") or "__wrapped__" in parts_of(value)
        )
        if not is_assigned and (is_code or id(value) in self._of_libraries):
            return None
        inputs = self._sources[module].inputs.get(key)
        is_changed = is_assigned or ((key in self._modified or inputs == set()) and not is_immutable(value))
        is_record = issubclass(cls, dict | types.SimpleNamespace) or cls.__module__ in self._modules
        if id(value) not in self._pickled:
            data = dumps(value, self.refs, is_assigned, math.inf if is_changed else COMPARED_BYTES_MAX)
            if data is None:
                parts = parts_of(value) if depth and is_record and len(parts_of(value)) <= PARTS_MAX else {}
                parts = self._record_all(parts, of_value, module, depth - 1)
                return Variable(id(value), is_assigned, parts={k: v._replace(is_fixed=False) for k, v in parts.items()})
            identity = 0 if cls in PLAIN else id(value)
            self._pickled[id(value)] = value, Variable(identity, False, self._wrap(data), zlib.crc32(data))
        is_only_read = depth == DEPTH_MAX and is_record and key not in self._exposed
        return self._pickled[id(value)][1]._replace(
            is_assigned=is_assigned,
            inputs=frozenset(() if is_changed else inputs or ()),
            is_fixed=all(map(is_immutable, parts_of(value).values() if is_only_read else [value])),
        )

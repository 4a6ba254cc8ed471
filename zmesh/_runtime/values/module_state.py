"""Records the variables of the program's own modules for a pool, as a fork would. Runs user code.

The rule: a worker imports a module itself, and then takes the program's value of every variable that can be copied.
"""

import abc
import contextlib
import importlib
import io
import itertools
import sys
import threading
import types
import weakref
import zlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

from zmesh._base.pickling import Call
from zmesh._base.user_modules import is_zmesh_module
from zmesh._runtime.host.interrupts import is_from_handler, wraps_handlers
from zmesh._runtime.values import by_value, importability, modules
from zmesh._runtime.values.change_detection import CapturedGlobals, user_modules
from zmesh._runtime.values.main_module import PLAIN
from zmesh._runtime.values.state import THREAD

DEPTH_MAX = 3  # how deeply a value that cannot be pickled is split into its items or attributes
PARTS_MAX = 1000  # a value with more items is not split

_LOCKS = {type(threading.Lock()): "Lock", type(threading.RLock()): "RLock"}


class Variable(NamedTuple):
    """The driver's value of a global, or of an item or attribute in it."""

    identity: int  # equal for variables that share one mutable object; otherwise 0
    data: Any = None  # the pickle, or what stands for it; None if there is none
    checksum: int = 0
    parts: "dict[Any, Variable] | None" = None  # of a definition, or of a value that cannot be pickled as a whole


class ModuleState(NamedTuple):
    """One of the driver's modules."""

    path: str
    variables: dict[str, Variable]
    names: frozenset[str]  # of all its globals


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


class _Pickler(by_value._Pickler):
    def reducer_override(self, value: Any) -> Any:
        cls = type(value)
        if cls in _LOCKS:
            return _new_lock, (_LOCKS[cls],)
        # Such an object owns a file, a directory or a connection, which a copy would lack or destroy.
        if cls is weakref.finalize or (hasattr(cls, "__del__") and not is_zmesh_module(str(cls.__module__))):
            raise TypeError
        if hasattr(cls, "nbytes") and getattr(value, "_mmap", None) is not None:
            raise TypeError  # before a mapped file is read
        return super().reducer_override(value)

    def _reduce_definition(self, value: Any, name: str) -> Any:
        return modules.reduce_by_name(value) or super()._reduce_definition(value, name)

    def _reduce_function(self, function: types.FunctionType, reduced: Any) -> Any:
        if not modules.is_importable(function.__globals__):
            return super()._reduce_function(function, reduced)
        # A lambda or closure of a module must use the globals of the worker's module, and not a copy.
        create, (code, _, *rest), (attributes, slots), *others = reduced
        namespace = Call(vars, Call(importlib.import_module, function.__globals__["__name__"]))
        return create, (code, namespace, *rest), (attributes, slots | {"__globals__": {}}), *others


def _new_lock(name: str) -> Any:
    return getattr(threading, name)()


def dumps(value: Any, refs: list[Any], normalize: Any = None) -> bytes | None:
    """Pickle a variable, and add the ObjectRefs in it to `refs`. Return None if it cannot be sent."""
    file = io.BytesIO()
    pickler = by_value._with_cloudpickle(_Pickler)(file, None, None, CapturedGlobals())
    if normalize:
        pickler.persistent_id = normalize
    try:
        with THREAD.using(ref_lists=[refs]):
            pickler.dump(value)
    except BaseException as error:  # a value that no call needs must not end the program
        is_failure = isinstance(error, Exception) or wraps_handlers()
        if is_from_handler(error) or isinstance(error, MemoryError) or not is_failure:
            raise
        return None
    return file.getvalue()


class Recorder:
    """Records the modules once. `wrap` turns a pickle into what the variable holds as its `data`."""

    def __init__(self, wrap: Callable[[bytes], Any]) -> None:
        self._wrap = wrap
        self.refs: list[Any] = []
        self._modules = {module.__name__: module for module in user_modules()}
        # Objects such as `sys.path` and `os.environ` belong to a library, also if a module has a name for them.
        libraries = [
            list(vars(module).values())
            for name, module in sys.modules.copy().items()
            if type(module) is types.ModuleType and name not in self._modules and module.__name__ != "__main__"
        ]
        self._of_libraries = set(map(id, itertools.chain.from_iterable(libraries)))
        self._pickled: dict[int, tuple[Any, Variable]] = {}  # by id(); the value keeps that from being reused

    def modules(self) -> Iterator[tuple[str, ModuleState]]:
        """Yield the name and state of each module that workers can import."""
        by_value._register_by_value_modules()
        for name, module in self._modules.items():
            if not importability.is_by_value(module):
                values = vars(module).copy()
                yield (
                    name,
                    ModuleState(values["__file__"], self._record_all(values, name, DEPTH_MAX), frozenset(values)),
                )

    def _record_all(self, values: Mapping[Any, Any], module: str, depth: int) -> dict[Any, Variable]:
        variables = {}
        for key, value in list(values.items()):
            if type(key) in PLAIN and not str(key).startswith(("__", "_abc_")):
                with contextlib.suppress(AttributeError, RuntimeError, TypeError):  # a proxy without a target
                    if variable := self._record(key, value, module, depth):
                        variables[key] = variable
        return variables

    def _record(self, key: Any, value: Any, module: str, depth: int) -> Variable | None:
        cls = type(value)
        is_definition = issubclass(cls, type | types.FunctionType)
        if is_definition and (value.__module__, value.__name__) == (module, key):
            # Another metaclass, such as that of an enum or a database model, manages all but the plain attributes.
            is_managed = cls not in (type, abc.ABCMeta, types.FunctionType)
            attributes = {name: part for name, part in vars(value).items() if not is_managed or type(part) in PLAIN}
            parts = self._record_all(attributes, module, depth - 1) if depth else {}
            return Variable(0, parts=parts) if parts else None
        if issubclass(cls, types.ModuleType):
            if value.__name__ == f"{module}.{key}":
                return None  # the worker may never import this submodule
        elif not is_definition:
            is_wrapper = hasattr(cls, "__get__") or "__wrapped__" in parts_of(value)
            if is_wrapper or (id(value) in self._of_libraries and not is_immutable(value)):
                return None
        if id(value) not in self._pickled:
            data = dumps(value, self.refs)
            if data is None:
                is_record = issubclass(cls, dict | types.SimpleNamespace) or cls.__module__ in self._modules
                parts = parts_of(value) if depth and is_record and len(parts_of(value)) <= PARTS_MAX else {}
                return Variable(id(value), parts=self._record_all(parts, module, depth - 1))
            identity = 0 if cls in PLAIN else id(value)
            self._pickled[id(value)] = value, Variable(identity, self._wrap(data), zlib.crc32(data))
        return self._pickled[id(value)][1]

"""Records the variables of the program's own modules for a pool, as a fork would. Runs user code.

The rule: a worker imports a module itself, and then takes the program's value of every variable that can be copied.
"""

import contextlib
import functools
import importlib
import io
import itertools
import sys
import types
import weakref
import zlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

from zmesh._base.checksums import checksum_of
from zmesh._base.functions import CO_VARARGS, CO_VARKEYWORDS, is_singledispatch
from zmesh._base.pickling import CachedFunction, Call
from zmesh._base.user_modules import ANNOTATORS, is_zmesh_module
from zmesh._runtime.host.interrupts import is_from_handler, wraps_handlers
from zmesh._runtime.values import by_value, importability, modules, reducers, shared_arrays, views
from zmesh._runtime.values.change_detection import CapturedGlobals, user_modules
from zmesh._runtime.values.main_module import PLAIN
from zmesh._runtime.values.state import THREAD

DEPTH_MAX = 3  # how deeply a value that cannot be pickled is split into its items or attributes
PARTS_MAX = 1000  # a value with more items is not split
RESULT = "()"  # among the parts of a cached function

_PASSIVE = ("builtins", "abc", "typing")  # the modules of the metaclasses that leave attributes alone

received_spans: dict[int, bytearray] = {}  # see `Variable.spans`


class Variable(NamedTuple):
    """The driver's value of a global, or of an item or attribute in it."""

    identity: int  # equal for variables that share one mutable object; otherwise 0
    data: Any = None  # the pickle, or what stands for it; None if there is none
    checksum: int = 0
    parts: "dict[Any, Variable] | None" = None  # of a definition, or of a value that cannot be pickled as a whole
    origin: Any = None  # of a lambda or closure: its `parts` apply to a function with this `origin_of`
    wrappers: int = 0  # of a function under its own name: see `count_wrappers`
    spans: tuple[tuple[int, Any], ...] = ()  # the key and data of the memory in which its arrays overlap others


class ModuleState(NamedTuple):
    """One of the driver's modules."""

    path: str
    variables: dict[str, Variable]
    names: frozenset[str]  # of all its globals


def parts_of(value: Any) -> Any:
    """Return a mapping with a value's items or attributes, which is empty if there are none. Change it with `assign`.

    Those of a function include its defaults, as "NAME=", and the variables of its closure, as "nonlocal NAME".
    """
    cls = type(value)
    if cls is types.FunctionType:
        defaults = _defaults_of(value) | (value.__kwdefaults__ or {})
        cells = {key: cell.cell_contents for key, cell in _cells_of(value).items() if cell != types.CellType()}
        return vars(value) | {f"{name}=": default for name, default in defaults.items()} | cells
    if cls is CachedFunction and _is_singleton(value) and value.cache_info().currsize:
        return vars(value) | {RESULT: value()}
    if cls in (staticmethod, classmethod, property):
        return {"__wrapped__": value.fget if cls is property else value.__func__}
    return value if issubclass(cls, dict) else vars(value) if cls.__dictoffset__ else {}


def assign(owner: Any, key: Any, value: Any) -> None:
    """Set one of the `parts_of` an object."""
    if isinstance(owner, type):
        setattr(owner, key, value)
    elif type(owner) is CachedFunction and key == RESULT:
        _set_result(owner, value)
    elif type(owner) is not types.FunctionType:
        parts_of(owner)[key] = value
    elif key in (cells := _cells_of(owner)):
        cells[key].cell_contents = value
    elif key == "registry" and is_singledispatch(owner):
        for cls in value.keys() - {object}:
            vars(owner)["register"](cls, value[cls])
    elif not key.endswith("="):
        vars(owner)[key] = value
    elif key[:-1] in owner.__code__.co_varnames[: owner.__code__.co_argcount]:
        owner.__defaults__ = tuple(reversed((_defaults_of(owner) | {key[:-1]: value}).values()))
    else:
        owner.__kwdefaults__ = (owner.__kwdefaults__ or {}) | {key[:-1]: value}


def _is_singleton(cached: Any) -> bool:
    """Return whether a cached function has only one result, as `get_settings()` does, which callers may modify."""
    code = getattr(cached.__wrapped__, "__code__", None)
    has_inputs = code is None or code.co_argcount or code.co_kwonlyargcount or code.co_freevars
    return not has_inputs and not cached.__wrapped__.__code__.co_flags & (CO_VARARGS | CO_VARKEYWORDS)


def _set_result(cached: Any, result: Any) -> None:
    """Fill the cache of such a function. Only a call can do that, so it briefly gets other code."""
    function = cached.__wrapped__
    code, function.__code__, function.__defaults__ = function.__code__, (lambda value: value).__code__, (result,)
    try:
        cached.cache_clear()
        cached()
    finally:
        function.__code__, function.__defaults__ = code, None


def _defaults_of(function: types.FunctionType) -> dict[str, Any]:
    """Return the defaults of the positional parameters, last first."""
    names = function.__code__.co_varnames[: function.__code__.co_argcount]
    return dict(zip(reversed(names), reversed(function.__defaults__ or ()), strict=False))


def _cells_of(function: types.FunctionType) -> dict[str, types.CellType]:
    names = (f"nonlocal {name}" for name in function.__code__.co_freevars)
    return dict(zip(names, function.__closure__ or (), strict=True))


def origin_of(value: Any) -> Any:
    """Return what is equal for functions from one place in the source, or None for other values."""
    if type(value) is not types.FunctionType:
        return None
    code = value.__code__
    return value.__globals__.get("__name__"), code.co_qualname, code.co_firstlineno, zlib.crc32(code.co_linetable)


def count_wrappers(value: Any) -> int:
    """Return how many functions decorators have put around one with `functools.wraps`."""
    chain: list[Any] = []
    while type(value) is types.FunctionType and "__wrapped__" in vars(value) and value not in chain:
        chain.append(value)
        value = vars(value)["__wrapped__"]
    return len(chain)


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
        if cls in reducers.LOCKS:
            return reducers.LOCKS[cls](value)
        if THREAD.is_inheriting and shared_arrays.is_of_multiprocessing(value):
            return self._reduce_shared(value)
        # Such an object owns a file, a directory or a connection, which a copy would lack or destroy.
        if cls is weakref.finalize or (hasattr(cls, "__del__") and not is_zmesh_module(str(cls.__module__))):
            raise TypeError
        if hasattr(cls, "nbytes") and getattr(value, "_mmap", None) is not None:
            raise TypeError  # before a mapped file is read
        return super().reducer_override(value)

    def _reduce_shared(self, value: Any) -> Any:
        return shared_arrays.Unshared, (type(value).__name__,)

    def _reduce_view(self, array: Any, span: Any) -> Any:
        return views.reduce_view(array, span, Call(received_span, id(span)))

    def _reduce_definition(self, value: Any, name: str) -> Any:
        return modules.reduce_by_name(value) or super()._reduce_definition(value, name)

    def _reduce_function(self, function: types.FunctionType, reduced: Any) -> Any:
        if not modules.is_importable(function.__globals__):
            return super()._reduce_function(function, reduced)
        # A lambda or closure of a module must use the globals of the worker's module, and not a copy.
        create, (code, _, *rest), (attributes, slots), *others = reduced
        namespace = Call(vars, Call(importlib.import_module, function.__globals__["__name__"]))
        return create, (code, namespace, *rest), (attributes, slots | {"__globals__": {}}), *others


def received_span(key: int) -> Any:
    """In a worker, return the memory of arrays that overlap."""
    return received_spans[key]


def _attributes_of_wrapper(wrapper: types.FunctionType) -> dict[str, Any]:
    """Leave out a library's own methods, such as `register`, whose copies would not share the wrapper's state."""
    return {
        name: value
        for name, value in vars(wrapper).items()
        if type(value) is not types.FunctionType or value.__globals__ is not wrapper.__globals__
    }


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
    """Records the modules once. `wrap` turns a pickle into what the variable holds as its `data`.

    `given` has variables by module, also for installed ones. They are recorded instead of that module's globals.
    """

    def __init__(self, wrap: Callable[[bytes], Any], given: Mapping[str, dict[str, Any]] = {}) -> None:
        self._wrap, self._given = wrap, given
        self.refs: list[Any] = []
        self._modules = {module.__name__: module for module in user_modules()}
        self._modules |= {name: sys.modules[name] for name in given if hasattr(sys.modules.get(name), "__file__")}
        # Objects such as `sys.path` and `os.environ` belong to a library, also if a module has a name for them.
        libraries = [
            list(vars(module).values())
            for name, module in sys.modules.copy().items()
            if type(module) is types.ModuleType and name not in self._modules and module.__name__ != "__main__"
        ]
        self._of_libraries = set(map(id, itertools.chain.from_iterable(libraries)))
        self._pickled: dict[int, tuple[Any, Variable]] = {}  # by id(); the value keeps that from being reused
        self._spans: dict[int, Any] = {}  # what stands for the data of each span, by its id()
        self._functions: dict[types.FunctionType, dict[Any, Variable]] = {}  # the parts of each

    def modules(self) -> Iterator[tuple[str, ModuleState]]:
        """Yield the name and state of each module that workers can import."""
        by_value._register_by_value_modules()
        namespaces = [self._given.get(name, vars(module)) for name, module in self._modules.items()]
        spans = views.spans_of(views.arrays_in(namespaces))
        for name, module in self._modules.items():
            if not importability.is_by_value(module):
                values = vars(module).copy()
                with THREAD.using(spans=spans):
                    variables = self._record_all(self._given.get(name, values), name, DEPTH_MAX)
                yield name, ModuleState(values["__file__"], variables, frozenset([*values, *variables]))

    def _record_all(self, values: Mapping[Any, Any], module: str, depth: int) -> dict[Any, Variable]:
        variables = {}
        for key, value in list(values.items()):
            is_special = str(key).startswith(("__", "_abc_")) and key != "__wrapped__"
            if type(key) is str and key in ANNOTATORS:
                continue
            if type(key) in PLAIN and (not is_special or self._has_own_code(value)):
                with contextlib.suppress(AttributeError, RuntimeError, TypeError):  # a proxy without a target
                    if variable := self._record(key, value, module, depth):
                        variables[key] = variable
        return variables

    def _has_own_code(self, value: Any) -> bool:
        return type(value) is types.FunctionType and value.__globals__.get("__name__") in self._modules

    def _attributes_of(self, cls: Any) -> dict[str, Any]:
        """A library's metaclass, such as that of an enum or a database model, manages all but the plain attributes."""
        is_managed = any(base.__module__ not in (*_PASSIVE, *self._modules) for base in type(cls).__mro__)
        return {
            name: part
            for name, part in vars(cls).items()
            if not is_managed or type(part) in PLAIN or (self._has_own_code(part) and part.__name__ == name)
        }

    def _record(self, key: Any, value: Any, module: str, depth: int) -> Variable | None:
        cls = type(value)
        is_definition = issubclass(cls, type | types.FunctionType)
        is_named = is_definition and (value.__module__, value.__name__) == (module, key)
        if cls is types.FunctionType and (self._has_own_code(value) or value.__module__ in self._modules):
            parts = self._record_function(value, module)
            if is_named:
                return Variable(id(value), parts=parts, wrappers=count_wrappers(value)) if parts else None
            whole = self._record_value(value, module, 0)
            return whole._replace(parts=parts, origin=origin_of(value))
        if is_named:
            parts = self._record_all(self._attributes_of(value), module, depth - 1) if depth else {}
            return Variable(0, parts=parts) if parts else None
        if issubclass(cls, types.ModuleType):
            if value.__name__ == f"{module}.{key}":
                return None  # the worker may never import this submodule
        elif not is_definition:
            if id(value) in self._of_libraries and not is_immutable(value):
                return None
            if cls is not functools.partial and (hasattr(cls, "__get__") or "__wrapped__" in parts_of(value)):
                return self._record_wrapper(value, module, depth)
        return self._record_value(value, module, depth)

    def _record_function(self, function: types.FunctionType, module: str) -> dict[Any, Variable]:
        """Return the parts of one of the program's functions, or of a library's wrapper around one."""
        if function not in self._functions:
            parts = self._functions.setdefault(function, {})  # it may refer to itself
            values = parts_of(function) if self._has_own_code(function) else _attributes_of_wrapper(function)
            parts |= self._record_all(values, module, DEPTH_MAX - 1)
        return self._functions[function]

    def _record_wrapper(self, wrapper: Any, module: str, depth: int) -> Variable | None:
        """Record a decorator's object or a descriptor. If its class is a library's, only the function in it counts."""
        values = parts_of(wrapper) if depth else {}
        if type(wrapper).__module__ not in self._modules:
            wrapped = values.get("__wrapped__")
            is_own = callable(wrapped) and getattr(wrapped, "__module__", None) in self._modules
            keys = ("__wrapped__", RESULT) if is_own and not isinstance(wrapped, type) else ()
            values = {key: values[key] for key in keys if key in values}
        parts = self._record_all(values, module, depth - 1)
        return Variable(id(wrapper), parts=parts) if parts else None

    def _record_value(self, value: Any, module: str, depth: int) -> Variable:
        cls = type(value)
        if id(value) not in self._pickled:
            data = dumps(value, self.refs)
            if data is None:
                is_record = issubclass(cls, dict | types.SimpleNamespace) or cls.__module__ in self._modules
                parts = parts_of(value) if depth and is_record and len(parts_of(value)) <= PARTS_MAX else {}
                return Variable(id(value), parts=self._record_all(parts, module, depth - 1))
            identity = 0 if cls in PLAIN else id(value)
            variable = Variable(identity, self._wrap(data), checksum_of(data), spans=self._spans_of(value))
            self._pickled[id(value)] = value, variable
        return self._pickled[id(value)][1]

    def _spans_of(self, value: Any) -> tuple[tuple[int, Any], ...]:
        """Record the memory of the arrays in a value that overlap others, unless an earlier variable has it too."""
        arrays = views.arrays_in([value]) if THREAD.spans else []
        spans = {id(span): span for array in arrays if (span := THREAD.spans.get(id(array))) is not None}
        self._spans |= {key: self._wrap(bytes(span)) for key, span in spans.items() if key not in self._spans}
        return tuple((key, self._spans[key]) for key in spans)

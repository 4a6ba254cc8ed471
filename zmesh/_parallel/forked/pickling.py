"""Pickles for the program and its forked workers, which refer to what both have instead of copying it.

A class or a sentinel of the program that exists at the fork has a number. A function has its name, if it can be found
by that. Any other is copied without its globals: it uses those of the receiver's module.
"""

import enum
import importlib
import io
import marshal
import operator
import pickle
import sys
import threading
import types
from collections.abc import Callable, Container
from typing import Any

from zmesh import _system
from zmesh._base.pickling import CachedFunction
from zmesh._parallel.stub import SentAsStub, reduce_to_stub
from zmesh._runtime.values import reducers
from zmesh._runtime.values.change_detection import user_modules
from zmesh._runtime.values.errors import reduce_error
from zmesh._runtime.values.registrations import origin_of_model

_FUNCTION_ATTRIBUTES = ("__defaults__", "__kwdefaults__", "__dict__", "__qualname__", "__module__", "__doc__")
_GENERATED_ATTRIBUTES = frozenset(("_abc_impl", "__dict__", "__weakref__", "__signature__"))
_thread = threading.local()  # `shared` is the table of the pickle that is being loaded


class Shared:
    """What a program and the workers of one pool have in common.

    Attributes:
        objects: The classes and sentinels, by their number.
        inherited: How many of them existed at the fork. Later classes are sent by value.
        attributes: The names of all attributes that each of those classes is known to have had.
        functions: The callables' functions that have no name, by their code and position.
        mappings: The start and the inode of the shared memory.
    """

    def __init__(self) -> None:
        self.modules = {"__main__", *(module.__name__ for module in user_modules())}
        classes = self._own_classes()
        namespaces = [*map(vars, classes), *(vars(sys.modules[name]) for name in self.modules if name in sys.modules)]
        sentinels = [value for namespace in namespaces for value in namespace.values() if type(value) is object]
        self.objects: dict[int, Any] = dict(enumerate([*classes, *sentinels]))
        self.numbers = {id(value): number for number, value in self.objects.items()}
        self.inherited = len(self.objects)
        self.attributes = {number: dict.fromkeys(attributes_of(cls)) for number, cls in enumerate(classes)}
        self.functions: dict[Any, Any] = {}
        self.mappings = {(start, inode) for start, _, _, inode in _system.shared_mappings()}
        self.is_worker = False

    def _own_classes(self) -> list[type[Any]]:
        classes: list[type[Any]] = [object]
        for cls in classes:
            classes += [subclass for subclass in type.__subclasses__(cls) if subclass.__base__ is cls]
        return [cls for cls in classes if type(name := vars(cls).get("__module__")) is str and name in self.modules]

    def add(self, cls: type[Any], number: int) -> None:
        """Give a number to a class that was defined after the fork."""
        self.objects[number], self.numbers[id(cls)] = cls, number

    def is_inherited(self, definition: Any) -> bool:
        """Return False for a class that was defined after the fork."""
        return (
            not issubclass(type(definition), type) or self.numbers.get(id(definition), self.inherited) < self.inherited
        )

    def finds_by_name(self, function: Any) -> bool:
        """Return whether the other process can find a function by its name, once it has the variables."""
        if not has_name(function):
            return False
        outermost = getattr(sys.modules[function.__module__], function.__qualname__.partition(".")[0])
        return function.__module__ != "__main__" or self.is_inherited(outermost)

    def is_captured(self, value: Any) -> bool:
        """Return whether a call must see the current variables of a function or class; see script-variables.md."""
        if type(value) is types.FunctionType:
            return "__main__" in (value.__module__, value.__globals__.get("__name__")) or not has_name(value)
        if type(value) is CachedFunction or issubclass(type(value), type):
            return value.__module__ == "__main__" or (value.__module__ in self.modules and not has_name(value))
        return False

    def loads(self, data: bytes, buffers: list[Any] | None = None) -> Any:
        """Unpickle a value. Runs user code."""
        _thread.shared = self
        return pickle.loads(data, buffers=buffers)


def attributes_of(cls: type[Any]) -> list[str]:
    """Return the names of a class's attributes, without those that Python or a library has set."""
    return [
        name
        for name, value in list(vars(cls).items())
        if name not in _GENERATED_ATTRIBUTES
        and not name.startswith("__annotat")
        and (not name[0] == name[-1] == "_" or hasattr(type(value), "__get__"))
    ]


def has_name(definition: Any) -> bool:
    """Return whether a function or class can be found by its name."""
    found: Any = sys.modules.get(definition.__module__)
    for name in definition.__qualname__.split("."):
        found = getattr(found, name, None)
    return found is definition


class Pickler(pickle.Pickler):
    """Pickles values one after the other. Not thread-safe.

    Attributes:
        definitions: The functions and classes of the script that the pickles need, by id().
        by_value: The id() of functions that are copied although they have a name.
    """

    by_value: Container[int] = ()

    def __init__(self, shared: Shared, *, is_inline: bool = False) -> None:
        self._file = io.BytesIO()
        self._buffers: list[pickle.PickleBuffer] = []
        self.dispatch_table = self._plain_table = reducers.plain_table()
        super().__init__(self._file, 5, buffer_callback=None if is_inline else self._buffers.append)
        self.shared = shared
        self.definitions: dict[int, Any] = {}
        self._plain_classes: set[type[Any]] = set()  # whose instances need nothing special
        self._has_all_reducers = False

    def renewed(self) -> "Pickler":
        """Return a pickler without definitions for further values: this one, unless there are new reducers."""
        self.definitions.clear()
        return self if self._plain_table is reducers.plain_table() else Pickler(self.shared)

    def dumps(self, value: Any) -> tuple[bytes, list[memoryview]]:
        """Return the pickle of a value, and its buffers. Runs user code."""
        try:
            self.dump(value)
            return self._file.getvalue(), [buffer.raw() for buffer in self._buffers]
        except Exception:
            if self._has_all_reducers:
                raise
        finally:
            self.memo = {}  # `clear_memo` would keep the size of the largest value
            self._file.seek(0)
            self._file.truncate()
            self._buffers.clear()
        # Only now import cloudpickle, whose reducers cover more of Python.
        self._has_all_reducers = True
        self.dispatch_table = reducers.table() | self._plain_table
        return self.dumps(value)

    def reducer_override(self, value: Any) -> Any:
        """Return a reduce tuple for an object that the standard pickler would reject or copy wrongly."""
        cls = type(value)
        if cls in self._plain_classes:
            return NotImplemented
        if cls is types.FunctionType:
            return self.reduce_function(value)
        if (number := self.shared.numbers.get(id(value))) is not None and self._is_shared(number):
            self._note(value)
            return _shared_object, (number,)
        if issubclass(cls, type):
            return self.reduce_class(value)
        if issubclass(cls, enum.Enum):  # a copy of its value may not equal the original
            is_named = cls.__members__.get(value._name_) is value  # unlike a combination of flags
            return (operator.getitem, (cls, value._name_)) if is_named else NotImplemented
        if issubclass(cls, BaseException):
            return reduce_error(value)
        if issubclass(cls, SentAsStub):
            return reduce_to_stub(value)
        if cls is types.CellType:
            return _reduce_cell(value)
        if issubclass(cls, types.ModuleType) and sys.modules.get(value.__name__) is value:
            return importlib.import_module, (vars(value)["__name__"],)
        if cls is CachedFunction:
            self._note(value)
        elif cls is not object:
            self._plain_classes.add(cls)
        return NotImplemented

    def _is_shared(self, number: int) -> bool:
        return number < self.shared.inherited or self.shared.is_worker

    def _note(self, definition: Any) -> None:
        if self.shared.is_captured(definition):
            self.definitions[id(definition)] = definition

    def reduce_function(self, function: Any) -> Any:
        """Refer to a function by name, or copy it."""
        if function.__module__ == __name__:
            return NotImplemented
        self._note(function)
        if id(function) not in self.by_value and self.shared.finds_by_name(function):
            return NotImplemented
        module = function.__globals__.get("__name__")
        if getattr(sys.modules.get(module), "__dict__", None) is not function.__globals__:  # it is from `exec`
            return _cloudpickle_reduce(function)
        code = function.__code__
        arguments = marshal.dumps(code), module, function.__name__, function.__closure__, _submodules_of(function)
        state = {name: getattr(function, name) for name in _FUNCTION_ATTRIBUTES}
        return _make_function, arguments, state, None, None, _set_attributes

    def reduce_class(self, cls: type[Any]) -> Any:
        """Refer to a class that has no number by name, or copy it."""
        if (origin := origin_of_model(cls)) is not None:
            return operator.getitem, origin
        if cls.__module__ != "__main__" and has_name(cls):
            return NotImplemented
        reduced = _cloudpickle_reduce(cls)
        if reduced is NotImplemented or self.shared.is_worker:
            return reduced
        number = self.shared.numbers.get(id(cls), len(self.shared.objects))
        self.shared.add(cls, number)
        return _make_class, (number, *reduced[:2]), *reduced[2:]


def _cloudpickle_reduce(definition: Any) -> Any:
    from zmesh._base.cloud_pickler import CloudPickler

    return CloudPickler(io.BytesIO(), 5).reducer_override(definition)


def _submodules_of(function: types.FunctionType) -> list[str]:
    """Return the modules that a function reaches as attributes of others, which the receiver may have to import."""
    names = function.__code__.co_names
    values = [function.__globals__.get(name) for name in names]
    modules = [value.__name__ for value in values if type(value) is types.ModuleType]
    for module in modules:
        modules += [f"{module}.{name}" for name in names if f"{module}.{name}" in sys.modules]
    return [module for module in modules if "." in module]


def _reduce_cell(cell: types.CellType) -> Any:
    try:
        return _make_cell, (), {"cell_contents": cell.cell_contents}, None, None, _set_attributes
    except ValueError:  # it is empty
        return _make_cell, ()


# What pickles call.


def _shared_object(number: int) -> Any:
    return _thread.shared.objects[number]


def shared_function(key: Any) -> Any:
    """Return one of `Shared.functions`."""
    return _thread.shared.functions[key]


def _make_cell() -> types.CellType:
    return types.CellType()


def _make_function(code: bytes, module: str, name: str, cells: Any, submodules: list[str]) -> types.FunctionType:
    for submodule in submodules:
        importlib.import_module(submodule)
    return types.FunctionType(marshal.loads(code), vars(importlib.import_module(module)), name, None, cells)


def _set_attributes(target: Any, attributes: dict[str, Any]) -> None:
    for name, value in attributes.items():
        setattr(target, name, value)


def _make_class(number: int, make: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
    shared = _thread.shared
    if number not in shared.objects:
        shared.add(make(*arguments), number)
    return shared.objects[number]

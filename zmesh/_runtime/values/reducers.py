"""Pickle reducers for values that pickle and cloudpickle reject or copy incorrectly."""

import contextlib
import copyreg
import functools
import importlib
import struct
import sys
import threading
import types
import typing
import weakref
from collections.abc import Callable
from typing import Any

from zmesh._base import hidden_paths
from zmesh._base.generators import GLOBAL_GENERATORS, is_global_generator
from zmesh._base.pickling import REDUCERS, DispatchTable
from zmesh._runtime.values import slices
from zmesh._runtime.values.state import THREAD, SentinelKey

# Objects that are pickled by name, so that each process uses its own instance. Each key is the (module, name) of the
# object's class, and each value is the (module, attribute) that holds the object. A copy of a global random generator
# would repeat its numbers in every worker, and a copy of a sentinel would fail identity checks.
_SINGLETONS = GLOBAL_GENERATORS | {
    ("fastapi.datastructures", "DefaultPlaceholder"): ("fastapi.datastructures", "_Unset"),
    ("dataclasses", "_MISSING_TYPE"): ("dataclasses", "MISSING"),
    ("dataclasses", "_KW_ONLY_TYPE"): ("dataclasses", "KW_ONLY"),
    ("dataclasses", "_HAS_DEFAULT_FACTORY_CLASS"): ("dataclasses", "_HAS_DEFAULT_FACTORY"),
}

# A pool's worker gets a lock of its own, as from a fork.
LOCKS: DispatchTable = {
    threading.Lock: lambda _: (threading.Lock, ()),
    type(threading.RLock()): lambda _: (threading.RLock, ()),
}


class _MergedReducers:
    """The cache of `plain_table`."""

    def __init__(self) -> None:
        # The module count and copies of the tables that were merged, and the result.
        self.latest: tuple[tuple[int, DispatchTable, DispatchTable], DispatchTable] = (0, {}, {}), {}


_merged = _MergedReducers()


def plain_table() -> DispatchTable:
    """Return the dispatch table for the standard pickler.

    A reducer that the program has registered for an array or tensor class takes precedence over the reducer in
    slices.py.
    """
    sources, merged = _merged.latest
    if sources != (len(sys.modules), copyreg.dispatch_table, REDUCERS):
        sources = len(sys.modules), dict(copyreg.dispatch_table), dict(REDUCERS)
        merged = _path_reducer() | slices.reducers() | sources[1] | sources[2]
        merged[object] = _reduce_sentinel
        for cls in filter(None, (getattr(sys.modules.get(module), name, None) for module, name in _SINGLETONS)):
            merged[cls] = functools.partial(_reduce_possible_singleton, merged.get(cls))
        _merged.latest = sources, merged
    return merged


def table() -> DispatchTable:
    """Return the dispatch table for cloudpickle's pickler.

    The table is a plain dict, because lookups in cloudpickle's own ChainMap are slow.
    """
    reducers: DispatchTable = _path_reducer() | slices.reducers() | copyreg.dispatch_table | REDUCERS | _own_reducers()
    if THREAD.is_inheriting and THREAD.pool is not None and THREAD.pool.has_own_locks:
        reducers |= LOCKS | {threading.local: lambda local: (threading.local, (), vars(local))}
    tempfile = sys.modules.get("tempfile")
    if tempfile is not None:
        reducers[tempfile._TemporaryFileWrapper] = _reduce_temporary
    subclasses = property.__subclasses__()
    for cls in subclasses:
        subclasses += type.__subclasses__(cls)
        if cls.__module__ == "__main__" and cls.__reduce__ is object.__reduce__:
            reducers.setdefault(cls, _reduce_property)
    return reducers


def _path_reducer() -> DispatchTable:
    cls = getattr(sys.modules.get("pathlib"), "PosixPath", None)
    return {} if cls is None else {cls: hidden_paths.reduce_path}


@functools.cache
def _own_reducers() -> DispatchTable:
    from zmesh._base.cloud_pickler import CloudPickler

    inherited = CloudPickler.dispatch_table

    def reduce_code(code: types.CodeType) -> Any:
        """Reduce a code object, keeping its file name.

        cloudpickle 3.1.3 drops the name, and tracebacks would then show no source lines.
        """
        create, fields, *rest = inherited[types.CodeType](code)
        return (create, tuple(code.co_filename if field == "<dynamic-code>" else field for field in fields), *rest)

    return {cls: reducer for cls, reducer in inherited.items() if copyreg.dispatch_table.get(cls) is not reducer} | {
        types.CodeType: reduce_code,
        functools.partialmethod: lambda method: (functools.partialmethod, (method.func,), vars(method)),
        contextlib._GeneratorContextManager: _reduce_context_manager,
        contextlib._AsyncGeneratorContextManager: _reduce_context_manager,
        typing.NewType: lambda new: (typing.NewType, (new.__name__, new.__supertype__), vars(new)),
        struct.Struct: lambda layout: (struct.Struct, (layout.format,)),
        weakref.WeakKeyDictionary: lambda weak: (weakref.WeakKeyDictionary, (dict(weak),)),
        weakref.WeakValueDictionary: lambda weak: (weakref.WeakValueDictionary, (dict(weak),)),
    }


def _reduce_context_manager(manager: Any) -> Any:
    """Reduce a result of `contextmanager`, which a function that it decorates holds. Entering it deletes `func`."""
    if not hasattr(manager, "func"):
        return manager.__reduce_ex__(5)
    return type(manager), (manager.func, manager.args, manager.kwds)


def _reduce_property(descriptor: property) -> Any:
    accessors = descriptor.fget, descriptor.fset, descriptor.fdel
    return make_property, (type(descriptor), *accessors), object.__getstate__(descriptor)


def make_property(cls: type[property], *accessors: Any) -> property:
    """Create an instance of a subclass of `property`, whose own constructor may take other arguments."""
    descriptor = property.__new__(cls)
    property.__init__(descriptor, *accessors)
    return descriptor


# Objects that are pickled by name.


def is_singleton(value: Any) -> bool:
    """Return whether this is a global random generator or a library's sentinel."""
    cls = type(value)
    return _is_at(value, _SINGLETONS.get((cls.__module__, cls.__name__)))


def is_ordinary(cls: type[Any]) -> bool:
    """Return whether no instance of a class is a singleton, a sentinel or a class."""
    return cls is not object and not issubclass(cls, type) and (cls.__module__, cls.__name__) not in _SINGLETONS


def reduce_singleton(value: Any, *, stored: bool) -> Any:
    """Return a reduce tuple that refers to a global random generator or a sentinel, instead of copying it.

    Return NotImplemented for any other value.

    Args:
        stored: the pickle will be saved to a file, so a random generator is pickled with its state, not by name.
            A sentinel without a name is copied.
    """
    if stored and is_global_generator(value):
        return NotImplemented
    cls = type(value)
    if cls is object:
        return _reduce_sentinel(value, stored=stored)
    location = _SINGLETONS.get((cls.__module__, cls.__name__))
    return (attribute_of, location) if _is_at(value, location) else NotImplemented


def _reduce_possible_singleton(registered: Callable[[Any], Any] | None, value: Any) -> Any:
    reduced = reduce_singleton(value, stored=False)
    if reduced is not NotImplemented:
        return reduced
    return value.__reduce_ex__(5) if registered is None else registered(value)


def _is_at(value: Any, location: tuple[str, str] | None) -> bool:
    if location is None:
        return False
    module, attribute = location
    return getattr(sys.modules.get(module), attribute, None) is value


def _reduce_sentinel(sentinel: object, *, stored: bool = False) -> Any:
    from zmesh._runtime.values import sentinels  # few processes need it

    _, module, name = key = sentinels.key_of(sentinel)
    if stored and not name:
        sentinels.report_unnamed()
        return NotImplemented
    if stored:
        return load_sentinel, ((b"", module, name),)
    return load_sentinel, (key,)


def load_sentinel(key: SentinelKey) -> object:
    """Unpickle a sentinel."""
    from zmesh._runtime.values import sentinels

    return sentinels.load(key)


def attribute_of(module: str, name: str) -> Any:
    """Import a module and return one of its attributes."""
    return getattr(importlib.import_module(module), name)


# Temporary files. A plain copy of the wrapper would delete the file when it is garbage collected.


def _reduce_temporary(wrapper: Any) -> Any:
    """Return a reduce tuple that reopens a NamedTemporaryFile at its current position."""
    wrapper.flush()
    mode = "r+b" if "b" in wrapper.file.mode else "r+"
    return open_temporary, (wrapper.name, mode, getattr(wrapper.file, "encoding", None), wrapper.tell())


def open_temporary(name: str, mode: str, encoding: str | None, position: int) -> Any:
    """Open the NamedTemporaryFile of another process, which remains responsible for deleting it."""
    import tempfile

    file = open(name, mode, encoding=encoding)  # noqa: SIM115  # the wrapper that is returned closes the file
    file.seek(position)
    return tempfile._TemporaryFileWrapper(file, name, delete=False)


def make_cached_property(function: Any, name: str | None) -> Any:
    """Recreate a cached_property. Only stored pickles name this function."""
    lazy = functools.cached_property(function)
    lazy.attrname = name
    return lazy

"""Pickle reducers for values that pickle and cloudpickle reject or copy incorrectly."""

import copyreg
import functools
import importlib
import struct
import sys
import types
import typing
import weakref
from typing import Any

from zmesh._base.pickling import REDUCERS, DispatchTable
from zmesh._runtime.values import slices
from zmesh._runtime.values.importability import unimportable
from zmesh._runtime.values.state import PROCESS

# Objects that are pickled by name, so that each process uses its own instance. Each key is the (module, name) of the
# object's class, and each value is the (module, attribute) that holds the object. A copy of a global random generator
# would repeat its numbers in every worker, and a copy of a sentinel would fail identity checks.
_GENERATORS = {
    ("random", "Random"): ("random", "_inst"),
    ("numpy.random.mtrand", "RandomState"): ("numpy.random.mtrand", "_rand"),
    ("torch._C", "Generator"): ("torch", "default_generator"),
}
_GENERATOR_MARKS = (b"\x06Random\x94", b"__randomstate_ctor", b"torch._C\x94\x8c\x09Generator")  # in their pickles
_SINGLETONS = _GENERATORS | {
    ("dataclasses", "_MISSING_TYPE"): ("dataclasses", "MISSING"),
    ("dataclasses", "_KW_ONLY_TYPE"): ("dataclasses", "KW_ONLY"),
    ("dataclasses", "_HAS_DEFAULT_FACTORY_CLASS"): ("dataclasses", "_HAS_DEFAULT_FACTORY"),
}


def plain_table() -> DispatchTable | None:
    """Return the dispatch table for the standard pickler, or None if `copyreg.dispatch_table` is sufficient.

    A reducer that the program has registered for an array or tensor class takes precedence over the reducer in
    slices.py.
    """
    for_slices = slices.reducers()
    if not (for_slices or REDUCERS):
        return None
    sources, merged = PROCESS.merged_reducers
    if sources != (for_slices, copyreg.dispatch_table, REDUCERS):  # the large first table is compared by identity
        sources = for_slices, dict(copyreg.dispatch_table), dict(REDUCERS)
        merged = sources[0] | sources[1] | sources[2]
        PROCESS.merged_reducers = sources, merged
    return merged


def table() -> DispatchTable:
    """Return the dispatch table for cloudpickle's pickler.

    The table is a plain dict, because lookups in cloudpickle's own ChainMap are slow.
    """
    reducers: DispatchTable = {**(plain_table() or copyreg.dispatch_table), **_own_reducers()}
    tempfile = sys.modules.get("tempfile")
    if tempfile is not None:
        reducers[tempfile._TemporaryFileWrapper] = _reduce_temporary
    return reducers


@functools.cache
def _own_reducers() -> DispatchTable:
    import cloudpickle

    inherited = cloudpickle.Pickler.dispatch_table

    def reduce_code(code: types.CodeType) -> Any:
        """Reduce a code object, keeping its file name.

        cloudpickle 3.1.3 drops the name, and tracebacks would then show no source lines.
        """
        create, fields, *rest = inherited[types.CodeType](code)
        return (create, tuple(code.co_filename if field == "<dynamic-code>" else field for field in fields), *rest)

    return {cls: reducer for cls, reducer in inherited.items() if copyreg.dispatch_table.get(cls) is not reducer} | {
        types.CodeType: reduce_code,
        functools.cached_property: lambda lazy: (make_cached_property, (lazy.func, lazy.attrname)),
        typing.NewType: lambda new: (typing.NewType, (new.__name__, new.__supertype__), vars(new)),
        struct.Struct: lambda layout: (struct.Struct, (layout.format,)),
        weakref.WeakKeyDictionary: lambda weak: (weakref.WeakKeyDictionary, (dict(weak),)),
        weakref.WeakValueDictionary: lambda weak: (weakref.WeakValueDictionary, (dict(weak),)),
    }


# Objects that are pickled by name.


def is_global_generator(value: Any) -> bool:
    """Return whether this is the generator behind `random.random`, `numpy.random.rand` or `torch.rand`."""
    cls = type(value)
    return _is_at(value, _GENERATORS.get((cls.__module__, cls.__name__)))


def is_singleton(value: Any) -> bool:
    """Return whether this is a global random generator or a sentinel of `dataclasses`."""
    cls = type(value)
    return _is_at(value, _SINGLETONS.get((cls.__module__, cls.__name__)))


def may_hold_global_generator(data: bytes) -> bool:
    """Return whether a plain pickle names the class of a global random generator."""
    return max(map(data.find, _GENERATOR_MARKS)) >= 0


def reduce_singleton(value: Any, *, stored: bool) -> Any:
    """Return a reduce tuple that refers to a global random generator or a module's sentinel by name.

    Return NotImplemented for any other value.

    Args:
        stored: the pickle will be saved to a file, so a random generator is pickled with its state, not by name.
    """
    if stored and is_global_generator(value):
        return NotImplemented
    cls = type(value)
    location = _find_sentinel(value) if cls is object else _SINGLETONS.get((cls.__module__, cls.__name__))
    return (attribute_of, location) if _is_at(value, location) else NotImplemented


def _is_at(value: Any, location: tuple[str, str] | None) -> bool:
    if location is None:
        return False
    module, attribute = location
    return getattr(sys.modules.get(module), attribute, None) is value


def _find_sentinel(value: object) -> tuple[str, str] | None:
    """Return the (module, attribute) under which an importable module holds this sentinel object, or None."""
    for name in [name for name in list(sys.modules) if name not in PROCESS.searched_for_sentinels]:
        PROCESS.searched_for_sentinels.add(name)
        module = sys.modules.get(name)
        if issubclass(type(module), types.ModuleType) and name.encode() not in unimportable():
            # Bypass normal attribute access, which would load a lazy module.
            for attribute, candidate in list(object.__getattribute__(module, "__dict__").items()):
                if type(candidate) is object:
                    PROCESS.sentinels.setdefault(id(candidate), (name, attribute))
    return PROCESS.sentinels.get(id(value))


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
    """Recreate a cached_property. Before Python 3.12, the original contains a lock and cannot be pickled."""
    lazy = functools.cached_property(function)
    lazy.attrname = name
    return lazy

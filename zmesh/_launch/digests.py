"""Compares the globals of the program's own modules between two moments, or between two processes."""

import contextlib
import copyreg
import hashlib
import logging
import pickle
import sys
import types
from typing import Any

from zmesh._base.functions import closure_of
from zmesh._launch import imports
from zmesh._runtime.values.main_module import PLAIN
from zmesh._runtime.values.state import THREAD

# Calls can take these to the mesh, although the standard pickler rejects them.
_VIEWS: tuple[type[Any], ...] = (types.MappingProxyType, type({}.keys()), type({}.values()), type({}.items()))

type Name = tuple[str, str]  # of a module, and of a global in it


def of_program() -> dict[Name, bytes]:
    """Return the digest of each global of the script and the program's modules, except objects such as `os.environ`."""
    own = imports.own_modules()
    libraries = [imports.globals_of(module) for module in list(sys.modules) if module not in (*own, "__mp_main__")]
    borrowed = {id(value) for values in libraries for value in values.values() if type(value) not in PLAIN}
    return {
        (module, name): digest(value)
        for module in own
        for name, value in imports.globals_of(module).items()
        if (str(name)[:2] != "__" or name == "__file__") and id(value) not in borrowed
    }


def digest(value: Any) -> bytes:
    """Return bytes that are the same for equal values, also in another process. A part without a pickle is its type."""
    for describer in _Describer, _LenientDescriber:
        hasher = hashlib.sha256()
        with contextlib.suppress(Exception), THREAD.using(ref_lists=[[]]):  # pickling runs the program's code
            describer(types.SimpleNamespace(write=hasher.update), pickle.HIGHEST_PROTOCOL).dump(value)
            return hasher.digest()
    return type(value).__qualname__.encode()


class _Describer(pickle.Pickler):
    """Writes a pickle that is never loaded, and that has the data in the program's functions and classes."""

    def reducer_override(self, value: Any) -> Any:
        cls = type(value)
        is_definition = issubclass(cls, type | types.FunctionType)
        is_own = is_definition and (imports.is_own(value.__module__) or "<" in value.__qualname__)
        if is_own and cls is types.FunctionType:
            cells = [*closure_of(value).values()]
            state = value.__code__.co_firstlineno, value.__defaults__, value.__kwdefaults__, cells, vars(value)
            return str, (value.__qualname__,), state
        if is_own:
            attributes = {name: part for name, part in vars(value).items() if _is_data(name, part)}
            return str, (value.__qualname__,), attributes
        if cls in _VIEWS:
            return str, (cls.__name__,), [list(value.items() if cls is types.MappingProxyType else value)]
        if cls is types.ModuleType or issubclass(cls, logging.Logger):
            return str, (cls.__name__,)
        if issubclass(cls, getattr(sys.modules.get("numpy"), "memmap", ())):
            return str, (str(value.filename),), value.shape
        if issubclass(cls, getattr(sys.modules.get("torch"), "Tensor", ())):  # its own pickle holds its address
            return str, (str(value.dtype),), [value.detach().cpu().double().numpy()]
        return NotImplemented


class _LenientDescriber(_Describer):
    """Takes twice as long, since it first tries to reduce each part."""

    def reducer_override(self, value: Any) -> Any:
        reduced = super().reducer_override(value)
        is_by_name = issubclass(type(value), type | types.FunctionType) or type(value) in copyreg.dispatch_table
        if reduced is NotImplemented and not is_by_name:
            try:
                value.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
            except Exception:
                return str, (type(value).__qualname__,)
        return reduced


def _is_data(name: str, value: Any) -> bool:
    """Return whether an attribute of a class is neither a method nor one of the caches of Python, such as of enums."""
    return not (name.startswith("_") and name.endswith(("_", "_impl"))) and not hasattr(type(value), "__get__")

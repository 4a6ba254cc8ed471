"""Computes digests of functions and arguments that are the same in every run of a program.

It extends joblib.hashing in three ways. Refs are hashed by the call or value behind them. Functions and classes are
hashed by their code and by everything in the program that they refer to. Sets, frozensets and dicts are sorted whatever
they contain; joblib sorts mixed types by `hash`, which differs between runs.
"""

import argparse
import contextlib
import datetime
import functools
import pickle
import struct
import sys
import types
from annotationlib import ForwardRef
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, TypeAliasType

import numpy as np
from joblib.hashing import NumpyHasher

from zmesh._base import pickling, type_hints
from zmesh._base.bounded import BoundedDict
from zmesh._base.functions import closure_of, is_singledispatch
from zmesh._base.generators import is_global_generator
from zmesh._base.user_modules import ANNOTATORS, is_user_module
from zmesh._memo.definitions import code_of, globals_of, rest_of_class, rest_of_function
from zmesh._memo.imports import imported_code
from zmesh._memo.keys import ALWAYS_CHANGED, Digest, file_stamp, files_of, have_changed
from zmesh._memo.names import is_own, path_of
from zmesh._moved import hashed_path
from zmesh._runtime.program import ray_mode
from zmesh._runtime.session.class_updates import recorded_by
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._runtime.values import sentinels, serialization
from zmesh._runtime.values.change_detection import CapturedGlobals
from zmesh.exceptions import LocalProtocolError, MeshError, SerializationError

_WRAPPERS = ("zmesh.actor", "zmesh.remote_function")
_ROOTS_MAX = 1_000  # a call with an instance of a large class would take 20 ms without them
_METHODS = (
    *(types.FunctionType, staticmethod, classmethod, property),
    *(functools._lru_cache_wrapper, functools.partialmethod, functools.singledispatchmethod),
)
_PLAIN_ARRAYS = (np.memmap, np.matrix)  # their attributes add nothing to their values
_NAMESPACES = (types.SimpleNamespace, argparse.Namespace)
_SEQUENCES: tuple[type[Any], ...] = (list, tuple, deque, type({}.keys()), type({}.values()), type({}.items()))


@dataclass(slots=True)
class _Pass:
    """One pass over a value."""

    of_ref: Callable[[ObjectRef[Any]], str]
    classes: list[type[Any]] = field(default_factory=list)
    substitutes: dict[int, tuple[Any, Any]] = field(default_factory=dict)  # {id(): (value, its `__zmesh_key__`)}
    files: dict[str, tuple[int, ...] | None] = field(default_factory=dict)  # the stamps of the files in the value
    is_check: bool = False  # see `_check_of`
    has_annotations: bool = False  # whether it has met a class of the script that has some
    as_loaded: bool = False  # see `imported_code`
    uses_modules: bool = False  # whether it has met a part of the program that a worker imports itself
    imported: dict[str, Any] = field(default_factory=dict)  # see `Digest.imported`
    opened: set[int] = field(default_factory=set)  # the id() of the unpicklable values that are being hashed in parts


# {id(): (function or class, what notices its changes, digest, what the pass that computed it has found)}
_roots: BoundedDict[int, tuple[Any, CapturedGlobals, str, _Pass]] = BoundedDict(_ROOTS_MAX)


@ray_mode.durable_pickle()
def digest(value: Any, of_ref: Callable[[ObjectRef[Any]], str], classes: list[type[Any]] | None = None) -> str:
    """Return a digest of a value, 32 hexadecimal digits. Thread-safe; runs user code.

    Args:
        of_ref: Returns the digest of a ref inside the value.
        classes: Collects the classes in the value that are pickled by value.

    Raises:
        Exception: The value cannot be pickled, or `of_ref` raised an exception.
    """
    this_pass = _Pass(of_ref)
    text = _digest(value, this_pass, [])
    if classes is not None:
        classes += this_pass.classes
    if not (this_pass.files or this_pass.imported):
        return text
    result = Digest(text)
    result.files, result.imported = this_pass.files, this_pass.imported
    return result


@ray_mode.durable_pickle()
def of_variables(values: dict[str, Any], of_ref: Callable[[ObjectRef[Any]], str]) -> dict[str, str]:
    """Return the digest of each value. As in a function's variables, locks and the like count only by their type."""
    return {name: _Hasher(_Pass(of_ref), [])._attributes({name: value})[0][1] for name, value in values.items()}


@ray_mode.durable_pickle()
def as_loaded(value: Any, of_ref: Callable[[ObjectRef[Any]], str]) -> str:
    """Return the keys of a value's `Digest.imported` for the code that this process would run, even after edits."""
    this_pass = _Pass(of_ref, as_loaded=True)
    whole = _digest(value, this_pass, [])
    return " ".join(this_pass.imported) or whole


def _check_of(thing: Any, of_ref: Callable[[ObjectRef[Any]], str], *, as_loaded: bool) -> tuple[str, bool]:
    """Return a digest of a function or class that pickling does not change, and whether it uses modules."""
    own = _Pass(of_ref, is_check=True, as_loaded=as_loaded)
    hasher = _Hasher(own, [thing])
    return hasher.hash(hasher._code_of(thing)), own.uses_modules


def _digest(value: Any, this_pass: _Pass, visited: list[Any]) -> str:
    hasher = _Hasher(this_pass, visited)
    found: str = hasher.hash(value)
    rest = "" if hasher._is_complete else hasher._of_unhashable(value)
    return hasher._part((found, rest)) if rest else found


class _Hasher(NumpyHasher):  # type: ignore[misc]  # joblib has no types
    def __init__(self, this_pass: _Pass, visited: list[Any], *, is_attribute: bool = False) -> None:
        super().__init__()
        if pickling.REDUCERS:
            self.dispatch_table = pickling.dispatch_table()
        self._pass = this_pass
        self._visited = visited  # functions and classes seen so far: they may refer to themselves
        self._is_attribute = is_attribute  # whether `_attributes` has a substitute for what cannot be hashed
        self._is_complete = True  # if a part of a dict fails, joblib tries again, and may then skip that part

    def save(self, value: Any) -> None:
        """Add a value to the digest. The pickler calls this for each part of a value."""
        if isinstance(value, str | int | float | bytes):
            super().save(value)
        elif isinstance(value, type) and is_own(value) and id(value) not in self.memo:
            module, name = path_of(value)
            self.write(pickle.GLOBAL + f"{module}\n{name}\n".encode())  # as pickle writes a class with that path
            self.memoize(value)
        else:
            try:
                super().save(self._substitute(value))
            except TypeError:
                self._is_complete = False
                raise

    def _batch_setitems(self, items: Iterable[Any], *rest: Any) -> None:
        """Add the items of a mapping. If the keys cannot be sorted, joblib may leave them all out."""
        pairs = list(items)
        try:
            pairs.sort()
        except TypeError:
            pairs = [(self._part(key), value) for key, value in pairs]
        super()._batch_setitems(pairs, *rest)

    def save_reduce(self, function: Any, args: Any, state: Any = None, *rest: Any, obj: Any = None) -> None:
        """Add an instance to the digest, given what its `__reduce__` has returned."""
        if isinstance(state, dict) and (unhashed := getattr(type(obj), "__zmesh_unhashed__", None)):
            state = {name: value for name, value in state.items() if name not in unhashed}
        super().save_reduce(function, args, state, *rest, obj=obj)

    def _own_key(self, value: Any) -> Any:
        """Return what a value's `__zmesh_key__` gives, and record the files on which that depends."""
        substitutes = self._pass.substitutes
        if id(value) not in substitutes:
            substitutes[id(value)] = value, value.__zmesh_key__()
            if hasattr(type(value), "__zmesh_sources__"):
                local_paths, has_remote_files = value.__zmesh_sources__()
                self._pass.files.update((path, file_stamp(path)) for path in local_paths)
                if has_remote_files:
                    self._pass.files.update(ALWAYS_CHANGED)
        return substitutes[id(value)][1]

    def _substitute(self, value: Any) -> Any:
        """Return what to hash in place of a value. For most values that is the value itself."""
        if hasattr(type(value), "__zmesh_key__"):
            value = self._own_key(value)
        if isinstance(value, ObjectRef):
            text = self._pass.of_ref(value)
            self._pass.files.update(files_of(text))
            return "ref", str(text)
        if is_global_generator(value):
            return "global generator", type(value).__module__
        if type(value) is object:
            token, module, name = sentinels.key_of(value)
            if name or not self._visited:  # an argument without a name cannot be recognized in another run
                if not name:
                    sentinels.report_unnamed()
                return "sentinel", module, name or token
        if isinstance(value, np.ndarray) and getattr(value, "__dict__", None) and type(value) not in _PLAIN_ARRAYS:
            return "array", type(value), np.asarray(value), self._of_unhashable(value)  # joblib omits masks and units
        torch = sys.modules.get("torch")
        if isinstance(value, getattr(torch, "Tensor", ())) and _is_dense(value):
            return _describe_tensor(value, torch)
        if isinstance(value, types.ModuleType):  # in a closure, if the enclosing function has imported it
            return "module", value.__name__
        if isinstance(value, functools._lru_cache_wrapper) or type(value).__module__ in _WRAPPERS:
            wrapped = vars(value).get("__wrapped__") if hasattr(value, "__dict__") else None
            if wrapped is not None:  # it is not an actor handle
                version = getattr(vars(value).get("_options"), "memo_version", None)
                return "wrapper", wrapped, version
        if isinstance(value, types.FunctionType) and is_own(value):
            return "zmesh", path_of(value)[1]  # its code changes between releases
        if isinstance(value, types.FunctionType) or (isinstance(value, type) and is_user_module(value.__module__)):
            if not self._visited:
                return "root", self._of_root(value)
            for index, one in enumerate(self._visited):
                if one is value:
                    return "met", index
            self._visited.append(value)
            return self._code_of(value)
        if type(value) in (set, frozenset):
            return type(value).__name__, sorted(map(self._part, value))
        if type(value) is dict and not all(type(key) is str for key in value):
            return "dict", sorted((self._part(key), self._part(one)) for key, one in value.items())
        if type(value) is OrderedDict:
            return "OrderedDict", list(value.items())
        if type(value) in (datetime.datetime, datetime.time) and value.fold:  # joblib's version of pickle drops it
            return "fold", value.replace(fold=0)
        if type(value) is TypeAliasType and (value.__module__ == "__main__" or not type_hints.is_global(value)):
            return self._of_hint(value, "type_params", "value")
        if self._is_attribute:  # stored keys depend on what `_attributes` makes of the values below
            return value
        if type(value) in type_hints.VARIABLES and not type_hints.is_global(value):
            return self._of_hint(value, "bound", "constraints", "default")
        if type(value) is ForwardRef and getattr(value, "__globals__", None) is not None:
            return "reference", type_hints.text_of(value)
        if isinstance(value, contextlib._GeneratorContextManagerBase) and hasattr(value, "func"):
            return "context manager", value.func, value.args, value.kwds
        return value

    def _of_hint(self, hint: Any, *names: str) -> Any:
        """Return what stands for a type alias or variable, whose parts may refer to it."""
        if any(one is hint for one in self._visited):
            return "met", hint.__name__
        parts = [type_hints.part_of(hint, name) for name in names]
        return type(hint).__name__, hint.__name__, _digest(parts, self._pass, [*self._visited, hint])

    def _of_root(self, thing: Any) -> str:
        """Return the digest of a function or class. For a module-level one it is cached until something changes."""
        held = vars(sys.modules.get(thing.__module__, sys)).get(thing.__qualname__) is thing
        if self._pass.as_loaded:
            check, uses_modules = _check_of(thing, self._pass.of_ref, as_loaded=True)
            self._pass.imported |= {check: thing} if uses_modules else {}
            return check
        known = _roots.get(id(thing))
        if held and known is not None and not (known[1].outdated(exactly=True) or have_changed(known[3].files)):
            _, captured, found, own = known
        else:
            own = _Pass(self._pass.of_ref)
            captured, inner = CapturedGlobals(), _Hasher(own, [thing])
            if held:
                _, refs = serialization.dumps_function(thing, captured=captured)
                held = not recorded_by(refs)  # `captured` does not notice changes to the classes behind a ref
            else:
                with contextlib.suppress(SerializationError):
                    serialization.dumps_function(thing, captured=captured)
            found = inner.hash(inner._code_of(thing))
            check, uses_modules = found, own.uses_modules
            if uses_modules and own.has_annotations:
                check, uses_modules = _check_of(thing, own.of_ref, as_loaded=False)
            own.imported = {check: thing} if uses_modules else {}
            if held:
                _roots[id(thing)] = thing, captured, found, _Pass(str, files=own.files, imported=own.imported)
        self._pass.classes += captured.classes
        self._pass.files.update(own.files)
        self._pass.imported.update(own.imported)
        return found

    def _code_of(self, thing: Any) -> Any:
        self._pass.uses_modules |= thing.__module__ != "__main__" and is_user_module(thing.__module__)
        return self._of_class(thing) if isinstance(thing, type) else self._of_function(thing)

    def _of_function(self, function: types.FunctionType) -> Any:
        captured = list(closure_of(function).values())
        code = code_of(function.__code__, function.__doc__)
        given = function.__defaults__, function.__kwdefaults__, captured
        used = None
        if is_user_module(function.__module__):
            variables = globals_of(function) | rest_of_function(function)
            if is_singledispatch(function):
                captured.clear()  # it has only the registry, and a cache that each call may change
            imports = imported_code(function, self._pass.files, as_loaded=self._pass.as_loaded)
            self._pass.uses_modules |= bool(imports) or any("." in name for name in variables)
            used = self._attributes(variables | {f"import {name}": code for name, code in imports.items()})
        return "function", hashed_path(function.__module__), function.__qualname__, code, given, used

    def _of_class(self, cls: type[Any]) -> Any:
        # Python sets the other names with underscores, some of them when an instance is pickled.
        body = {name: value for name, value in vars(cls).items() if name[:2] != "__" or isinstance(value, _METHODS)}
        # A worker's copy of a script's class lacks the functions for its annotations. Where a decorator has added
        # slots, they refer to the class that it has replaced, and so change when that is collected.
        is_copied = cls.__module__ == "__main__" and not body.keys().isdisjoint(ANNOTATORS)
        self._pass.has_annotations |= is_copied
        if (is_copied and self._pass.is_check) or vars(cls).get("__slots__"):
            body = {name: value for name, value in body.items() if name not in ANNOTATORS}
        body |= rest_of_class(cls)
        return "class", cls.__module__, cls.__qualname__, cls.__bases__, self._attributes(body)

    def _attributes(self, values: dict[str, Any]) -> list[tuple[str, str]]:
        """Return (name, digest) for each value that a function or class refers to.

        Values that cannot recur in another run, such as locks and actor handles, are hashed by their type.
        """
        found = []
        for name, value in sorted(values.items()):
            if isinstance(value, property):
                value = value.fget, value.fset, value.fdel
            elif isinstance(value, staticmethod | classmethod):
                value = type(value).__name__, value.__func__
            elif isinstance(value, functools.cached_property):
                value = value.func
            elif isinstance(value, functools.singledispatchmethod):
                value = value.dispatcher.registry
            count, hasher = len(self._visited), _Hasher(self._pass, self._visited, is_attribute=True)
            try:
                text = hasher.hash(value)
            except Exception as error:
                if isinstance(error, MeshError) and not isinstance(error, LocalProtocolError):
                    raise  # of a ref whose value is needed
                text, hasher._is_complete = type(value).__qualname__, False
            if not hasher._is_complete:
                self._forget_visits(count)
                text = text if name in ANNOTATORS else self._of_unhashable(value) or text
            found.append((name, text))
        return found

    def _forget_visits(self, count: int) -> None:
        """Have the code that a failed attempt has met hashed again, since it is in no digest.

        Stored keys depend on the positions, and on the `__replace__` that all dataclasses share counting as met.
        """
        for index, one in enumerate(self._visited[count:], count):
            if getattr(one, "__module__", "") != "dataclasses":
                self._visited[index] = None

    def _of_unhashable(self, value: Any) -> str:
        """Return the digest of the parts of a value that can be hashed. Of a library's object, that is empty."""
        kind = type(value)
        if hasattr(kind, "__zmesh_key__"):
            return self._of_parts(value.__zmesh_key__())
        if kind is types.FunctionType and is_user_module(value.__module__):  # its closure or defaults cannot be hashed
            self._visited.append(value)
            return self._of_parts(self._code_of(value))
        parts = {} if id(value) in self._pass.opened else _parts_of(value)
        self._pass.opened.add(id(value))
        try:
            found = self._attributes(parts)
        finally:
            if parts:
                self._pass.opened.remove(id(value))
        return self._part((kind.__qualname__, found)) if found else ""

    def _of_parts(self, value: Any) -> str:
        if type(value) in (list, tuple):
            return self._part([*map(self._of_parts, value)])
        return self._attributes({"": value})[0][1]

    def _part(self, value: Any) -> str:
        """Return the digest of an element of an unordered collection, independently of the other elements."""
        hasher = _Hasher(self._pass, list(self._visited), is_attribute=self._is_attribute)
        found: str = hasher.hash(value)
        self._is_complete &= hasher._is_complete
        return found


def _is_dense(tensor: Any) -> bool:
    return str(tensor.layout) == "torch.strided" and not (tensor.is_quantized or tensor.is_meta or tensor.is_nested)


def _describe_tensor(tensor: Any, torch: Any) -> Any:
    """Return the contents of a tensor. Its pickle holds its address, which differs between runs."""
    flat = tensor.detach().cpu().resolve_conj().resolve_neg().contiguous().reshape(-1)
    kind = type(tensor).__qualname__, str(tensor.dtype), tensor.device.type, tensor.requires_grad
    return "tensor", kind, tuple(tensor.shape), flat.view(torch.uint8).numpy()


def _parts_of(value: Any) -> dict[str, Any]:
    """Return {name: part} of a value that joblib cannot hash. A library's object, such as a lock, has none."""
    parts: dict[str, Any] = {}
    if isinstance(value, dict | types.MappingProxyType):
        parts = {f"item {index}": pair for index, pair in enumerate(value.items())}
    elif isinstance(value, _SEQUENCES):
        parts = {f"item {index}": item for index, item in enumerate(value)}
    elif isinstance(value, memoryview):
        with contextlib.suppress(ValueError):  # it has been released, or holds pointers
            parts = {"values": np.asarray(value)}
    elif isinstance(value, struct.Struct):
        parts = {"format": value.format}
    elif isinstance(value, types.CodeType):  # as from `compile`
        parts = {"code": code_of(value)}
    elif isinstance(value, functools.partial):
        parts = {"func": value.func, "args": value.args, "keywords": value.keywords}
    elif isinstance(value, types.MethodType):
        parts = {"func": value.__func__, "self": value.__self__}
    elif "__wrapped__" in getattr(value, "__dict__", ()):
        parts = {"wrapped": vars(value)["__wrapped__"]}
    elif isinstance(value, np.ndarray):
        parts = dict(getattr(value, "__dict__", {}))
    if isinstance(value, _NAMESPACES) or is_user_module(type(value).__module__):
        parts |= {"class": type(value), "attributes": object.__getstate__(value)}
    return parts

"""Pickles functions and classes that workers cannot import, such as lambdas and script, notebook or local definitions.

cloudpickle does most of the work. This module records what was captured (change_detection.py), completes classes
(classes.py), and gives functions and classes of `__main__` the same names in the worker (definitions.py). Cached
functions arrive with an empty cache. The package's docstring explains how these modules work together to give tasks
the current values of the script's variables.

Source: the pickle protocol of reducers, https://docs.python.org/3/library/pickle.html#object.__reduce__
"""

import copy
import enum
import functools
import io
import math
import operator
import pickle
import sys
import types
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from typing import Annotated, Any, get_origin

from zmesh._base.digest import blake2b
from zmesh._base.functions import closure_of
from zmesh._base.pickling import CachedFunction, Call, LimitedFile
from zmesh._base.user_modules import is_user_module, is_zmesh_module
from zmesh._runtime.host.interrupts import is_from_handler
from zmesh._runtime.program import surprises
from zmesh._runtime.values import (
    classes,
    definitions,
    importability,
    main_module,
    merging,
    modules,
    pool_globals,
    reducers,
    registrations,
    shared_arrays,
    versions,
    views,
)
from zmesh._runtime.values.change_detection import CapturedGlobals
from zmesh._runtime.values.code_names import assigned_names, global_names, lists_subclasses, resolve_lazy_imports
from zmesh._runtime.values.errors import reduce_error
from zmesh._runtime.values.importability import is_bound
from zmesh._runtime.values.snapshots import is_constant
from zmesh._runtime.values.state import CAPSULE_BYTES_MAX, CLASSES, THREAD, Capsule
from zmesh._runtime.values.state import Pool as Pool

# Definitions in modules with these prefixes exist in every process, so cloudpickle's slow check of whether they can be
# imported is skipped.
_ALWAYS_IMPORTABLE = ("zmesh.", "cloudpickle.")
# These attributes are not pickled, because `lru_cache` sets them when the receiver wraps the function again.
_SET_BY_CACHE = ("__wrapped__", "cache_parameters", "__annotate__")

_by_value_modules: list[bytes] = []  # modules that are registered with cloudpickle for pickling by value


def for_pool(pool: Pool, *, is_initializer: bool = False) -> AbstractContextManager[None]:
    """Within this block, pickle for the workers of an Executor. Affects only the calling thread."""
    return THREAD.using(pool=pool, is_initializer=is_initializer)


def sending_annotations(enabled: bool) -> AbstractContextManager[None]:
    """Within this block, also pickle what string annotations refer to. Affects only the calling thread.

    This is off by default, so that workers do not import packages that are needed only for type checking.
    """
    return THREAD.using(sends_annotations=enabled)


def dumps(
    value: Any,
    buffer_callback: Any = None,
    known: Mapping[str, Any] | None = None,
    captured: CapturedGlobals | None = None,
    reducer: Callable[[Any], Any] | None = None,
    found: list[type[Any]] | None = None,
) -> bytes:
    """Pickle a value. Functions and classes that cannot be imported are pickled by value. Thread-safe; runs user code.

    Args:
        known: The functions and classes of `__main__` that the receiver already has, by name.
        captured: Records the script's variables that are pickled with the value.
        reducer: a `reducer_override` that is tried first. It must see every object, so no cached pickles are used.
        found: Collects the classes in the value, except those in `known`.
    """
    arguments: tuple[Any, ...] = buffer_callback is not None, known, captured, reducer
    data, buffers, pickler = _dump(_Pickler, value, *arguments)
    if len(pickler.arrays) > 1 and (spans := pickler.spans_in(value)):
        with THREAD.using(spans=spans):
            return dumps(value, buffer_callback, known, captured, reducer, found)
    if pickler.has_separate_globals and pickler.versioned:
        arguments += (True,)
        data, buffers, pickler = _dump(_Pickler, value, *arguments)
    if found is not None:
        found += dict.fromkeys(pickler.classes + pickler.in_capsules) if pickler.in_capsules else pickler.classes
    if pickler.lists_subclasses:
        subclasses = _subclasses_of(pickler.classes, captured)
        if subclasses:
            data, buffers, _ = _dump(_Pickler, _after(subclasses, value), *arguments)
    for buffer in buffers:
        buffer_callback(buffer)
    return data


def failure_of(value: Any, bytes_max: float = math.inf) -> Exception | None:
    """Return the error that pickling a value raises, if any. It is an OverflowError once `bytes_max` is exceeded."""
    _register_by_value_modules()
    try:
        with THREAD.using(ref_lists=[[]], sends_annotations=False):
            _with_cloudpickle(_Pickler)(LimitedFile(bytes_max), None, None, CapturedGlobals()).dump(value)
    except Exception as error:
        return error
    return None


def split(value: Any, buffer_callback: Any, left_out: list[Any], instances: list[Any]) -> bytes:
    """Pickle a value without its by-value functions and classes, which are appended to `left_out`. See `join`.

    The instances of the program's classes in the value are appended to `instances`.
    """
    data, buffers, pickler = _dump(_Splitter, value, True, left_out)
    for cls, objects in pickler.objects.items():
        if is_user_module(cls.__module__) and not issubclass(cls, type | enum.Enum):
            instances += objects
    for buffer in buffers:
        buffer_callback(buffer)
    return data


def join(left_out: list[Any]) -> AbstractContextManager[None]:
    """Let this thread load a pickle made by `split`. `left_out` lists the omitted functions and classes."""
    return THREAD.using(left_out=left_out)


def _dump(
    mixin: type, value: Any, out_of_band: bool, *arguments: Any, checks_hints: bool = False
) -> tuple[bytes, list[Any], Any]:
    _register_by_value_modules()
    buffers: list[Any] = []
    with io.BytesIO() as file:
        pickler = _with_cloudpickle(mixin)(file, buffers.append if out_of_band else None, *arguments)
        pickler.checks_hints = checks_hints
        try:
            pickler.dump(value)
        except Exception as error:
            if checks_hints or not pickler.has_hints or isinstance(error, MemoryError) or is_from_handler(error):
                raise
            pickler.forget_definitions()
            return _dump(mixin, value, out_of_band, *arguments, checks_hints=True)
        if pickler.generators:
            renewed = {name for function in pickler.generators for name in assigned_names(function.__code__)}
            renewed |= (THREAD.pool or Pool()).used_by_initializer
            if generators := list(surprises.unseeded_generators(pickler.generators, renewed)):
                _continue(file, pickler, _after(Call(_watch, generators), value))
        if pickler.versioned:
            _continue(file, pickler, pickler.with_versions(value))  # the versions are known only now
        return file.getvalue(), buffers, pickler


def _watch(generators: list[tuple[Any, str, str]]) -> None:
    if main_module.is_worker():
        surprises.watch_generators(generators)


def _continue(file: io.BytesIO, pickler: Any, value: Any) -> None:
    """Replace the result of a finished pickle. A second dump can refer to its objects, because it shares the memo."""
    file.seek(-1, io.SEEK_END)
    file.write(pickle.POP)
    pickler.dump(value)


def _register_by_value_modules() -> None:
    """Make cloudpickle pickle the contents of unimportable modules by value."""
    for name in importability.unimportable()[len(_by_value_modules) :]:
        import cloudpickle

        _by_value_modules.append(name)
        cloudpickle.register_pickle_by_value(sys.modules[name.decode()])


@functools.cache
def _with_cloudpickle(mixin: type) -> Any:
    """Combine a mixin with cloudpickle's pickler.

    cloudpickle is imported lazily, because the import is slow and few processes need it.
    """
    from zmesh._base.cloud_pickler import CloudPickler

    return type(mixin.__name__, (mixin, CloudPickler), {})


class _Pickler:
    """A mixin for cloudpickle's pickler that customizes how functions, classes and exceptions are pickled."""

    def __init__(
        self,
        file: io.BytesIO,
        buffer_callback: Any,
        known: Mapping[str, Any] | None = None,
        captured: CapturedGlobals | None = None,
        reducer: Callable[[Any], Any] | None = None,
        shares: bool = False,
    ) -> None:
        self.dispatch_table = reducers.table()
        self._known = known or {}
        self._captured = captured
        self._reducer = reducer
        self._pool = THREAD.pool if reducer is None else None
        # True once this pickle contains a class, or a function that cannot be looked up by name, such as a lambda.
        # These must share one globals dict with the functions that they call. Functions share a dict only if they are
        # loaded from the same pickle, so no more cached pickles are used, except those of classes without globals.
        self._shares = shares
        self.has_separate_globals = False  # whether such a cached pickle was used before
        self._functions: set[types.FunctionType] = set()
        self._shared = shared_arrays.SharedRanges() if THREAD.is_inheriting else None
        self.arrays: dict[int, Any] = {}  # the inherited NumPy arrays that were pickled as copies, by id()
        self._plain_classes: set[type[Any]] = set()  # whose instances need nothing special
        self.versioned: dict[type[Any], tuple[dict[str, Any], dict[str, Any]]] = {}  # attributes and enum members
        # Maps the id() of each globals dict to the object that replaces the dict in pickles for pool workers.
        self._namespaces: dict[int, Call] = {}
        self._digests: dict[int, tuple[bytes, Any]] = {}  # by id(); holding each value keeps its id() from being reused
        self.classes: list[type[Any]] = []
        self.in_capsules: list[type[Any]] = []  # further classes, whose instances the receiver may create
        self.lists_subclasses = False
        # Finding the annotations of functions that cannot be pickled is slow, so only a second attempt does that.
        self.has_hints = self.checks_hints = False
        self.generators: dict[types.FunctionType, dict[str, Any]] = {}  # the random generators that each one captures
        super().__init__(file, 5, buffer_callback=buffer_callback)  # type: ignore[call-arg]

    def reducer_override(self, value: Any) -> Any:
        if self._reducer is not None and (reduced := self._reducer(value)) is not NotImplemented:
            return reduced
        cls = type(value)
        if cls in self._plain_classes:
            return NotImplemented
        if self._shared is not None and shared_arrays.is_array_class(cls):
            return self._reduce_inherited_array(value, self._shared)
        if cls is types.ModuleType and importability.is_by_value(value):
            resolve_lazy_imports(vars(value), vars(value))
            if self._captured is not None:
                self._captured.add_module(value)
        if cls is not types.FunctionType and cls is not CachedFunction and not issubclass(cls, type):
            if reducers.is_ordinary(cls) and not issubclass(cls, BaseException | types.ModuleType):
                self._plain_classes.add(cls)
                return NotImplemented
            reduced = reducers.reduce_singleton(value, stored=self._reducer is not None)
            return reduce_error(value) if reduced is NotImplemented else reduced
        name = getattr(value, "__qualname__", "")
        if self._known.get(name) is value or _is_always_importable(value, name):
            return NotImplemented  # pickle refers to it by name
        if issubclass(cls, type):
            self.classes.append(value)
            origin = registrations.origin_of_model(value)
            if origin is not None:
                return operator.getitem, origin
            if value.__module__ == "__main__":
                registrations.complete_model(value)
        return self._reduce_definition(value, name)

    def _reduce_inherited_array(self, value: Any, shared: shared_arrays.SharedRanges) -> Any:
        if shared_arrays.memmap_of(value) is not None:
            return NotImplemented
        if shared.locate(value) is not None:
            return self._reduce_shared(value)
        if id(value) in THREAD.spans:
            return self._reduce_view(value, THREAD.spans[id(value)])
        if not THREAD.spans and type(value) is getattr(sys.modules.get("numpy"), "ndarray", None):
            self.arrays[id(value)] = value
        return NotImplemented

    def _reduce_view(self, array: Any, span: Any) -> Any:
        return views.reduce_view(array, span)

    def spans_in(self, value: Any) -> dict[int, Any]:
        """Return the spans of the overlapping arrays in a value that was just pickled."""
        if not views.spans_of(self.arrays.values()):
            return {}
        roots = [value, *(attribute for cls in self.classes for attribute in vars(cls).values())]
        for function in self._functions:
            roots += function.__globals__, function.__closure__, function.__defaults__, function.__kwdefaults__
        return views.spans_of(array for array in views.arrays_in(roots) if id(array) in self.arrays)

    def _reduce_shared(self, value: Any) -> Any:
        """Only a captured variable is sent again when it changes, and only NumPy's arrays can be read-only."""
        if self._captured is None or not hasattr(value, "setflags"):
            raise shared_arrays.refusal(f"an inherited {type(value).__name__}")
        return shared_arrays.read_only, (value.copy("A"),)

    def forget_definitions(self) -> None:
        """Note that this pickle is not sent, so that the receiver will not have what it defines."""
        if self._captured is not None:
            self._captured.defined.clear()

    def with_versions(self, value: Any) -> Call:
        """Wrap a value that was just pickled, so that the receiver learns the versions of its classes."""
        attributes = {cls: classes.flatten(*parts) for cls, parts in self.versioned.items()}
        manifest = versions.describe(attributes, self._functions, self._captured.variables if self._captured else [])
        return _after(Call(merging.receive, value, self.versioned, manifest), value)

    def _reduce_definition(self, value: Any, name: str) -> Any:
        if self._pool is not None and self._pool.has_script and value.__module__ == "__main__" and is_bound(value):
            return NotImplemented
        if name.endswith("__annotate__"):  # `update_wrapper` copies this function to a wrapper that is an object
            self.has_hints = True
            if self.checks_hints and failure_of(value) is not None:
                return types.NoneType, ()
        if (cached := self._reduce_to_capsule(value, name)) is not None:
            return cached
        reduced = self._cloudpickle(value)
        if reduced is NotImplemented or len(reduced) != 6:  # not by value
            return reduced
        # A file refers to a module's code by name, so that it opens after the module or Python has been updated.
        by_name = modules.reduce_by_name(value)
        is_stored = self._reducer is not None
        if by_name and (is_stored or is_zmesh_module(value.__module__) or _has_unpicklable_closure(value)):
            return by_name
        if isinstance(value, type):
            reduced = self._reduce_class(value, reduced)
        else:
            if type(value) is types.FunctionType:
                reduced = self._reduce_function(value, reduced)
            self._shares = self._shares or not is_bound(value)
            if "." in name:
                return reduced  # a method needs no name in `__main__`
        if value.__module__ == "__main__" and is_bound(value):
            if self._captured is not None:
                self._captured.defined[name] = value
            create, arguments, state, _, _, setter = reduced
            return create, arguments, (setter, state), None, None, _define
        return reduced

    def _cloudpickle(self, value: Any) -> Any:
        """Return cloudpickle's reduce tuple for a function or class."""
        if type(value) is CachedFunction:
            return _reduce_cached(value)
        return super().reducer_override(value)  # type: ignore[misc]

    def _reduce_to_capsule(self, value: Any, name: str) -> Any:
        """Return how to send the cached pickle of a definition, or None if this pickle cannot use one."""
        shares = self._shares and type(value) is types.FunctionType
        is_cacheable = not (shares or THREAD.is_initializer or THREAD.sends_annotations)
        if self._captured is not None or self._reducer is not None or not is_cacheable:
            return None
        capsule = _capsule_of(value, name)
        if capsule is None or capsule.content is None or (self.versioned and capsule.has_globals):
            return None
        self.has_separate_globals |= capsule.has_globals
        self.in_capsules += capsule.classes
        return _open, capsule.content

    def _note_function(self, function: types.FunctionType, names: Any, used: dict[str, Any]) -> None:
        """Record what the caller of this pickler needs to know about a function and its globals."""
        self.lists_subclasses = self.lists_subclasses or lists_subclasses(function.__code__)
        if self._pool is not None and THREAD.is_initializer:
            self._pool.used_by_initializer.update(used)
        elif (
            self._reducer is None
            and main_module.MAIN.module is None
            and (shared := surprises.shared_generators(function, used))
        ):
            self.generators[function] = shared
        if self._captured is not None:
            self._captured.add_function(function, names)

    def _reduce_function(self, function: types.FunctionType, reduced: Any) -> Any:
        namespace, names = function.__globals__, global_names(function.__code__)
        if THREAD.sends_annotations:
            names += _annotation_globals(function)
        if resolve_lazy_imports(namespace, names, function.__code__):
            reduced = self._cloudpickle(function)  # reduce again, to include the newly imported submodules
        create, arguments, (attributes, slots), _, _, setter = reduced
        self.has_hints = self.has_hints or bool(slots["__annotations__"])
        if self.checks_hints:
            slots["__annotations__"] = _sendable_annotations(slots["__annotations__"])
        if self._pool is not None:
            names = self._without_initialized(function, names, self._pool.initialized)
        if THREAD.omitted:
            table = versions.table_of(namespace)
            names = tuple(name for name in names if (name, table.get(name)) not in THREAD.omitted)
        self._functions.add(function)
        used = slots["__globals__"] = {name: namespace[name] for name in names if name in namespace}
        if self._reducer is None and modules.is_importable(namespace):
            own = _unpicklable(used)
            used |= {name: modules.own_value(namespace["__name__"], name) for name in own}
            names = tuple(name for name in names if name not in own)
        self._note_function(function, names, used)
        if self._pool is None:
            return reduced
        code, initial, *rest = arguments
        if id(namespace) not in self._namespaces:
            self._namespaces[id(namespace)] = Call(
                pool_globals.namespace, (namespace.get("__name__"), id(namespace)), initial
            )
        absent = {name: b"" for name in names if name not in used}
        state = setter, (attributes, slots | {"__globals__": {}}), used, absent | self._versions_of(used)
        return create, (code, self._namespaces[id(namespace)], *rest), state, None, None, pool_globals.fill_function

    def _without_initialized(
        self, function: types.FunctionType, names: tuple[str, ...], initialized: set[tuple[int, str]]
    ) -> tuple[str, ...]:
        namespace = function.__globals__
        if THREAD.is_initializer:
            initialized.update((id(namespace), name) for name in assigned_names(function.__code__))

        def is_needed(name: str) -> bool:
            try:
                if (id(namespace), name) in initialized and name in namespace:
                    self._versions_of({name: namespace[name]})
            except Exception:
                return False
            return True

        return tuple(filter(is_needed, names))

    def _reduce_class(self, cls: type[Any], reduced: Any) -> Any:
        _, arguments, (body, _), *_ = reduced
        recipe = classes.recipe_of(cls, arguments, body)
        if not THREAD.probed and (hints := recipe.attributes.get("__annotations_cache__")):
            recipe.attributes["__annotations_cache__"] = _sendable_annotations(hints)
        if THREAD.sends_annotations:
            recipe.attributes.update(_evaluated_fields(cls))
        if fields := recipe.attributes.get("__dataclass_fields__"):
            self.has_hints = True
            if self.checks_hints:
                recipe.attributes["__dataclass_fields__"] = _sendable_fields(fields)
        own = _unpicklable(recipe.attributes) if self._reducer is None and _is_wrapped_in_module(cls) else []
        recipe.attributes.update({name: modules.own_value(cls.__module__, name, cls.__qualname__) for name in own})
        if self._captured is not None:
            self._captured.add_class(cls, own)
        attributes, registered = recipe.attributes, registrations.registrations_of(cls)
        table = CLASSES.tables.get(cls)
        if table is not None and THREAD.omitted:
            attributes = {k: v for k, v in attributes.items() if (k, table.get(k)) not in THREAD.omitted}
        # A class that arrived without versions, as from a file, is passed on without them.
        set_state: Any = _set_class_state
        if self._pool is None and self._reducer is None and (table is not None or not classes.is_received(cls)):
            self.versioned[cls], self._shares = (attributes, recipe.members), True
            set_state = _set_versioned_class_state
        digests = self._versions_of(attributes) if self._pool is not None else None
        state: Any = attributes, recipe.members, digests, registered
        if early := [Call(classes.prepare, cls, group) for group in classes.needed_by_instances(attributes)]:
            state = _after(early, state)
        return classes.make_class, (recipe.create, recipe.arguments), state, None, None, set_state

    def _versions_of(self, variables: dict[str, Any]) -> dict[str, bytes]:
        """Return a digest of each value, from which a pool worker learns that it has changed."""
        hasher = versions.Hasher()
        for value in variables.values():
            if id(value) not in self._digests:
                fingerprint = hasher.fingerprint(value, is_strict=True)
                self._digests[id(value)] = b"%b%d" % (fingerprint.digest, fingerprint.checksum), value
        return {name: self._digests[id(value)][0] for name, value in variables.items()}


class _Splitter(_Pickler):
    """Replaces each by-value function and class with its index in `left_out`."""

    def __init__(self, file: io.BytesIO, buffer_callback: Any, left_out: list[Any]) -> None:
        super().__init__(file, buffer_callback)
        self.left_out = left_out
        self.objects: dict[type, list[Any]] = {}  # by class, except those of built-in types

    def reducer_override(self, value: Any) -> Any:
        self.objects.setdefault(type(value), []).append(value)
        return super().reducer_override(value)

    def _reduce_definition(self, value: Any, name: str) -> Any:
        if importability.is_by_name(value):
            return NotImplemented
        self.left_out.append(value)
        return _left_out, (len(self.left_out) - 1,)


def _left_out(index: int) -> Any:
    return THREAD.left_out[index]


def _after(first: Any, value: Any) -> Call:
    """Wrap `value` so that the receiver unpickles `first` before it. The unpickled result is just `value`."""
    return Call(operator.getitem, (first, value), 1)


def _unpicklable(variables: Mapping[str, Any]) -> list[str]:
    """Return the names of the variables that cannot be pickled. One that refers back to its user is tried only once."""
    names = []
    for name, value in variables.items():
        if not is_constant(value) and id(value) not in THREAD.probed:
            with THREAD.using(probed=(*THREAD.probed, id(value))):
                error = failure_of(value)
            if error is not None and (isinstance(error, MemoryError) or is_from_handler(error)):
                raise error
            if error is not None:
                names.append(name)
    return names


def _has_unpicklable_closure(definition: Any) -> bool:
    """Return whether a function has a default or a closure that cannot be pickled, such as a decorator's lock."""
    if type(definition) is not types.FunctionType:
        return False
    parts = [*closure_of(definition).values(), definition.__defaults__, definition.__kwdefaults__]
    return bool(_unpicklable({str(index): part for index, part in enumerate(parts)}))


def _is_wrapped_in_module(cls: type[Any]) -> bool:
    """Return whether a class, or the one of which it is a received copy, is a decorated class of a module."""
    module = sys.modules.get(cls.__module__)
    return module is not None and modules.is_importable(vars(module)) and cls.__qualname__ in vars(module)


def _is_always_importable(definition: Any, name: str) -> bool:
    """Return whether every process can import a function or class under this name."""
    module = str(definition.__module__)
    return module.startswith(_ALWAYS_IMPORTABLE) and getattr(sys.modules.get(module), name, None) is definition


# String annotations. annotations.py is imported lazily, because few processes need it and `ast` is slow to import.


def _annotation_globals(function: types.FunctionType) -> tuple[str, ...]:
    """Return the globals that a function's string annotations need.

    A global that cannot be pickled is left out, so that a mere type hint causes no error. Callables other than
    classes, and `Annotated` aliases, are always included, because FastAPI uses them to declare dependencies, and a
    route would silently behave differently without them.
    """
    from zmesh._runtime.values import annotations

    namespace = function.__globals__
    used = {name: namespace[name] for name in annotations.names_in(function) if name in namespace}
    callables = {name for name, value in used.items() if callable(value) and not isinstance(value, type)}
    needed = {name for name in callables if get_origin(used[name]) in (None, Annotated)}
    return tuple(name for name, value in used.items() if name in needed or not failure_of(value))


def _sendable_annotations(hints: dict[str, Any]) -> dict[str, Any]:
    """Replace those that cannot be pickled by their text, since a worker rarely needs the classes that they name."""
    replaced = {}
    for name, hint in hints.items():
        if type(hint) is not type or hint.__module__ != "builtins":
            with THREAD.using(probed=(id(hint),)):
                if failure_of(hint) is not None:
                    import annotationlib

                    replaced[name] = annotationlib.type_repr(hint).replace("__main__.", "")
    return (
        hints | replaced if replaced else hints
    )  # a dataclass's __init__ holds the same dict, and memo's keys show it


def _sendable_fields(fields: dict[str, Any]) -> dict[str, Any]:
    """Like `_sendable_annotations`, for the fields of a dataclass."""
    sendable = dict(fields)
    for name, hint in _sendable_annotations({name: field.type for name, field in fields.items()}).items():
        if hint is not fields[name].type:
            sendable[name] = copy.copy(fields[name])
            sendable[name].type = hint
    return sendable


def _evaluated_fields(cls: type[Any]) -> dict[str, Any]:
    from zmesh._runtime.values import annotations

    attributes = annotations.evaluated_fields(cls)
    return {} if failure_of(attributes) else attributes


# Classes.


def _subclasses_of(bases: list[type[Any]], captured: CapturedGlobals | None) -> list[type[Any]]:
    """Return the script's subclasses of `bases`.

    These subclasses must be pickled too, so that `__subclasses__()` finds them in the worker.
    """
    descendants: list[type[Any]] = []
    todo = [cls for cls in bases if cls.__module__.partition(".")[0] not in sys.stdlib_module_names]
    for cls in todo:
        subclasses = [
            subclass
            for subclass in type.__subclasses__(cls)
            if subclass.__module__ == "__main__" and is_bound(subclass)
        ]
        if captured is not None:
            captured.add_base(cls)
        new = [subclass for subclass in subclasses if subclass not in descendants]
        descendants += new
        todo += new
    return descendants


_ClassState = tuple[Any, dict[str, Any], dict[str, bytes] | None, Any]


def _set_versioned_class_state(cls: type[Any], state: _ClassState) -> None:
    """Like `_set_class_state`, in a pickle that ends with the versions of the class's variables."""
    _set_class_state(cls, state, has_versions=True)


def _set_class_state(cls: type[Any], state: _ClassState, has_versions: bool = False) -> None:
    """Set the attributes of an unpickled class, unless this process defined the class and may have newer values."""
    attributes, members, digests, registered = state
    if classes.is_received(cls):
        classes.note_sent(cls, attributes)
        for subclass in attributes.pop("_abc_impl", ()):  # cloudpickle lists the virtual subclasses under this name
            cls.register(subclass)
        if digests is None:
            definitions.fill_class(cls, classes.flatten(attributes, members), has_versions)
        else:
            pool_globals.fill_class(cls, classes.flatten(attributes, members), digests)
        for register, arguments in registered:
            register(cls, *arguments)


def _fill_class(cls: type[Any], state: tuple[Any, Any, dict[str, dict[str, Any]]]) -> None:
    """Like `_set_class_state`, for a class in a stored pickle of format 1."""
    _, (attributes, _), members = state
    _set_class_state(cls, (attributes, members, None, ()))


# Cached pickles (`Capsule`). Pickling a class by value is slow, and its instances are often sent in large numbers, so
# the class is pickled once and the bytes are reused.


def _new_capsule(definition: Any) -> Capsule:
    captured = CapturedGlobals()
    blob, _, pickler = _dump(_Pickler, definition, False, None, captured)
    # Do not cache a pickle that contains ObjectRefs, which appear in it as calls of `_borrow`. A ref is counted when it
    # is pickled, so sending the cached bytes again would leave it uncounted.
    if len(blob) > CAPSULE_BYTES_MAX or b"_borrow" in blob or pickler.lists_subclasses or not captured.is_constant():
        return Capsule(definition, None, lambda: False)
    captured.complete()
    content = blake2b(blob, digest_size=16).digest(), blob, definition.__qualname__
    others = [cls for cls in captured.classes if cls is not definition]
    return Capsule(
        definition, content, captured.outdated, others, bool(captured.used) or not isinstance(definition, type)
    )


def _capsule_of(definition: Any, name: str) -> Capsule | None:
    """Return the cached pickle of a function or class of the script, or None if it cannot be cached."""
    key = id(definition), THREAD.pool
    capsule = CLASSES.capsules.get(key)
    if capsule is None or capsule.is_outdated():
        is_method = "." in name and not isinstance(definition, type)
        if definition.__module__ != "__main__" or is_method or not is_bound(definition):
            return None
        capsule = CLASSES.capsules[key] = _new_capsule(definition)
    return capsule


def _open(digest: bytes, blob: bytes, name: str) -> Any:
    """Load a function or class from its cached pickle, once per process.

    If `__main__` already contains an equal function, that function is returned instead.
    """
    if definitions.is_loading_private():
        return pickle.loads(blob)

    def read() -> Any:
        existing = vars(sys.modules["__main__"]).get(name)
        definition = pickle.loads(blob)
        if (
            not suffix
            and type(definition) in (types.FunctionType, CachedFunction)
            and _are_equal(existing, definition, set())
        ):
            definitions.define(name, existing)
            return existing
        return definition

    # What earlier calls have cached in a class must not outlive a change by the script, so each update gets a copy.
    suffix = b"".join(update.digest for identity, update in THREAD.updates.items() if identity.encode() in blob)
    definition, opened = definitions.load_once(digest + suffix, read)
    merging.merge(opened)
    return definition


def _are_equal(first: Any, second: Any, seen: set[tuple[int, int]]) -> bool:
    """Compare two functions recursively, including the values that they refer to. Pairs in `seen` count as equal."""
    if first is second or (id(first), id(second)) in seen:
        return True
    seen.add((id(first), id(second)))
    if type(first) is not type(second):
        return False
    if isinstance(first, CachedFunction):
        return _are_equal(first.__wrapped__, second.__wrapped__, seen)
    if isinstance(first, types.FunctionType):
        if first.__code__ != second.__code__ or first.__closure__ or second.__closure__:
            return False
        theirs, ours = second.__globals__, first.__globals__
        parts = [(first.__defaults__, second.__defaults__), (first.__kwdefaults__, second.__kwdefaults__)]
        parts.append((vars(first), vars(second)))
        parts += [(ours.get(name), theirs.get(name)) for name in global_names(first.__code__)]
        return all(_are_equal(*part, seen) for part in parts)
    if isinstance(first, dict):
        return list(first) == list(second) and all(_are_equal(first[key], second[key], seen) for key in first)
    if isinstance(first, tuple):
        return len(first) == len(second) and all(_are_equal(*pair, seen) for pair in zip(first, second, strict=True))
    if type(first) in (float, complex):
        return repr(first) == repr(second)  # 0.0 equals -0.0
    return type(first) in main_module.PLAIN and bool(first == second)


# Functions decorated with functools.cache or lru_cache.


def _reduce_cached(cached: Any) -> Any:
    """Return a reduce tuple that recreates a `functools.cache` or `lru_cache` function with an empty cache."""
    if cached.__module__ != "__main__" and is_bound(cached):
        return NotImplemented
    limits = cached.cache_parameters()
    own = {name: value for name, value in vars(cached).items() if name not in _SET_BY_CACHE}
    return _make_cached, (cached.__wrapped__, limits["maxsize"], limits["typed"]), own, None, None, _fill_cached


def _make_cached(function: Any, maxsize: int | None, typed: bool) -> Any:
    return functools.lru_cache(maxsize, typed)(function)


def _fill_cached(cached: Any, own: dict[str, Any]) -> None:
    vars(cached).update(own)


def _define(definition: Any, state: tuple[Any, Any]) -> None:
    """Set the state of a function or class, and in a worker define its name in `__main__`."""
    setter, state = state
    setter(definition, state)
    definitions.define(definition.__qualname__, definition)

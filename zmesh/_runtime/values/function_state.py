"""Detects that the calls of a function have changed its variables, so that their order matters. Runs user code.

The variables are the closure, globals, defaults and attributes of the function, and of the program's own functions,
classes and modules that it refers to. Small values are compared by their pickles, and so are larger arrays and
collections. Of any other value, only the length and the program's own parts are compared, because models and tokenizers
fill caches. A variable may come to hold a large or unpicklable object that is no array or collection: a model or a
connection that is created on first use is not state. Nor is a new entry of a `functools.cache`, but its first ones are
variables, and so are those of its function after `watch_cached_functions`.
"""

import functools
import gc
import io
import itertools
import sys
import types
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from time import thread_time
from typing import Any

from zmesh._base.pickling import CachedFunction
from zmesh._base.user_modules import is_user_module
from zmesh._runtime.values import seeded_generators
from zmesh._runtime.values.code_names import global_names
from zmesh._runtime.values.snapshots import Record, RecordingPickler, record_of
from zmesh._runtime.values.undoing import SavedContents

SMALL_BYTES, LARGE_BYTES = 64 << 10, 32 << 20
ITEMS_MAX = 32  # a large collection of up to this many items, such as a dict of models, is compared item by item


Getter = functools.partial[Any]  # of a mapping's `get`, or of a function whose first argument holds the variable


class FunctionState:
    """The variables that some functions or other values reach, as they are now."""

    def __init__(self, *values: Any) -> None:
        self._variables: list[_Variable] = []
        self._large: list[tuple[Any, Record]] = []
        self.check_s = 0.0  # how long it takes to compare those
        self.has_iterator = False  # whether a variable is or holds an iterator, whose steps cannot be undone
        self._visited: dict[int, Any] = {}
        self._collections: list[Any] = []  # not yet watched
        self._caches: list[Any] = []  # the program's cached functions that have no entry yet
        self._cached_functions: list[Any] = []  # not yet watched
        self._imports: dict[str, set[str]] = {}  # {a module that a function may import: the names that it may use}
        self._watch([*_items(values)])
        self._generators = seeded_generators.states()

    def _watch(self, pending: list[Getter]) -> None:
        while pending or (pending := self._imported_variables()):
            self._variables.append(variable := _Variable(pending.pop()))
            self.has_iterator |= any(map(_is_iterator, [variable.value, *_parts_of(variable.value)]))
            for holder in [variable.value] if variable.record is None else variable.record.identities:
                if id(holder) not in self._visited:
                    self._visited[id(holder)] = holder
                    pending += _variables_of(holder)
                    if _is_collection(holder):
                        self._collections.append(holder)
                    elif isinstance(holder, types.FunctionType) and is_user_module(holder.__module__):
                        self._note_imports(holder)
                    elif type(holder) is CachedFunction and is_user_module(holder.__module__):
                        self._caches.append(holder)
                        self._cached_functions.append(holder.__wrapped__)

    def _note_imports(self, function: types.FunctionType) -> None:
        names, package = _names_in(function.__code__), function.__globals__.get("__package__")
        for name in [*names, *(f"{package}.{name}" for name in names if package)]:
            self._imports.setdefault(name, set()).update(names)

    def _imported_variables(self) -> list[Getter]:
        imported = [name for name in self._imports if name in sys.modules]
        return [get for name in imported for get in _module_variables(sys.modules[name], self._imports.pop(name))]

    def watch_new_values(self) -> None:
        """Also watch what calls have imported, cached or made large, and note whether they have seeded a generator."""
        filled = [cache for cache in self._caches if cache.cache_info().currsize]
        self._caches = [cache for cache in self._caches if cache not in filled]
        pending = [get for cache in filled for get in _items(_entries_of(cache)[:ITEMS_MAX])]
        count, has_grown = len(self._variables), any(variable.has_grown for variable in self._variables)
        self._watch([*pending, *(get for variable in self._variables for get in variable.new_parts())])
        if filled or has_grown or len(self._variables) > count:
            seeded_generators.note_seeding(self._generators)

    def watch_cached_functions(self) -> None:
        """Also watch the variables of cached functions. What a loader has changed so far is not state."""
        while self._cached_functions:
            self._watch([*_items([self._cached_functions.pop()])])

    def extend(self) -> bool:
        """Like `watch_new_values`, and also watch large collections. Return whether any are new."""
        count = len(self._variables) + len(self._large)
        self.watch_new_values()
        while self._collections:
            value, began_s = self._collections.pop(), thread_time()
            if record := record_of(value, LARGE_BYTES, _LargePickler):
                self._large.append((value, record))
                self.check_s += thread_time() - began_s
        return len(self._variables) + len(self._large) > count

    def has_changed(self, *, quickly: bool = False) -> bool:
        """Return whether any variable differs from what it was. `quickly` skips the contents of large collections."""
        for value, before in () if quickly else self._large:
            if (record := record_of(value, before.size, _LargePickler)) is None or record.parts != before.parts:
                return True
        return any(variable.has_changed() for variable in self._variables)

    def changes(self) -> set[tuple[int, int]]:
        """Return a key for each variable that `has_changed` quickly. Functions that share it get the same key."""
        return {variable.key for variable in self._variables if variable.has_changed()}

    def prepare_undo(self, *, with_generators: bool = True) -> Callable[[], bool]:
        """Return a function that undoes later changes of the variables, and returns whether that has undone all."""
        had_changed = self.has_changed(quickly=True)
        small = (variable.value for variable in self._variables if variable.record is not None)
        holders = {id(variable.holder): variable.holder for variable in self._variables if not variable.is_named}
        names = [(variable.holder, variable.name) for variable in self._variables if variable.is_named]
        saved = SavedContents([*holders.values(), *(value for value, _ in self._large)], small, names)
        generators = seeded_generators.states() if with_generators else {}

        def undo() -> bool:
            saved.restore()
            seeded_generators.restore(generators)
            return had_changed or not self.has_changed()

        return undo


class _Variable:
    def __init__(self, get: Getter) -> None:
        self._get = get
        self.value = get()
        self.record = record_of(self.value, SMALL_BYTES, _Pickler)
        self._length = _length_of(self.value)
        self.has_grown = False

    @property
    def holder(self) -> Any:
        return self._get.func.__self__ if isinstance(self._get.func, types.BuiltinMethodType) else self._get.args[0]

    @property
    def name(self) -> Any:
        return self._get.args[-1]

    @property
    def is_named(self) -> bool:
        """Whether it belongs to a module or class."""
        return isinstance(self.holder, type) or (type(self.holder) is dict and "__builtins__" in self.holder)

    @property
    def key(self) -> tuple[int, int]:
        value = self._get()  # variables with different names may have been assigned the same number
        return id(value), 0 if value is self.value else id(self.name)

    def new_parts(self) -> Iterator[Getter]:
        """Yield the parts of a value that has become too large to compare as a whole, once."""
        if self.has_grown:
            self.has_grown = False
            yield from _variables_of(self.value)

    def has_changed(self) -> bool:
        value = self._get()
        if self.record is not None and (record := record_of(value, SMALL_BYTES, _Pickler)) is not None:
            return record.parts != self.record.parts
        if type(value).__module__ in ("builtins", "itertools") and _is_iterator(value):
            return True  # the position of a generator cannot be compared
        if self.record is None:
            return value is not self.value or _length_of(value) != self._length
        if hasattr(type(value), "__array__") or _length_of(value) > ITEMS_MAX:
            return True
        self.value, self.record, self._length, self.has_grown = value, None, _length_of(value), True
        return False


class _Pickler(RecordingPickler):
    bytes_max = SMALL_BYTES

    def reducer_override(self, value: Any) -> Any:
        # pandas creates new Arrow arrays for each pickle, so their identities differ.
        reduced = NotImplemented if type(value).__module__ == "pyarrow.lib" else super().reducer_override(value)
        if reduced is NotImplemented and hasattr(type(value), "nbytes") and value.nbytes > self.bytes_max:
            raise OverflowError("pickling a mapped array would read its whole file")
        return reduced


class _LargePickler(_Pickler):
    bytes_max = LARGE_BYTES


def _is_collection(value: Any) -> bool:
    if type(value) is getattr(sys.modules.get("numpy"), "ndarray", None):
        return bool(value.flags.writeable)
    return isinstance(value, dict | list | set | deque | bytearray) and len(value) > ITEMS_MAX


def _is_iterator(value: Any) -> bool:
    return hasattr(type(value), "__next__") and not issubclass(type(value), io.IOBase)


def _parts_of(value: Any) -> list[Any]:
    """Return the first items of a collection, or attributes of an instance of the program's classes."""
    if type(value).__dictoffset__ and is_user_module(type(value).__module__):
        value = vars(value)
    items = value.values() if type(value) is dict else value if type(value) in (list, tuple) else ()
    return [*itertools.islice(items, ITEMS_MAX)]


def _entries_of(cache: Any) -> list[Any]:
    """Return the results in a `functools.lru_cache`, perhaps among other objects. It has no public way to them."""
    parts = [part for part in gc.get_referents(cache) if part is not vars(cache) and not callable(part)]
    if cache.cache_info().maxsize is None:
        return [result for part in parts if type(part) is dict for result in part.values()]
    return [part for part in parts if not (type(part) is dict and any(map(_is_link, part.values())))]


def _is_link(value: Any) -> bool:
    return type(value).__name__ == "_lru_list_elem"


def _length_of(value: Any) -> int:
    return len(value) if isinstance(value, dict | list | tuple | set | frozenset) else 0


def _items(values: Mapping[Any, Any] | list[Any] | tuple[Any, ...]) -> Iterator[Getter]:
    if isinstance(values, Mapping):
        return (functools.partial(values.get, key) for key in [*values])
    return (functools.partial(_item_at, values, index) for index in range(len(values)))


def _item_at(values: list[Any] | tuple[Any, ...], index: int) -> Any:
    return values[index] if index < len(values) else None


def _class_attribute(cls: type[Any], name: str) -> Any:
    return vars(cls).get(name)


def _variables_of(holder: Any) -> Iterator[Getter]:
    """Yield the variables of a function or class, or the parts of a large value."""
    if isinstance(holder, types.FunctionType):
        yield from _function_variables(holder)
    elif isinstance(holder, type):
        if is_user_module(holder.__module__):
            names = [name for name, value in vars(holder).items() if name[:2] != "__" or callable(value)]
            yield from (functools.partial(_class_attribute, holder, name) for name in names)
            yield from _items(holder.__bases__)
    elif isinstance(holder, types.MethodType):
        yield from _items((holder.__self__, holder.__func__))
    elif isinstance(holder, staticmethod | classmethod):
        yield from _items((holder.__func__,))
    elif isinstance(holder, functools.partial):
        yield from _items((holder.func, holder.args, holder.keywords))
    elif isinstance(holder, dict | list | tuple):
        yield from _items(holder) if len(holder) <= ITEMS_MAX else ()
    elif _may_hold_user_state(type(holder).__module__):
        yield from _items((type(holder),))
        yield from _items(vars(holder)) if type(holder).__dictoffset__ else ()


def _may_hold_user_state(module: str) -> bool:
    return is_user_module(module) or module.startswith("zmesh.data.")  # which wraps the user's functions


def _function_variables(function: types.FunctionType) -> Iterator[Getter]:
    namespace = function.__globals__
    if not _may_hold_user_state(namespace.get("__name__", "__main__")):
        yield from _items((getattr(function, "__wrapped__", None),))
        return
    yield from _items((function.__defaults__, function.__kwdefaults__, vars(function)))
    yield from (functools.partial(_contents, cell) for cell in function.__closure__ or ())
    if is_user_module(namespace.get("__name__", "__main__")):
        names = global_names(function.__code__)
        yield from (functools.partial(namespace.get, name) for name in names)
        for value in *map(namespace.get, names), *map(_contents, function.__closure__ or ()):
            yield from _module_variables(value, _names_in(function.__code__))


def _module_variables(module: Any, names: Collection[str]) -> Iterator[Getter]:
    if isinstance(module, types.ModuleType) and is_user_module(module.__name__):
        for name in vars(module).keys() & names:
            yield functools.partial(vars(module).get, name)
            yield from _module_variables(vars(module)[name], {*names} - {name})


def _names_in(code: types.CodeType) -> set[str]:
    nested = (constant for constant in code.co_consts if isinstance(constant, types.CodeType))
    return {*code.co_names}.union(*map(_names_in, nested))


def _contents(cell: types.CellType) -> Any:
    try:
        return cell.cell_contents
    except ValueError:  # not assigned yet
        return None

"""Finds the variables of the script that have changed since the fork, so that only those are sent to the workers.

A variable is a global that a call's functions name, an attribute of one of the script's classes, or a function without
a name. It is compared by a digest: first with its value in the template, and then with its previous value.
"""

import contextlib
import functools
import gc
import operator
import sys
import types
from collections.abc import Callable, Iterable, Iterator, Mapping
from time import perf_counter
from typing import Any, NamedTuple

from zmesh._base.functions import closure_of
from zmesh._base.pickling import CachedFunction, Call
from zmesh._parallel.forked.digests import digest_of, is_ufunc
from zmesh._parallel.forked.pickling import Pickler, Shared, attributes_of
from zmesh._runtime.values import views
from zmesh._runtime.values.code_names import assigned_by, global_names
from zmesh._runtime.values.shared_arrays import SharedRanges
from zmesh._runtime.values.sharing import Parts
from zmesh._runtime.values.snapshots import CHEAP_S, budget_allows, changed_in_place, is_constant
from zmesh.exceptions import SerializationError

FREE_COMPARISONS = 1  # how often a large variable is compared before a call even if the budget is used up
VERIFYING_SHARE = 0.1  # of the time, for the comparisons that are made up for when results are read
SMALL_BYTES_MAX = 64 * 1024  # only in a variable up to this size is it noticed that the initializer has modified it

# The owner is the name of a module, the number of a class, or None for `Shared.functions`.
type Slot = tuple[str | int | None, Any]
# Variables that are replaced together have one version, which consists of their own.
type Version = int | frozenset[tuple[Slot, int]]


class Absent:
    """Stands for the value of a variable that is not defined."""


class Unsupported(SerializationError):
    """Forked workers cannot be given what a callable needs."""


class Update(NamedTuple):
    """The versions of the variables that a callable needs. Version 0 is the inherited value.

    Attributes:
        versions: None if every variable has that version.
        data: The pickle of {slot: value} for the other versions.
        buffers: The data of its arrays.
    """

    versions: dict[Slot, Version] | None
    data: bytes = b""
    buffers: tuple[Any, ...] = ()


def namespace_of(shared: Shared, owner: str | int | None) -> Mapping[Any, Any]:
    """Return the variables of an owner in this process."""
    if owner is None:
        return shared.functions
    found = sys.modules.get(owner) if isinstance(owner, str) else shared.objects[owner]
    return {} if found is None else vars(found)


def examine(shared: Shared, value: Any) -> tuple[Any, list[Any]]:
    """Return a value's digest, and the script's functions and classes in it. A function's own state counts too."""
    digests: list[Any] = []
    definitions, wrappers, pending = {}, {}, [value]
    memory = SharedRanges() if shared.mappings else None
    while pending:
        if type(current := pending.pop()) is types.CodeType:  # a new function may get the id() of a deleted one
            digests.append((hash(current), current.co_code))
            pending += current.co_consts  # 1 and 1.0 have one hash
            continue
        digest, identities = digest_of(current, memory=memory)
        digests.append(digest)
        for part in (*identities, *map(type, identities)):
            if id(part) not in definitions and id(part) not in wrappers:
                if shared.is_captured(part):
                    definitions[id(part)] = part
                    pending += _state_of(shared, part)
                elif _is_wrapper(part):
                    wrappers[id(part)] = part
                    pending += _wrapped_by(part)
    return digests, list(definitions.values())


def _is_wrapper(value: Any) -> bool:
    """Return whether a value that is compared by identity may hold functions of the script, as a property does."""
    cls = type(value)
    return cls not in (types.FunctionType, CachedFunction) and (hasattr(cls, "__get__") or is_ufunc(value))


def _wrapped_by(wrapper: Any) -> list[Any]:
    """Return the callables and descriptors in a wrapper's attributes, and in the fields of a built-in type."""
    parts = {id(part): part for part in (*getattr(wrapper, "__dict__", {}).values(), *gc.get_referents(wrapper))}
    return [part for part in parts.values() if callable(part) or _is_wrapper(part)]


def _state_of(shared: Shared, definition: Any) -> list[Any]:
    """Return the values that are copied along with a definition."""
    if not shared.is_inherited(definition):
        names = attributes_of(definition)
        return [type(definition), *definition.__bases__, names, *map(vars(definition).get, names)]
    if type(definition) is CachedFunction:
        return [definition.__wrapped__]
    if type(definition) is not types.FunctionType:
        return []
    state = [*closure_of(definition).values(), definition.__code__, definition.__defaults__]
    for table in definition.__kwdefaults__, vars(definition):
        if table:
            state += (*table, *table.values())
    return state


def _bases_of(cls: type[Any]) -> tuple[type[Any], ...]:
    """Return the classes in which an attribute of a class is looked up."""
    return *cls.__mro__, *type(cls).__mro__


class _Variable:
    """The last known value of one slot.

    Attributes:
        is_unverified: A call was submitted without comparing the value.
    """

    def __init__(self, slot: Slot, shared: Shared, large: "list[_Variable]") -> None:
        self.slot, self._shared, self._large = slot, shared, large
        self._namespace = namespace = namespace_of(shared, slot[0])
        self.version = 0
        self.is_unverified = False
        self._free = FREE_COMPARISONS
        self._parts: Parts | None = None
        self._arrays: list[Any] | None = None
        self._examine(namespace.get(slot[1], Absent))

    def _examine(self, value: Any) -> None:
        started_s = perf_counter()
        self.value = value
        self.digest, self.definitions = examine(self._shared, value)
        self._cost_s = perf_counter() - started_s
        state = self._state() if is_constant(value) else None
        self._constant_state = state if state is not None and all(map(is_constant, state)) else None

    def _state(self) -> list[Any]:
        return [item for part in self.definitions for item in _state_of(self._shared, part)]

    def refresh(self) -> bool:
        """Return whether the variable has changed, unless it is large and has just been compared.

        Raises:
            SerializationError: It has changed in place, perhaps before earlier calls.
        """
        value = self._namespace.get(self.slot[1], Absent)
        if value is self.value:
            if (before := self._constant_state) is not None:
                state = self._state() if self.definitions else before
                is_same = len(state) == len(before) and all(map(operator.is_, state, before, strict=True))
                return not is_same and self._compare(value)
            if self._cost_s > CHEAP_S and not self.version and not self._may_compare():
                if self not in self._large:
                    self._large.append(self)
                self.is_unverified = True
                return False
        elif self.is_unverified:
            self.verify()
        return self._compare(value)

    def verify(self) -> None:
        """Make the comparison that a call has skipped, if any. Raises like `refresh`."""
        if self.is_unverified:
            self._compare(self.value)

    def shares_with(self, other: "_Variable") -> bool:
        """Return whether two variables can be sent, and have a mutable object in common."""
        if self._constant_state is not None or other._constant_state is not None:
            return False
        return self._find_parts().overlap(other._find_parts())

    def arrays(self) -> list[Any]:
        """Return the arrays in the value that may overlap others."""
        if self._arrays is None:
            self._arrays = views.arrays_in([self.value])
        return self._arrays

    def _find_parts(self) -> Parts:
        if self._parts is None:
            pickler = _PartsPickler(self._shared, [self.value])
            with contextlib.suppress(Exception):  # workers keep a value that cannot be sent
                pickler.dumps(self.value)
            self._parts = Parts(self.value, pickler.pickled, lambda cls: id(cls) in self._shared.numbers)
        return self._parts

    def _may_compare(self) -> bool:
        self._free -= 1
        return budget_allows(self._cost_s) or self._free >= 0

    def _compare(self, value: Any) -> bool:
        before, was_unverified, self.is_unverified = self.digest, self.is_unverified, False
        if value is not self.value:
            self._parts = self._arrays = None
        self._examine(value)
        if self.digest == before:
            return False
        self.version += 1
        self._parts = self._arrays = None
        if was_unverified:
            raise changed_in_place(self.slot[1] if isinstance(self.slot[1], str) else value.__qualname__)
        return True


class Needs:
    """The variables of some functions and classes, and the update that gives a worker their current values."""

    def __init__(
        self, variables: list[_Variable], classes: list[type[Any]], update: Update, *, has_new_classes: bool
    ) -> None:
        self._variables, self.update, self.has_new_classes = variables, update, has_new_classes
        self._versions = [variable.version for variable in variables]
        self._classes = [(cls, attributes_of(cls)) for cls in classes]
        self._sizes = [len(vars(cls)) for cls in classes]

    def is_current(self) -> bool:
        """Compare the variables, and return whether none has changed. Raises like `_Variable.refresh`."""
        for variable, version in zip(self._variables, self._versions, strict=True):
            if variable.refresh() or variable.version != version:
                return False
        return all(
            len(vars(cls)) == size or attributes_of(cls) == names
            for (cls, names), size in zip(self._classes, self._sizes, strict=True)
        )


class Variables:
    """The variables that the calls of one pool have needed. Not thread-safe.

    Args:
        ask: Has the template compute the digests of slots, and returns a function that waits for them.
    """

    def __init__(self, shared: Shared, ask: Callable[[list[Slot]], Callable[[], list[Any]]]) -> None:
        self._shared, self._ask = shared, ask
        self._known: dict[Slot, _Variable] = {}
        self._verify_at = 0.0
        self.large: list[_Variable] = []  # those whose comparison has been skipped since `verify`

    def needs(self, definitions: Iterable[Any], slots: Iterable[Slot] = ()) -> Needs:
        """Compare all variables that these definitions and slots lead to.

        Raises:
            Unsupported: One that has changed cannot be sent.
            SerializationError: See `_Variable.refresh`.
        """
        found: dict[Slot, _Variable] = {}
        seen: dict[int, Any] = {}
        pending = [*slots, *(slot for part in definitions for slot in self._name_slots(part))]
        parts = list(definitions)
        while pending or parts:
            for part in parts:
                if id(part) not in seen:
                    seen[id(part)] = part
                    pending += self._slots_of(part)
            level = self._current([slot for slot in dict.fromkeys(pending) if slot not in found])
            found |= {variable.slot: variable for variable in level}
            pending, parts = [], [part for variable in level for part in variable.definitions]
        classes = [base for part in seen.values() if issubclass(type(part), type) for base in _bases_of(part)]
        own = list(filter(self._shared.is_captured, classes))
        has_new_classes = not all(map(self._shared.is_inherited, own))
        return Needs(list(found.values()), own, self._update_for(found), has_new_classes=has_new_classes)

    def verify(self, *, is_last: bool) -> None:
        """Make the skipped comparisons: for the last time, or if that has not just been done.

        So the first result after many calls is always verified. Raises like `_Variable.refresh`.
        """
        started_s = perf_counter()
        if is_last or started_s >= self._verify_at:
            while self.large:
                self.large.pop().verify()
            self._verify_at = started_s + (perf_counter() - started_s) / VERIFYING_SHARE

    def clear(self) -> None:
        """Release the values, except those that still have to be verified."""
        self._known = {}

    def _name_slots(self, definition: Any) -> list[Slot]:
        """Return the global through which a worker finds a function that is pickled by name."""
        if issubclass(type(definition), type) or not self._shared.finds_by_name(definition):
            return []
        return [(definition.__module__, definition.__qualname__.partition(".")[0])]

    def _slots_of(self, definition: Any) -> list[Slot]:
        if type(definition) is types.FunctionType:
            module = definition.__globals__.get("__name__")
            if module not in self._shared.modules or namespace_of(self._shared, module) is not definition.__globals__:
                return []
            return [(module, name) for name in global_names(definition.__code__)]
        if type(definition) is CachedFunction:
            return []
        slots: list[Slot] = []
        for base in _bases_of(definition):
            if self._shared.is_captured(base) and self._shared.is_inherited(base):
                number = self._shared.numbers[id(base)]
                names = self._shared.attributes[number]  # including those that have been deleted
                names |= dict.fromkeys(attributes_of(base))
                slots += [(number, name) for name in names]
        return slots

    def _current(self, slots: list[Slot]) -> list[_Variable]:
        """Return the variables of slots, with their current versions."""
        new = [slot for slot in slots if slot not in self._known]
        for slot in slots:
            if slot in self._known:
                self._known[slot].refresh()
        if new:
            inherited = self._ask(new)  # the template works meanwhile
            started_s = perf_counter()
            variables = [_Variable(slot, self._shared, self.large) for slot in new]
            budget_allows(perf_counter() - started_s)
            for variable, digest in zip(variables, inherited(), strict=True):
                variable.version = int(variable.digest != digest)
                self._known[variable.slot] = variable
        return [self._known[slot] for slot in slots]

    def _update_for(self, variables: dict[Slot, _Variable]) -> Update:
        versions: dict[Slot, Version] = {slot: variable.version for slot, variable in variables.items()}
        if not any(versions.values()):
            return Update(versions)
        memory = SharedRanges()
        spans: dict[int, Any] = {}
        if any(variable.version and variable.arrays() for variable in variables.values()):
            arrays = (array for variable in variables.values() for array in variable.arrays())
            spans = views.spans_of(array for array in arrays if not memory.locate(array))
        for group in _groups_of(list(variables.values()), spans):
            own = {variable.slot: variable.version for variable in group}
            versions |= dict.fromkeys(own, frozenset(own.items()))
        values = {slot: variable.value for slot, variable in variables.items() if versions[slot]}
        pickler = _UpdatePickler(self._shared, values.values(), memory, spans)
        try:
            data, buffers = pickler.dumps(values)
        except Exception as error:
            raise Unsupported(str(error)) from error
        return Update(versions, data, tuple(map(bytearray, buffers)))


def _groups_of(variables: list[_Variable], spans: dict[int, Any]) -> Iterator[list[_Variable]]:
    """Yield the variables that are replaced together, because they share memory or objects and one has changed."""

    @functools.cache
    def spans_in(variable: _Variable) -> set[int]:
        return {id(spans[id(array)]) for array in variable.arrays() if id(array) in spans} if spans else set()

    def is_joined(first: _Variable, second: _Variable) -> bool:
        return not spans_in(first).isdisjoint(spans_in(second)) or first.shares_with(second)

    rest = sorted(variables, key=operator.attrgetter("version"))
    while rest and rest[-1].version:
        group = [rest.pop()]
        for member in group:
            group += [other for other in rest if is_joined(member, other)]
            rest = [other for other in rest if other not in group]
        if len(group) > 1:
            yield group


class _UpdatePickler(Pickler):
    def __init__(self, shared: Shared, values: Iterable[Any], memory: SharedRanges, spans: dict[int, Any]) -> None:
        super().__init__(shared)
        self.by_value = {id(value) for value in values if shared.is_captured(value)}
        self.memory, self.spans = memory, spans

    def reducer_override(self, value: Any) -> Any:
        if id(value) in self.spans:
            return views.reduce_view(value, self.spans[id(value)])
        if (location := self.memory.locate(value)) is not None:
            if location[0] not in self.shared.mappings or type(value).__name__ != "ndarray":
                raise TypeError("writes to a copy of shared memory would be lost")
            bounds = views.bounds_of([value])  # workers have the same memory at these addresses
            return views.reduce_view(value, views.memory_at(*bounds), Call(views.memory_at, *bounds))
        if type(value) is CachedFunction and id(value) in self.by_value:
            raise TypeError("a worker would not find a new cached function by its name")
        return super().reducer_override(value)


class _PartsPickler(_UpdatePickler):
    def __init__(self, shared: Shared, values: Iterable[Any]) -> None:
        super().__init__(shared, values, SharedRanges(), {})
        self.pickled: list[Any] = []

    def dump(self, value: Any) -> None:
        super().dump(value)
        self.pickled = [part for _, part in self.memo.copy().values()]


class Heir:
    """Applies updates in a worker. A value that a call has assigned stays until the script changes that variable."""

    def __init__(self, shared: Shared) -> None:
        self._shared = shared
        self._versions: dict[Slot, Version] = {}
        self._inherited: dict[Slot, Any] = {}  # for a call that was submitted before the change
        self._pinned: set[Slot] = set()

    def run_initializer(self, initializer: Callable[..., object], initargs: tuple[Any, ...]) -> None:
        """Call the pool's initializer, and protect the variables that it sets from later updates."""
        shared = self._shared
        owners: list[str | int] = ["__main__"]
        owners += [number for number, value in shared.objects.items() if type(value) is not object]
        before = {owner: dict(namespace_of(shared, owner)) for owner in owners}
        code = getattr(initializer, "__code__", None)
        named = [name for name in (global_names(code) if code else ()) if name in before["__main__"]]
        digests = {name: digest_of(before["__main__"][name], SMALL_BYTES_MAX)[0] for name in named}
        initializer(*initargs)
        for owner, values in before.items():
            now = namespace_of(shared, owner)
            self._pinned |= {(owner, name) for name in now if now[name] is not values.get(name, Absent)}
        self._pinned |= {("__main__", name) for name in assigned_by(initializer)}  # even to the value that it had
        for name, digest in digests.items():
            if digest_of(before["__main__"][name], SMALL_BYTES_MAX)[0] != digest:
                self._pinned.add(("__main__", name))

    def apply(self, update: Update) -> None:
        """Give the variables these versions. Runs user code."""
        versions: Mapping[Slot, Version] = (
            dict.fromkeys(self._versions, 0) if update.versions is None else update.versions
        )
        free = [slot for slot in versions if slot not in self._pinned]
        outdated = [slot for slot in free if versions[slot] != self._versions.get(slot, 0)]
        # Another callable may have replaced only some variables of a group.
        if groups := {versions[slot] for slot in outdated if type(versions[slot]) is frozenset}:
            outdated += [slot for slot in free if versions[slot] in groups and slot not in outdated]
        values = self._shared.loads(update.data, [*update.buffers]) if any(versions[slot] for slot in outdated) else {}
        for slot in outdated:
            owner, name = slot
            inherited = self._inherited.setdefault(slot, namespace_of(self._shared, owner).get(name, Absent))
            self._assign(owner, name, values[slot] if versions[slot] else inherited)
            self._versions[slot] = versions[slot]

    def _assign(self, owner: str | int | None, name: Any, value: Any) -> None:
        if owner is None:
            self._shared.functions[name] = value
            return
        target = sys.modules[owner] if isinstance(owner, str) else self._shared.objects[owner]
        if value is not Absent:
            setattr(target, name, value)
        elif name in vars(target):
            delattr(target, name)

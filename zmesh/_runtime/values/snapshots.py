"""Detects that a value was changed in place, by pickling it again and comparing the bytes.

This compares everything that a worker would receive: the order of a dict, the type of a number, the object behind a
bound method, the data of a DataFrame. Functions, classes and modules inside a value are compared by identity;
change_detection.py tracks their contents.
"""

import collections
import functools
import pickle
import sys
import types
from collections.abc import Callable
from enum import Enum
from time import perf_counter
from typing import Any

from zmesh._base import pickling
from zmesh._base.checksums import checksum_of
from zmesh._base.generators import is_global_generator
from zmesh._runtime.values import main_module, reducers
from zmesh._runtime.values.scanning import by_class, scan
from zmesh.exceptions import SerializationError

CHEAP_S = 0.00025  # a function's cheapest variables are compared before every call, for up to this long in all
BUDGET_SHARE = 0.2  # the share of the elapsed time that this process may spend comparing the others
BUDGET_MIN_S, BUDGET_MAX_S = 0.2, 1.0  # the budget at the start, and the most that can be saved up
EXACT_BYTES_MAX = 16 << 20  # a snapshot keeps this many bytes of a pickle, and only a checksum of each later chunk
PLAIN_BYTES_MAX = 16 * 1024  # built-in containers up to this size are compared without a custom pickler
PLAIN_BYTE_S = 1e-8  # about the time that each of their bytes takes, which is too short to measure reliably

_BY_IDENTITY = (
    type,
    Enum,
    types.ModuleType,
    types.FunctionType,
    types.CodeType,
    types.GenericAlias,
    types.UnionType,
    pickling.CachedFunction,
    staticmethod,
    classmethod,
    property,
    functools.cached_property,
    types.DynamicClassAttribute,
    types.MemberDescriptorType,
    types.GetSetDescriptorType,
    types.WrapperDescriptorType,
    types.MethodDescriptorType,
    type(vars(collections.namedtuple("Point", "x"))["x"]),
)
_SCALARS = frozenset((bool, int, float, complex, str, bytes, range, object, type(None)))
_HANDLE_MODULES = ("zmesh.actor", "zmesh.dag", "zmesh.remote_function")
# Instances of classes from these modules are compared by identity. A logger is mutable, but only its name is pickled.
_IMMUTABLE_MODULES = ("typing", "re", "logging")
# All of Arrow's values are immutable. But inside a value, only its tables and columns are compared by identity:
# pandas, for example, creates new arrays each time that it is pickled.
ARROW, _ARROW_TABLES = "pyarrow.lib", ("Table", "RecordBatch", "ChunkedArray")


class _Calls:
    """The calls of the current session."""

    def __init__(self) -> None:
        self.next_number: Callable[[], int] = int  # returns the sequence number of the next one


_calls = _Calls()


def is_constant(value: Any) -> bool:
    """Return whether a value needs no snapshot, because it is immutable or is compared by identity."""
    cls = type(value)
    if cls is tuple or cls is frozenset:
        return all(map(is_constant, value))
    # This type includes bound methods such as `values.append`, which are only as constant as their object.
    if cls is types.BuiltinFunctionType:
        return is_constant(value.__self__)
    if _is_handle(cls):
        return is_constant(_wrapped_by(value))
    return cls in _SCALARS or cls.__module__ == ARROW or reducers.is_singleton(value) or _is_compared_by_identity(value)


def _is_handle(cls: type[Any]) -> bool:
    module = cls.__module__
    return module in _HANDLE_MODULES or (module == "zmesh" and cls.__name__ in ("ObjectRef", "ObjectRefGenerator"))


def _is_compared_by_identity(value: Any) -> bool:
    cls = type(value)
    if cls.__module__ == ARROW:
        return cls.__name__ in _ARROW_TABLES
    return issubclass(cls, _BY_IDENTITY) or cls.__module__ in _IMMUTABLE_MODULES or is_global_generator(value)


def _wrapped_by(handle: Any) -> Any:
    """Return the callable of a remote function or actor class; None for a ref or an actor handle."""
    attributes = vars(handle) if type(handle).__dictoffset__ else {}
    return attributes.get("__wrapped__")


class Postponement:
    """A period in which calls were submitted without comparing one variable.

    Attributes:
        first, last: The sequence numbers of those calls. `last` is set if the variable turns out to have changed.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.first = _calls.next_number()
        self.last: int | None = None
        self._is_reported = False

    def affects(self, seq: int | None) -> bool:
        """Return whether the result of this call may have been computed from the variable's old value."""
        if self.last is None:
            return False
        if seq is None:
            return True
        # A later call may take a result of this period as its argument, so it counts until the program has been told.
        return seq >= self.first and (seq < self.last or not self._is_reported)

    def error(self) -> SerializationError:
        """Return the error for a call of this period."""
        self._is_reported = True
        return changed_in_place(self.name)


def changed_in_place(name: str) -> SerializationError:
    """Return the error for a variable that has changed while its comparisons were postponed."""
    return SerializationError(
        f"`{name}` was changed in place, but is too large to compare before every call, so the latest calls "
        "may have got its old value. Assign a new object instead, or store it with zmesh.put() and pass the ref",
        name,
    )


# The periods that still need a comparison, and those in which a variable has changed. Usually there are none.
# A snapshot that is slow to compare is also listed under itself, until it has seen a new result.
postponed: "dict[Postponement | Snapshot, Snapshot | None]" = {}


class _Budget:
    """The time that this process may still spend on slow comparisons."""

    def __init__(self) -> None:
        self._left_s = BUDGET_MIN_S
        self._updated_at = perf_counter()

    def is_used_up(self, now: float) -> bool:
        """Return whether comparisons should be postponed."""
        self._left_s = min(BUDGET_MAX_S, self._left_s + BUDGET_SHARE * (now - self._updated_at))
        self._updated_at = now
        return self._left_s <= 0

    def spend(self, seconds: float) -> None:
        """Count the comparison that has followed `is_used_up`. Its own time earns nothing back."""
        self._left_s = max(self._left_s, 0.0) - seconds
        self._updated_at += seconds


_budget = _Budget()


def budget_allows(seconds: float) -> bool:
    """Return whether there is time for a comparison that takes this long, and if so count it."""
    if _budget.is_used_up(perf_counter()):
        return False
    _budget.spend(seconds)
    return True


def begin_session(numbers: Callable[[], int]) -> None:
    """Forget the calls of an earlier session."""
    _calls.next_number = numbers
    for snapshot in filter(None, list(postponed.values())):
        snapshot.forget_calls()
    postponed.clear()


def check_result(seq: int | None) -> None:
    """Make the postponed comparisons, before the result of the call with this number is used.

    Args:
        seq: None stands for any call that has been waiting for a comparison.

    Raises:
        SerializationError: The call may have got an old value, or depends on one that has.
    """
    for period, snapshot in list(postponed.items()):
        if snapshot is not None:
            snapshot.on_result(seq)
        elif seq is None:
            continue
        if isinstance(period, Postponement) and period.affects(seq):
            raise period.error()


class Snapshot:
    """A pickled copy of a value, used to detect later mutation. Thread-safe; runs user code.

    Args:
        name: the variable's name in the script.

    Attributes:
        cost_s: The shortest time that a comparison has taken.
        is_volatile: The script has changed the variable between two calls without reading a result. Nothing announces
            such a change, so the variable is compared before every call, with no time limit.
        missed: The period in which the value has changed unnoticed, if any.
    """

    def __init__(self, name: str, value: Any) -> None:
        self.name = name
        self.value = value
        self.is_volatile = False
        self.missed: Postponement | None = None
        self._period: Postponement | None = None
        self._has_changed = False
        # Whether the next call compares whatever the budget. Programs often change values before each call, which the
        # first comparison finds, or after reading results.
        self._is_due = True
        self._first_unread = 0  # the results of earlier calls have had their comparison
        started_at = perf_counter()
        self._record = record_of(value)
        self.cost_s = perf_counter() - started_at
        self._plain = None
        if self._record is not None and self._record.is_plain and self._record.size <= PLAIN_BYTES_MAX:
            self._plain = pickle.dumps(value, 5)
            self.cost_s = len(self._plain) * PLAIN_BYTE_S

    def changed(self, exactly: bool = False) -> bool:
        """Return whether the value has changed. If comparing has become too expensive, postpone it and return False.

        Raises:
            SerializationError: It has changed, and earlier comparisons were postponed.
        """
        if exactly or self.is_volatile or self._has_changed:
            return self.differs()
        started_at = perf_counter()
        if _budget.is_used_up(started_at) and not self._is_due:
            if self._period is None:
                self._period = period = Postponement(self.name)
                postponed[period] = self
            return False
        if self.differs():
            return True
        elapsed_s = perf_counter() - started_at
        self.cost_s = min(self.cost_s, elapsed_s)
        _budget.spend(elapsed_s)
        postponed[self] = self
        return False

    def differs(self) -> bool:
        """Return whether the value has changed, ignoring the time limit. An unpicklable value counts as changed.

        Raises:
            SerializationError: It has changed, and earlier comparisons were postponed.
        """
        was_due, self._is_due = self._is_due, False
        if (period := self._period) is not None:
            if self._end(period):
                raise period.error()
        elif not self._has_changed and not self._matches():
            self._has_changed = True
            self.is_volatile |= not was_due
        return self._has_changed

    def on_result(self, seq: int | None) -> None:
        """Make the postponed comparison, before the result of a call is read.

        One comparison serves all calls so far. So a program that keeps n calls in flight, and submits one for each
        result that it reads, compares only about twice in n calls.
        """
        period = self._period
        first = self._first_unread if period is None else min(self._first_unread, period.first)
        if seq is not None and seq < first:
            return
        postponed.pop(self, None)
        self._is_due, self._first_unread = True, _calls.next_number()
        if period is not None:
            self._end(period)

    def forget_calls(self) -> None:
        """Start again, because the calls of a new session have new numbers."""
        self._period, self._is_due, self._first_unread = None, True, 0

    def _end(self, period: Postponement) -> bool:
        """Make the comparison that ends a period, and return whether the value has changed."""
        self._period = None
        if self._matches():
            if period.last is None:
                postponed.pop(period, None)
            return False
        self._has_changed = self.is_volatile = True
        period.last, self.missed = _calls.next_number(), period
        postponed[period] = None
        return True

    def _matches(self) -> bool:
        if self._plain is None:
            return self._record is not None and self._record.matches(self.value)
        try:
            return pickle.dumps(self.value, 5) == self._plain
        except Exception:
            return False


class Record:
    """The pickle of a value, in the chunks in which it was written.

    Attributes:
        is_plain: The value consists of built-in containers, numbers and strings only.
    """

    def __init__(self, value: Any) -> None:
        self.size = 0
        self.is_plain = True
        self._chunks: list[bytes | int] = []
        self._identities: list[Any] = []  # the objects that are compared by id(), kept so that it is not reused
        scan(value, _reducers(), by_class(self._outline_and_keep), self._append, self._append)

    def matches(self, value: Any) -> bool:
        """Return whether a value has the same pickle. This stops at the first difference."""
        chunks = iter(self._chunks)

        def compare(view: memoryview) -> None:
            chunk = next(chunks, b"")
            if isinstance(chunk, int):
                is_equal = chunk == checksum_of(view)
            else:
                is_equal = len(chunk) == len(view) and chunk.startswith(view)  # `==` is many times slower for a view
            if not is_equal:
                raise ValueError("the value has changed")

        try:
            scan(value, _reducers(), by_class(outline_of), compare, compare)
        except Exception:
            return False
        return next(chunks, None) is None

    def _append(self, view: memoryview) -> None:
        self.size += len(view)
        self._chunks.append(bytes(view) if self.size <= EXACT_BYTES_MAX else checksum_of(view))

    def _outline_and_keep(self, value: Any) -> Any:
        self.is_plain = False
        outline = outline_of(value)
        if outline is not NotImplemented:
            self._identities.append(value)
        return outline


def record_of(value: Any) -> Record | None:
    """Pickle a value for comparison. Return None if it cannot be pickled."""
    try:
        return Record(value)
    except Exception:
        return None


def outline_of(value: Any) -> Any:
    """Return what stands for an object that is compared by identity, or NotImplemented; see `scan`."""
    if value is tuple:
        return NotImplemented
    if _is_handle(type(value)):
        return tuple, (id(value), _wrapped_by(value))
    if type(value) is object or _is_compared_by_identity(value):
        return tuple, (id(value),)
    return NotImplemented


def _reducers() -> pickling.DispatchTable:
    # Use cloudpickle's reducers only if the function itself may have needed them. A driver that has not imported
    # cloudpickle pickled the function without it, and importing it here would be slow.
    if "cloudpickle" in sys.modules or main_module.is_worker():
        return reducers.table()
    return pickling.dispatch_table()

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
import zlib
from collections.abc import Callable
from enum import Enum
from time import perf_counter
from typing import Any

from zmesh._base import pickling
from zmesh._runtime.values import main_module, reducers
from zmesh._runtime.values.state import PROCESS
from zmesh.exceptions import SerializationError

CHEAP_S = 0.00025  # a value is checked before every call if comparing it takes less than this
BUDGET_S = 1.0  # the total time that a burst of remote calls may spend comparing all values slower than CHEAP_S
BUDGET_SHARE = 0.2  # each second that passes adds this many seconds back to that budget, up to BUDGET_S
EXACT_BYTES_MAX = 1 << 20  # a snapshot keeps this many bytes of a pickle, and only a CRC-32 of each later chunk
PLAIN_BYTES_MAX = 16 * 1024  # built-in containers up to this size are compared without a custom pickler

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
_IMMUTABLE_MODULES = ("pyarrow.lib", "typing", "re", "logging")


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
    return cls in _SCALARS or reducers.is_singleton(value) or _is_compared_by_identity(value)


def _is_handle(cls: type[Any]) -> bool:
    module = cls.__module__
    return module in _HANDLE_MODULES or (module == "zmesh" and cls.__name__ in ("ObjectRef", "ObjectRefGenerator"))


def _is_compared_by_identity(value: Any) -> bool:
    cls = type(value)
    return issubclass(cls, _BY_IDENTITY) or cls.__module__ in _IMMUTABLE_MODULES or reducers.is_global_generator(value)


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
        self.first = PROCESS.next_call()
        self.last: int | None = None

    def error(self) -> SerializationError:
        """Return the error for a call of this period."""
        return SerializationError(
            f"`{self.name}` was changed in place, but is too large to compare before every call, so the latest calls "
            "may have got its old value. Assign a new object instead, or store it with zmesh.put() and pass the ref",
            self.name,
        )


# The periods that still need a comparison, and those in which a variable has changed. Usually there are none.
# A snapshot that is slow to compare is also listed under itself, until the next result is read.
postponed: "dict[Postponement | Snapshot, Snapshot | None]" = {}


class _Budget:
    """The time that this process may still spend on slow comparisons."""

    def __init__(self) -> None:
        self._spent_s = self._updated_at = 0.0

    def is_used_up(self, now: float) -> bool:
        """Return whether comparisons should be postponed."""
        self._spent_s = max(0.0, self._spent_s - BUDGET_SHARE * (now - self._updated_at))
        self._updated_at = now
        return self._spent_s >= BUDGET_S

    def spend(self, seconds: float) -> None:
        """Count the comparison that has followed `is_used_up`. Its own time earns nothing back."""
        self._spent_s = min(self._spent_s, BUDGET_S) + seconds
        self._updated_at += seconds


_budget = _Budget()


def begin_session(numbers: Callable[[], int]) -> None:
    """Forget the calls of an earlier session."""
    PROCESS.next_call = numbers
    postponed.clear()


def check_result(seq: int | None) -> None:
    """Make the postponed comparisons, before the result of the call with this number is used.

    Args:
        seq: None stands for any call that has been waiting for a comparison.

    Raises:
        SerializationError: The call may have got an old value, or depends on one that has.
    """
    for period, snapshot in list(postponed.items()):
        if isinstance(period, Snapshot):
            postponed.pop(period, None)
            period.is_due = True
            continue
        if snapshot is not None:
            snapshot.catch_up(period)
        elif seq is None:
            continue
        if period.last is not None and (seq is None or period.first <= seq < period.last):
            raise period.error()


class Snapshot:
    """A pickled copy of a value, used to detect later mutation. Thread-safe; runs user code.

    Args:
        name: the variable's name in the script.

    Attributes:
        is_due: Whether results were read since the last comparison. Programs often change values at that point.
        missed: The period in which the value has changed unnoticed, if any.
    """

    def __init__(self, name: str, value: Any) -> None:
        self.name = name
        self.value = value
        self._is_always_compared = False
        self._period: Postponement | None = None
        self.is_due = True  # so that a variable that changes before each call is noticed at once
        self.missed: Postponement | None = None
        started_at = perf_counter()
        self._record = record_of(value, sys.maxsize)
        self._cost_s = perf_counter() - started_at
        small = self._record is not None and self._record.is_plain and self._record.size <= PLAIN_BYTES_MAX
        self._plain = pickle.dumps(value, 5) if small else None

    def compare_always(self) -> None:
        """Remove the time limit on comparisons, for a variable that the script is known to modify."""
        self._is_always_compared = True

    def changed(self, exactly: bool = False) -> bool:
        """Return whether the value has changed. If comparing has become too expensive, postpone it and return False.

        Raises:
            SerializationError: It has changed, and earlier comparisons were postponed.
        """
        if self._plain is not None:
            try:
                return pickle.dumps(self.value, 5) != self._plain
            except Exception:
                return True
        if self._is_always_compared or self._cost_s <= CHEAP_S:
            return self.differs()
        started_at = perf_counter()
        if _budget.is_used_up(started_at) and not (exactly or self.is_due):
            if self._period is None:
                self._period = period = Postponement(self.name)
                postponed[period] = self
            return False
        differs = self.differs()
        elapsed_s = perf_counter() - started_at
        self._cost_s = min(self._cost_s, elapsed_s)
        _budget.spend(elapsed_s)
        if differs:
            self.compare_always()  # so that the answer stays the same
        else:
            postponed[self] = self
        return differs

    def differs(self) -> bool:
        """Return whether the value has changed, ignoring the time limit. An unpicklable value counts as changed."""
        period, self.is_due = self._period, False
        if period is None:
            return self.missed is not None or _differs(self.value, self._record)
        if self.catch_up(period):
            raise period.error()
        self.is_due = False
        return False

    def catch_up(self, period: Postponement) -> bool:
        """Make the comparison that ends a period, and return whether the value has changed."""
        self._period, self.is_due = None, True
        if not _differs(self.value, self._record):
            if period.last is None:
                postponed.pop(period, None)
            return False
        self.compare_always()
        period.last, self.missed = PROCESS.next_call(), period
        postponed[period] = None
        return True


def _differs(value: Any, before: "Record | None") -> bool:
    now = None if before is None else record_of(value, before.size)
    return before is None or now is None or now.parts != before.parts


class Record:
    """A file-like object that collects a value's pickle for later comparison.

    Attributes:
        identities: objects that are compared by `id()`, kept alive so that their IDs are not reused.
        is_plain: the value consists of built-in containers, numbers and strings only.
    """

    __slots__ = ("_size_max", "identities", "is_plain", "parts", "size")

    def __init__(self, size_max: int) -> None:
        self._size_max = size_max
        self.parts: list[bytes | int] = []
        self.size = 0
        self.identities: list[Any] = []
        self.is_plain = True

    def write(self, data: Any) -> None:
        view = pickle.PickleBuffer(data).raw()
        self.size += view.nbytes
        if self.size > self._size_max:
            raise OverflowError("the value has grown")
        self.parts.append(bytes(view) if self.size <= EXACT_BYTES_MAX else zlib.crc32(view))


class RecordingPickler(pickle.Pickler):
    """Pickles into a `Record`."""

    def __init__(self, record: Record) -> None:
        # Use cloudpickle's reducers only if the function itself may have needed them. A driver that has not imported
        # cloudpickle pickled the function without it, and importing it here would be slow.
        if "cloudpickle" in sys.modules or main_module.is_worker():
            self.dispatch_table = reducers.table()
        elif pickling.REDUCERS:
            self.dispatch_table = pickling.dispatch_table()
        super().__init__(record, 5, buffer_callback=record.write)
        self._record = record

    def reducer_override(self, value: Any) -> Any:
        if value is tuple:
            return NotImplemented
        record = self._record
        record.is_plain = False
        if _is_handle(type(value)):
            record.identities.append(value)
            return tuple, (id(value), _wrapped_by(value))
        if type(value) is object or _is_compared_by_identity(value):
            record.identities.append(value)
            return tuple, (id(value),)  # this need not be a valid call, because the pickle is never loaded
        return NotImplemented


def record_of(value: Any, size_max: int) -> Record | None:
    """Pickle a value for comparison. Return None if it cannot be pickled or exceeds `size_max` bytes."""
    record = Record(size_max)
    try:
        RecordingPickler(record).dump(value)
    except Exception:
        return None
    return record

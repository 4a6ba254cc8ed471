"""Arrays and tensors in memory that a forked process would share, as from `RawArray`. A copy would lose its writes."""

import functools
import mmap
import sys
from typing import Any, NoReturn
from weakref import WeakKeyDictionary

from zmesh import _system
from zmesh.exceptions import SerializationError

_OF_CTYPES = "_b_needsfree_"  # a documented attribute of all its objects
_STANDARD_MODULES = tuple(f"multiprocessing.{name}" for name in ("sharedctypes", "synchronize", "queues"))


def is_array_class(cls: type[Any]) -> bool:
    """Return whether the instances of a class may be in such memory."""
    return hasattr(cls, "__dlpack__") or hasattr(cls, _OF_CTYPES)


class SharedRanges:
    """The shared memory that this process has when that is first needed."""

    @functools.cached_property
    def ranges(self) -> list[tuple[int, int, str, int]]:
        """The start, end, name and inode of each mapping."""
        return _system.shared_mappings()

    def locate(self, value: Any) -> tuple[Any, ...] | None:
        """For an array, tensor or ctypes object in there, return its mapping's start and inode, and its layout."""
        if (place := _place_of(value)) is None:
            return None
        return next((((start, inode), *place) for start, end, _, inode in self.ranges if start <= place[0] < end), None)


def _place_of(value: Any) -> tuple[Any, ...] | None:
    """Return None for what is no array, or has memory of its own."""
    cls, modules = type(value), sys.modules
    if issubclass(cls, array := getattr(modules.get("numpy"), "ndarray", ())):
        owner = value
        while isinstance(owner.base, array):
            owner = owner.base
        return None if owner.base is None else (value.ctypes.data, value.shape, value.strides, str(value.dtype))
    if issubclass(cls, getattr(modules.get("torch"), "Tensor", ())):
        is_plain = value.is_cpu and value.layout == modules["torch"].strided and not value.is_nested
        if is_plain and (value.is_shared() or not value.untyped_storage().resizable()):
            return value.data_ptr(), tuple(value.shape), value.stride(), str(value.dtype)
    elif hasattr(cls, _OF_CTYPES):
        return modules["ctypes"].addressof(value), cls.__name__
    return None


def memmap_of(value: Any) -> Any:
    """Return the `numpy.memmap` that has mapped the file which a value views, or None. Others can map that again."""
    memmap = getattr(sys.modules.get("numpy"), "memmap", ())
    while value is not None:
        base = getattr(value, "base", None)
        if isinstance(value, memmap) and isinstance(base, mmap.mmap):
            return value
        value = base
    return None


def is_of_multiprocessing(value: Any) -> bool:
    """Return whether a value is a standard lock, queue, value or the like, which only a fork can share."""
    return type(value).__module__ in _STANDARD_MODULES


def refusal(what: str) -> SerializationError:
    """Return the error for shared memory that a worker cannot inherit."""
    return SerializationError(
        f"{what} is in shared memory, which only forked workers can use. If they just read it, give them an ordinary "
        "copy. Otherwise return results from the calls, or use a numpy.memmap or the Lock, Queue, Value and Array of "
        "zmesh.util.multiprocessing"
    )


# What workers get instead.


class _Copies:
    """What this process has in place of shared memory.

    Attributes:
        reasons: Why it has read-only copies of arrays.
        checksums: In a pool's worker, those of the storages of copied tensors, which cannot be read-only.
    """

    def __init__(self) -> None:
        self.reasons: set[str] = set()
        self.checksums: WeakKeyDictionary[Any, int] | None = None


COPIES = _Copies()


def read_only(copy: Any, reason: str = "") -> Any:
    """Return the copy of a shared array, on which writes raise."""
    copy.flags.writeable = False
    COPIES.reasons.add(reason or str(refusal("This worker has a copy of an array that")))
    return copy


def explain_write(error: ValueError) -> None:
    """Raise a SerializationError if a call may have failed because it wrote to a read-only copy."""
    if COPIES.reasons and "read-only" in str(error):
        raise SerializationError(". ".join([str(error), *sorted(COPIES.reasons)])) from error


def watch_tensors() -> None:
    """Make `check_tensors` work in this process."""
    COPIES.checksums = WeakKeyDictionary()


def note_tensor(copy: Any, _: object) -> None:
    """Remember the contents of a tensor whose original is in shared memory."""
    if COPIES.checksums is not None:
        storage = copy.untyped_storage()
        COPIES.checksums[storage] = _checksum_of(storage)


def check_tensors() -> None:
    """Raise if a call has written to the copy of a shared tensor, where the standard pools write to the original."""
    checksums = COPIES.checksums or WeakKeyDictionary()
    changed = [storage for storage, checksum in checksums.items() if _checksum_of(storage) != checksum]
    for storage in changed:
        del checksums[storage]
    if changed:
        raise SerializationError(
            "the call has modified a tensor in shared memory, but its arguments are copies, so the change would be "
            "lost. Return the result instead. If only the call needs the change, modify a clone()"
        )


def _checksum_of(storage: Any) -> int:
    from zmesh._base.checksums import checksum_of
    from zmesh._runtime.values.views import memory_at

    return checksum_of(memory_at(storage.data_ptr(), storage.data_ptr() + storage.nbytes()).data)


class Unshared:
    """Stands for a module's variable, since the one from the worker's own import is connected to no other process."""

    def __init__(self, kind: str) -> None:
        vars(self)["_kind"] = kind

    def _refuse(self, *_: object) -> NoReturn:
        raise refusal(f"a module's {self._kind}")

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        self._refuse()

    __setattr__ = __getitem__ = __setitem__ = __enter__ = __exit__ = __len__ = __buffer__ = __array__ = _refuse

"""Arrays and tensors in memory that a forked process would share, as from `RawArray`. A copy would lose its writes."""

import functools
import sys
from typing import Any, NoReturn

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


def is_memmap(value: Any) -> bool:
    """Return whether a value views a `numpy.memmap`, which other processes can map again."""
    numpy = sys.modules.get("numpy")
    while numpy is not None and isinstance(value, numpy.ndarray):
        if isinstance(value, numpy.memmap):
            return True
        value = value.base
    return False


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


copied_types: set[str] = set()  # of the read-only copies in this process


def read_only(copy: Any) -> Any:
    """Return the copy of a shared array, on which writes raise."""
    copy.flags.writeable = False
    copied_types.add(type(copy).__name__)
    return copy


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

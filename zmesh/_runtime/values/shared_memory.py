"""Recognizes arrays and tensors in memory that a forked process would share, so that a copy would lose its writes."""

import mmap
import sys
from typing import Any, NoReturn

from zmesh.exceptions import SerializationError

_STANDARD_MODULES = tuple(f"multiprocessing.{name}" for name in ("sharedctypes", "synchronize", "queues"))


def is_shared(value: Any) -> bool:
    """Return whether a value is a writable array in shared memory, as from `RawArray`, or such a tensor."""
    array, tensor = _array_classes()
    if issubclass(type(value), array) and not value.flags.writeable:
        return False
    while issubclass(type(value), (array, memoryview)):
        value = value.obj if type(value) is memoryview else value.base
    if issubclass(type(value), tensor):
        return value.is_cpu and value.layout == sys.modules["torch"].strided and bool(value.is_shared())
    if type(value) is mmap.mmap:
        return "ACCESS_COPY" not in repr(value) and "ACCESS_READ" not in repr(value)  # it has no such attribute
    return hasattr(type(value), "from_address") and "_wrapper" in getattr(value, "__dict__", ())  # of `sharedctypes`


def location_of(value: Any) -> tuple[Any, ...]:
    """Return which memory such a value views, and how."""
    array, tensor = _array_classes()
    if issubclass(type(value), array):
        return value.ctypes.data, value.shape, value.strides, str(value.dtype)
    if issubclass(type(value), tensor):
        return value.data_ptr(), tuple(value.shape), value.stride(), str(value.dtype)
    return (id(value),)


def _array_classes() -> tuple[Any, Any]:
    return getattr(sys.modules.get("numpy"), "ndarray", ()), getattr(sys.modules.get("torch"), "Tensor", ())


def refuse_tensor() -> NoReturn:
    """Stand for a shared tensor in a pickle. Unlike an array, a copy of it cannot be made read-only."""
    raise SerializationError(
        "the workers would inherit a tensor in shared memory, but they are not forked, so their writes to it would be "
        "lost. Return results instead. If they only read it, use tensor.clone(), or do not call share_memory()"
    )


def connects_processes(value: Any) -> bool:
    """Return whether a value is a lock, queue, value or the like of `multiprocessing`, which only a fork can share."""
    cls = type(value)
    return cls.__module__ in _STANDARD_MODULES or (hasattr(cls, "from_address") and is_shared(value))


class Unshared:
    """Stands for such a module variable in a pool's worker, whose own would be connected to no other process."""

    def __init__(self, kind: str) -> None:
        vars(self)["_kind"] = kind

    def _refuse(self, *_: object) -> NoReturn:
        raise SerializationError(
            f"a module's {self._kind} is in shared memory, which this worker lacks, because it was not forked from the "
            "program. Create it with zmesh.util.multiprocessing instead, or return results from the calls"
        )

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        self._refuse()

    __setattr__ = __getitem__ = __setitem__ = __enter__ = __exit__ = __len__ = __buffer__ = _refuse

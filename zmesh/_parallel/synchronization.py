"""The functions of `zmesh.util.multiprocessing` that create shared objects."""

from typing import Any

from zmesh._parallel.managers import LastingManager
from zmesh._parallel.shared_objects import Queue, Shared, SharedArray

JoinableQueue = SimpleQueue = Queue


def Lock() -> Any:
    """Return a lock that works on all hosts."""
    return LastingManager().Lock()


def RLock() -> Any:
    """Return a reentrant lock that works on all hosts."""
    return LastingManager().RLock()


def Semaphore(value: int = 1) -> Any:
    """Return a semaphore that works on all hosts."""
    return LastingManager().Semaphore(value)


def BoundedSemaphore(value: int = 1) -> Any:
    """Return a bounded semaphore that works on all hosts."""
    return LastingManager().BoundedSemaphore(value)


def Condition(lock: Any = None) -> Any:
    """Return a condition that works on all hosts."""
    return LastingManager().Condition(lock)


def Event() -> Any:
    """Return an event that works on all hosts."""
    return LastingManager().Event()


def Barrier(parties: int, action: Any = None, timeout: float | None = None) -> Any:
    """Return a barrier that works on all hosts. `action` runs in the actor that holds it."""
    return LastingManager().Barrier(parties, action, timeout)


def Value(typecode_or_type: Any, *args: Any, lock: Any = True) -> Any:
    """Return a ctypes value that processes on all hosts can read and assign."""
    return Shared(typecode_or_type, None, args, lock)


def Array(typecode_or_type: Any, size_or_initializer: Any, *, lock: Any = True) -> Any:
    """Return a ctypes array whose items processes on all hosts can read and assign."""
    if isinstance(size_or_initializer, int):
        return SharedArray(typecode_or_type, size_or_initializer, (), lock)
    return SharedArray(typecode_or_type, len(size_or_initializer), tuple(size_or_initializer), lock)

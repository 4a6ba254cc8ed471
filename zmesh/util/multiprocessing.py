"""A substitute for the module `multiprocessing`, whose processes run on all hosts of the mesh."""

import multiprocessing as standard
import types
from functools import partial
from multiprocessing import (
    ProcessError,
    TimeoutError,  # noqa: A004
    current_process,
    freeze_support,
    get_all_start_methods,
    get_logger,
    get_start_method,
    log_to_stderr,
    set_forkserver_preload,
    set_start_method,
)
from typing import Any

from zmesh._api import internal
from zmesh._parallel.managers import LastingManager, Manager
from zmesh._parallel.pool import AsyncResult, IMapIterator, Pool
from zmesh._parallel.process import Process, active_children
from zmesh._parallel.shared_objects import NO_MEMORY, Queue, Shared, SharedArray

__all__ = [
    "Array",
    "AsyncResult",
    "Barrier",
    "BoundedSemaphore",
    "Condition",
    "Event",
    "IMapIterator",
    "JoinableQueue",
    "Lock",
    "Manager",
    "Pool",
    "Process",
    "Queue",
    "RLock",
    "Semaphore",
    "SimpleQueue",
    "Value",
    "active_children",
    "cpu_count",
    "get_context",
]
_STANDARD = (
    *(ProcessError, TimeoutError, current_process, freeze_support, get_all_start_methods),
    *(get_logger, get_start_method, log_to_stderr, set_forkserver_preload, set_start_method),
)
_ABSENT = {
    **dict.fromkeys(("RawArray", "RawValue", "sharedctypes"), NO_MEMORY),
    **dict.fromkeys(("Pipe", "connection"), "a pipe connects the processes of one host. Use a Queue"),
}

JoinableQueue = SimpleQueue = Queue


def cpu_count() -> int:
    """Return the number of CPUs in the mesh."""
    return max(1, int(sum(internal.node_cpus().values())) + internal.planned_pool_cpus())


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


def get_context(method: str | None = None) -> Any:
    """Return an object with the names of this module. With "spawn" or "forkserver", its processes inherit nothing."""
    context = standard.get_context(method or "fork")
    names = {name: globals()[name] for name in __all__} | {value.__name__: value for value in _STANDARD}
    names["Pool"] = partial(Pool, context=context)
    names["Process"] = Process if context.get_start_method() == "fork" else SpawnProcess
    return types.SimpleNamespace(**names | {"get_start_method": context.get_start_method})


class SpawnProcess(Process):
    """A process that inherits no variables of modules."""

    _context = standard.get_context("spawn")


def __getattr__(name: str) -> Any:
    reason = f": {_ABSENT[name]}" if name in _ABSENT else ""
    error = ImportError if reason else AttributeError  # `from ... import` would drop the text of an AttributeError
    raise error(f"{__name__} has no {name}{reason}")

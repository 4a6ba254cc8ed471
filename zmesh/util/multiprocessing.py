"""A substitute for the module `multiprocessing`, whose processes run on all hosts of the mesh."""

import multiprocessing as standard
import sys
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
    parent_process,
    set_forkserver_preload,
    set_start_method,
)
from typing import TYPE_CHECKING, Any

from zmesh._base.lazy import lazy_exports
from zmesh._parallel.forked import safety
from zmesh._parallel.pool import AsyncResult, IMapIterator, Pool
from zmesh._parallel.refusals import NO_MEMORY
from zmesh._system.cgroups import usable_cpus

if TYPE_CHECKING:  # at run time these are imported on first use, since a pool may need no mesh
    from zmesh._parallel.managers import Manager
    from zmesh._parallel.process import Process, active_children
    from zmesh._parallel.shared_objects import Queue
    from zmesh._parallel.synchronization import (
        Array,
        Barrier,
        BoundedSemaphore,
        Condition,
        Event,
        JoinableQueue,
        Lock,
        RLock,
        Semaphore,
        SimpleQueue,
        Value,
    )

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
    *(get_logger, get_start_method, log_to_stderr, parent_process, set_forkserver_preload, set_start_method),
)
_ABSENT = {
    **dict.fromkeys(("RawArray", "RawValue", "sharedctypes"), NO_MEMORY),
    **dict.fromkeys(("Pipe", "connection"), "a pipe connects the processes of one host. Use a Queue"),
}
_EXPORTS = {
    "zmesh._parallel.managers": ("Manager",),
    "zmesh._parallel.process": ("Process", "active_children"),
    "zmesh._parallel.shared_objects": ("Queue",),
    "zmesh._parallel.synchronization": (
        *("Array", "Barrier", "BoundedSemaphore", "Condition", "Event", "JoinableQueue"),
        *("Lock", "RLock", "Semaphore", "SimpleQueue", "Value"),
    ),
}
_export, _ = lazy_exports(__name__, _EXPORTS)


def cpu_count() -> int:
    """Return the number of CPUs in the mesh."""
    if safety.is_alone():
        return usable_cpus()
    from zmesh._api import internal

    return max(1, int(sum(internal.node_cpus().values())) + internal.planned_pool_cpus())


class _Context(types.SimpleNamespace):
    """Has the names of this module."""

    def __getattr__(self, name: str) -> Any:
        if name == "Process" and self.get_start_method() != "fork":
            from zmesh._parallel.process import SpawnProcess

            return SpawnProcess
        if name not in __all__:
            raise AttributeError(f"the context has no {name}")
        return getattr(sys.modules[__name__], name)


def get_context(method: str | None = None) -> Any:
    """Return an object with the names of this module. With "spawn" or "forkserver", its processes inherit nothing."""
    context = standard.get_context(method or "fork")
    names = {value.__name__: value for value in _STANDARD}
    return _Context(**names | {"Pool": partial(Pool, context=context), "get_start_method": context.get_start_method})


def __getattr__(name: str) -> Any:
    if name in __all__:
        return _export(name)
    reason = f": {_ABSENT[name]}" if name in _ABSENT else ""
    error = ImportError if reason else AttributeError  # `from ... import` would drop the text of an AttributeError
    raise error(f"{__name__} has no {name}{reason}")

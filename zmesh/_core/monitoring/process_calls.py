"""Callbacks through which a client's I/O-free state machine gets monitoring data from its process."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from zmesh._base.dataclass import dataclass

if TYPE_CHECKING:
    from zmesh._core.tasks.execution import Running
    from zmesh._wire.rows import Row

Rows = list["Row"]


@dataclass(slots=True)
class ProcessCalls:
    """Callbacks that provide monitoring rows. The defaults report nothing.

    Args:
        metrics: returns this process's user-defined metrics, in wire form. Workers do not use this callback, because
            the node reads their metrics from shared memory.
        actor_reports: returns the status that the actors in this process publish.
        debug: passes input to a task that is paused in the debugger, and returns a row for each paused task.
        profile: samples this process's stacks for a while, then passes the rows to the callback.
        unrecorded_cpu_s: returns the CPU time that this process has used since it last recorded a call.
        thread_task: returns the user's code that a library's actor is running in a thread, if any.
    """

    metrics: Callable[[], list[Any]] = list
    actor_reports: Callable[[], Rows] = list
    debug: Callable[[dict[str, Any]], Rows] = lambda filters: []
    profile: Callable[[dict[str, Any], Callable[[Rows], None]], None] = lambda filters, then: then([])
    unrecorded_cpu_s: Callable[[], float] = float
    thread_task: "Callable[[], Running | None]" = lambda: None

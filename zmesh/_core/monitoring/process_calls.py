"""The interface through which a client's core gets monitoring data from its process."""

from collections.abc import Callable
from typing import Any

from zmesh._base.dataclass import dataclass

Rows = list[list[Any]]


@dataclass(slots=True)
class ProcessCalls:
    """Callbacks that provide monitoring rows. The defaults report nothing.

    Args:
        metrics: returns this process's user-defined metrics. A worker's are read by its node instead.
        told: returns the status that the actors in this process publish.
        debug: passes input to a task that is paused in the debugger, and returns a row for each paused task.
        profile: samples this process's stacks for a while, then passes the rows to the callback.
    """

    metrics: Callable[[], Rows] = list
    told: Callable[[], Rows] = list
    debug: Callable[[dict[str, Any]], Rows] = lambda filters: []
    profile: Callable[[dict[str, Any], Callable[[Rows], None]], None] = lambda filters, then: then([])

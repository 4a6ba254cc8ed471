"""What the core of a client asks of its process for those that watch."""

from collections.abc import Callable
from typing import Any

from zmesh._base.dataclass import dataclass

Rows = list[list[Any]]


@dataclass(slots=True)
class ProcessCalls:
    """The functions that answer. Without arguments: of a process that shows nothing.

    Args:
        metrics: rows of what the user of this process counts; of a worker its node knows them.
        told: rows of what actors in this process have to say of themselves.
        debug: takes what was typed for a task that waits in a debugger, and returns rows of all such tasks.
        profile: looks at the stacks of this process for a while, then calls what it was given with rows.
    """

    metrics: Callable[[], Rows] = list
    told: Callable[[], Rows] = list
    debug: Callable[[dict[str, Any]], Rows] = lambda filters: []
    profile: Callable[[dict[str, Any], Callable[[Rows], None]], None] = lambda filters, then: then([])

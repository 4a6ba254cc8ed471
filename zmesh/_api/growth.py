"""The part of internal.py that follows the size of the mesh. It is separate because `zmesh map` must import little."""

import math
import time
from collections.abc import Callable

from zmesh._api.connection import auto_init
from zmesh._runtime.session.backlogs import Backlog as Backlog
from zmesh._runtime.session.backlogs import Source

CPUS_POLL_S = 0.2
PLANNED_CPUS_MAX = 256  # dividing work more finely would slow down the runs that start no host


def node_cpus() -> dict[str, float]:
    """Return the CPUs of each node that can run this program's tasks, by node ID. Sends no message."""
    return auto_init().backlogs.node_cpus()


def planned_pool_cpus() -> int:
    """Return for how many CPUs of autoscaling pools to plan when work is divided, or 0. May ask the node."""
    return min(math.ceil(auto_init().backlogs.pool_cpus()), PLANNED_CPUS_MAX)


def watch_backlog(source: Source) -> None:
    """Have pools start hosts for work that is not submitted yet.

    Args:
        source: A bound method that returns a list of `Backlog`. Another thread calls it once a second, until it returns
            None or its object is deleted. It must not block.
    """
    auto_init().backlogs.watch(source)


class _FirstHost:
    def backlogs(self) -> list[Backlog]:
        return [Backlog({"CPU": 1e-4}, 1)]


def wait_for_cpus(is_needed: Callable[[], object] = lambda: True) -> None:
    """If the mesh has no CPUs but a pool can provide some, have it start a host, and wait while `is_needed()`."""
    backlogs, demand = auto_init().backlogs, None
    while not any(backlogs.node_cpus().values()) and is_needed() and backlogs.pool_cpus():
        if demand is None:
            demand = _FirstHost()
            backlogs.watch(demand.backlogs)
        time.sleep(CPUS_POLL_S)

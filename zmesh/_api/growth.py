"""The part of internal.py that follows the size of the mesh. It is separate because `zmesh map` must import little."""

import math
import sys
import time
from collections.abc import Callable

from zmesh._api.connection import auto_init
from zmesh._base.log import warn
from zmesh._runtime.session.backlogs import Backlog as Backlog
from zmesh._runtime.session.backlogs import Source
from zmesh._wire.messages.pools import ORDERED, Pool

CPUS_POLL_S = 0.2
WAIT_NOTICE_S = 5.0  # a longer wait for a pool's first host is announced
WAIT_MARGIN_S = 15.0  # for the demand to reach the pool's leader, and the news of the host to come back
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


def wait_for_cpus(is_needed: Callable[[], object] = lambda: True) -> bool:
    """If the mesh has no CPUs but a pool can provide some, have it start a host, and wait while `is_needed()`.

    Returns:
        False if the pools have failed to deliver a host, which causes a warning. Otherwise True.
    """
    backlogs, demand = auto_init().backlogs, None
    started_s, is_announced = time.monotonic(), False
    while not any(backlogs.node_cpus().values()) and is_needed() and (pools := backlogs.cpu_pools()):
        waited_s = time.monotonic() - started_s
        problems = [_problem_of(pool, pools, waited_s) for pool in pools]
        if all(problems):
            causes = "; ".join(f"pool {pool.name}: {problem}" for pool, problem in zip(pools, problems, strict=True))
            warn("pools.no_cpus", f"the mesh has no CPUs, so the work runs without reserving any ({causes})")
            return False
        if demand is None:
            demand = _FirstHost()
            backlogs.watch(demand.backlogs)
        if waited_s > WAIT_NOTICE_S and not is_announced:
            names, is_announced = " or ".join(pool.name for pool in pools), True
            print(f"zmesh: the mesh has no CPUs; waiting for a host of pool {names}", file=sys.stderr)
        time.sleep(CPUS_POLL_S)
    return True


def _problem_of(pool: Pool, pools: list[Pool], waited_s: float) -> str:
    """Return why no host is to be expected from one of `pools`, or "" if one may still join."""
    from zmesh._core.autoscaling.policy import LATE_FACTOR, Host

    hosts = [Host(*row) for row in pool.hosts]
    if hosts and all(host.state == ORDERED and host.failures for host in hosts):
        return f"its start command failed: {hosts[-1].error.strip()}"
    # Only the leader and its followers know of failures, and a dead leader reports none, so a time limit is needed too.
    if waited_s > WAIT_MARGIN_S + LATE_FACTOR * sum(other.boot_s for other in pools):
        return pool.why or f"no usable host joined in {waited_s:.0f} s; see `zmesh pool list`"
    return pool.why

"""Tells the node about work that a library has not submitted yet, so that the autoscaler starts hosts for it too.

Most ways to submit work keep only enough tasks in flight for the current mesh. Such a library passes a method to
`watch`, and a thread calls it once a second. While the library has a backlog it keeps the mesh busy, so the run time of
an item follows from the size of the mesh and the number of items that finish. A private node has no pools, so nothing
is watched there.
"""

import contextlib
import threading
import weakref
from collections.abc import Callable, Mapping, Sequence
from time import monotonic, sleep
from typing import TYPE_CHECKING, NamedTuple

from zmesh._base.dataclass import dataclass
from zmesh._core.effects import Send
from zmesh._core.shapes import host_of
from zmesh._wire.messages import COUNT_MAX, SECONDS_MAX, UNIT, Shape
from zmesh._wire.messages.pools import HELD_WORK_INTERVAL_S, HeldWork, Pool, PoolRequest
from zmesh.exceptions import MeshError

if TYPE_CHECKING:
    from zmesh._runtime.session.interface import SessionInterface

POOLS_TIMEOUT_S = 10.0
POOLS_CACHED_S = 1.0


class Backlog(NamedTuple):
    """Items that would start now if the mesh had more hosts.

    Attributes:
        needs: The resources of one item, such as `{"CPU": 1}`.
        waiting: The number of items.
        done: How many items have finished since the library began.
        has_more: Further items follow. They are assumed to be as many as have finished.
        follows_tasks: The items count only while tasks are queued. Otherwise the program itself is the bottleneck.
        stalled_s: For items of unknown duration that each need their own resources, how long the first has waited.
    """

    needs: Mapping[str, float]
    waiting: int
    done: int = 0
    has_more: bool = False
    follows_tasks: bool = False
    stalled_s: float = 0.0


Source = Callable[[], Sequence[Backlog] | None]


@dataclass(slots=True)
class _Watch:
    source: "weakref.WeakMethod[Source]"
    polled_s: float
    busy_s: float = 0.0  # how long the source has had a backlog, multiplied by the number of items that ran at once


class Backlogs:
    """The backlogs of one process, and what its libraries need to know to follow the size of the mesh. Thread-safe."""

    def __init__(self, session: "SessionInterface") -> None:
        self._session = session
        information = session.information
        self._can_grow = bool(information.get("relay")) or not (information.get("private") or information.get("local"))
        self._lock = threading.Lock()
        self._watches: dict[int, _Watch] = {}  # by id()
        self._is_polling = False
        self._pools: list[Pool] = []
        self._pools_expire_s = 0.0
        self._cpus: tuple[list[Shape], dict[str, float]] = [], {}

    def node_cpus(self) -> dict[str, float]:
        """Return the CPUs of each node that can run this program's tasks. The dict is replaced when they change."""
        totals, (known, cpus) = self._session.core.victim.totals, self._cpus
        if totals is not known:
            cpus = {host_of(total).hex(): total.get("CPU", 0) / UNIT for total in totals if total}
            self._cpus = totals, cpus
        return cpus

    def pool_cpus(self) -> float:
        """Return how many CPUs the autoscaling pools have at their maximum size. May ask the node."""
        return sum(pool.most * pool.resources["CPU"] for pool in self.cpu_pools()) / UNIT

    def cpu_pools(self) -> list[Pool]:
        """Return the autoscaling pools that may provide CPUs. May ask the node."""
        session = self._session
        if not self._can_grow or monotonic() < self._pools_expire_s:
            return self._pools
        with session.reactor.turn():
            ticket = session.core.tickets.ask()
            session.core.effects.append(Send(session.core.node, PoolRequest(ticket.seq)))
        pools = [Pool(*row) for row in session.redeem(ticket, POOLS_TIMEOUT_S).pools]
        self._pools = [pool for pool in pools if pool.most and pool.resources.get("CPU") and not pool.removed]
        self._pools_expire_s = monotonic() + POOLS_CACHED_S
        return self._pools

    def watch(self, source: Source) -> None:
        """Call a bound method once a second in another thread, until it returns None or its object is deleted."""
        with self._lock:
            if self._can_grow:
                watch = _Watch(weakref.WeakMethod(source), monotonic())
                self._watches[id(watch)] = watch
                if not self._is_polling:
                    threading.Thread(target=self._run, name="zmesh-backlogs", daemon=True).start()
                    self._is_polling = True

    def _run(self) -> None:
        session, has_reported = self._session, False
        while self._is_needed():
            sleep(HELD_WORK_INTERVAL_S)
            with contextlib.suppress(MeshError):  # the session has ended
                queues = [queue for watch in self._watches.copy().values() for queue in self._poll(watch)]
                if queues or has_reported:
                    with session.reactor.turn():
                        session.core.effects.append(Send(session.core.node, HeldWork(queues)))
                has_reported = bool(queues)

    def _is_needed(self) -> bool:
        with self._lock:
            self._is_polling = bool(self._watches) and not self._session.closed
            return self._is_polling

    def _poll(self, watch: _Watch) -> list[tuple[Shape, int, float, float]]:
        source = watch.source()
        backlogs = None if source is None else source()
        if backlogs is None:
            del self._watches[id(watch)]
            return []
        now, victim = monotonic(), self._session.core.victim
        elapsed_s, watch.polled_s = now - watch.polled_s, now
        with self._session.reactor.lock:
            has_queued_tasks = any(queue.count for queue in victim.queues.values())
        queues = []
        for backlog in backlogs:
            needs = {name: max(1, round(amount * UNIT)) for name, amount in backlog.needs.items() if amount}
            count = min(backlog.waiting + backlog.done * backlog.has_more, COUNT_MAX)
            if needs and (has_queued_tasks or not backlog.follows_tasks):
                running = sum(min(total.get(name, 0) // needs[name] for name in needs) for total in victim.totals)
                watch.busy_s += 0.0 if backlog.stalled_s else running * elapsed_s
                seconds = min(count * watch.busy_s / max(1, backlog.done, running), SECONDS_MAX)
                queues += [(needs, count, seconds, backlog.stalled_s)] if count else []
        return queues

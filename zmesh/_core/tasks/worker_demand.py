"""Derives a client's requests for workers from its task queues, and sends them to the node.

A request rises at once, but falls only after a delay, so that a loop of single calls sends nothing. Idle workers are
released at once if tasks of another shape wait for one.
"""

from collections.abc import Callable, Iterable
from itertools import chain, islice

from zmesh._core.effects import Effect, Send
from zmesh._core.records import QUEUED, Creation, Task
from zmesh._core.scheduling.labels import amount_of
from zmesh._core.shapes import ShapeKey, group_of, host_of, without_environment
from zmesh._core.tasks.queues import CLOSING, TaskQueue, Thief
from zmesh._core.tasks.waiting_shapes import WaitingShapes
from zmesh._core.timers import Timers
from zmesh._wire.constraints import UNIT
from zmesh._wire.ids import NodeID, PeerID
from zmesh._wire.messages import Demand, Shape
from zmesh._wire.schema import COUNT_MAX, SECONDS_MAX

DEMAND_WINDOW_S = 0.1  # the delay before the node is told that fewer workers are needed
QUEUE_REPORT_INTERVAL_S = 1.0  # seconds between reports to the node of how many tasks are queued
# While a queue has running tasks, its first queued task is expected to wait for this many seconds, or for the
# function's peak run time if that is longer. Only a wait beyond that is reported to the node as a stall.
RUN_EXPECTED_S = 60.0
ACTORS_COUNTED_MAX = 1000  # how many queued tasks are examined when counting pending actors
UNCOUNTED_WORKERS_MAX = 64  # the most workers to request if no resource limits their number


class WorkerDemand:
    """The requests for workers of one client.

    Args:
        queues: A live view of the client's queues. Unused queues are removed from it.
        groups: A live view of the resources of each placement group's bundles.
        returned: Called with (worker, now) for an idle worker that is given back to the node.

    Attributes:
        totals: The total resources of each member, as reported by the local node.
    """

    def __init__(
        self,
        node: PeerID,
        effects: list[Effect],
        timers: Timers,
        queues: dict[ShapeKey, TaskQueue],
        groups: dict[bytes, Shape],
        returned: Callable[[Thief, float], None],
    ) -> None:
        self._node = node
        self._effects = effects
        self._timers = timers
        self._queues = queues
        self._groups = groups
        self._returned = returned
        self.totals: list[Shape] = []
        self.waiting = WaitingShapes(timers, self._visibility_changed)
        # Queues that may have requested more workers than they now need. `release_idle` lowers their requests at once;
        # otherwise `_review` does so after a delay.
        self._lingering: dict[ShapeKey, TaskQueue] = {}

    def set_totals(self, totals: Iterable[Shape]) -> None:
        """Update the total resources of each member of the mesh."""
        self.totals = [dict(total) for total in totals]
        self.waiting.resize(sum(total.get("CPU", 0) for total in self.totals) // UNIT)

    def cpus(self) -> dict[NodeID, int]:
        """Return the number of CPUs of each member."""
        return {host_of(total): total.get("CPU", 0) // UNIT for total in self.totals}

    def capacity(self, queue: TaskQueue) -> dict[NodeID, int]:
        """Return how many workers of a queue each suitable host can run at once. It is empty for a placement group."""
        request = queue.request
        if request.totals is not self.totals:
            needs, group = without_environment(queue.shape), group_of(queue.shape)
            counts = [
                tasks_fitting(needs, total) for total in ([self._groups.get(group, {})] if group else self.totals)
            ]
            request.workers_max = max(1, sum(counts)) if self.totals and needs else UNCOUNTED_WORKERS_MAX
            if not group:  # the bundles of a group may become known later
                request.totals = self.totals
                request.capacity = {host_of(total): n for total, n in zip(self.totals, counts, strict=True) if n}
        return request.capacity

    # Raising a request.

    def request_workers(self, queue: TaskQueue, now: float) -> None:
        """Tell the node how many workers could be busy now, if that is more than was last requested."""
        head, request = queue.head(), queue.request
        if not (queue.thieves or queue.is_infeasible):
            self.waiting.add(queue, head)
            if queue.is_hidden:
                return
        self.capacity(queue)
        wanted = _wanted(queue)
        if wanted > request.peak:
            request.peak = wanted
        # To limit messages during a long submission loop, update the request only at 1, 2, ... 8, 12, 18, ... workers.
        # `_review` sends the exact number after DEMAND_WINDOW_S.
        reported = request.workers
        more = wanted > reported and (reported < 8 or wanted >= min(reported + reported // 2, request.workers_max))
        if more or head.depth > request.depth or head.spec.priority > request.priority:
            self.send(queue, wanted, now)
        self.schedule_review(queue, now)

    def request_now(self, queue: TaskQueue, now: float) -> None:
        """Like `request_workers`, but also report a small increase."""
        if not queue.is_hidden and (wanted := _wanted(queue)) > queue.request.workers:
            queue.request.peak = max(queue.request.peak, wanted)
            self.send(queue, wanted, now)
            self.schedule_review(queue, now)

    def request_hosts(self, queue: TaskQueue, now: float) -> None:
        """Ask for workers on the hosts that have too few for the tasks that wait there.

        A host may refuse, so the request is repeated for as long as that leaves other workers idle.
        """
        request, capacity = queue.request, self.capacity(queue)
        wanted = {
            host: min(capacity.get(host, 0), len(site.thieves) + site.count) for host, site in queue.homes.items()
        }
        before = request.hosts
        request.hosts = {host: count for host, count in wanted.items() if count > len(queue.homes[host].thieves)}
        is_due = now >= request.sent_s + DEMAND_WINDOW_S and bool(queue.idle or queue.idle_remote)
        if not queue.is_hidden and any(is_due or count > before.get(host, 0) for host, count in request.hosts.items()):
            self.release_idle(now)  # this client's workers of other shapes may occupy those hosts
            request.peak = max(request.peak, _wanted(queue))
            self.send(queue, _wanted(queue), now)
            self.schedule_review(queue, now)

    def _visibility_changed(self, queue: TaskQueue, now: float) -> None:
        if queue.is_hidden:
            queue.request.peak = 0
            self.send(queue, 0, now)
        else:
            self.request_workers(queue, now)

    def resend(self, now: float) -> None:
        """Resend all worker requests after a membership change, so that the node looks for suitable hosts again."""
        for queue in self._queues.values():
            if queue.is_hidden:
                continue
            queue.is_infeasible = False
            # Update the limit of empty queues too. With an outdated limit, their next tasks would not request workers
            # on the new hosts.
            self.capacity(queue)
            if queue.count:
                queue.request.workers = 0
                self.request_workers(queue, now)
                if queue.is_hidden:
                    self._visibility_changed(queue, now)
            elif queue.request.workers:
                self.send(queue, _wanted(queue), now)

    def renew(self, queue: TaskQueue, now: float) -> None:
        """Request more workers if tasks are queued. Otherwise schedule the release of the unneeded workers."""
        if queue.count:
            self.request_workers(queue, now)
        elif queue.request.workers:
            self.schedule_review(queue, now)
        else:
            self._discard_unused(queue)

    # Lowering a request.

    def worker_idle(self, thief: Thief, now: float) -> None:
        """Handle a worker that has no tasks while its queue is empty."""
        queue = thief.queue
        if self.waiting.ranks:
            self._release(queue, now, None if thief.is_remote else thief)
        elif queue.request.workers:
            self._lingering[queue.key] = queue

    def worker_became_actor(self, queue: TaskQueue, now: float) -> None:
        """Request fewer workers at once. Otherwise the node would attach another worker in place of the actor's."""
        queue.request.peak = _wanted(queue)
        self.send(queue, queue.request.peak, now)
        self.schedule_review(queue, now)

    def release_and_renew(self, queue: TaskQueue, now: float) -> None:
        """Like `renew`, but withdraw the request of an empty queue at once if other queues are waiting for workers.

        Otherwise the node would collect such requests, and assign workers to them in vain.
        """
        if self.waiting.ranks and not queue.count:
            self._release(queue, now)
        self.renew(queue, now)

    def release_idle(self, now: float) -> None:
        """Release the idle workers to the node now, because the next tasks probably need other resources."""
        for queue in self._lingering.values():
            self._release(queue, now)
        self._lingering.clear()

    def _release(self, queue: TaskQueue, now: float, returned: Thief | None = None) -> None:
        """Request fewer workers without the usual delay, so that the node can reassign the idle workers.

        Workers report their results to this process, so the node cannot tell by itself when a worker becomes idle.

        Args:
            returned: An idle worker to give up at once. That saves three messages if another queue gets the worker.
        """
        wanted = _wanted(queue)
        if wanted < queue.request.workers:
            queue.request.peak = wanted
            demand = self.send(queue, wanted, now)
            if returned is not None and returned.state is not CLOSING:
                demand.returned = [(returned.peer, returned.epoch)]
                self._returned(returned, now)

    def schedule_review(self, queue: TaskQueue, now: float) -> None:
        """Compare the request with the need after DEMAND_WINDOW_S."""
        if not queue.request.review_timer:
            queue.request.review_timer = self._timers.set(now + DEMAND_WINDOW_S, lambda then: self._review(queue, then))

    def _review(self, queue: TaskQueue, now: float) -> None:
        """Request the largest number of workers that were needed at once since this method last ran."""
        request, wanted = queue.request, _wanted(queue)
        useful = max(request.peak, wanted)
        request.review_timer, request.peak = 0, wanted
        if useful != request.workers:
            self.send(queue, useful, now)
        if request.workers > wanted:
            self.schedule_review(queue, now)
        self._discard_unused(queue)

    def _discard_unused(self, queue: TaskQueue) -> None:
        if not (queue.count or queue.thieves or queue.request.workers) and self._queues.get(queue.key) is queue:
            del self._queues[queue.key]
            self._lingering.pop(queue.key, None)
            self._timers.cancel(queue.request.review_timer)
            self._timers.cancel(queue.request.report_timer)

    # Messages.

    def send(self, queue: TaskQueue, workers: int, now: float) -> Demand:
        """Send a request for this many workers, with a description of the queue."""
        request, spec = queue.request, queue.spec
        assert spec is not None
        request.workers, request.sent_s, request.depth, request.priority, stalled_s = workers, now, 0, 0, 0.0
        request.tasks = 0 if queue.is_hidden else min(queue.count + self.waiting.hidden_behind(queue), COUNT_MAX)
        if request.tasks and not request.report_timer:
            self.schedule_report(queue, now)
        if queue.count:
            head = queue.head()
            request.depth, request.priority = head.depth, head.spec.priority
            if head.seq == request.head:
                stalled_s = _stalled_s(queue, head, now)
        each_s = spec.expected_s
        if each_s is None:
            # No call has finished yet, so estimate the run time from how long the first call has been running.
            each_s = now - queue.first_s if queue.first_s is not None and queue.thieves else 0.0
        seconds = min(request.tasks * each_s, SECONDS_MAX)
        demand = Demand(
            spec.job, queue.shape, workers, request.depth, request.priority, spec.modules, request.tasks, seconds
        )
        demand.avoid = request.avoid
        if sorted(environment := spec.options.get("env") or {}) == ["env_vars", "id"]:
            demand.overrides = (spec.options.get("place") or {}) | {"env_vars": environment["env_vars"]}
        if request.hosts and workers:
            demand.hosts = [(host, count) for host, count in request.hosts.items() if host in queue.homes]
        if stalled_s:
            demand.stalled_s, demand.actors = stalled_s, _actors_in(queue)
        self._effects.append(Send(self._node, demand))
        return demand

    def schedule_report(self, queue: TaskQueue, now: float) -> None:
        """Report the queue's length after a while, so that the autoscaler can add hosts if needed."""
        due_s = now + QUEUE_REPORT_INTERVAL_S
        queue.request.report_timer = self._timers.set(due_s, lambda then: self._report(queue, then))

    def _report(self, queue: TaskQueue, now: float) -> None:
        request, head = queue.request, queue.head().seq if queue.count else 0
        request.report_timer = 0
        if head != request.head:
            request.head, request.head_s = head, now
        if request.workers and (queue.count or request.tasks):
            self.send(queue, request.workers, now)


def tasks_fitting(needs: Shape, total: Shape) -> int:
    """Return how many tasks with these needs fit into the total resources."""
    unlimited = UNCOUNTED_WORKERS_MAX if total else 0
    return min((amount_of(name, total) // amount for name, amount in needs.items()), default=unlimited)


def _wanted(queue: TaskQueue) -> int:
    """Return how many workers a queue could use."""
    if queue.is_hidden:
        return 0
    busy = queue.busy_workers
    wanted = busy + queue.count
    if queue.held and queue.count:
        wanted += sum(queue.held.values())
    if queue.request.hosts:
        # Workers on named hosts are additional, so that others can take the tasks if such a host does not respond.
        named = [(count, queue.homes.get(host)) for host, count in queue.request.hosts.items()]
        if lacking := sum(max(0, count - len(site.thieves)) for count, site in named if site is not None):
            wanted = max(wanted, len(queue.thieves) - len(queue.blocked)) + lacking
    return min(wanted, max(queue.request.workers_max, busy))


def _stalled_s(queue: TaskQueue, head: Task, now: float) -> float:
    """Return how long the first queued task has waited beyond the expected duration of the queue's running tasks."""
    expected_s = max(RUN_EXPECTED_S, head.spec.expected_s or 0.0) if queue.busy_workers else 0.0
    return min(max(0.0, now - queue.request.head_s - expected_s), SECONDS_MAX)


def _actors_in(queue: TaskQueue) -> int:
    """Count the queued actors that hold their resources for their whole lifetime, not only during creation."""
    levels = (level for tasks in queue.lists for level in tasks.levels.values())
    tasks = islice(chain.from_iterable(levels), ACTORS_COUNTED_MAX)
    creations = [task for task in tasks if type(task) is Creation and task.state is QUEUED]
    return sum(not task.spec.options.get("actor", {}).get("lent") for task in creations)

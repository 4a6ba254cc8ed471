"""The owner's side of work stealing: the task queues, which worker gets which task, and how many workers to request.

The code calls the task owner the *victim*, and each of its workers a *thief*. Batches are sized by time: a worker gets
about `credit_s` seconds of work, as estimated from the decayed maximum of the mean run times that workers report. Short
tasks are therefore sent in large batches, and few tasks wait behind a long one. Calls of a function whose run time is
unknown are sent one at a time. In a long run of very short tasks, batches also have a minimum size, because each task
would otherwise be sent to an idle worker in its own message. A remote worker gets enough tasks to stay busy for a
network round trip.

This module knows nothing of results, retries or references (_core/tasks/lifecycle.py, _core/objects/references.py).

Sources: lifelines, Saraswat et al., PPoPP 2011 (a request for work stays pending until there is some).
perf/benchmarks/throughput.py measures the gain from large batches.
"""

from bisect import insort
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import chain, islice
from math import inf, sqrt
from typing import Protocol

from zmesh._core.effects import Effect, Send, Warn
from zmesh._core.object_values import split_arguments
from zmesh._core.objects.references import References
from zmesh._core.records import LEASED, QUEUED, WAITING, Creation, Siblings, Spec, Task, TaskQueue, Thief
from zmesh._core.scheduling.labels import amount_of, label_text
from zmesh._core.shapes import ShapeKey, amount_text, group_of, host_of, outside_group, without_environment
from zmesh._core.tasks.batch import BATCH_BYTES_MAX, BATCH_TASKS_MAX, Batch
from zmesh._core.tasks.waiting_shapes import WaitingShapes
from zmesh._core.timers import Timers
from zmesh._wire.constraints import UNIT, is_constraint
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID
from zmesh._wire.messages import STORED, Demand, Done, Shape, Work
from zmesh._wire.schema import COUNT_MAX, SECONDS_MAX

# The limit on tasks in flight to one worker: one batch running and one waiting, so that the worker never runs out of
# work.
LEASED_TASKS_MAX = 512
OVERTAKE_WINDOW = 256  # tasks are inserted only this near the front of a queue, because that takes linear time
# The user is warned when this many tasks are blocked, and this many for each one that the mesh can run at once.
BLOCKED_WARNING_MIN, BLOCKED_WARNING_RATIO = 64, 8
LOOK_AHEAD_MAX = 16  # how many queued tasks are searched for one that suits the worker's host
# The delay before the node is told that fewer workers are needed. With this delay, a loop that submits one call at a
# time causes no such updates.
DEMAND_WINDOW_S = 0.1
QUEUE_REPORT_INTERVAL_S = 1.0  # seconds between reports to the node of how many tasks are queued
# While a queue has running tasks, its first queued task is expected to wait for this many seconds, or for the
# function's peak run time if that is longer. Only a wait beyond that is reported to the node as a stall.
RUN_EXPECTED_S = 60.0
ACTORS_COUNTED_MAX = 1000  # how many queued tasks are examined when counting pending actors
# Some queues release their idle workers without waiting for DEMAND_WINDOW_S. If such a queue needs workers again within
# this many seconds, it goes back to waiting, because each release costs messages.
BURST_S = 0.01
MESSAGE_S = 0.0001  # the approximate time that this process spends on sending one batch and receiving its results
BATCH_MIN_S = 0.005  # a batch with less work than this is not worth its own message
# A task that needs another task's result is probably on the program's critical path. It waits to join a batch only if
# it is shorter than this.
BATCH_DEPENDENTS_S = 5 * MESSAGE_S
HOLD_S = 0.005  # the longest that tasks are held back from an idle worker in order to form a larger batch
# The minimum batch size is capped at the number of recent results (`TaskQueue.streak`) divided by this value. Batches
# thus grow gradually, in case the next tasks turn out to be long.
STREAK_SHARE = 4
ROUND_TRIP_MAX_S = 0.25  # a longer round trip is more likely due to a stalled process than to the network
# Tasks are sent in advance to hide latency, unless they take longer than this many network round trips. Such a long
# task might wait in a busy worker while another worker is idle.
ROUND_TRIPS_PER_TASK = 10
# Each time a worker reports results, a function's estimated minimum run time may grow by at most the factor
# LEAST_GROWTH. Calculations round the estimate up to RUN_MIN_S, so that it is never zero.
LEAST_GROWTH, RUN_MIN_S = 1.1, 1e-6
# Each time a worker reports results, a function's estimated peak run time is multiplied by this factor. One unusually
# long run thus stops affecting the estimate after about a dozen reports.
PEAK_DECAY = 0.7
# While a task is blocked, the node lends its resources to an extra worker. This is how long, in seconds, the host may
# still have such extra workers after the task has resumed. The node detaches them within this time.
CROWDED_S = 5.0


class HostFilter(Protocol):
    """Restricts the hosts to which tasks are sent; see host_failures.py."""

    def excluded(self, task: Task) -> Collection[NodeID]:
        """Return the hosts to which a task must not be sent now."""

    def is_failing(self, spec: Spec, host: NodeID) -> bool:
        """Return whether a host should get the calls of a function one at a time."""


class Victim:
    """A client's task queues, one per resource shape. Requests workers from the node and sends them tasks.

    Args:
        node: PeerID of this host's node.
        effects: where messages to send are appended, in order.
        leased: Called with (task, now) when a task that has a timeout is sent to a worker.
    """

    def __init__(
        self,
        node: PeerID,
        effects: list[Effect],
        timers: Timers,
        references: References,
        leased: Callable[[Task, float], None],
    ) -> None:
        self._node = node
        self._effects = effects
        self._timers = timers
        self._references = references
        self._leased = leased
        self.totals: list[Shape] = []  # the total resources of each member, as reported by the local node
        self.groups: dict[bytes, Shape] = {}  # {placement group: the resources of its bundles}
        self.queues: dict[ShapeKey, TaskQueue] = {}
        self.thieves: dict[PeerID, Thief] = {}
        self.host_filter: HostFilter | None = None
        self._has_warned = False  # about many blocked tasks
        self._waiting = WaitingShapes(timers, self._visibility_changed)
        # Queues that may have requested more workers than they now need. `release_idle` lowers their requests at once;
        # otherwise `_review` does so after a delay.
        self._lingering: dict[ShapeKey, TaskQueue] = {}

    # Inputs from the owner.

    def set_totals(self, totals: Iterable[Shape]) -> None:
        """Update the total resources of each member of the mesh."""
        self.totals = [dict(total) for total in totals]
        self._waiting.resize(sum(total.get("CPU", 0) for total in self.totals) // UNIT)

    def push(self, task: Task, now: float, *, front: bool = False) -> None:
        """Queue a task whose dependencies are ready. It is sent at once if a worker is idle."""
        spec = task.spec
        queue = self.queues.get(spec.shape_key)
        if queue is None:
            queue = self.queues[spec.shape_key] = TaskQueue(spec.shape_key, spec.shape)
            self.release_idle(now)
        level = queue.levels.get(spec.priority)
        if level is None:
            if not queue.count:
                queue.levels, queue.order = {}, []
            level = queue.levels[spec.priority] = deque()
            insort(queue.order, spec.priority, key=lambda priority: -priority)
        if front:
            level.appendleft(task)
        elif task.state is WAITING and level:
            level.insert(_position_after_waiting(task, level), task)
        else:
            level.append(task)
        task.state = QUEUED
        queue.count += 1
        queue.spec = spec
        idle_thieves = queue.idle or queue.idle_remote
        if self.host_filter is not None and (front or queue.count <= LOOK_AHEAD_MAX):
            self._serve(queue, now)
        elif idle_thieves and not self._defer_for_batch(queue, task, now):
            self.fill(next(reversed(idle_thieves.values())), now)
            if queue.count:
                self._serve(queue, now)
        if queue.count and (
            queue.reported_workers < queue.workers_max
            or task.depth > queue.reported_depth
            or spec.priority > queue.reported_priority
        ):
            self.request_workers(queue, now)
        # Schedule a report of the queue's length to the node, so that the autoscaler can add hosts if needed.
        if queue.count and not (queue.work_timer or queue.is_hidden):
            self._schedule_queue_report(queue, now)

    def _defer_for_batch(self, queue: TaskQueue, task: Task, now: float) -> bool:
        """Return whether to delay the newly queued task until the next timer tick, so that it can join a batch."""
        if queue.count == 1 and len(queue.idle) + len(queue.idle_remote) == len(queue.thieves):
            queue.streak = 0
        if task.spec.least_s > BATCH_DEPENDENTS_S and _is_dependent(task):
            return False
        if queue.count >= _batch_min(queue, task.spec):
            return False
        if not queue.gathering:
            queue.gathering = True
            self._timers.set(now, lambda then: self._hold(queue, then))
        return True

    def _hold(self, queue: TaskQueue, now: float) -> None:
        """Delay the queued tasks while the previous batch is still running, as in Nagle's algorithm.

        When the worker that is running the previous batch reports results, it receives the delayed tasks. After HOLD_S
        seconds, the tasks are sent to any idle worker.
        """
        thief = queue.thieves.get(queue.last_batch)
        if thief is not None and len(thief.leased) > 1 and queue.count and _is_rapid_stream(queue, self._head(queue)):
            self._timers.set(now + HOLD_S, lambda then: self._send_gathered(queue, then))
        else:
            self._send_gathered(queue, now)

    def _send_gathered(self, queue: TaskQueue, now: float) -> None:
        queue.gathering = False
        self._serve(queue, now)

    def take_all(self, queue: TaskQueue) -> list[Task]:
        """Remove and return all tasks of a queue, in order, so that the caller can requeue or fail them."""
        tasks = [task for priority in queue.order for task in queue.levels[priority] if task.state is QUEUED]
        for level in queue.levels.values():
            level.clear()
        queue.count = 0
        self._emptied(queue)
        return tasks

    def forget(self, task: Task) -> None:
        """Stop counting a cancelled task. It stays in the queue, and is skipped when it reaches the front."""
        queue = self.queues[task.spec.shape_key]
        queue.count -= 1
        if not queue.count:
            self._emptied(queue)

    def _emptied(self, queue: TaskQueue) -> None:
        self._waiting.remove(queue)
        self._timers.set(0.0, lambda now: self._release_and_renew(queue, now))

    def _release_and_renew(self, queue: TaskQueue, now: float) -> None:
        """Like `_renew`, but withdraw the request of an empty queue at once if other queues are waiting for workers.

        Otherwise the node would collect such requests, and assign workers to them in vain.
        """
        if self._waiting.ranks and not queue.count:
            self._release(queue, now)
        self._renew(queue, now)

    def refused(self, queue: TaskQueue) -> None:
        """Mark a queue as infeasible, so that it no longer counts towards the limit on queues reported to the node."""
        queue.is_infeasible = True
        self._waiting.remove(queue)

    # Inputs from workers.

    def steal(self, peer: PeerID, epoch: int, queue: TaskQueue, credit_s: float) -> Thief:
        """Register a worker that has asked for tasks.

        The first call to `refill` then either sends tasks to the worker or marks the worker as idle.
        """
        thief = Thief(peer, epoch, queue, credit_s, is_remote=peer[:NODE_ID_BYTES] != self._node[:NODE_ID_BYTES])
        self.thieves[peer] = queue.thieves[peer] = thief
        self._waiting.remove(queue)
        return thief

    def became_actor(self, thief: Thief, now: float) -> None:
        """Remove a worker from its task queue, because the worker now runs an actor and accepts no more tasks."""
        queue = thief.queue
        thief.idle_thieves.pop(thief.peer, None)
        queue.blocked.pop(thief.peer, None)
        if queue.thieves.get(thief.peer) is thief:
            del queue.thieves[thief.peer]
        self._replace_from_standby(thief, now)
        thief.queue = TaskQueue(queue.key, queue.shape)
        thief.queue.thieves[thief.peer] = thief
        queue.peak = self._wanted(queue)  # otherwise `_review` would request a replacement for this worker
        # Request fewer workers immediately. Otherwise the node would attach another worker in place of this one.
        self._send_demand(queue, queue.peak, now)
        self._schedule_review(queue, now)

    def returned(self, thief: Thief, task: Task) -> None:
        """Unassign a task that has finished, was sent back, or has lost its worker.

        The caller sets the task's state.
        """
        del thief.leased[task.seq]
        task.thief = None
        thief.alone = False
        if thief.leased:
            thief.load_s -= task.spec.peak_s or 0.0
        else:
            thief.load_s = 0.0
            thief.queue.blocked.pop(thief.peer, None)

    def blocked(self, peer: PeerID, waits: bool, now: float) -> None:
        """Mark a worker as blocked or resumed.

        Blocked workers are not counted in the number of workers requested. Otherwise an idle worker would take the CPU
        that the blocked worker has released.
        """
        thief = self.thieves.get(peer)
        if thief is None or not thief.leased or self.queues.get(thief.queue.key) is not thief.queue:
            return
        thief.queue.crowded_until = now + CROWDED_S
        if waits:
            thief.queue.blocked[peer] = True
            self._warn_if_many_blocked(thief)
            self._replace_from_standby(thief, now)
        else:
            thief.queue.blocked.pop(peer, None)
        self._renew(thief.queue, now)

    def timed(self, specs: Mapping[int, Spec], timings: list[tuple[int, float]]) -> None:
        """Update the run time estimates. `timings` holds (function spec index, mean run time in seconds) pairs."""
        by_function: dict[Siblings, list[float]] = {}
        for index, mean_s in timings:
            spec = specs.get(index)
            if spec is not None:  # the function spec is gone if the function can no longer be called
                _update_estimates(spec, mean_s)
                if spec.siblings is not None:
                    by_function.setdefault(spec.siblings, []).append(mean_s)
        # If each task has its own options, each timing is that of a single run, which the host may have interrupted.
        for siblings, means in by_function.items():
            _update_estimates(siblings, sum(means) / len(means))

    @staticmethod
    def answered(thief: Thief, done: Done, now: float) -> None:
        """Count a worker's results. If the worker was idle when the tasks were sent, also measure the round trip."""
        thief.queue.streak += len(done.results)
        if thief.sent_s is not None:
            ran_s = len(done.results) * max((mean_s for _, mean_s in done.timings), default=now - thief.sent_s)
            shortest_s = ROUND_TRIP_MAX_S if thief.round_trip_s is None else thief.round_trip_s
            thief.round_trip_s = min(shortest_s, max(0.0, now - thief.sent_s - ran_s))
            thief.sent_s = None

    @staticmethod
    def prefer(thief: Thief, finished: Task) -> None:
        """Put a worker that has just finished its last task ahead of the idle workers, before dependents are queued.

        Otherwise a chain of tasks would alternate between two workers, and carry its data between their hosts.
        """
        if "max_calls" in finished.spec.options:
            return  # the worker may be about to exit
        queue = thief.queue
        if (queue.idle or queue.idle_remote) and not (queue.count or thief.leased or thief.closing or thief.paused):
            thief.idle_thieves[thief.peer] = thief

    def refill(self, thief: Thief, now: float) -> None:
        """Send more tasks to a worker that has reported results, or mark it as idle."""
        thief.paused = False
        queue = thief.queue
        if not thief.leased and not thief.closing:
            queue.standby.pop(thief.peer, None)
            thief.idle_thieves[thief.peer] = thief
        if queue.count:
            self.fill(thief, now)
            if self.host_filter is not None:  # the tasks now at the front may suit other idle workers
                self._serve(queue, now)
            elif queue.count and not queue.reported_workers:
                # Request workers again if the previous request was withdrawn just as this worker attached.
                self.request_workers(queue, now)
        elif not thief.leased:
            if (self._waiting.ranks or queue.blocked or queue.is_nested) and not queue.is_bursty:
                self._release(queue, now, thief if self._waiting.ranks and thief.is_returnable else None)
            elif queue.reported_workers:
                self._lingering[queue.key] = queue
        if queue.reported_workers:
            self._schedule_review(queue, now)

    def release_idle(self, now: float) -> None:
        """Release the idle workers to the node now, because the next tasks probably need other resources."""
        for queue in self._lingering.values():
            self._release(queue, now)
            queue.is_bursty, queue.released_s = False, -inf
        self._lingering.clear()

    def _release(self, queue: TaskQueue, now: float, returned: Thief | None = None) -> None:
        """Request fewer workers without the usual delay, so that the node can reassign the idle workers.

        Workers report their results to this process, so the node cannot tell by itself when a worker becomes idle.

        Args:
            returned: An idle worker to give up at once. That saves three messages if another queue gets the worker.
        """
        wanted = self._wanted(queue)
        if wanted < queue.reported_workers:
            queue.peak, queue.released_s = wanted, now
            demand = self._send_demand(queue, wanted, now)
            if returned is not None and not returned.closing:
                demand.returned = [(returned.peer, returned.epoch)]
                self.thief_gone(returned, now)

    def thief_gone(self, thief: Thief, now: float) -> None:
        """Remove a worker that has detached and has no outstanding tasks."""
        assert not thief.leased
        queue = thief.queue
        thief.idle_thieves.pop(thief.peer, None)
        if queue.thieves.get(thief.peer) is thief:
            del queue.thieves[thief.peer]
        if self.thieves.get(thief.peer) is thief:
            del self.thieves[thief.peer]
        queue.standby.pop(thief.peer, None)
        self._replace_from_standby(thief, now)
        self._release_and_renew(queue, now)

    def _renew(self, queue: TaskQueue, now: float) -> None:
        """Request more workers if tasks are queued. Otherwise schedule the release of the unneeded workers."""
        if queue.count:
            self.request_workers(queue, now)
        elif queue.reported_workers:
            self._schedule_review(queue, now)
        else:
            self._discard_unused(queue)

    def _discard_unused(self, queue: TaskQueue) -> None:
        if not (queue.count or queue.thieves or queue.reported_workers) and self.queues.get(queue.key) is queue:
            del self.queues[queue.key]
            self._lingering.pop(queue.key, None)
            self._timers.cancel(queue.timer)
            self._timers.cancel(queue.work_timer)

    def close(self, thief: Thief) -> None:
        """Stop sending tasks to a worker that has withdrawn its request for work or is dying."""
        thief.closing = True
        thief.queue.standby.pop(thief.peer, None)
        thief.idle_thieves.pop(thief.peer, None)

    # A node attaches extra workers while tasks are blocked, and they stay attached for a while after the tasks have
    # resumed. Starting new tasks on all of them would exceed the host's resources, so the extra ones wait on standby.
    # A timer ends that wait, because the node may know of free resources that this process cannot see.

    def _is_host_full(self, thief: Thief) -> bool:
        """Return whether the running tasks of a worker's queue already use all the resources of its host."""
        queue, host = thief.queue, thief.peer[:NODE_ID_BYTES]
        needs, group = without_environment(queue.shape), group_of(queue.shape)
        running = sum(
            1
            for peer, other in queue.thieves.items()
            if other.leased and peer.startswith(host) and peer not in queue.blocked
        )
        totals = [self.groups.get(group, {})] if group else (total for total in self.totals if host_of(total) == host)
        return bool(running and needs) and any(running >= _tasks_fitting(needs, total) > 0 for total in totals)

    def _put_on_standby(self, thief: Thief) -> None:
        queue = thief.queue
        if not queue.standby:
            self._timers.cancel(queue.standby_timer)
            queue.standby_timer = self._timers.set(
                queue.crowded_until, lambda then: self._end_standby(queue, [*queue.standby], then)
            )
        thief.idle_thieves.pop(thief.peer, None)
        queue.standby[thief.peer] = thief

    def _warn_if_many_blocked(self, thief: Thief) -> None:
        count = len(thief.queue.blocked)
        if count >= max(BLOCKED_WARNING_MIN, BLOCKED_WARNING_RATIO * thief.queue.workers_max) and not self._has_warned:
            self._has_warned = True
            name = next(iter(thief.leased.values())).spec.name
            self._effects.append(
                Warn(
                    f"{count} tasks such as {name} are waiting, and each keeps a process and its memory. Submit fewer "
                    "at a time, or pass refs as arguments instead of calling get in the task"
                )
            )

    def _replace_from_standby(self, thief: Thief, now: float) -> None:
        """Let a worker on standby use the resources that `thief` has released."""
        peers = [peer for peer in thief.queue.standby if peer.startswith(thief.peer[:NODE_ID_BYTES])]
        self._end_standby(thief.queue, peers[-1:], now)

    def _end_standby(self, queue: TaskQueue, peers: list[PeerID], now: float) -> None:
        for thief in map(queue.standby.pop, peers):
            thief.idle_thieves[thief.peer] = thief
        if peers:
            self._serve(queue, now)

    # Outputs.

    def _batch_limits(self, thief: Thief) -> tuple[int, float]:
        """Return the most tasks for a worker's next batch, and the most seconds of work that it may have in flight."""
        queue, credit_s = thief.queue, thief.credit_s
        if not queue.count:
            return 0, credit_s
        # Give the worker at most an equal share of the queue, because the run time estimate may be too low and more
        # workers may attach.
        share = -(-queue.count // max(1, queue.reported_workers, len(queue.thieves)))
        head = self._head(queue)
        if head.spec.peak_s is None:
            head.spec.inherit_times()
        batch_min = _batch_min(queue, head.spec)
        if batch_min > share and not _is_rapid_stream(queue, head):
            batch_min = min(batch_min, _quickest_batch(queue.count, head.spec))
        elif batch_min > queue.count:
            # Splitting the rest into smaller batches than the one that another worker is running would end no sooner.
            other = queue.thieves.get(queue.last_batch, thief)
            batch_min = max(_quickest_batch(queue.count, head.spec), 0 if other is thief else len(other.leased))
        # Send extra tasks to cover the round trip, unless the workers that are about to attach can take all the queued
        # tasks.
        if thief.round_trip_s and queue.count > queue.reported_workers - len(queue.thieves):
            credit_s = max(credit_s, _credit_for_round_trip(thief.round_trip_s, head.spec))
        return min(max(share, batch_min), BATCH_TASKS_MAX, LEASED_TASKS_MAX - len(thief.leased)), credit_s

    def fill(self, thief: Thief, now: float) -> None:
        """Send one batch of tasks to a worker.

        The batch is limited to the seconds of work that the worker requested.
        """
        queue, leased, host_filter = thief.queue, thief.leased, self.host_filter
        if thief.closing or thief.paused or thief.alone:
            return
        if now < queue.crowded_until and not leased and self._is_host_full(thief):
            self._put_on_standby(thief)
            return
        batch = Batch(thief.accepts_renamed)
        tasks = batch.tasks
        load_s, credit_s = thief.load_s, thief.credit_s
        was_idle = not leased
        if was_idle and queue.count == 1:
            tasks_max = 1
        else:
            tasks_max, credit_s = self._batch_limits(thief)
        level = queue.levels[queue.order[0]] if queue.count else ()
        while queue.count and len(tasks) < tasks_max:
            if not level or level[0].state is not QUEUED:
                level = self._level(queue)
            position = self._nearest(level, thief) if len(self.totals) > 1 else 0
            is_failing = False
            if host_filter is not None:
                host = thief.peer[:NODE_ID_BYTES]
                if host in host_filter.excluded(level[position]):
                    allowed = next((at for at, other in _front(level) if host not in host_filter.excluded(other)), None)
                    if allowed is None:
                        break
                    position = allowed
                is_failing = host_filter.is_failing(level[position].spec, host)
            task = level[position]
            spec = task.spec
            alone = spec.alone or task.attempt or is_failing
            peak_s = spec.peak_s
            if peak_s is None:
                peak_s = spec.inherit_times()
            if leased and (alone or peak_s is None or (load_s + peak_s > credit_s and not self._may_prefetch(thief))):
                break
            del level[position]
            queue.count -= 1
            task.state = LEASED
            task.thief = thief
            leased[task.seq] = task
            batch.add(task, thief.specs, self._references)
            if spec.timeout_s is not None:
                self._leased(task, now)
            if alone or peak_s is None:
                thief.alone = True
                if queue.first_s is None:
                    queue.first_s = now
                break
            load_s += peak_s
            if batch.size > BATCH_BYTES_MAX:
                break
        thief.load_s = load_s
        if tasks:
            thief.idle_thieves.pop(thief.peer, None)
            if len(tasks) > 1:
                queue.last_batch = thief.peer
            if was_idle and thief.is_remote:
                thief.sent_s = now
            self._effects.append(Send(thief.peer, Work(batch.specs, tasks)))
            useful = _busy_workers(queue)
            if useful > queue.peak:
                queue.peak = useful

    @staticmethod
    def _level(queue: TaskQueue) -> deque[Task]:
        """Return the highest priority level that contains a queued task.

        Cancelled tasks and empty levels before it are dropped. `queue.count` must be positive.
        """
        while queue.order:
            level = queue.levels[queue.order[0]]
            while level and level[0].state is not QUEUED:
                level.popleft()
            if level:
                return level
            del queue.levels[queue.order.pop(0)]
        raise AssertionError("queue.count promises a task that no level holds")

    @staticmethod
    def _nearest(level: deque[Task], thief: Thief) -> int:
        """Return the index of the task that has the most argument bytes on the worker's host.

        Only tasks near the front of the queue are considered. Return 0 if none of them has arguments on that host.
        """
        best, most_bytes = 0, 0
        for position in range(min(len(level), LOOK_AHEAD_MAX)):
            task = level[position]
            if task.state is not QUEUED or (task.inputs is None and type(task.args) is bytes):
                if not position:
                    return 0  # the first task has no arguments in the object store, so the others probably have none
                continue
            local_bytes = _bytes_on(task, thief.peer[:NODE_ID_BYTES])
            if local_bytes > most_bytes:
                best, most_bytes = position, local_bytes
        return best

    @staticmethod
    def _may_prefetch(thief: Thief) -> bool:
        """Return whether a remote worker may get one extra task, so that it can prefetch that task's arguments."""
        if not thief.is_remote or len(thief.leased) > 1:
            return False
        task = next(iter(thief.leased.values()))
        return not (task.spec.alone or task.attempt) and _bytes_on(task, None) > 0

    def serve(self, now: float, only: TaskQueue | None = None) -> None:
        """Send queued tasks to idle workers.

        Called after tasks are sent back, a worker dies, or a run time estimate changes.
        """
        for queue in [queue for queue in self.queues.values() if not queue.is_hidden] if only is None else [only]:
            self._serve(queue, now)

    def _serve(self, queue: TaskQueue, now: float) -> None:
        for idle_thieves in (queue.idle, queue.idle_remote):
            while queue.count and idle_thieves:
                thief = next(reversed(idle_thieves.values()))
                self.fill(thief, now)
                if thief.peer in idle_thieves:
                    break
        if self.host_filter is not None or queue.avoid:
            self._serve_filtered(queue, now)
        self._renew(queue, now)

    def _serve_filtered(self, queue: TaskQueue, now: float) -> None:
        """Send tasks to idle workers on hosts that the filter allows, and tell the node which hosts to avoid."""
        avoid: dict[NodeID, bool] = {}
        while queue.count and self.host_filter is not None:
            exclusions = (self.host_filter.excluded(task) for _, task in _front(self._level(queue)))
            avoid = dict.fromkeys(next(exclusions), True)
            for excluded in exclusions if avoid else ():
                avoid = {host: True for host in excluded if host in avoid}
            idle_thieves, count = chain(queue.idle.values(), queue.idle_remote.values()), queue.count
            thief = next((idler for idler in idle_thieves if idler.peer[:NODE_ID_BYTES] not in avoid), None)
            if thief is not None:
                self.fill(thief, now)
            if queue.count == count and (thief is None or thief.peer not in queue.standby):
                break
        if queue.avoid != sorted(avoid) and (queue.count or self.host_filter is None):
            queue.avoid = sorted(avoid)
            if queue.reported_workers:
                self._send_demand(queue, queue.reported_workers, now)

    # Requesting workers from the node.

    def request_workers(self, queue: TaskQueue, now: float) -> None:
        """Tell the node how many workers could be busy now, if that is more than was last requested."""
        head = self._head(queue)
        if not (queue.thieves or queue.is_infeasible):
            self._waiting.add(queue, head)
            if queue.is_hidden:
                return
        queue.workers_max = self._workers_max(queue)
        wanted = self._wanted(queue)
        if wanted > queue.peak:
            queue.peak = wanted
        # To limit messages during a long submission loop, update the request only at 1, 2, ... 8, 12, 18, ... workers.
        # `_review` sends the exact number after DEMAND_WINDOW_S.
        reported = queue.reported_workers
        more = wanted > reported and (reported < 8 or wanted >= min(reported + reported // 2, queue.workers_max))
        if more or head.depth > queue.reported_depth or head.spec.priority > queue.reported_priority:
            queue.is_bursty, queue.is_nested = now - queue.released_s < BURST_S, head.depth > 0
            self._send_demand(queue, wanted, now)
        self._schedule_review(queue, now)

    def _visibility_changed(self, queue: TaskQueue, now: float) -> None:
        if queue.is_hidden:
            queue.peak = 0
            self._send_demand(queue, 0, now)
        else:
            self.request_workers(queue, now)

    def resend_demands(self, now: float) -> None:
        """Resend all worker requests after a membership change, so that the node looks for suitable hosts again."""
        for queue in self.queues.values():
            if queue.is_hidden:
                continue
            queue.is_infeasible = False
            # Update the limit of empty queues too. With an outdated limit, their next tasks would not request workers
            # on the new hosts.
            queue.workers_max = self._workers_max(queue)
            if queue.count:
                queue.reported_workers = 0
                self.request_workers(queue, now)
                if queue.is_hidden:
                    self._visibility_changed(queue, now)
            elif queue.reported_workers:
                self._send_demand(queue, self._wanted(queue), now)

    def _head(self, queue: TaskQueue) -> Task:
        return self._level(queue)[0]

    def _wanted(self, queue: TaskQueue) -> int:
        busy = _busy_workers(queue)
        return 0 if queue.is_hidden else min(busy + queue.count, max(queue.workers_max, busy))

    def _workers_max(self, queue: TaskQueue) -> int:
        """Return how many workers of this resource shape the mesh can run at once.

        This number caps the client's request for workers.
        """
        if queue.workers_max_totals is self.totals:
            return queue.workers_max
        needs, group = without_environment(queue.shape), group_of(queue.shape)
        if not self.totals or not needs:
            return 64
        totals = [self.groups.get(group, {})] if group else self.totals
        queue.workers_max_totals = None if group else self.totals
        return max(1, sum(_tasks_fitting(needs, total) for total in totals))

    def _send_demand(self, queue: TaskQueue, workers: int, now: float) -> Demand:
        queue.reported_workers = workers
        queue.reported_tasks = tasks = (
            0 if queue.is_hidden else min(queue.count + self._waiting.hidden_behind(queue), COUNT_MAX)
        )
        if tasks and not queue.work_timer:
            self._schedule_queue_report(queue, now)
        depth, priority, stalled_s = 0, 0, 0.0
        if queue.count:
            head = self._head(queue)
            depth, priority = head.depth, head.spec.priority
            if head.seq == queue.head:
                stalled_s = _stalled_s(queue, head, now)
        queue.reported_depth = depth
        queue.reported_priority = priority
        spec = queue.spec
        assert spec is not None
        each_s = spec.expected_s
        if each_s is None:
            # No call has finished yet, so estimate the run time from how long the first call has been running.
            each_s = now - queue.first_s if queue.first_s is not None and queue.thieves else 0.0
        seconds = min(tasks * each_s, SECONDS_MAX)
        demand = Demand(spec.job, queue.shape, workers, depth, priority, spec.modules, tasks, seconds)
        demand.avoid = queue.avoid
        if stalled_s:
            demand.stalled_s, demand.actors = stalled_s, _actors_in(queue)
        self._effects.append(Send(self._node, demand))
        return demand

    def _schedule_queue_report(self, queue: TaskQueue, now: float) -> None:
        queue.work_timer = self._timers.set(now + QUEUE_REPORT_INTERVAL_S, lambda then: self._report_queue(queue, then))

    def _report_queue(self, queue: TaskQueue, now: float) -> None:
        """Report the amount of queued work for the autoscaler, even if the number of workers needed is unchanged."""
        queue.work_timer = 0
        head = self._head(queue).seq if queue.count else 0
        if head != queue.head:
            queue.head, queue.head_s = head, now
        if queue.reported_workers and (queue.count or queue.reported_tasks):
            self._send_demand(queue, queue.reported_workers, now)

    def _schedule_review(self, queue: TaskQueue, now: float) -> None:
        if not queue.timer:
            queue.timer = self._timers.set(now + DEMAND_WINDOW_S, lambda then: self._review(queue, then))

    def _review(self, queue: TaskQueue, now: float) -> None:
        """Request the largest number of workers that were needed at once since this method last ran."""
        queue.timer = 0
        wanted = self._wanted(queue)
        useful = max(queue.peak, wanted)
        queue.peak = wanted
        if useful != queue.reported_workers:
            self._send_demand(queue, useful, now)
        if queue.reported_workers > wanted:
            self._schedule_review(queue, now)
        self._discard_unused(queue)

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        for queue in self.queues.values():
            queued = [task for level in queue.levels.values() for task in level if task.state is QUEUED]
            assert queue.key not in self._waiting.ranks or (queue.count and not queue.thieves)
            assert len(queued) == queue.count, (len(queued), queue.count)
            for peer, thief in (*queue.idle.items(), *queue.idle_remote.items()):
                assert thief.idle_thieves[peer] is thief
                assert not thief.leased
                assert not thief.closing
                assert queue.thieves[peer] is thief
            assert all(queue.thieves[peer].leased for peer in queue.blocked)
            assert not any(queue.thieves[peer].leased for peer in queue.standby)
            for thief in queue.thieves.values():
                assert all(task.thief is thief and task.state is LEASED for task in thief.leased.values())
                assert not thief.alone or len(thief.leased) <= 1

    @staticmethod
    def describe(shape: Shape) -> str:
        """Return a resource shape as users write it: `CPU 0.5, GPU 1`."""
        plain = outside_group(without_environment(shape))
        marks = [label_text(name) or name for name in plain if is_constraint(name)]
        amounts = [amount_text(name, amount) for name, amount in plain.items() if amount and not is_constraint(name)]
        text = ", ".join((*amounts, *marks)) or "no resources"
        group = group_of(shape)
        return f"{text} in placement group {group.hex()}" if group else text


def _update_estimates(function: Spec | Siblings, mean_s: float) -> None:
    peak_s = function.peak_s
    function.peak_s = mean_s if peak_s is None else max(mean_s, peak_s * PEAK_DECAY)
    function.least_s = min(mean_s, max(function.least_s, RUN_MIN_S) * LEAST_GROWTH)


def _busy_workers(queue: TaskQueue) -> int:
    return len(queue.thieves) - len(queue.idle) - len(queue.idle_remote) - len(queue.standby) - len(queue.blocked)


def _tasks_fitting(needs: Shape, total: Shape) -> int:
    return min(amount_of(name, total) // amount for name, amount in needs.items())


def _front(level: deque[Task]) -> Iterator[tuple[int, Task]]:
    """Yield (position, task) of the first tasks that are still queued."""
    return islice(((index, task) for index, task in enumerate(level) if task.state is QUEUED), LOOK_AHEAD_MAX)


def _stalled_s(queue: TaskQueue, head: Task, now: float) -> float:
    """Return how long the first queued task has waited beyond the expected duration of the queue's running tasks."""
    expected_s = max(RUN_EXPECTED_S, head.spec.expected_s or 0.0) if _busy_workers(queue) else 0.0
    return min(max(0.0, now - queue.head_s - expected_s), SECONDS_MAX)


def _actors_in(queue: TaskQueue) -> int:
    """Count the queued actors that hold their resources for their whole lifetime, not only during creation."""
    tasks = islice(chain.from_iterable(queue.levels.values()), ACTORS_COUNTED_MAX)
    creations = [task for task in tasks if type(task) is Creation and task.state is QUEUED]
    return sum(not task.spec.options.get("actor", {}).get("lent") for task in creations)


def _batch_min(queue: TaskQueue, spec: Spec) -> int:
    """Return the minimum batch size for the calls of a function."""
    if spec.alone or spec.least_s > BATCH_MIN_S:
        return 0
    size_max = min(queue.streak // STREAK_SHARE, BATCH_TASKS_MAX)
    return size_max if size_max * spec.least_s <= BATCH_MIN_S else int(BATCH_MIN_S / spec.least_s)


def _quickest_batch(count: int, spec: Spec) -> int:
    """Return the batch size that finishes `count` calls soonest, trading parallelism against the cost per message."""
    return int(sqrt(count * MESSAGE_S / max(spec.least_s, RUN_MIN_S)))


def _is_rapid_stream(queue: TaskQueue, task: Task) -> bool:
    """Return whether more calls like this task are likely to follow, and are so short that they need batching.

    Without batching, this process could not send such calls fast enough to keep all workers busy.
    """
    return task.spec.least_s <= len(queue.thieves) * MESSAGE_S and not _is_dependent(task)


def _position_after_waiting(task: Task, level: deque[Task]) -> int:
    """Return where to queue a task whose inputs have become ready: before later tasks, if one of the inputs is large.

    Otherwise a loop over `reduce(load(item))` would load all items into the store before it reduces the first.
    """
    if task.inputs is not None and any(dep.status == STORED for dep in task.inputs.deps):
        for position, queued in enumerate(islice(level, OVERTAKE_WINDOW)):
            if queued.seq > task.seq:
                return position
    return len(level)


def _is_dependent(task: Task) -> bool:
    """Return whether a task takes the result of another task as an argument."""
    if task.inputs is not None:
        for dep in task.inputs.deps:
            if isinstance(dep, Task) or dep.index:
                return True
    return False


def _credit_for_round_trip(round_trip_s: float, spec: Spec) -> float:
    """Return how many seconds of work are needed to keep a remote worker busy.

    The result covers the running task, the next task, and two round trips.
    """
    if spec.peak_s is None or spec.peak_s > ROUND_TRIPS_PER_TASK * round_trip_s:
        return 0.0
    return 2 * (spec.peak_s + round_trip_s)


def _bytes_on(task: Task, node: NodeID | None) -> int:
    """Return the size of the task's stored arguments on a node, or on all nodes if `node` is None."""
    locations = [entry.value for entry in task.inputs.deps if entry.status == STORED] if task.inputs is not None else []
    if type(task.args) is not bytes:
        location, _ = split_arguments(task.args)
        locations.append(location)
    return sum(nbytes for _, nbytes, producer in locations if node is None or producer[:NODE_ID_BYTES] == node)

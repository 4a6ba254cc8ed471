"""The owner's side of work stealing: sends queued tasks to the workers that ask for them.

The code calls the task owner the *victim*, and each of its workers a *thief*. Three other modules decide where a task
runs (placement.py), how many tasks share a message (batch_size.py) and how many workers to request (worker_demand.py).
This module knows nothing of results, retries or references (_core/tasks/lifecycle.py, _core/objects/references.py).

Source: lifelines, Saraswat et al., PPoPP 2011 (a request for work stays pending until there is some).
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from itertools import chain
from typing import Protocol
from weakref import WeakKeyDictionary

from zmesh._core.effects import Effect, Send, Warn
from zmesh._core.objects.references import References
from zmesh._core.records import LEASED, Creation, Siblings, Spec, Task
from zmesh._core.scheduling.labels import label_text
from zmesh._core.shapes import ShapeKey, amount_text, group_of, outside_group, without_environment
from zmesh._core.tasks.batch import BATCH_BYTES_MAX, Batch
from zmesh._core.tasks.batch_size import RUN_MIN_S, batch_limits, should_wait_for_batch
from zmesh._core.tasks.host_speeds import GAIN_MIN_S, HostSpeeds
from zmesh._core.tasks.placement import Placement
from zmesh._core.tasks.queues import (
    ALONE,
    BUSY,
    CLOSING,
    IDLE,
    LOOK_AHEAD_MAX,
    PAUSED,
    STANDBY,
    ReadyTasks,
    Site,
    TaskQueue,
    Thief,
    ThiefState,
)
from zmesh._core.tasks.worker_demand import WorkerDemand, tasks_fitting
from zmesh._core.timers import Timers
from zmesh._wire.constraints import is_constraint
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID
from zmesh._wire.messages import Done, Shape, Work

# The user is warned when this many tasks are blocked, and this many for each one that the mesh can run at once.
BLOCKED_WARNING_MIN, BLOCKED_WARNING_RATIO = 64, 8
ROUND_TRIP_MAX_S = 0.25  # a longer round trip is more likely due to a stalled process than to the network
# Each time a worker reports results, a function's estimated minimum run time may grow by at most LEAST_GROWTH, and its
# peak run time is multiplied by PEAK_DECAY. One unusually long run thus stops counting after about a dozen reports.
LEAST_GROWTH, PEAK_DECAY = 1.1, 0.7
# While a task is blocked, the node lends its resources to an extra worker. This is how long, in seconds, the host may
# still have such extra workers after the task has resumed. The node detaches them within this time.
CROWDED_S = 5.0
# While tasks wait for one host, the idle workers of others reconsider stealing them at this interval. It grows with
# the number of inputs that they have examined, which is limited too.
STEAL_INTERVAL_S, STEAL_INTERVAL_PER_INPUT_S, STEAL_INPUTS_MAX = 0.005, 0.00002, 4096


class HostFilter(Protocol):
    """Restricts the hosts to which tasks are sent; see host_failures.py."""

    def excluded(self, task: Task) -> Collection[NodeID]:
        """Return the hosts to which a task must not be sent now."""

    def is_failing(self, spec: Spec, host: NodeID) -> bool:
        """Return whether a host should get the calls of a function one at a time."""


class SentTasks(Protocol):
    """What Victim needs from the owner of its tasks."""

    dependents: dict[int, dict[Task | Callable[[float], None], int]]
    many: dict[int, Task]

    def limit_time(self, task: Task, now: float) -> None:
        """Start the timeout of a task that was just sent to a worker."""


class Victim:
    """A client's task queues, one per resource shape, and the workers that serve them.

    Args:
        node: PeerID of this host's node.
        effects: where messages to send are appended, in order.
    """

    def __init__(
        self,
        node: PeerID,
        effects: list[Effect],
        timers: Timers,
        references: References,
        tasks: SentTasks,
    ) -> None:
        self._node = node
        self._effects = effects
        self._timers = timers
        self._references = references
        self._tasks = tasks
        self.totals: list[Shape] = []  # the total resources of each member, as reported by the local node
        self.groups: dict[bytes, Shape] = {}  # {placement group: the resources of its bundles}
        self.queues: dict[ShapeKey, TaskQueue] = {}
        self.thieves: dict[PeerID, Thief] = {}
        self.host_filter: HostFilter | None = None
        self._is_mesh = False  # whether there are other hosts, and therefore a choice between them
        self._recalled: WeakKeyDictionary[Task, NodeID] = WeakKeyDictionary()  # the host that each is meant for
        self.submitted = 0  # see Work
        self._has_warned = False  # about many blocked tasks
        self.round_trip_s = 0.0  # the latest measurement for a remote worker
        self.speeds = HostSpeeds()
        self.demand = WorkerDemand(node, effects, timers, self.queues, self.groups, self.thief_gone)
        self.placement = Placement(tasks.dependents, tasks.many, self.demand.capacity, self.demand.cpus, self._excluded)

    def _excluded(self, task: Task) -> Collection[NodeID]:
        return () if self.host_filter is None else self.host_filter.excluded(task)

    # Inputs from the owner.

    def set_totals(self, totals: Iterable[Shape], now: float) -> None:
        """Update the total resources of each member. Tasks stop waiting for hosts that are gone."""
        self.demand.set_totals(totals)
        self.totals = self.demand.totals
        self._is_mesh = self._is_mesh or len(self.totals) > 1
        for queue in self.queues.values():
            members = self.demand.cpus() if queue.homes else {}
            if orphans := [task for site in queue.homes.values() if site.host not in members for task in site]:
                for task in reversed(orphans):
                    queue.remove(task)
                    queue.add(task, b"", now, front=True)
                self._timers.set(now, self.serve)

    def push(self, task: Task, now: float, *, front: bool = False) -> None:
        """Queue a task whose dependencies are ready. It is sent at once if a suitable worker is idle."""
        spec = task.spec
        queue = self.queues.get(spec.shape_key)
        if queue is None:
            queue = self.queues[spec.shape_key] = TaskQueue(spec.shape_key, spec.shape)
            self.demand.release_idle(now)
        queue.spec = spec
        home = b""
        if self._is_mesh:
            queue.count_max = max(queue.count_max if queue.count else 0, queue.count + queue.busy_workers + 1)
            if task.inputs is not None:
                home = self._recalled.pop(task, b"") if front else b""
                home = home if home in queue.sites else self.placement.home(queue, task, now)
        queue.add(task, home, now, front)
        if self.host_filter is not None and not home and (front or queue.anywhere.count <= LOOK_AHEAD_MAX):
            self._serve(queue, now)
        elif (queue.idle or queue.idle_remote) and not self._defer_for_batch(queue, task, now):
            thief = queue.homes[home].idle_thief() if home else _next_idle(queue)
            if thief is not None:
                self.fill(thief, now)
            if queue.anywhere.count:
                self._serve(queue, now)
        if queue.count:
            request = queue.request
            if request.workers < request.workers_max or task.depth > request.depth or spec.priority > request.priority:
                self.demand.request_workers(queue, now)
            if not (request.report_timer or queue.is_hidden):
                self.demand.schedule_report(queue, now)
            if queue.fetching and queue.count <= len(queue.thieves):
                queue.may_prefetch = True  # busy workers otherwise do so only when they report a result
            if home or queue.may_prefetch:
                self._schedule_stealing(queue, now)

    def _defer_for_batch(self, queue: TaskQueue, task: Task, now: float) -> bool:
        """Return whether to delay the newly queued task until the next timer tick, so that it can join a batch."""
        if queue.count == 1 and len(queue.idle) + len(queue.idle_remote) == len(queue.thieves):
            queue.streak = 0
            return False
        if not should_wait_for_batch(queue, task):
            return False
        if not queue.gathering:
            queue.gathering = True
            self._timers.set(now, lambda then: self._send_gathered(queue, then))
        return True

    def _send_gathered(self, queue: TaskQueue, now: float) -> None:
        queue.gathering = False
        for thief in filter(None, [site.idle_thief() for site in queue.homes.values()]):
            self.fill(thief, now)
        self._serve(queue, now)

    def take_all(self, queue: TaskQueue) -> list[Task]:
        """Remove and return all tasks of a queue, in order, so that the caller can requeue or fail them."""
        tasks = list(queue)
        for task in tasks:
            queue.remove(task)
        self._emptied(queue)
        return tasks

    def forget(self, task: Task) -> None:
        """Remove a cancelled task from its queue."""
        queue = self.queues[task.spec.shape_key]
        queue.remove(task)
        if not queue.count:
            self._emptied(queue)

    def _emptied(self, queue: TaskQueue) -> None:
        self.demand.waiting.remove(queue)
        self._timers.set(0.0, lambda now: self.demand.release_and_renew(queue, now))

    def refused(self, queue: TaskQueue) -> None:
        """Mark a queue as infeasible, so that it no longer counts towards the limit on queues reported to the node."""
        queue.is_infeasible = True
        self.demand.waiting.remove(queue)

    # Inputs from workers.

    def steal(self, peer: PeerID, epoch: int, queue: TaskQueue, credit_s: float) -> Thief:
        """Register a worker that has asked for tasks.

        The first call to `refill` then either sends tasks to the worker or marks the worker as idle.
        """
        if (former := queue.thieves.get(peer)) is not None:
            former.enter(CLOSING)
        thief = Thief(peer, epoch, queue, credit_s, is_remote=peer[:NODE_ID_BYTES] != self._node[:NODE_ID_BYTES])
        self.thieves[peer] = thief
        queue.add_thief(thief)
        self.demand.waiting.remove(queue)
        return thief

    def became_actor(self, thief: Thief, now: float) -> None:
        """Remove a worker from its task queue, because the worker now runs an actor and accepts no more tasks."""
        queue = thief.queue
        queue.blocked.pop(thief.peer, None)
        for creation in thief.leased.values():
            queue.fetching.pop(creation, None)
            self.placement.transfers.finished(creation, thief.host, now)
        queue.remove_thief(thief)
        self._replace_from_standby(thief, now)
        thief.queue = TaskQueue(queue.key, queue.shape)
        thief.queue.add_thief(thief)
        self.placement.actors.setdefault(thief.host, {})[thief] = None
        self.demand.worker_became_actor(queue, now)

    def returned(self, thief: Thief, task: Task, finished_s: float | None = None) -> None:
        """Unassign a task that has finished, was sent back, or has lost its worker. The caller sets its state.

        Args:
            finished_s: The time, if the task has run. Its host then has copies of its arguments.
        """
        del thief.leased[task.seq]
        task.thief = None
        if thief.state is ALONE:
            thief.state = BUSY
        if task.inputs is not None:
            was_last = thief.queue.fetching.pop(task, None) is not None and not thief.queue.fetching
            if finished_s is not None and self._is_mesh:
                self.placement.transfers.finished(task, thief.host, finished_s)
                if was_last and not any(queue.fetching for queue in self.queues.values()):
                    self.placement.transfers.all_arrived()
        if thief.leased:
            thief.load_s = max(0.0, thief.load_s - (task.spec.peak_s or 0.0))
        else:
            thief.load_s = 0.0
            thief.queue.blocked.pop(thief.peer, None)

    def gave_back(self, thief: Thief, tasks: list[Task], now: float, *, was_recalled: bool) -> None:
        """Handle a worker that returns unstarted tasks. Unless it was asked to, it gets no more until its next Done."""
        thief.sent_s = None
        if not was_recalled:
            thief.enter(PAUSED)
            thief.queue.streak = 0
            for task in (task for task in tasks if task in thief.queue.fetching):
                self.placement.transfers.finished(task, thief.host, now)  # its transfers continue, so they count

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
        self.demand.renew(thief.queue, now)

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

    def compare_hosts(self, thief: Thief, specs: Mapping[int, Spec], done: Done, now: float) -> None:
        """Compare a worker's run times with those on other hosts."""
        if self._is_mesh:
            for index, mean_s in done.timings:
                if (spec := specs.get(index)) is not None and max(mean_s, spec.peak_s or 0.0) > GAIN_MIN_S / 2:
                    self.speeds.timed(spec, thief.host, mean_s, now)

    def stored_result(self, thief: Thief, task: Task, now: float) -> None:
        """Record that a worker has stored a task's result, which this process may have begun to fetch."""
        if task.share is not None and task.share.copy is not None:
            self.speeds.fetching(thief.host, task.share.copy, now)

    def answered(self, thief: Thief, done: Done, now: float) -> None:
        """Count a worker's results. If the worker was idle when the tasks were sent, also measure the round trip."""
        thief.queue.streak += len(done.results)
        if thief.sent_s is not None:
            ran_s = len(done.results) * max((mean_s for _, mean_s in done.timings), default=now - thief.sent_s)
            shortest_s = ROUND_TRIP_MAX_S if thief.round_trip_s is None else thief.round_trip_s
            thief.round_trip_s = min(shortest_s, max(0.0, now - thief.sent_s - ran_s))
            thief.sent_s = None
            self.round_trip_s = thief.round_trip_s

    @staticmethod
    def prefer(thief: Thief, finished: Task) -> None:
        """Put a worker that has just finished its last task ahead of the idle workers, before dependents are queued.

        Otherwise a chain of tasks would alternate between two workers.
        """
        if "max_calls" in finished.spec.options:
            return  # the worker may be about to exit
        queue = thief.queue
        if (queue.idle or queue.idle_remote) and thief.state is BUSY and not (queue.count or thief.leased):
            thief.enter(IDLE)
            queue.last_host = b""

    def refill(self, thief: Thief, now: float) -> None:
        """Send more tasks to a worker that has reported results, or mark it as idle."""
        queue = thief.queue
        if not thief.leased:
            thief.enter(IDLE)
        elif thief.state is PAUSED:
            thief.state = BUSY
        if queue.count:
            self.fill(thief, now)
            if self.host_filter is not None:  # the tasks now at the front may suit other idle workers
                self._serve(queue, now)
            elif queue.count and not queue.request.workers:
                # Request workers again if the previous request was withdrawn just as this worker attached.
                self.demand.request_workers(queue, now)
        elif not thief.leased:
            self.demand.worker_idle(thief, now)
        if queue.fetching and thief.state is IDLE:
            self._schedule_stealing(queue, now)
        if queue.request.workers and not queue.request.review_timer:
            self.demand.schedule_review(queue, now)

    def thief_gone(self, thief: Thief, now: float) -> None:
        """Remove a worker that has detached and has no outstanding tasks."""
        assert not thief.leased
        queue = thief.queue
        thief.enter(CLOSING)
        queue.remove_thief(thief)
        if self.thieves.get(thief.peer) is thief:
            del self.thieves[thief.peer]
        self.placement.actor_gone(thief)
        self._replace_from_standby(thief, now)
        self.demand.release_and_renew(queue, now)
        if queue.homes:
            self._schedule_stealing(queue, now)

    # A node attaches extra workers while tasks are blocked, and they stay attached for a while after the tasks have
    # resumed. Starting new tasks on all of them would exceed the host's resources, so the extra ones wait on standby.
    # A timer ends that wait, because the node may know of free resources that this process cannot see.

    def _is_host_full(self, thief: Thief) -> bool:
        """Return whether the running tasks of a worker's queue already use all the resources of its host."""
        queue = thief.queue
        needs, group = without_environment(queue.shape), group_of(queue.shape)
        neighbours = queue.site(thief.host).thieves
        running = sum(1 for peer, other in neighbours.items() if other.leased and peer not in queue.blocked)
        fitting = (
            tasks_fitting(needs, self.groups.get(group, {}))
            if group
            else self.demand.capacity(queue).get(thief.host, 0)
        )
        return bool(needs) and running >= fitting > 0

    def _put_on_standby(self, thief: Thief) -> None:
        queue = thief.queue
        if not queue.standby:
            self._timers.cancel(queue.standby_timer)
            queue.standby_timer = self._timers.set(
                queue.crowded_until, lambda then: self._end_standby(queue, [*queue.standby.values()], then)
            )
        thief.enter(STANDBY)

    def _warn_if_many_blocked(self, thief: Thief) -> None:
        count, workers_max = len(thief.queue.blocked), thief.queue.request.workers_max
        if count >= max(BLOCKED_WARNING_MIN, BLOCKED_WARNING_RATIO * workers_max) and not self._has_warned:
            self._has_warned = True
            name = next(iter(thief.leased.values())).spec.name
            self._effects.append(
                Warn(
                    "connect.blocked_tasks",
                    f"{count} tasks such as {name} are waiting, and each keeps a process and its memory. Submit fewer "
                    "at a time, or pass refs as arguments instead of calling get in the task",
                    key="",
                )
            )

    def _replace_from_standby(self, thief: Thief, now: float) -> None:
        """Let a worker on standby use the resources that `thief` has released."""
        neighbours = [other for other in thief.queue.standby.values() if other.host == thief.host]
        self._end_standby(thief.queue, neighbours[-1:], now)

    def _end_standby(self, queue: TaskQueue, thieves: list[Thief], now: float) -> None:
        for thief in thieves:
            thief.enter(IDLE)
        if thieves:
            self._serve(queue, now)

    # Outputs.

    def fill(self, thief: Thief, now: float) -> None:
        """Send one batch of tasks to a worker, unless it should not get any now."""
        queue = thief.queue
        if thief.state is not IDLE and thief.state is not BUSY:
            return
        was_idle = not thief.leased
        if now < queue.crowded_until and was_idle and self._is_host_full(thief):
            self._put_on_standby(thief)
            return
        if self._is_mesh and self._is_spared(thief, now):
            if was_idle:
                self._hold(thief, now)
            return
        batch = Batch(fetches_functions=thief.is_remote)
        state = self._lease_batch(batch, thief, now)
        if batch.tasks:
            thief.enter(state)
            self._send_batch(batch, thief, was_idle, now)
        if self._is_mesh and (queue.homes or queue.fetching) and (queue.idle or queue.idle_remote):
            self._schedule_stealing(queue, now)

    def _lease_batch(self, batch: Batch, thief: Thief, now: float) -> ThiefState:
        """Move tasks from the queue into a batch, up to the seconds of work that the worker has requested.

        Returns:
            The state of the worker once it has them.
        """
        queue, leased, host_filter, is_mesh = thief.queue, thief.leased, self.host_filter, self._is_mesh
        tasks, tasks_max, credit_s = batch.tasks, 1, thief.credit_s
        while queue.count and len(tasks) < tasks_max and batch.size <= BATCH_BYTES_MAX:
            task = self._next_task(thief, now) if is_mesh or host_filter is not None else queue.anywhere.level()[0]
            if task is None:
                break
            spec = task.spec
            peak_s = spec.peak_s
            if peak_s is None:
                peak_s = spec.inherit_times()
            if not tasks and (leased or queue.count > 1):
                tasks_max, credit_s = batch_limits(thief, task)
            alone = spec.alone or task.attempt or (host_filter is not None and host_filter.is_failing(spec, thief.host))
            load_s = 2 * credit_s if peak_s is None else peak_s  # a function that has never run fills a batch
            if leased:
                if alone or not tasks_max:
                    break
                if thief.load_s + load_s > credit_s and not (is_mesh and self.placement.may_prefetch(thief, task, now)):
                    break
            if is_mesh:
                self._note_placement(task, thief, now)
            queue.remove(task)
            task.state, task.thief = LEASED, thief
            leased[task.seq] = task
            thief.load_s += load_s
            batch.add(task, thief.specs, self._references)
            if spec.timeout_s is not None:
                self._tasks.limit_time(task, now)
            if queue.first_s is None and (alone or peak_s is None):
                queue.first_s = now
            if alone:
                return ALONE
        return BUSY

    def _next_task(self, thief: Thief, now: float) -> Task | None:
        """Return the queued task that a worker should run next, where hosts differ."""
        source = self.placement.source(thief, now) if self._is_mesh else thief.queue.anywhere
        if source is None:
            return None
        return source.level()[0] if self.host_filter is None else self._first_allowed(source, thief, now)

    def _send_batch(self, batch: Batch, thief: Thief, was_idle: bool, now: float) -> None:
        if was_idle and thief.is_remote:
            thief.sent_s = now
        self._effects.append(Send(thief.peer, Work(batch.specs, batch.tasks, [], self.submitted)))
        request, useful = thief.queue.request, thief.queue.busy_workers
        if useful > request.peak:
            request.peak = useful

    def _is_spared(self, thief: Thief, now: float) -> bool:
        """Return whether the next task should wait for another host than a worker's; see host_speeds.py."""
        queue, host, speeds = thief.queue, thief.host, self.speeds
        if not (speeds.has_found_slow or speeds.deliveries):
            return False
        if not queue.anywhere.count or host in queue.homes or len(capacity := self.demand.capacity(queue)) < 2:
            return False
        task = queue.anywhere.level()[0]
        if type(task) is Creation or self._excluded(task):
            return False
        if task.spec.result_bytes and speeds.is_behind(host, capacity.get(host, 0), now):
            return True
        slow = speeds.slow_hosts(task.spec, now)
        if host not in slow:
            queue.held_until_s = queue.held_until_s if thief.leased else None
            return False
        slow_workers = [other for one in slow if one in queue.sites for other in queue.sites[one].thieves.values()]
        busy_elsewhere = queue.busy_workers - sum(bool(other.leased) for other in slow_workers)
        if queue.count + busy_elsewhere > queue.request.workers_max - sum(capacity.get(one, 0) for one in slow):
            return False
        if queue.held_until_s is None:
            queue.held_until_s = now + slow[host]
        return now < queue.held_until_s

    def _hold(self, thief: Thief, now: float) -> None:
        """Leave the idle workers of a host without tasks for now, and look for others."""
        queue = thief.queue
        queue.held[thief.host] = sum(other.state is IDLE for other in queue.site(thief.host).thieves.values())
        self.demand.request_now(queue, now)
        self._schedule_stealing(queue, now)

    def _first_allowed(self, source: ReadyTasks, thief: Thief, now: float) -> Task | None:
        """Return the first task of a list that may run on a worker's host."""
        task = source.level()[0]
        if type(source) is Site and source.host in self._excluded(task):
            thief.queue.remove(task)
            thief.queue.add(task, b"", now, front=True)
            self._timers.set(now, self.serve)
            return None
        return next((task for task in source.front() if thief.host not in self._excluded(task)), None)

    def _note_placement(self, task: Task, thief: Thief, now: float) -> None:
        """Record the consequences of sending a queued task to a worker."""
        queue, source = thief.queue, task.queued_in
        if type(source) is not Site:
            queue.last_host = thief.host
        elif source.host == thief.host:
            source.progress_s = now
            queue.homes[source.host] = queue.homes.pop(source.host)
        if task.inputs is not None and self.placement.transfers.started(task, thief.host, now):
            queue.fetching[task] = now

    def serve(self, now: float, only: TaskQueue | None = None) -> None:
        """Send queued tasks to idle workers.

        Called after tasks are sent back, a worker dies, or a run time estimate changes.
        """
        for queue in [queue for queue in self.queues.values() if not queue.is_hidden] if only is None else [only]:
            self._serve(queue, now)

    def _serve(self, queue: TaskQueue, now: float) -> None:
        while queue.anywhere.count and (queue.idle or queue.idle_remote):
            thief = _next_idle(queue)
            self.fill(thief, now)
            if thief.state is IDLE:
                break
        if self.host_filter is not None or queue.request.avoid:
            self._serve_filtered(queue, now)
        if queue.homes:
            self._schedule_stealing(queue, now)
        self.demand.renew(queue, now)

    def _serve_filtered(self, queue: TaskQueue, now: float) -> None:
        """Send tasks to idle workers on hosts that the filter allows, and tell the node which hosts to avoid."""
        avoid: dict[NodeID, bool] = {}
        while queue.anywhere.count and self.host_filter is not None:
            exclusions = (self.host_filter.excluded(task) for task in queue.anywhere.front())
            avoid = dict.fromkeys(next(exclusions), True)
            if avoid:
                for excluded in exclusions:
                    avoid = {host: True for host in excluded if host in avoid}
            idle_thieves, count = chain(queue.idle.values(), queue.idle_remote.values()), queue.count
            thief = next((idler for idler in idle_thieves if idler.host not in avoid), None)
            if thief is not None:
                self.fill(thief, now)
            if queue.count == count and (thief is None or thief.state is not STANDBY):
                break
        request = queue.request
        if request.avoid != sorted(avoid) and (queue.count or self.host_filter is None):
            request.avoid = sorted(avoid)
            if request.workers:
                self.demand.send(queue, request.workers, now)

    # Tasks that wait for a host.

    def _schedule_stealing(self, queue: TaskQueue, now: float, after_s: float = 0.0) -> None:
        if not queue.steal_timer:
            queue.steal_timer = self._timers.set(now + after_s, lambda then: self._let_steal(queue, after_s, then))

    def _let_steal(self, queue: TaskQueue, idle_s: float, now: float) -> None:
        """Give idle workers the tasks of their own hosts, then let them steal, and request workers for the rest."""
        self.placement.workers_idled(queue, idle_s)
        queue.held = {}
        idle = [*queue.idle.values(), *queue.idle_remote.values()]
        for thief in idle:
            if thief.host in queue.homes:
                self.fill(thief, now)
        self._steal_from_other_hosts(queue, idle, now)
        may_prefetch, queue.may_prefetch = queue.may_prefetch, False
        if may_prefetch and queue.busy_workers >= queue.request.workers_max:
            without_next = [thief for thief in queue.thieves.values() if len(thief.leased) == 1]
            for thief in without_next:
                if thief.peer not in queue.blocked:
                    self.fill(thief, now)
        queue.steal_timer = 0
        if queue.homes:
            self.demand.request_hosts(queue, now)
        else:
            queue.request.hosts = {}
        if (queue.idle or queue.idle_remote) and (
            queue.homes or queue.held or self.placement.has_tasks_to_recall(queue)
        ):
            self._schedule_stealing(queue, now, STEAL_INTERVAL_S + STEAL_INTERVAL_PER_INPUT_S * self.placement.examined)

    def _steal_from_other_hosts(self, queue: TaskQueue, idle: list[Thief], now: float) -> None:
        """Give idle workers tasks that were queued for, or sent to, other hosts."""
        declined: dict[NodeID, None] = {}
        self.placement.examined = 0
        delayed = self.placement.delayed_tasks(queue, now) if idle else []
        if queue.count or delayed:
            for thief in idle:
                if thief.state is IDLE and thief.host not in declined and self.placement.examined < STEAL_INPUTS_MAX:
                    self.fill(thief, now)
                    if thief.state is IDLE and not self._recall_for(thief, delayed, now):
                        declined[thief.host] = None

    def _recall_for(self, thief: Thief, delayed: list[Task], now: float) -> bool:
        """Ask another worker to give back a task that this idle one could start sooner. Return whether there is one."""
        task = self.placement.task_to_recall(thief, delayed, now)
        if task is not None and task.thief is not None:
            del thief.queue.fetching[task]
            delayed[:] = [other for other in delayed if other.thief is not task.thief]  # those no longer wait for it
            self._recalled[task] = thief.host
            self._effects.append(Send(task.thief.peer, Work([], [], recall=[task.seq])))
        return task is not None

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        for queue in self.queues.values():
            queue.check()
            assert queue.key not in self.demand.waiting.ranks or (queue.count and not queue.thieves)
            for thief in queue.thieves.values():
                assert all(task.thief is thief and task.state is LEASED for task in thief.leased.values())
                assert thief.state is not ALONE or len(thief.leased) == 1

    @staticmethod
    def describe(shape: Shape) -> str:
        """Return a resource shape as users write it: `CPU 0.5, GPU 1`."""
        plain = outside_group(without_environment(shape))
        marks = [label_text(name) or name for name in plain if is_constraint(name)]
        amounts = [amount_text(name, amount) for name, amount in plain.items() if amount and not is_constraint(name)]
        text = ", ".join((*amounts, *marks)) or "no resources"
        group = group_of(shape)
        return f"{text} in placement group {group.hex()}" if group else text


def _next_idle(queue: TaskQueue) -> Thief:
    """Return the idle worker for a task that can run anywhere: a local one, or else one beside the previous task.

    Consecutive tasks often feed the same consumer, which may not have been submitted yet.
    """
    if queue.idle:
        return next(reversed(queue.idle.values()))
    site = queue.sites.get(queue.last_host)
    return (None if site is None else site.idle_thief()) or next(reversed(queue.idle_remote.values()))


def _update_estimates(function: Spec | Siblings, mean_s: float) -> None:
    peak_s = function.peak_s
    function.peak_s = mean_s if peak_s is None else max(mean_s, peak_s * PEAK_DECAY)
    function.least_s = min(mean_s, max(function.least_s, RUN_MIN_S) * LEAST_GROWTH)

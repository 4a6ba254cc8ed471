"""Implements scheduling_strategy="SPREAD" by distributing tasks over the hosts in round-robin order.

A SPREAD task is assigned a host at the time of queueing. The task goes into a queue that only that host's workers
serve, so placement depends on neither data locality nor worker speed. The assignment is only a preference: tasks are
reassigned if their host has no capacity, or if they wait while other hosts are idle. An actor cannot move once it has
been created. A queued actor is therefore not reassigned as long as its host is still creating actors from that queue.

Dividing the requested workers among the hosts would not spread sequential calls, because the worker of the previous
call always asks first.
"""

from bisect import bisect_right
from collections.abc import Callable
from typing import Any, ClassVar

from zmesh._core.records import Creation, Handles, RoundRobin, Spec, Specs, Task
from zmesh._core.scheduling.labels import amount_of
from zmesh._core.shapes import ShapeKey, shape_key, without_environment
from zmesh._core.tasks.queues import TaskQueue
from zmesh._core.tasks.victim import Victim
from zmesh._core.timers import Timers
from zmesh._wire.constraints import NODE
from zmesh._wire.ids import PeerID
from zmesh._wire.messages.waiting import NoRoom

REASSIGN_AFTER_S = 0.05  # how long to wait before reassigning the tasks of a host that has no capacity
FULL_S = 5.0  # how long a host without capacity is skipped
REBALANCE_INTERVAL_S = 1.0  # tasks that wait longer than this are reassigned if other hosts are idle
ACTOR_WAIT_S = 10.0  # the same for actors, whose host may just be slow to start a worker


class Spreading:
    """The round-robin state of one client.

    Args:
        me: The client's PeerID. It selects the first host, so that clients start on different hosts.
        specs: The client's function specs. A spec is added for each combination of host and function.
        victim: The client's task queues, and the resources of all members.
        push: Called with (task, now, front) to queue a task.
    """

    def __init__(
        self, me: PeerID, timers: Timers, specs: Specs, victim: Victim, push: Callable[[Task, float, bool], None]
    ) -> None:
        self.me = me
        self._timers = timers
        self._specs = specs
        self._victim = victim
        self._push = push
        self._last = ""  # the host chosen most recently, for any function
        self._full: dict[str, float] = {}  # the time until which each host without capacity is skipped
        # For each per-host queue, the seq of its newest task when `_rebalance` last ran. A task with this seq or a
        # lower one has been waiting since then.
        self._seen: dict[ShapeKey, int] = {}
        self._queued_s: dict[ShapeKey, float] = {}  # since when each of those queues has been non-empty
        self._timer = 0

    def place(self, task: Task, now: float) -> None:
        """Assign a host to a task that is about to be queued, unless its current host is still a suitable member."""
        round_robin = task.spec.round_robin
        assert round_robin is not None
        if task.spec.host not in self._hosts(round_robin):
            task.spec = self._next(round_robin, now)
        if task.spec.host and not self._timer:
            self._timer = self._timers.set(now + REBALANCE_INTERVAL_S, self._rebalance)

    def _hosts(self, round_robin: RoundRobin) -> list[str]:
        """Return the hosts that have the resources to run a function, as sorted node constraints."""
        totals = self._victim.totals
        if round_robin.totals is not totals:
            round_robin.totals = totals
            needs = without_environment(round_robin.base.shape)
            fit = [total for total in totals if all(amount_of(name, total) >= needs[name] for name in needs)]
            round_robin.hosts = sorted(name for total in fit for name in total if name.startswith(NODE))
        return round_robin.hosts

    def _next(self, round_robin: RoundRobin, now: float) -> Spec:
        """Return the function spec for the next host, or the base spec if there is only one host or all are full."""
        hosts = self._hosts(round_robin)
        free = [host for host in hosts if self._full.get(host, now) <= now] if self._full else hosts
        if len(hosts) < 2 or not free:
            return round_robin.base
        last = round_robin.last or self._last
        at = bisect_right(free, last) if last else int.from_bytes(self.me[-4:])
        round_robin.last = self._last = free[at % len(free)]
        return self._spec(round_robin, round_robin.last)

    def _spec(self, round_robin: RoundRobin, host: str) -> Spec:
        spec = round_robin.specs.get(host)
        if spec is None:
            spec = round_robin.specs[host] = round_robin.base.placed(self._specs.next_index, host)
            self._specs.add(spec)
        return spec

    def no_room(self, peer: PeerID, message: NoRoom, now: float) -> None:
        """Handle a report that a host has no capacity for its assigned tasks."""
        del peer
        key = shape_key(message.shape)
        self._timers.set(now + REASSIGN_AFTER_S, lambda then: self._leave(key, then))

    def _leave(self, key: ShapeKey, now: float) -> None:
        queue = self._victim.queues.get(key)
        if queue is None or queue.spec is None or not queue.count or queue.thieves:
            return
        self._full[queue.spec.host] = now + FULL_S
        self._timers.set(now + FULL_S, self._forget_full)
        for task in self._victim.take_all(queue):
            assert task.spec.round_robin is not None
            task.spec = self._next(task.spec.round_robin, now)
            self._push(task, now, False)
        self._victim.serve(now)

    def _forget_full(self, now: float) -> None:
        self._full = {host: until for host, until in self._full.items() if until > now}

    def members_changed(self, now: float) -> None:
        """After a membership change, reassign the tasks that have no host or whose host is gone."""
        for queue in list(self._victim.queues.values()):
            spec = queue.spec
            if (
                queue.count
                and spec is not None
                and spec.round_robin is not None
                and spec.host not in self._hosts(spec.round_robin)
            ):
                for task in self._victim.take_all(queue):
                    self._push(task, now, False)

    def _queues(self) -> list[Any]:
        """Return the non-empty queues that are bound to a single host."""
        return [queue for queue in self._victim.queues.values() if queue.count and queue.spec and queue.spec.host]

    def _rebalance(self, now: float) -> None:
        """If any hosts are idle, give them the tasks that have been waiting since this method last ran."""
        self._timer = 0
        seen, self._seen = self._seen, {}
        self._queued_s = {queue.key: self._queued_s.get(queue.key, now) for queue in self._queues()}
        for queue in self._queues():
            self._seen[queue.key] = max(
                level[-1].seq for tasks in queue.lists for level in tasks.levels.values() if level
            )
            since = seen.get(queue.key, 0)
            idle = [
                host for host in self._hosts(queue.spec.round_robin) if self._is_idle(queue.spec.round_robin, host, now)
            ]
            if since and idle:
                self._reassign(queue, idle, since, now)
        if self._seen:
            self._timer = self._timers.set(now + REBALANCE_INTERVAL_S, self._rebalance)

    def _reassign(self, queue: TaskQueue, hosts: list[str], since: int, now: float) -> None:
        moved, keeps_actors = 0, queue.thieves or now < self._queued_s[queue.key] + ACTOR_WAIT_S
        for task in self._victim.take_all(queue):
            if task.seq <= since and not (type(task) is Creation and keeps_actors):
                assert task.spec.round_robin is not None
                task.spec = self._spec(task.spec.round_robin, hosts[moved % len(hosts)])
                moved += 1
            self._push(task, now, False)
        self._victim.serve(now)

    def _is_idle(self, round_robin: RoundRobin, host: str, now: float) -> bool:
        """Return whether a host is not marked as full, and has no queued or running SPREAD tasks from this client.

        Only tasks with the same resource shape as this function are considered.
        """
        spec = round_robin.specs.get(host)
        queue = None if spec is None else self._victim.queues.get(spec.shape_key)
        if self._full.get(host, now) > now:
            return False
        return queue is None or (not queue.count and len(queue.idle) + len(queue.idle_remote) == len(queue.thieves))

    handles: ClassVar[Handles] = {NoRoom: no_room}

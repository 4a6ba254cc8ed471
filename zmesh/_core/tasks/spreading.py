"""Distributes work with scheduling_strategy="SPREAD" over the hosts in round-robin order.

Each such task gets a host when it is queued, and a queue that only that host's workers serve. So neither the place of
its arguments nor the fastest worker decides. The host is a wish: tasks that it has no room for, or that wait there
while other hosts have nothing to do, are dealt again. An actor never moves later, so a host that makes one after the
other keeps them.
"""

from bisect import bisect_right
from collections.abc import Callable
from typing import Any, ClassVar

from zmesh._core.records import Creation, Handles, Spec, Specs, Task, TaskQueue, Turns
from zmesh._core.scheduling.labels import amount_of
from zmesh._core.shapes import ShapeKey, shape_key, without_environment
from zmesh._core.tasks.victim import Victim
from zmesh._core.timers import Timers
from zmesh._wire.constraints import NODE
from zmesh._wire.ids import PeerID
from zmesh._wire.messages.waiting import NoRoom

NO_ROOM_S = 0.05  # so long a host that has no room may still find some, before its tasks go to others
FULL_S = 5.0  # so long it is then passed over
LOOK_S = 1.0  # tasks that wait for longer than this are dealt anew if other hosts have nothing to do


class Spreading:
    """The turns of one client.

    Args:
        me: its PeerID; those of several clients begin with different hosts.
        specs: of the client; one for each host and function is added.
        victim: of the client, with its queues and the resources of all members.
        push: queues a task: (task, now, front).
    """

    def __init__(
        self, me: PeerID, timers: Timers, specs: Specs, victim: Victim, push: Callable[[Task, float, bool], None]
    ) -> None:
        self.me = me
        self._timers = timers
        self._specs = specs
        self._victim = victim
        self._push = push
        self._last = ""  # the host that had the last turn of all
        self._full: dict[str, float] = {}  # {host without room: until when it is passed over}
        self._seen: dict[ShapeKey, int] = {}  # {queue of one host: seq of the youngest task at the last look}
        self._timer = 0

    def place(self, task: Task, now: float) -> None:
        """A task is about to be queued: give it a host, unless it has one that lives."""
        turns = task.spec.turns
        assert turns is not None
        if task.spec.host not in self._hosts(turns):
            task.spec = self._next(turns, now)
        if task.spec.host and not self._timer:
            self._timer = self._timers.set(now + LOOK_S, self._look)

    def _hosts(self, turns: Turns) -> list[str]:
        """Return the members that could run a function, as constraints, sorted."""
        totals = self._victim.totals
        if turns.totals is not totals:
            turns.totals = totals
            needs = without_environment(turns.base.shape)
            fit = [total for total in totals if all(amount_of(name, total) >= needs[name] for name in needs)]
            turns.hosts = sorted(name for total in fit for name in total if name.startswith(NODE))
        return turns.hosts

    def _next(self, turns: Turns, now: float) -> Spec:
        """Return the spec for the next host; that for any host if there is no choice, or no room."""
        hosts = self._hosts(turns)
        free = [host for host in hosts if self._full.get(host, now) <= now] if self._full else hosts
        if len(hosts) < 2 or not free:
            return turns.base
        last = turns.last or self._last
        at = bisect_right(free, last) if last else int.from_bytes(self.me[-4:])
        turns.last = self._last = free[at % len(free)]
        return self._spec(turns, turns.last)

    def _spec(self, turns: Turns, host: str) -> Spec:
        spec = turns.specs.get(host)
        if spec is None:
            spec = turns.specs[host] = turns.base.placed(self._specs.made, host)
            self._specs.add(spec)
        return spec

    def no_room(self, peer: PeerID, message: NoRoom, now: float) -> None:
        """A host has none now for what is queued for it."""
        del peer
        key = shape_key(message.shape)
        self._timers.set(now + NO_ROOM_S, lambda then: self._leave(key, then))

    def _leave(self, key: ShapeKey, now: float) -> None:
        queue = self._victim.queues.get(key)
        if queue is None or queue.spec is None or not queue.count or queue.thieves:
            return
        self._full[queue.spec.host] = now + FULL_S
        self._timers.set(now + FULL_S, self._forget_full)
        for task in self._victim.take_all(queue):
            assert task.spec.turns is not None
            task.spec = self._next(task.spec.turns, now)
            self._push(task, now, False)
        self._victim.serve(now)

    def _forget_full(self, now: float) -> None:
        self._full = {host: until for host, until in self._full.items() if until > now}

    def members_changed(self, now: float) -> None:
        """Members came or went: tasks for a host that is gone, or for any host, go to the next one."""
        for queue in list(self._victim.queues.values()):
            spec = queue.spec
            if queue.count and spec is not None and spec.turns is not None and spec.host not in self._hosts(spec.turns):
                for task in self._victim.take_all(queue):
                    self._push(task, now, False)

    def _queues(self) -> list[Any]:
        """Return those queues of single hosts that hold tasks."""
        return [queue for queue in self._victim.queues.values() if queue.count and queue.spec and queue.spec.host]

    def _look(self, now: float) -> None:
        """Give tasks that have waited since the last look to hosts that have nothing to do, if there are any."""
        self._timer = 0
        seen, self._seen = self._seen, {}
        for queue in self._queues():
            self._seen[queue.key] = max(level[-1].seq for level in queue.levels.values() if level)
            since = seen.get(queue.key, 0)
            idle = [host for host in self._hosts(queue.spec.turns) if self._idles(queue.spec.turns, host, now)]
            if since and idle:
                self._deal(queue, idle, since, now)
        if self._seen:
            self._timer = self._timers.set(now + LOOK_S, self._look)

    def _deal(self, queue: TaskQueue, hosts: list[str], since: int, now: float) -> None:
        dealt = 0
        for task in self._victim.take_all(queue):
            if task.seq <= since and not (type(task) is Creation and queue.thieves):
                assert task.spec.turns is not None
                task.spec = self._spec(task.spec.turns, hosts[dealt % len(hosts)])
                dealt += 1
            self._push(task, now, False)
        self._victim.serve(now)

    def _idles(self, turns: Turns, host: str, now: float) -> bool:
        """Whether a host has room, as far as is known, and nothing to do of what this client would have spread."""
        spec = turns.specs.get(host)
        queue = None if spec is None else self._victim.queues.get(spec.shape_key)
        if self._full.get(host, now) > now:
            return False
        return queue is None or (not queue.count and len(queue.idle) + len(queue.far) == len(queue.thieves))

    handles: ClassVar[Handles] = {NoRoom: no_room}

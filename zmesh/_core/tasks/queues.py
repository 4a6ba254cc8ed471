"""The records of an owner's runnable tasks: one queue for each resource shape, and the workers that serve it."""

from bisect import insort
from collections import deque
from collections.abc import Iterator
from enum import Enum, auto
from itertools import islice
from math import inf
from weakref import ref

from zmesh._core.records import QUEUED, WAITING, Spec, Task
from zmesh._core.shapes import ShapeKey
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID
from zmesh._wire.messages import STORED, HostFailure, Shape

OVERTAKE_WINDOW = 256  # tasks are inserted only this near the front of a queue, because that takes linear time
LOOK_AHEAD_MAX = 16  # how many tasks or hosts one search examines


class ReadyTasks:
    """Runnable tasks, in order of priority. Those of a `Site` wait for its host; the others can run anywhere.

    A task belongs to the list that its `queued_in` names. One that has left stays in its level until it reaches the
    front, so that leaving takes constant time.
    """

    __slots__ = ("count", "levels", "order")

    def __init__(self) -> None:
        self.levels: dict[int, deque[Task]] = {}  # by priority
        self.order: list[int] = []  # the priorities, highest first
        self.count = 0

    def new_level(self, priority: int) -> deque[Task]:
        """Create and return the list for the tasks of a priority."""
        if not self.count:
            self.levels, self.order = {}, []
        level = self.levels[priority] = deque()
        insort(self.order, priority, key=lambda priority: -priority)
        return level

    def level(self) -> deque[Task]:
        """Return the tasks of the highest priority, starting with one that is still queued. There must be one."""
        while self.order:
            level = self.levels[self.order[0]]
            while level and level[0].queued_in is not self:
                level.popleft()
            if level:
                return level
            del self.levels[self.order.pop(0)]
        raise AssertionError("the count promises a task that no level holds")

    def front(self) -> Iterator[Task]:
        """Yield the first few tasks of the highest priority."""
        return islice((task for task in self.level() if task.queued_in is self), LOOK_AHEAD_MAX)

    def __iter__(self) -> Iterator[Task]:
        seen: dict[Task, None] = {}  # a task that has left and returned may stand in its level twice
        for priority in self.order:
            for task in self.levels[priority]:
                if task.queued_in is self and task not in seen:
                    seen[task] = None
                    yield task


class Site(ReadyTasks):
    """One host's part of a task queue: its workers, and the tasks that wait for them because their data is there."""

    __slots__ = ("host", "progress_s", "thieves")

    def __init__(self, host: NodeID) -> None:
        super().__init__()
        self.host = host
        self.thieves: dict[PeerID, Thief] = {}
        self.progress_s = 0.0  # when a worker of the host last took one of these tasks, or the first was queued

    def idle_thief(self) -> "Thief | None":
        """Return an idle worker of this host."""
        for thief in self.thieves.values():
            if thief.state is IDLE:
                return thief
        return None


class ThiefState(Enum):
    """The state of a worker, as the owner of its tasks sees it. Only IDLE and BUSY workers get tasks.

    BUSY  <--> IDLE <--> STANDBY        any state --> CLOSING
    BUSY  <--> ALONE
    BUSY, ALONE --tasks given back--> PAUSED --next Done--> BUSY
    """

    IDLE = auto()
    BUSY = auto()  # it has tasks, or is about to get some
    ALONE = auto()  # it has a task that must not be batched with others
    PAUSED = auto()  # it has returned unstarted tasks, because its running task is slow or blocked
    STANDBY = auto()  # it is idle, but the running tasks already fill its host
    CLOSING = auto()  # it has withdrawn its request for work, or has died


IDLE, BUSY, ALONE, PAUSED, STANDBY, CLOSING = ThiefState


class Thief:
    """A client's record of a worker that runs the client's tasks. All those tasks have the same resource shape."""

    __slots__ = (
        "credit_s",
        "epoch",
        "failures",
        "host",
        "is_remote",
        "leased",
        "load_s",
        "peer",
        "queue",
        "round_trip_s",
        "sent_s",
        "specs",
        "state",
    )

    def __init__(
        self, peer: PeerID, epoch: int, queue: "TaskQueue", credit_s: float, *, is_remote: bool = False
    ) -> None:
        self.peer = peer
        self.host = peer[:NODE_ID_BYTES]
        self.is_remote = is_remote  # whether the worker is on another host
        self.epoch = epoch
        self.queue = queue
        self.credit_s = credit_s
        self.state = BUSY
        self.leased: dict[int, Task] = {}  # unanswered tasks sent to the worker, by seq, in the order sent
        # HostFailure messages by task seq. The worker sends such a message just before the task's error.
        self.failures: dict[int, HostFailure] = {}
        self.load_s = 0.0  # the estimated total run time of the tasks in `leased`
        # The shortest network round trip measured so far. It is measured only for remote workers.
        self.round_trip_s: float | None = None
        # The start time of a round trip measurement. Set when tasks are sent to an idle worker, and cleared when the
        # first result arrives.
        self.sent_s: float | None = None
        self.specs: dict[int, ref[Spec]] = {}  # the function specs sent to this worker, by index

    def enter(self, state: ThiefState) -> None:
        """Change the state, and the queue's tables of idle workers with it. CLOSING is final."""
        before, queue = self.state, self.queue
        if before is state or before is CLOSING:
            return
        self.state = state
        if before is IDLE:
            del (queue.idle_remote if self.is_remote else queue.idle)[self.peer]
        elif before is STANDBY:
            del queue.standby[self.peer]
        if state is IDLE:
            (queue.idle_remote if self.is_remote else queue.idle)[self.peer] = self
        elif state is STANDBY:
            queue.standby[self.peer] = self


class Request:
    """What a queue has asked of its node; see worker_demand.py."""

    __slots__ = (
        "avoid",
        "capacity",
        "depth",
        "head",
        "head_s",
        "hosts",
        "peak",
        "priority",
        "report_timer",
        "review_timer",
        "sent_s",
        "tasks",
        "totals",
        "workers",
        "workers_max",
    )

    def __init__(self) -> None:
        self.workers = self.tasks = self.depth = self.priority = 0  # as in the last Demand
        self.sent_s = -inf
        self.avoid: list[NodeID] = []  # the hosts that are excluded for all tasks at the front of the queue
        self.hosts: dict[NodeID, int] = {}  # how many workers are wanted on hosts that have too few for their tasks
        self.capacity: dict[NodeID, int] = {}  # how many workers of this shape each host can run at once
        self.workers_max = 1 << 30  # the same for the whole mesh; unlimited until known
        self.totals: list[Shape] | None = None  # the member resources from which those two were computed
        self.peak = 0  # the largest number of workers needed at once since `review_timer` was set
        self.review_timer = self.report_timer = 0
        self.head = 0  # seq of the task that was first in line when `report_timer` last fired; 0 if none
        self.head_s = 0.0  # when that task was first seen at the front of the queue


class TaskQueue:
    """The runnable tasks of one resource shape, and the workers assigned to them."""

    __slots__ = (
        "anywhere",
        "blocked",
        "count",
        "count_max",
        "crowded_until",
        "fetching",
        "first_s",
        "gathering",
        "held",
        "held_until_s",
        "homes",
        "idle",
        "idle_remote",
        "is_hidden",
        "is_infeasible",
        "key",
        "last_host",
        "may_prefetch",
        "request",
        "shape",
        "sites",
        "spec",
        "standby",
        "standby_timer",
        "steal_timer",
        "streak",
        "thieves",
    )

    def __init__(self, key: ShapeKey, shape: Shape) -> None:
        self.key = key
        self.shape = shape
        self.request = Request()
        self.is_hidden = False  # the queue is not reported to the node yet; see waiting_shapes.py
        self.is_infeasible = False  # the node has replied that no node can provide these resources
        # The function spec of the most recently queued task. Requests for workers are made on behalf of its job.
        self.spec: Spec | None = None

        self.count = 0  # the number of QUEUED tasks
        self.count_max = 0  # the most queued and running tasks since the queue was last empty; kept only on a mesh
        self.anywhere = ReadyTasks()
        self.sites: dict[NodeID, Site] = {}  # the hosts that have workers or tasks
        self.homes: dict[NodeID, Site] = {}  # the hosts that have tasks, in order of `progress_s`
        # The LEASED tasks that may not have started because of their remote inputs, and when each was sent.
        self.fetching: dict[Task, float] = {}
        self.last_host: NodeID = b""  # the host that last got a task of `anywhere`
        self.held: dict[NodeID, int] = {}  # the number of idle workers on each host that is being spared
        self.held_until_s: float | None = None  # when slow hosts get tasks, unless another takes one before
        self.steal_timer = 0
        self.may_prefetch = False  # whether that timer should offer the new tasks to busy workers

        self.thieves: dict[PeerID, Thief] = {}
        self.idle: dict[PeerID, Thief] = {}  # idle local workers; the most recently idle is used first
        self.idle_remote: dict[PeerID, Thief] = {}  # idle remote workers, served after the local ones
        self.standby: dict[PeerID, Thief] = {}
        self.standby_timer = 0
        # Until this time, a host may still have extra workers that were started while tasks were blocked.
        self.crowded_until = -inf
        # Workers whose task is waiting for other tasks. Nodes do not count these workers against the requested number
        # of workers.
        self.blocked: dict[PeerID, bool] = {}

        # The number of results received since the queue was last inactive; a large count allows larger batches. It is
        # reset when the queue is empty and all workers are idle, and also when a worker returns unstarted tasks.
        self.streak = 0
        self.gathering = False  # whether a timer is set to send the queued tasks as one batch
        # When the first unbatched task was sent; used to estimate the run time until the first result arrives.
        self.first_s: float | None = None

    @property
    def busy_workers(self) -> int:
        """The number of workers that are using their resources."""
        return len(self.thieves) - len(self.idle) - len(self.idle_remote) - len(self.standby) - len(self.blocked)

    @property
    def lists(self) -> list[ReadyTasks]:
        """The lists that have tasks."""
        return [self.anywhere, *self.homes.values()] if self.anywhere.count else [*self.homes.values()]

    def __iter__(self) -> Iterator[Task]:
        return (task for tasks in self.lists for task in tasks)

    def head(self) -> Task:
        """Return the task that is first in line, among a bounded number of hosts. There must be one."""
        if not self.homes:
            return self.anywhere.level()[0]
        heads = [site.level()[0] for site in islice(self.homes.values(), LOOK_AHEAD_MAX)]
        return min([self.anywhere.level()[0], *heads] if self.anywhere.count else heads, key=rank)

    def site(self, host: NodeID) -> Site:
        """Return a host's part of the queue, creating it if necessary."""
        site = self.sites.get(host)
        if site is None:
            site = self.sites[host] = Site(host)
        return site

    def add(self, task: Task, host: NodeID, now: float, front: bool = False) -> None:
        """Queue a task for a host, or for any host if `host` is empty."""
        tasks = self.anywhere
        if host:
            tasks = site = self.site(host)
            if host not in self.homes:
                self.homes[host], site.progress_s = site, now
        level = tasks.levels.get(task.spec.priority)
        if level is None:
            level = tasks.new_level(task.spec.priority)
        if front:
            level.appendleft(task)
        elif task.state is WAITING and level:
            level.insert(_position_after_waiting(task, level), task)
        else:
            level.append(task)
        task.state = QUEUED
        task.queued_in = tasks
        tasks.count += 1
        self.count += 1

    def remove(self, task: Task) -> None:
        """Take a task out of the queue. The caller sets its state."""
        tasks, task.queued_in = task.queued_in, None
        assert tasks is not None
        tasks.count -= 1
        self.count -= 1
        if not tasks.count:
            for level in tasks.levels.values():
                level.clear()
            if type(tasks) is Site:
                del self.homes[tasks.host]
                self._discard_site(tasks)
        elif (level := tasks.levels[task.spec.priority])[0] is task:
            level.popleft()

    def add_thief(self, thief: Thief) -> None:
        """Assign a worker to this queue."""
        self.thieves[thief.peer] = self.site(thief.host).thieves[thief.peer] = thief

    def remove_thief(self, thief: Thief) -> None:
        """Unassign a worker, unless a later attachment of the same process has replaced it."""
        if self.thieves.get(thief.peer) is thief:
            site = self.sites[thief.host]
            del self.thieves[thief.peer], site.thieves[thief.peer]
            self._discard_site(site)

    def _discard_site(self, site: Site) -> None:
        if not (site.count or site.thieves):
            del self.sites[site.host]

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        assert all(len([*tasks]) == tasks.count for tasks in (self.anywhere, *self.sites.values()))
        assert sum(tasks.count for tasks in self.lists) == self.count
        assert all(task.state is QUEUED for task in self)
        assert self.homes == {host: site for host, site in self.sites.items() if site.count}
        assert self.thieves == {peer: thief for site in self.sites.values() for peer, thief in site.thieves.items()}
        for state, table in ((IDLE, self.idle | self.idle_remote), (STANDBY, self.standby)):
            assert table == {peer: thief for peer, thief in self.thieves.items() if thief.state is state}
            assert not any(thief.leased for thief in table.values())
        assert all(self.thieves[peer].leased for peer in self.blocked)
        assert all(isinstance(task.thief, Thief) for task in self.fetching)


def rank(task: Task) -> tuple[int, int]:
    """Return the sort key that puts the most urgent task first."""
    return -task.spec.priority, task.seq


def _position_after_waiting(task: Task, level: deque[Task]) -> int:
    """Return where to queue a task whose inputs have become ready: before later tasks, if one of the inputs is large.

    Otherwise a loop over `reduce(load(item))` would load all items into the store before it reduces the first.
    """
    if task.inputs is not None and any(dep.status == STORED for dep in task.inputs.deps):
        for position, queued in enumerate(islice(level, OVERTAKE_WINDOW)):
            if queued.seq > task.seq:
                return position
    return len(level)

"""The records that a client's state machines share: specs, entries, tasks and thieves. Plain data without logic.

A million queued tasks must fit in 700 MB, so a task with one result *is* that result's entry, and everything rare
(dependencies, outputs, sharing) hangs on one slot that is None in the common case.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import field
from enum import IntEnum, StrEnum
from math import inf
from typing import Any
from weakref import WeakValueDictionary, ref

from zmesh._base.dataclass import dataclass
from zmesh._core.shapes import (
    ShapeKey,
    shape_key,
)
from zmesh._wire.constraints import SPREAD
from zmesh._wire.ids import ACTOR_INDEX, NodeID, ObjectID, PeerID
from zmesh._wire.messages import INLINE, PENDING, HostFailure, Location, Shape

# A component's message handlers: {message type: function of (component, sender, message, now)}
Handles = dict[type[Any], Callable[[Any, PeerID, Any, float], None]]

TaskID = tuple[PeerID, int]  # (owner, seq)
ExitStatus = tuple[int | None, str | None, str]  # of a process: (exit code, signal name, description)


class TaskState(IntEnum):
    """The state of a task at its owner; see _core/tasks/lifecycle.py."""

    WAITING = 0  # for its dependencies
    QUEUED = 1
    LEASED = 2  # sent to a worker or an actor
    RESOLVED = 3


# The per-task path uses these aliases, because looking up a member on its class is slow.
WAITING, QUEUED, LEASED, RESOLVED = TaskState


BUNDLE_TASKS_MAX = 1000  # concurrent tasks in one placement group bundle


@dataclass(slots=True)
class Siblings:
    """What the specs of one function with different options share: the latest run times of any of them."""

    name: str  # the name of the first spec
    peak_s: float | None = None
    least_s: float = inf


class Spec:
    """One function with one set of options, as a client calls it; sent to each thief once.

    `peak_s` is the decayed maximum of its run time in seconds, None before the first result. `defined` has the
    functions and classes of the script that travel with the function, by name.
    """

    __slots__ = (
        "__weakref__",
        "alone",
        "base",
        "blob",
        "defined",
        "digest",
        "fallbacks",
        "held",
        "host",
        "index",
        "job",
        "least_s",
        "made_at",
        "max_retries",
        "modules",
        "name",
        "num_returns",
        "oom_retries",
        "options",
        "peak_s",
        "plain",
        "priority",
        "round_robin",
        "shape",
        "shape_key",
        "siblings",
        "stores",
        "timeout_s",
    )

    def __init__(
        self,
        index: int,
        job: PeerID,
        name: str,
        shape: Shape,
        *,
        num_returns: int = 1,
        options: dict[str, Any] | None = None,
        digest: bytes = b"",
        blob: bytes = b"",
        max_retries: int = 3,
        oom_retries: int = 1,
        timeout_s: float | None = None,
        priority: int = 0,
        held: tuple[Any, ...] = (),
        fallbacks: Sequence[Shape] = (),
        made_at: str = "",
    ) -> None:
        self.index = index
        self.job = job
        self.name = name
        self.num_returns = num_returns
        self.options = options or {}
        self.digest = digest
        self.blob = blob
        self.shape = shape
        self.shape_key = shape_key(shape)
        self.max_retries = max_retries
        self.oom_retries = oom_retries
        self.timeout_s = timeout_s
        self.priority = priority
        self.alone = max_retries == 0 or timeout_s is not None
        self.peak_s: float | None = None
        self.least_s = inf  # the decayed minimum of what workers report, which is not inflated by a busy host
        self.siblings: Siblings | None = None
        self.base: Spec | None = None  # the spec of which this one is a renamed copy
        self.fallbacks = list(fallbacks)  # shapes to try in order if no node can provide this one
        self.made_at = made_at  # file:line of its first call
        self.stores = False  # it has returned a large result, so its call sites are worth recording
        self.held = held  # entries of the refs that the function captured; each call holds them like arguments
        self.defined: dict[str, Any] = {}
        self.modules: list[str] = []  # the slow-to-import modules that the function refers to
        self.round_robin = RoundRobin(self) if SPREAD in shape else None
        self.plain = num_returns == 1 and self.round_robin is None  # a call without inputs only needs to be queued
        self.host = ""  # the node constraint, if SPREAD has bound this spec to a host

    @property
    def function_name(self) -> str:
        """A name that is the same for all calls of the function, even if each has a `name` of its own."""
        return self.name if self.siblings is None else self.siblings.name

    def inherit_times(self) -> float | None:
        """Assume the run times of its siblings until it has its own. Return `peak_s`."""
        if self.siblings is not None:
            self.peak_s, self.least_s = self.siblings.peak_s, self.siblings.least_s
        return self.peak_s

    def renamed(self, index: int, name: str, made_at: str) -> "Spec":
        """Return a copy of this spec with a new index and name."""
        spec = self._copy(index)
        spec.base, spec.name, spec.made_at, spec.fallbacks = self, name, made_at, list(self.fallbacks)
        spec.round_robin = self.round_robin and RoundRobin(spec)
        spec.inherit_times()
        return spec

    def placed(self, index: int, host: str) -> "Spec":
        """Return a copy of this spec with a new index, bound to the node constraint `host`."""
        spec = self._copy(index)
        spec.host = host
        spec.shape = self.shape | {host: 1}
        spec.shape_key = shape_key(spec.shape)
        return spec

    def _copy(self, index: int) -> "Spec":
        spec = Spec.__new__(Spec)
        for name in Spec.__slots__:
            if name != "__weakref__":
                setattr(spec, name, getattr(self, name))
        spec.index = index
        return spec


class RoundRobin:
    """The round-robin state of a function with SPREAD scheduling. `base` is its spec without a host."""

    __slots__ = ("base", "hosts", "last", "specs", "totals")

    def __init__(self, base: Spec) -> None:
        self.base = base
        self.last = ""  # the constraint of the host that had the last call
        self.hosts: list[str] = []  # the sorted node constraints of the hosts that can run it
        self.totals: list[Shape] | None = None  # the member resources from which `hosts` was computed
        self.specs: dict[str, Spec] = {}  # {node constraint: the spec bound to that host}

    def invalidate(self) -> None:
        """Invalidate the cached hosts and specs after the function's shape has changed."""
        self.totals = None
        self.specs.clear()


class Specs(WeakValueDictionary[int, Spec]):
    """The functions of a client that it may still call, or that a task has: {index: spec}."""

    def __init__(self) -> None:
        super().__init__()
        self.next_index = 0

    def add(self, spec: Spec) -> None:
        """Register a spec that was created with the next index."""
        self[self.next_index] = spec
        self.next_index += 1


class Copy:
    """A local copy of a remote object. `source` is remote; `value` is the local location or the error."""

    __slots__ = ("oid", "source", "status", "users", "value", "waiters")

    def __init__(self, oid: ObjectID, source: Location) -> None:
        self.oid = oid
        self.source = source
        self.status = PENDING
        self.value: Any = None
        self.users = 0  # tasks, entries and views
        self.waiters: list[Callable[[Copy], None]] = []


class Share:
    """The optional state of an entry that involves other processes, array views or copies."""

    __slots__ = ("clean", "copy", "holds", "inside", "made_at", "oid", "pins", "promoted", "readers", "sent")

    def __init__(self, oid: ObjectID | None = None) -> None:
        self.oid = oid  # set only if borrowed; an owned entry is identified by its seq and index
        self.promoted = oid is not None  # whether it is registered with its home node
        self.holds = 0  # this process's reference count at the home node
        self.pins = 0  # live views in this process
        self.readers: dict[PeerID, bool] = {}  # {thief: True} that kept the object after its task
        self.inside: list[Entry] = []  # entries of refs inside the value, held until this one is freed
        self.copy: Copy | None = None  # the local copy, if the data is remote
        self.clean = True  # no reader ever died: its segment may be written again
        self.made_at = ""  # file:line of the call that made it, if it is large
        self.sent = False  # a Fetch for it is under way


class Entry:
    """One object this process holds a reference to: its own or a borrowed one."""

    __slots__ = ("__weakref__", "index", "refs", "seq", "share", "status", "value", "waiter")

    def __init__(self, seq: int, index: int = 0, status: int = PENDING, value: Any = None, refs: int = 1) -> None:
        self.seq = seq
        self.index = index
        self.status = status
        self.value = value
        self.refs = refs  # ObjectRefs in this process, tasks that need it, values that contain it
        self.waiter: Any = None  # set while something waits for it; WAITED if something used to
        self.share: Share | None = None

    def need_share(self) -> Share:
        """Return the entry's share, creating it if necessary."""
        if self.share is None:
            self.share = Share()
        return self.share


class _Waited:
    """Marks an entry whose waiter has stopped waiting, for example because another result came first."""

    satisfied = sleeping = False

    def resolved(self, entry: Entry) -> None:
        """Do nothing, since there is no waiter to wake."""


WAITED = _Waited()


@dataclass(slots=True)
class Inputs:
    """What a task needs besides its inline arguments."""

    deps: list[Entry] = field(default_factory=list)  # top-level refs, in the order of their placeholders
    held: list[Entry] = field(default_factory=list)  # nested refs, and the entry of large arguments
    missing: int = 0  # deps that are still PENDING
    starved: int = 0  # how often a worker has failed to fetch them
    refs: Sequence[Any] = ()  # ObjectRefs that keep these entries alive until the task is submitted and counts them


class Task(Entry):
    """A call this process submitted and owns, which is also the entry of its only result (num_returns=1)."""

    __slots__ = (
        "args",
        "attempt",
        "cancelled",
        "depth",
        "inputs",
        "outputs",
        "parent",
        "spec",
        "state",
        "thief",
        "timer",
    )

    def __init__(self, seq: int, spec: Spec, args: Any, depth: int) -> None:
        self.seq = seq
        self.index = 0
        self.status = PENDING
        self.value = None
        self.refs = 1
        self.waiter = None
        self.share = None
        self.spec = spec
        self.args = args  # PackedArguments; None once the task is resolved
        self.depth = depth
        self.attempt = 0
        self.state = QUEUED
        self.cancelled = False
        self.thief: Thief | Actor | None = None  # the worker or actor that has it while it is LEASED
        self.inputs: Inputs | None = None
        self.outputs: list[Entry] | None = None  # set unless num_returns is 1; grows while a stream runs
        self.parent: TaskID | None = None  # the task that submitted it, in a worker
        self.timer = 0  # the timer for timeout=, or 0


class Handle(Entry):
    """The entry of an owned actor, whose references are its handles. Its ObjectID is the ActorID."""

    __slots__ = ("actor",)

    def __init__(self, actor: "Actor") -> None:
        super().__init__(actor.creation.seq, ACTOR_INDEX, INLINE, b"")  # type: ignore[union-attr]  # it is our own
        self.actor = actor


class Creation(Task):
    """The streaming task that runs an owned actor. It is leased while the actor lives; its one item means ready."""

    __slots__ = ("actor",)

    actor: "Actor"


class MethodCall(Task):
    """A call of an actor's method."""

    __slots__ = ("actor",)

    actor: "Actor"


class Actor:
    """A caller's record of an actor."""

    __slots__ = (
        "burst",
        "burst_s",
        "called",
        "creation",
        "failure",
        "gathering",
        "handle",
        "homeless",
        "how",
        "is_deferring",
        "kept",
        "last",
        "missed",
        "name",
        "oid",
        "open",
        "ordered",
        "own",
        "paused",
        "peer",
        "queue",
        "retiring",
        "sent",
        "shared",
        "specs",
        "timer",
        "version",
    )

    def __init__(self, oid: ObjectID, name: str, *, ordered: bool, creation: Creation | None = None) -> None:
        self.oid = oid
        self.name = name  # the class name
        self.called = ""  # the name given by the user; known only to the owner
        self.ordered = ordered  # it runs one call at a time, so those of one caller start in order
        self.creation = creation  # set only in the owner
        self.own: Handle | None = None  # the entry that counts its handles; set only in the owner
        self.version = 0 if creation is not None else -1  # see messages.ActorState
        self.peer: PeerID = b""  # its worker; empty unless it is known to be alive
        self.paused = False  # `peer` takes no more calls, because the actor is about to move
        self.homeless: Any = None  # while a detached actor has no known home: the error to use if none is found
        self.missed = False  # the local node has declared its worker's node dead, though its home may not have
        self.failure: Any = None  # (status, value) that every call gets, once it is dead
        self.queue: deque[MethodCall] = deque()  # to be sent, in order; resolved ones are skipped
        self.sent: dict[int, MethodCall] = {}  # {seq: call} sent to `peer` and not answered, in order
        self.specs: dict[int, ref[Spec]] = {}  # the specs sent to `peer`, by index
        self.how = ""  # how its most recent dead worker died, for error messages
        self.last = 0  # seq of this process's last call that started in that worker; 0 if unknown
        self.burst = 0.0  # level of the leaky bucket of recent calls, as of burst_s
        self.burst_s = 0.0
        self.gathering = False  # a timer is about to send what is queued
        self.is_deferring = False  # calls are being deferred, to be sent in one message
        self.open = 0  # calls without a result
        self.handle: Entry | None = None  # held while there are open calls
        self.shared = False  # state changes are reported to the home node
        self.retiring = False  # no handle is left
        self.kept: Handle | None = None  # an extra handle, held until the actor dies
        self.timer = 0  # kills the actor if it does not retire in time


class Thief:
    """A worker attached to this client, for one shape."""

    __slots__ = (
        "accepts_renamed",
        "alone",
        "closing",
        "credit_s",
        "epoch",
        "failures",
        "is_remote",
        "leased",
        "load_s",
        "paused",
        "peer",
        "queue",
        "round_trip_s",
        "sent_s",
        "specs",
    )

    def __init__(
        self, peer: PeerID, epoch: int, queue: "TaskQueue", credit_s: float, *, is_remote: bool = False
    ) -> None:
        self.peer = peer
        self.is_remote = is_remote  # on another host
        self.accepts_renamed = False  # see messages.Steal
        self.epoch = epoch
        self.queue = queue
        self.credit_s = credit_s
        self.leased: dict[int, Task] = {}  # {seq: task} sent and not answered, in the order sent
        self.failures: dict[int, HostFailure] = {}  # {seq: the HostFailure sent ahead of that task's error}
        self.load_s = 0.0  # expected seconds of work leased
        self.round_trip_s: float | None = None  # the shortest measured; only for remote workers
        self.sent_s: float | None = None  # when it was sent work while idle, until its first result
        self.alone = False  # its current task must not be batched with others
        self.paused = False  # gave work back: it gets nothing before its next Done
        self.closing = False  # withdrew its steal, or died
        self.specs: dict[int, ref[Spec]] = {}  # the specs sent to this worker, by index

    @property
    def idle_thieves(self) -> "dict[PeerID, Thief]":
        """The queue's table of idle workers, local or remote, in which this one belongs when idle."""
        return self.queue.idle_remote if self.is_remote else self.queue.idle


class TaskQueue:
    """Tasks of one shape that may start now, by priority, and the thieves attached for them."""

    __slots__ = (
        "avoid",
        "blocked",
        "count",
        "first_s",
        "gathering",
        "head",
        "head_s",
        "idle",
        "idle_remote",
        "is_bursty",
        "is_hidden",
        "is_infeasible",
        "is_nested",
        "key",
        "last_batch",
        "levels",
        "order",
        "peak",
        "released_s",
        "reported_depth",
        "reported_priority",
        "reported_tasks",
        "reported_workers",
        "shape",
        "spec",
        "streak",
        "thieves",
        "timer",
        "work_timer",
        "workers_max",
        "workers_max_totals",
    )

    def __init__(self, key: ShapeKey, shape: Shape) -> None:
        self.key = key
        self.shape = shape
        self.levels: dict[int, deque[Task]] = {}  # {priority: tasks}; cancelled ones stay until they come up
        self.order: list[int] = []  # priorities, highest first
        self.count = 0  # tasks in state QUEUED in all levels
        self.thieves: dict[PeerID, Thief] = {}
        self.idle: dict[PeerID, Thief] = {}  # idle local workers, served last in, first out
        self.idle_remote: dict[PeerID, Thief] = {}  # idle remote workers, served after the local ones
        self.blocked: dict[PeerID, bool] = {}  # {thief whose task waits for others: True}; nodes do not count these
        self.workers_max = 1 << 30  # how many workers of this shape can run at once; unlimited until known
        self.workers_max_totals: list[Shape] | None = None  # the member resources from which `workers_max` was computed
        self.streak = 0  # results since it was last empty with all thieves idle, or since tasks were given back
        self.gathering = False  # a timer is about to send what is queued
        self.last_batch: PeerID = b""  # the thief that was last sent several tasks at once
        self.reported_workers = 0  # the number of workers requested in the last Demand
        self.is_hidden = False  # the node is not told of it yet; see waiting_shapes.py
        self.is_infeasible = False  # the node has refused its demand
        self.is_nested = False  # its tasks were submitted by tasks, so other tasks may compete for its workers
        self.released_s = -inf  # when its demand was last lowered without the usual delay
        self.is_bursty = False  # it needed its workers again right after that
        self.avoid: list[NodeID] = []  # hosts that may run none of the next tasks, as of the last Demand
        self.reported_depth = 0
        self.reported_priority = 0
        self.peak = 0  # the most workers that were useful since `timer` was set
        self.timer = 0  # set while `reported_workers` may be too high
        self.reported_tasks = 0  # the number of queued tasks in the last Demand
        self.work_timer = 0  # the timer for the next report of the queue's length
        self.head = 0  # seq of the task that was first in line when the work timer last fired; 0 if none
        self.head_s = 0.0  # since when `head` has been first
        self.first_s: float | None = None  # when the first unbatched task was sent; used while run times are unknown
        self.spec: Spec | None = None  # the spec of the last task pushed, which identifies the job


# Grace periods for a finished program's workers to exit: for those that are running a task, and for the others.
TASKS_END_S, END_S = 0.5, 5.0


@dataclass(slots=True)
class Executing:
    """The task in a worker's black box (memory shared with its node): the running one, or the last if `over`."""

    owner: PeerID
    seq: int
    attempt: int
    job: PeerID
    over: bool = False
    start_s: float = 0.0
    caller: PeerID = b""  # for an actor, the caller of the last call that started
    call: int = 0


class ClientKind(StrEnum):
    """The role of a node's client. Hello and the status of a node carry the plain string."""

    DRIVER = "driver"
    WORKER = "worker"
    OBSERVER = "observer"  # only reads the status
    OWNER = "owner"  # a worker that owns detached actors, and counts as a program of its own


@dataclass(slots=True)
class Client:
    """A live process that has registered with its node."""

    kind: ClientKind
    pid: int
    config: dict[str, Any] = field(default_factory=dict)


class ViewedArgument:
    """A task argument with live array views in this process. `victim` is the process that sent it."""

    __slots__ = ("count", "kept", "victim")

    def __init__(self, victim: PeerID) -> None:
        self.victim = victim
        self.count = 0  # live views
        self.kept = 0  # 1 once it has been listed in Done.kept, otherwise 0


@dataclass(slots=True)
class Limits:
    """A node's limits on its workers. Times are in seconds."""

    worker_idle_s: float = 30.0  # an idle worker ends after this time
    surplus_s: float = 2.0  # how long a client keeps idle workers, so that its next call costs only two messages
    slice_s: float = 0.05  # the minimum time that a worker stays with a client before another job may take it
    fresh_s: float = 0.005  # the same for an idle worker, so that its client has time to send it work
    workers_max: int = 512
    zero_cpu_workers_max: int = 64  # attached for shapes without resources
    starting_extra: int = 8  # workers of one kind that start at once, beyond one per CPU; more would starve the node
    start_failures_max: int = 3
    start_pause_s: float = 1.0
    preload: Sequence[str] = ()  # modules that all workers have imported when they start

"""The records that a client's state machines share: specs, entries, tasks and thieves. Plain data without logic.

A million queued tasks must fit in 700 MB, so a task with one result *is* that result's entry, and everything rare
(dependencies, outputs, sharing) hangs on one slot that is None in the common case.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import field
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
from zmesh._wire.messages import INLINE, PENDING, HostFailure, Shape

# What a part of a role does with each message that is for it: {message type: (part, sender, message, now)}
Handles = dict[type[Any], Callable[[Any, PeerID, Any, float], None]]

# States of a task at its owner.
WAITING, QUEUED, LEASED, RESOLVED = 0, 1, 2, 3


BUNDLE_TASKS_MAX = 1000  # at once in one bundle


@dataclass(slots=True)
class Siblings:
    """What the specs of one function with different options share: the latest run times of any of them."""

    name: str  # of the first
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
        "shape",
        "shape_key",
        "siblings",
        "stores",
        "timeout_s",
        "turns",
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
        self.fallbacks = list(fallbacks)  # shapes to take, one after the other, if no node of the mesh has this one
        self.made_at = made_at  # file:line of its first call
        self.stores = False  # it gave a large result: where its calls are made is of interest
        self.held = held  # entries of refs the function captured: each call holds them, as it does its arguments'
        self.defined: dict[str, Any] = {}
        self.modules: list[str] = []  # heavy ones that the function refers to
        self.turns = Turns(self) if SPREAD in shape else None  # of the hosts, if its calls are to be spread
        self.plain = num_returns == 1 and self.turns is None  # a call without inputs is queued, and that is all
        self.host = ""  # the constraint of the host that has this turn, if it is for one

    @property
    def function_name(self) -> str:
        """A name that is the same for all calls of the function, even if each has a `name` of its own."""
        return self.name if self.siblings is None else self.siblings.name

    def inherit_times(self) -> float | None:
        """Assume the run times of its siblings until it has its own. Return `peak_s`."""
        if self.siblings is not None:
            self.peak_s, self.least_s = self.siblings.peak_s, self.siblings.least_s
        return self.peak_s

    def placed(self, index: int, host: str) -> "Spec":
        """Return this spec, registered as `index`, for the one host with the constraint `host`."""
        spec = Spec.__new__(Spec)
        for name in Spec.__slots__:
            if name != "__weakref__":
                setattr(spec, name, getattr(self, name))
        spec.index = index
        spec.host = host
        spec.shape = self.shape | {host: 1}
        spec.shape_key = shape_key(spec.shape)
        return spec


class Turns:
    """The hosts that run a function's calls one after the other. `base` is its spec for any host."""

    __slots__ = ("base", "hosts", "last", "specs", "totals")

    def __init__(self, base: Spec) -> None:
        self.base = base
        self.last = ""  # the constraint of the host that had the last call
        self.hosts: list[str] = []  # constraints of those that can run it, sorted
        self.totals: Any = None  # of the members, from which that was worked out
        self.specs: dict[str, Spec] = {}  # {constraint of a host: the spec of calls that it has}

    def begin_anew(self) -> None:
        """The function needs something else now."""
        self.totals = None
        self.specs.clear()


class Specs(WeakValueDictionary[int, Spec]):
    """The functions of a client that it may still call, or that a task has: {index: spec}."""

    def __init__(self) -> None:
        super().__init__()
        self.made = 0  # the next index

    def add(self, spec: Spec) -> None:
        """Note a new one, made with the next index."""
        self[self.made] = spec
        self.made += 1


class Copy:
    """One far object, as this process needs it. `value` is its place on this host, or the failure; `place` the far."""

    __slots__ = ("oid", "place", "status", "users", "value", "waiters")

    def __init__(self, oid: ObjectID, place: Any) -> None:
        self.oid = oid
        self.place = place
        self.status = PENDING
        self.value: Any = None
        self.users = 0  # tasks, entries and views
        self.waiters: list[Callable[[Copy], None]] = []


class Share:
    """What only some entries need: what other processes, views or copies have to do with one."""

    __slots__ = ("clean", "copy", "holds", "inside", "made_at", "oid", "pins", "promoted", "readers", "sent")

    def __init__(self, oid: ObjectID | None = None) -> None:
        self.oid = oid  # of a borrowed entry; an own one has its seq and index
        self.promoted = oid is not None  # the node counts it
        self.holds = 0  # how often the node counts this process as a holder
        self.pins = 0  # live views in this process
        self.readers: dict[PeerID, bool] = {}  # {thief: True} that kept the object after its task
        self.inside: list[Entry] = []  # entries of refs inside the value, held until this one is freed
        self.copy: Copy | None = None  # on this host, of bytes that lie on another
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
        self.waiter: Any = None  # not None: something waits until it resolves; WAITED: something did
        self.share: Share | None = None

    def need_share(self) -> Share:
        """Return the entry's share, made if need be."""
        if self.share is None:
            self.share = Share()
        return self.share


class _Waited:
    """Stands for those that waited for an entry and gave up, such as for the rest after the first result."""

    satisfied = sleeping = False

    def resolved(self, entry: Entry) -> None:
        """It is of no interest any more."""


WAITED = _Waited()


@dataclass(slots=True)
class Inputs:
    """What a task needs besides its inline arguments."""

    deps: list[Entry] = field(default_factory=list)  # top-level refs, in the order of their placeholders
    held: list[Entry] = field(default_factory=list)  # nested refs, and the entry of large arguments
    missing: int = 0  # deps that are still PENDING
    starved: int = 0  # how often a thief could not have them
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
        self.args = args  # INLINE bytes, or (segment, nbytes, producer, seq of its entry)
        self.depth = depth
        self.attempt = 0
        self.state = QUEUED
        self.cancelled = False
        self.thief: Thief | Actor | None = None  # the worker or actor that has it while it is LEASED
        self.inputs: Inputs | None = None
        self.outputs: list[Entry] | None = None  # of num_returns other than 1; grows while a stream runs
        self.parent: Any = None  # (owner, seq) of the task that submitted it, in a worker
        self.timer = 0  # of timeout=, 0 if none


class Handle(Entry):
    """The entry of an own actor: its references are handles. The ActorID is its ObjectID."""

    __slots__ = ("actor",)

    def __init__(self, actor: "Actor") -> None:
        super().__init__(actor.creation.seq, ACTOR_INDEX, INLINE, b"")  # type: ignore[union-attr]  # it is our own
        self.actor = actor


class Creation(Task):
    """The streaming task that is an own actor: leased as long as it lives, its only item says that it is ready."""

    __slots__ = ("actor",)

    actor: "Actor"


class MethodCall(Task):
    """A call of an actor's method."""

    __slots__ = ("actor",)

    actor: "Actor"


class Actor:
    """An actor, as a process that may call it knows it."""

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
        "together",
        "version",
    )

    def __init__(self, oid: ObjectID, name: str, *, ordered: bool, creation: Creation | None = None) -> None:
        self.oid = oid
        self.name = name  # of its class
        self.called = ""  # by its user; known to its owner
        self.ordered = ordered  # it runs one call at a time, so those of one caller start in order
        self.creation = creation  # of an own one
        self.own: Handle | None = None  # the entry of its handles here, if it is one
        self.version = 0 if creation is not None else -1  # see messages.ActorState
        self.peer: PeerID = b""  # where it is; empty while it is not known to be alive
        self.paused = False  # `peer` takes no more calls, because the actor is about to move
        self.homeless: Any = None  # while a detached one has no known home: its failure if it does not get one
        self.missed = False  # our node takes that of `peer` for dead; its home may not
        self.failure: Any = None  # (status, value) that every call gets, once it is dead
        self.queue: deque[MethodCall] = deque()  # to be sent, in order; resolved ones are skipped
        self.sent: dict[int, MethodCall] = {}  # {seq: call} sent to `peer` and not answered, in order
        self.specs: dict[int, ref[Spec]] = {}  # {spec index: it} that `peer` has, as long as this process does
        self.how = ""  # `peer` has died, or the one before
        self.last = 0  # seq of the last call of this process that began there; 0: not known
        self.burst = 0.0  # level of the leaky bucket of recent calls, as of burst_s
        self.burst_s = 0.0
        self.gathering = False  # a timer is about to send what is queued
        self.together = False  # the calls that are being made leave in one message
        self.open = 0  # calls without a result
        self.handle: Entry | None = None  # held while there are open calls
        self.shared = False  # the home is told of each change
        self.retiring = False  # no handle is left
        self.kept: Handle | None = None  # held until it is dead
        self.timer = 0  # kills one that does not retire in time


class Thief:
    """A worker attached to this client, for one shape."""

    __slots__ = (
        "alone",
        "closing",
        "credit_s",
        "epoch",
        "failures",
        "far",
        "leased",
        "load_s",
        "paused",
        "peer",
        "queue",
        "round_trip_s",
        "sent_s",
        "specs",
    )

    def __init__(self, peer: PeerID, epoch: int, queue: "TaskQueue", credit_s: float, *, far: bool = False) -> None:
        self.peer = peer
        self.far = far  # on another host
        self.epoch = epoch
        self.queue = queue
        self.credit_s = credit_s
        self.leased: dict[int, Task] = {}  # {seq: task} sent and not answered, in the order sent
        self.failures: dict[int, HostFailure] = {}  # {seq: what it has said ahead of that error}
        self.load_s = 0.0  # expected seconds of work leased
        self.round_trip_s: float | None = None  # the shortest seen, of a far one
        self.sent_s: float | None = None  # when it was sent work while idle, until its first result
        self.alone = False  # the only lease must stay the only one
        self.paused = False  # gave work back: it gets nothing before its next Done
        self.closing = False  # withdrew its steal, or died
        self.specs: dict[int, ref[Spec]] = {}  # {spec index: it} that the thief has, as long as this process does

    @property
    def idlers(self) -> "dict[PeerID, Thief]":
        """Return the table this thief stands in while it has nothing."""
        return self.queue.far if self.far else self.queue.idle


class TaskQueue:
    """Tasks of one shape that may start now, by priority, and the thieves attached for them."""

    __slots__ = (
        "avoid",
        "blocked",
        "count",
        "far",
        "first_s",
        "gathering",
        "head",
        "head_s",
        "idle",
        "is_bursty",
        "is_hidden",
        "is_infeasible",
        "is_nested",
        "key",
        "last_batch",
        "levels",
        "most",
        "most_of",
        "order",
        "peak",
        "released_s",
        "shape",
        "spec",
        "streak",
        "thieves",
        "timer",
        "told",
        "told_depth",
        "told_priority",
        "told_tasks",
        "work_timer",
    )

    def __init__(self, key: ShapeKey, shape: Shape) -> None:
        self.key = key
        self.shape = shape
        self.levels: dict[int, deque[Task]] = {}  # {priority: tasks}; cancelled ones stay until they come up
        self.order: list[int] = []  # priorities, highest first
        self.count = 0  # tasks in state QUEUED in all levels
        self.thieves: dict[PeerID, Thief] = {}
        self.idle: dict[PeerID, Thief] = {}  # those with nothing leased and open for more; last in is first served
        self.far: dict[PeerID, Thief] = {}  # the same on other hosts: they are served after those of this one
        self.blocked: dict[PeerID, bool] = {}  # {thief whose task waits for others: True}; nodes do not count these
        self.most = 1 << 30  # workers of this shape the node can have at once, once it is known
        self.most_of: Any = None  # the totals of the members from which that was worked out
        self.streak = 0  # results since it was last empty with all thieves idle, or since tasks were given back
        self.gathering = False  # a timer is about to send what is queued
        self.last_batch: PeerID = b""  # the thief that was last sent several tasks at once
        self.told = 0  # workers of the last Demand
        self.is_hidden = False  # the node is not told of it yet; see waiting_shapes.py
        self.is_infeasible = False  # the node has refused its demand
        self.is_nested = False  # tasks have submitted its tasks, so other tasks may compete for its workers
        self.released_s = -inf  # when its demand was last lowered without the usual delay
        self.is_bursty = False  # it needed its workers again right after that
        self.avoid: list[NodeID] = []  # hosts that may run none of the next tasks, as of the last Demand
        self.told_depth = 0
        self.told_priority = 0
        self.peak = 0  # most workers that were of use since the timer was set
        self.timer = 0  # set while told may be too high
        self.told_tasks = 0  # queued ones, as of the last Demand
        self.work_timer = 0  # set while there is more work than the node was told of
        self.head = 0  # seq of the task that was first in line when the work timer last fired; 0 if none
        self.head_s = 0.0  # since when it has been
        self.first_s: float | None = None  # since when a function runs whose time is unknown
        self.spec: Spec | None = None  # of the last task pushed, for its job


# The workers of a program that is over may take so long to end in good order: those that run a task, and others.
TASKS_END_S, END_S = 0.5, 5.0


@dataclass(slots=True)
class Executing:
    """What a worker's black box names: the task it executes, or, if `over`, the last it did."""

    owner: PeerID
    seq: int
    attempt: int
    job: PeerID
    over: bool = False
    start_s: float = 0.0
    caller: PeerID = b""  # of the last call that began, if the task is an actor
    call: int = 0


@dataclass(slots=True)
class Client:
    """A process that said Hello and is alive."""

    kind: str
    pid: int
    config: dict[str, Any] = field(default_factory=dict)


class ViewedArgument:
    """A dependency with live views in this process, read for a victim."""

    __slots__ = ("count", "kept", "victim")

    def __init__(self, victim: PeerID) -> None:
        self.victim = victim
        self.count = 0  # live views
        self.kept = 0  # how many of our Dones listed it


@dataclass(slots=True)
class Limits:
    """What a node allows. Seconds and counts."""

    worker_idle_s: float = 30.0  # an idle worker ends after this time
    surplus_s: float = 2.0  # a client keeps workers it has no work for so long, as its next call then costs 2 messages
    slice_s: float = 0.05  # a worker stays with a client at least so long before another job may have it
    fresh_s: float = 0.005  # nor is a parked one taken before its client could send it anything
    workers_max: int = 512
    zero_cpu_workers_max: int = 64  # attached for shapes without resources
    starting_extra: int = 8  # workers of one kind that start at once, beyond one per CPU; more would starve the node
    start_failures_max: int = 3
    start_pause_s: float = 1.0
    preload: Sequence[str] = ()  # modules that all its workers have from their start

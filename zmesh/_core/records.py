"""The plain data records that a client's state machines share: function specs, object table entries, tasks and actors.

A million queued tasks must fit in 700 MB. A task with one result therefore doubles as that result's entry, and each
kind of rarely used state (dependencies, outputs, sharing) takes a single attribute that is usually None.
"""

from collections import deque
from collections.abc import Callable, Sequence
from enum import IntEnum, StrEnum
from math import inf
from typing import Any, Protocol
from weakref import WeakValueDictionary, ref

from zmesh._base.dataclass import dataclass, field
from zmesh._core.shapes import shape_key
from zmesh._wire.constraints import SPREAD
from zmesh._wire.ids import ACTOR_INDEX, NodeID, ObjectID, PeerID
from zmesh._wire.messages import INLINE, PENDING, Failure, Location, Shape
from zmesh._wire.specs import SpecOptions

# A component's message handlers, by message type. Each handler is called with (component, sender, message, now).
Handles = dict[type[Any], Callable[[Any, PeerID, Any, float], None]]

TaskID = tuple[PeerID, int]  # (owner, seq)
ExitStatus = tuple[int | None, str | None, str]  # how a process exited: (exit code, signal name, description)


class TaskState(IntEnum):
    """The state of a task at its owner; see _core/tasks/lifecycle.py."""

    WAITING = 0  # waiting for its dependencies
    QUEUED = 1
    LEASED = 2  # sent to a worker or an actor
    RESOLVED = 3


# Code that runs for every task uses these aliases, because looking up an enum member on its class is slow.
WAITING, QUEUED, LEASED, RESOLVED = TaskState


BUNDLE_TASKS_MAX = 1000  # the maximum number of concurrent tasks in one placement group bundle


@dataclass(slots=True, eq=False, weakref_slot=True)
class Siblings:
    """Run time estimates that are shared by all `.options()` variants of one remote function."""

    name: str  # the name of the first variant
    peak_s: float | None = None
    least_s: float = inf


class StoredBlob:
    """A pickled function in the object store. `holder` keeps the object alive."""

    __slots__ = ("__weakref__", "holder", "location", "oid")

    def __init__(self, oid: ObjectID, location: Location, holder: object) -> None:
        self.oid = oid
        self.location = location
        self.holder = holder


IS_EXIT = "_is_exit"  # among the attributes of an actor's error: it was stopped on purpose, so no call counts as failed
# Among the attributes of a stopped task's error: its owner does not report it to monitoring, because a worker or node
# has recorded the run, or because the call has been withdrawn to run elsewhere.
IS_UNLISTED = "_is_unlisted"
# The error for a task that was cancelled while queued in a worker. A task that had already started is reported with the
# status CANCELLED instead.
NOT_STARTED: Failure = ("TaskCancelledError", "it was cancelled before it started", {IS_UNLISTED: True})


class Spec:
    """A remote function together with one set of options. It is sent to each worker only once.

    `peak_s` is the decayed maximum of the function's run time in seconds, or None before the first result. Functions
    and classes from the user's script may be pickled along with the function; `defined` contains them, keyed by name.
    """

    __slots__ = (
        "__weakref__",
        "alone",
        "base",
        "blob",
        "call_site",
        "defined",
        "digest",
        "fallbacks",
        "held",
        "host",
        "index",
        "job",
        "least_s",
        "max_retries",
        "modules",
        "name",
        "num_returns",
        "oom_retries",
        "options",
        "peak_s",
        "plain",
        "priority",
        "result_bytes",
        "round_robin",
        "shape",
        "shape_key",
        "siblings",
        "stored_blob",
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
        options: SpecOptions | None = None,
        digest: bytes = b"",
        blob: bytes = b"",
        max_retries: int = 3,
        oom_retries: int = 1,
        timeout_s: float | None = None,
        priority: int = 0,
        held: tuple[Any, ...] = (),
        fallbacks: Sequence[Shape] = (),
        call_site: str = "",
    ) -> None:
        self.index = index
        self.job = job
        self.name = name
        self.num_returns = num_returns
        self.options: SpecOptions = options or {}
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
        # An estimate of the function's shortest run time, in seconds. It falls at once when a shorter run is reported,
        # but rises only slowly. Unlike `peak_s`, it is therefore not inflated by a busy host.
        self.least_s = inf
        self.siblings: Siblings | None = None
        self.base: Spec | None = None  # the original function spec, if this is a copy that differs only in its name
        self.fallbacks = list(fallbacks)  # resource shapes to try in order if no node can provide `shape`
        self.call_site = call_site  # the file:line of the function's first call
        # The size of the function's latest result in the object store, or 0. If there is one, the file and line of each
        # later call are recorded, so that memory reports can show where a large object came from.
        self.result_bytes = 0
        # A ref to a copy of a large `blob` in the object store, from where each remote host fetches it once.
        self.stored_blob: StoredBlob | None = None
        # The objects whose ObjectRefs the function has captured. Each call keeps these objects alive, as if they were
        # arguments of the call.
        self.held = held
        self.defined: dict[str, Any] = {}
        self.modules: list[str] = []  # the slow-to-import modules that the function refers to
        self.round_robin = RoundRobin(self) if SPREAD in shape else None
        # If true, a call without dependencies takes the fast path, which only queues the task.
        self.plain = num_returns == 1 and self.round_robin is None
        self.host = ""  # the node constraint, if SPREAD has bound this function spec to a host

    @property
    def function_name(self) -> str:
        """The name shared by all calls of the function, even if each call sets its own `name` option."""
        return self.name if self.siblings is None else self.siblings.name

    @property
    def expected_s(self) -> float | None:
        """`peak_s`, or that of the function's other variants if this one has not run yet."""
        return self.siblings.peak_s if self.peak_s is None and self.siblings else self.peak_s

    def join(self, siblings: Siblings | None) -> None:
        """Share run time estimates with the other variants of the function.

        `peak_s` is inherited only when the first task is sent. An earlier copy would be outdated after a long queue.
        """
        self.siblings, self.peak_s = siblings, None
        if siblings is not None:
            self.least_s = siblings.least_s

    def inherit_times(self) -> float | None:
        """Copy the run time estimates measured for the same function with other options, and return `peak_s`."""
        if self.siblings is not None:
            self.peak_s, self.least_s = self.siblings.peak_s, self.siblings.least_s
        return self.peak_s

    def renamed(self, index: int, name: str, call_site: str) -> "Spec":
        """Return a copy of this function spec with a new index and name."""
        spec = self._copy(index)
        spec.base, spec.name, spec.call_site = self, name, call_site
        spec.round_robin = self.round_robin and RoundRobin(spec)
        spec.join(self.siblings)
        return spec

    def placed(self, index: int, host: str) -> "Spec":
        """Return a copy of this function spec with a new index, restricted to one node by the constraint `host`."""
        spec = self._copy(index)
        spec.host = host
        spec.shape = self.shape | {host: 1}
        spec.shape_key = shape_key(spec.shape)
        return spec

    def _copy(self, index: int) -> "Spec":
        # This runs for each named task. A loop over `__slots__` would take ten times as long.
        spec = Spec.__new__(Spec)
        spec.index, spec.job, spec.name, spec.base = index, self.job, self.name, self.base
        spec.digest, spec.blob, spec.held, spec.defined = self.digest, self.blob, self.held, self.defined
        spec.modules, spec.options, spec.call_site = self.modules, self.options, self.call_site
        spec.shape, spec.shape_key, spec.fallbacks, spec.host = self.shape, self.shape_key, self.fallbacks, self.host
        spec.num_returns, spec.max_retries, spec.oom_retries = self.num_returns, self.max_retries, self.oom_retries
        spec.timeout_s, spec.priority, spec.round_robin = self.timeout_s, self.priority, self.round_robin
        spec.alone, spec.plain, spec.result_bytes = self.alone, self.plain, self.result_bytes
        spec.stored_blob = self.stored_blob
        spec.peak_s, spec.least_s, spec.siblings = self.peak_s, self.least_s, self.siblings
        return spec


class RoundRobin:
    """The round-robin state of a SPREAD function. `base` is the function spec that is not bound to a host."""

    __slots__ = ("base", "hosts", "last", "specs", "totals")

    def __init__(self, base: Spec) -> None:
        self.base = base
        self.last = ""  # the node constraint of the host that received the last call
        self.hosts: list[str] = []  # the hosts that can run the function, as sorted node constraints
        self.totals: list[Shape] | None = None  # the member resources from which `hosts` was computed
        self.specs: dict[str, Spec] = {}  # a copy of the function spec for each host, by node constraint

    def invalidate(self) -> None:
        """Invalidate the cached hosts and function specs after the function's shape has changed."""
        self.totals = None
        self.specs.clear()


class Specs(WeakValueDictionary[int, Spec]):
    """A client's function specs, by index.

    A spec is kept as long as its function can still be called or a task refers to the spec.
    """

    def __init__(self) -> None:
        super().__init__()
        self.next_index = 0

    def add(self, spec: Spec) -> None:
        """Register a function spec that was created with the next index."""
        self[self.next_index] = spec
        self.next_index += 1


class Copy:
    """A local copy of the remote object at `source`. `value` is the copy's location, or the transfer error."""

    __slots__ = ("is_final", "oid", "source", "status", "users", "value", "waiters")

    def __init__(self, oid: ObjectID, source: Location) -> None:
        self.oid = oid
        self.source = source
        self.status = PENDING
        self.value: Any = None
        self.users = 0  # the number of tasks, object table entries and array views that use this copy
        self.is_final = False  # whether no other process can be reading or fetching the object
        self.waiters: list[Callable[[Copy], None]] = []


class KnownCopies:
    """The hosts to which a client has sent readers of an object; see _core/tasks/transfer_times.py."""

    __slots__ = ("arriving", "used", "waited_s")

    def __init__(self) -> None:
        self.arriving: dict[NodeID, float] = {}  # when the object is expected on hosts where no reader has finished
        self.used: dict[NodeID, float] = {}  # when a reader last finished on each host, oldest first
        self.waited_s = 0.0  # how long workers have been idle for lack of the object


class Share:
    """Extra state of an object, allocated on demand, for example when the object is shared, mapped or copied."""

    __slots__ = (
        "call_site",
        "clean",
        "copies",
        "copy",
        "holds",
        "inside",
        "oid",
        "pins",
        "promoted",
        "readers",
        "sent",
    )

    def __init__(self, oid: ObjectID | None = None) -> None:
        self.oid = oid  # set only for borrowed objects; owned objects are identified by seq and index
        self.promoted = oid is not None  # whether the object is registered with its owner's node
        self.holds = 0  # how many references the owner's node has counted for this process
        self.pins = 0  # the number of live array views of the object in this process
        self.readers: dict[PeerID, bool] = {}  # workers that still use the object after their task has finished
        # The objects whose ObjectRefs are nested in this value; they stay alive until this object is freed.
        self.inside: list[Entry] = []
        self.copy: Copy | None = None  # the local copy, if the data is remote
        self.copies: KnownCopies | None = None
        # False once a process has died while reading the object, after which the object's segment must not be reused.
        self.clean = True
        self.call_site = ""  # file:line of the call that created the object; recorded only for large objects
        self.sent = False  # whether this process has asked the owner's node for the value, with a Fetch message


class Entry:
    """This process's record of one object that it owns or has borrowed."""

    __slots__ = ("__weakref__", "index", "refs", "seq", "share", "status", "value", "waiter")

    def __init__(self, seq: int, index: int = 0, status: int = PENDING, value: Any = None, refs: int = 1) -> None:
        self.seq = seq
        self.index = index
        self.status = status
        self.value = value
        # Counts the local ObjectRefs to the object, the tasks that need it, and the values that contain it.
        self.refs = refs
        # The thread or future that is waiting for the value. Set to WAITED when the waiter stops waiting.
        self.waiter: Any = None
        self.share: Share | None = None

    def need_share(self) -> Share:
        """Return the object's Share record, creating it if necessary."""
        if self.share is None:
            self.share = Share()
        return self.share


class _Waited:
    """Marks an object whose waiter has stopped waiting, for example because another result came first."""

    satisfied = sleeping = False

    def resolved(self, entry: Entry) -> None:
        """Do nothing, since there is no waiter to wake."""


WAITED = _Waited()


@dataclass(slots=True)
class Inputs:
    """The objects that a task needs, apart from the arguments that are sent inline."""

    # ObjectRefs passed directly as arguments, in the order of their placeholders in the serialized arguments.
    deps: list[Entry] = field(default_factory=list)
    # ObjectRefs nested in the arguments, and the object that stores the arguments if they are large.
    held: list[Entry] = field(default_factory=list)
    missing: int = 0  # the number of `deps` that are still PENDING
    starved: int = 0  # how often a worker has failed to fetch these inputs
    # ObjectRefs that keep the inputs alive until `submit` has incremented their reference counts.
    refs: Sequence[Any] = ()
    internal: Sequence[Entry] = ()  # those `deps` that zmesh has added, and to which the program has no ref


class Assignee(Protocol):
    """The record of the worker or actor to which a task was sent: a Thief or an Actor."""

    peer: PeerID


class Task(Entry):
    """A task that this process has submitted. With num_returns=1, this is also the object table entry of its result."""

    __slots__ = (
        "args",
        "attempt",
        "cancelled",
        "changed_input",
        "depth",
        "inputs",
        "outputs",
        "parent",
        "queued_in",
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
        self.changed_input = ""  # a shared file that it has read and changed, so that it must not run again
        self.thief: Assignee | None = None  # set while the task is LEASED
        self.queued_in: Any = None  # the ReadyTasks in which the task waits for a worker; see tasks/queues.py
        self.inputs: Inputs | None = None
        # The object table entries of the results, or None if num_returns is 1. For a stream, the list grows as items
        # arrive.
        self.outputs: list[Entry] | None = None
        self.parent: TaskID | None = None  # the task that submitted this task; set only in workers
        self.timer = 0  # the timer that enforces the `timeout` option, or 0


class Handle(Entry):
    """The object table entry that counts the handles to an actor owned by this process.

    The entry's ObjectID is also the ActorID.
    """

    __slots__ = ("actor",)

    def __init__(self, actor: "Actor") -> None:
        super().__init__(actor.creation.seq, ACTOR_INDEX, INLINE, b"")  # type: ignore[union-attr]  # it is our own
        self.actor = actor


class Creation(Task):
    """The streaming task that runs an owned actor.

    The task stays LEASED while the actor lives. It yields a single item, which signals that the actor is ready.
    """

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
        "is_leaking",
        "is_pooled",
        "kept",
        "last",
        "missed",
        "name",
        "namespace",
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
        self.is_leaking = False  # whether its node has sent Leaking
        self.is_pooled = False  # whether it is a worker of a pool
        self.called = self.namespace = ""  # the name given by the user, and its namespace; known only to the owner
        self.ordered = ordered  # whether the actor runs one call at a time, in each caller's submission order
        self.creation = creation  # set only in the owner
        self.own: Handle | None = None  # the object table entry that counts the actor's handles; set only in the owner
        # The version of the actor's latest known state; see messages.ActorState.
        self.version = 0 if creation is not None else -1
        self.peer: PeerID = b""  # the actor's worker; empty unless the actor is known to be alive
        self.paused = False  # whether calls are held back because the actor is about to move to another host
        # The error with which calls will fail if the node that manages this detached actor cannot be found. Set only
        # while that node is unknown.
        self.homeless: Any = None
        # Whether the local node has declared the actor's node dead. The node of the actor's owner may disagree, in
        # which case the actor is not restarted.
        self.missed = False
        self.failure: Any = None  # the (status, value) with which all calls fail once the actor is dead
        self.queue: deque[MethodCall] = deque()  # calls to send, in order; resolved calls are skipped
        self.sent: dict[int, MethodCall] = {}  # unanswered calls sent to `peer`, by seq, in the order sent
        self.specs: dict[int, ref[Spec]] = {}  # the function specs sent to `peer`, by index
        self.how = ""  # how the actor's previous worker died, for error messages
        # The seq of the last call from this process that the actor's previous worker started, or 0 if unknown.
        self.last = 0
        self.burst = 0.0  # a leaky-bucket count of recent calls, used to detect bursts; last updated at `burst_s`
        self.burst_s = 0.0
        self.gathering = False  # whether a timer is set to send the queued calls as one batch
        self.is_deferring = False  # whether calls are being deferred so that they can be sent in one message
        self.open = 0  # the number of calls that have no result yet
        self.handle: Entry | None = None  # keeps the actor alive while calls are pending
        # Whether a handle has been passed to another process. If so, state changes must be reported to the owner's
        # node.
        self.shared = False
        self.retiring = False  # whether all handles to the actor have been released
        # An extra handle that keeps the actor alive after the user's handles have been dropped.
        self.kept: Handle | None = None
        # For an owned actor, the timer that kills it if it does not obey an exit request in time. For a borrowed one,
        # the timer that limits how long calls wait for it.
        self.timer = 0


@dataclass(slots=True)
class Executing:
    """The task that a worker last started, as read from memory that the worker shares with its node.

    The task is still running unless `finished` is set.
    """

    owner: PeerID
    seq: int
    attempt: int
    job: PeerID
    finished: bool = False
    start_s: float = 0.0
    caller: PeerID = b""  # for an actor, the caller of the last call that started
    call: int = 0


class ClientKind(StrEnum):
    """The role of a process that is connected to a node. Messages carry the role as a plain string."""

    DRIVER = "driver"
    WORKER = "worker"
    OBSERVER = "observer"  # a read-only client, such as `zmesh status`
    OWNER = "owner"  # a worker that owns detached actors, and counts as a job of its own


@dataclass(slots=True)
class Client:
    """A live process that has registered with its node."""

    kind: ClientKind
    pid: int
    config: dict[str, Any] = field(default_factory=dict)
    job: PeerID = b""  # of a worker that was started for one


class ViewedArgument:
    """A task argument with live array views in this process. `victim` is the process that sent the argument."""

    __slots__ = ("count", "kept", "victim")

    def __init__(self, victim: PeerID) -> None:
        self.victim = victim
        self.count = 0  # the number of live array views
        self.kept = 0  # 1 once the sender has been told (in Done.kept) that the argument is still in use, otherwise 0


@dataclass(slots=True)
class Limits:
    """A node's limits on its workers. Times are in seconds."""

    worker_idle_s: float = 30.0  # an idle worker exits after this time
    # How long a client may keep idle workers, so that its next task need not wait for the node to assign one.
    surplus_s: float = 2.0
    # The minimum time for which a worker serves one client before being reassigned to another job.
    slice_s: float = 0.05
    # The minimum time for which an idle worker stays assigned to a new client. This gives the client time to send a
    # task.
    fresh_s: float = 0.005
    workers_max: int = 512
    zero_cpu_workers_max: int = 64  # the limit on workers for tasks that request no resources
    # The number of workers of one kind that may be starting at once is the number of CPUs plus this value. With a
    # higher limit, the starting workers would leave the node process too little CPU time.
    starting_extra: int = 8
    start_failures_max: int = 3
    start_pause_s: float = 1.0
    preload: Sequence[str] = ()  # modules that all workers have imported when they start

"""Messages for connecting a process to its node, assigning workers, and leasing workers between nodes."""

from typing import Annotated, Any

from zmesh._base.dataclass import field
from zmesh._version import __version__
from zmesh._wire.ids import NodeID, PeerID
from zmesh._wire.schema import COUNT_MAX, Count, Empty, Shape, message
from zmesh._wire.versions import PROTOCOL

# Groups of member states, by the names that status reports use; see MemberState in _wire/gossip.py.
ACTIVE_STATES = frozenset(("alive", "suspect"))  # members that take new work
LIVE_STATES = ACTIVE_STATES | {"leaving"}  # members that are still running

IT_LEFT = "it left"  # the reason that is reported for a member that shut down gracefully

# The values of Kill.reason and WorkerDied.reason.
KILL_TIMEOUT, KILL_CANCELLED, KILL_OOM = "timeout", "cancel", "oom"
KILL_GROUP_REMOVED, KILL_JOB_ENDED = "group", "over"

# As WorkerDied.call: the actor's callers have all its results, and the calls without one have had no effect.
CALLS_SETTLED = 1 << 62


@message(0)
class Hello:
    """Client to node: the first message. `kind` is "driver", "worker" or "observer" (which only reads status).

    `config` contains a driver's settings, which workers apply before they run the driver's code. Its keys are `{"cwd",
    "sys_path", "owners", "files", "argv", "environment", "shell", "withheld", "inherited", "logging", "python",
    "namespace", "preload", "driver"}`. `version` is the version of zmesh, which must be the node's.
    """

    kind: str
    pid: Annotated[int, range(1, COUNT_MAX)]
    config: dict[str, Any] = field(default_factory=dict)
    protocol: int = PROTOCOL
    version: str = __version__


@message(1)
class Welcome:
    """Node to client: the reply to Hello.

    `total` contains the node's total resources. If the client is rejected, `refused` gives the reason; otherwise it is
    "".
    """

    node: NodeID
    pid: int
    total: Shape
    refused: str = ""


@message(2)
class Goodbye:
    """Client to node: the client is disconnecting. The node cleans up as it does after a client's death."""


@message(146)
class PackageVersions:
    """Worker to driver: distributions whose versions on the worker's host differ from the driver's.

    Each item of `differences` is `[name, version]` of one that a task has imported.
    """

    host: str
    differences: list[tuple[str, str]]


@message(98)
class Expelled:
    """Node to client: the client sent an invalid frame and is disconnected.

    If the client is a worker, it is also killed.
    """

    why: str


@message(120)
class HostLeaves:
    """Node to client: this host is about to leave the mesh, so the client should save its state now.

    `seconds` is the maximum time until the host leaves.
    """

    seconds: float


@message(126)
class StateSaved:
    """Worker to node: the reply to HostLeaves. The worker's actor has saved its state, or has no state to save."""


@message(117)
class AskLeftCalls:
    """Driver to node at its exit, and node to the job's workers: reply with LeftCalls."""

    request: int


@message(118)
class LeftCalls:
    """Worker to node, and node to driver: the number of unfinished calls, by method, for which nothing has waited.

    `has_ended` says whether any such call has ended since the previous reply.
    """

    request: int
    names: dict[str, Count]
    has_ended: bool


@message(113)
class EndJob:
    """Driver to node: the driver and its actors have finished.

    Ack follows when the job's workers on that node have exited.
    """

    request: int


@message(3)
class Demand:
    """Client to node: the number of workers of this resource shape that the client could keep busy.

    Each Demand replaces the previous one. A Demand for 0 workers withdraws the request.

    `modules` lists the heavy modules that the client's tasks import. `tasks` is the number of queued tasks, and
    `seconds` is their estimated total run time. `stalled_s` is how long ago the next queued task should have started.
    `actors` is the number of queued tasks that create actors. `avoid` lists nodes whose workers the client cannot use,
    because the next tasks in the queue have already failed on those nodes.

    `returned` lists `[worker, epoch]` of idle workers to which the client will send no more tasks. The node can
    reassign them at once, without waiting for the exchange of Unsteal and Unstolen.

    `hosts` lists `[node, workers]`: that many of the workers should be on that node, where their tasks' inputs are.

    `overrides` is empty unless the tasks' runtime environment only sets variables, so that modules can be preloaded for
    it. It then has those under "env_vars", and the settings of the job's configuration that have changed.
    """

    job: PeerID
    shape: Shape
    workers: Count
    depth: Count = 0
    priority: int = 0
    modules: list[str] = field(default_factory=list)
    tasks: Count = 0
    seconds: float = 0.0
    stalled_s: float = 0.0
    actors: Count = 0
    avoid: list[NodeID] = field(default_factory=list)
    returned: list[tuple[PeerID, Count]] = field(default_factory=list)
    hosts: list[tuple[NodeID, Count]] = field(default_factory=list)
    overrides: dict[str, Any] = field(default_factory=dict)


@message(5)
class Attach:
    """Node to worker: take tasks of this resource shape from the client `victim`, until Detach.

    `config` is the job's configuration. Only the first Attach includes it, because a worker serves one job for its
    lifetime.
    """

    victim: PeerID
    epoch: int
    job: PeerID
    shape: Shape
    gpus: list[int]
    config: dict[str, Any]


@message(6)
class Detach:
    """Node to worker: stop taking tasks from the client `victim`.

    If `dead` is true, that client has died, and will not reply to an Unsteal. If `run_first` is true, a worker that has
    run nothing since Attach still runs the first task that was already sent to it. If `returned` is true, the client
    has returned this idle worker, and the node already counts it as free, so the worker sends no reply.
    """

    victim: PeerID
    epoch: int
    dead: bool = False
    run_first: bool = False
    returned: bool = False


@message(7)
class WorkerFree:
    """Worker to node: the worker has stopped serving a client, and is running none of that client's tasks.

    `epoch` identifies the Attach that assigned the client. A worker also sends this message to reject a Stop.
    """

    epoch: int


@message(8)
class Blocked:
    """Worker to node and the task's owner: the running task is blocked, waiting for other tasks.

    Other tasks may use the blocked task's resources in the meantime, except for its GPUs.
    """


@message(9)
class Unblocked:
    """Worker to node and the task's owner: the task has resumed. The node may be oversubscribed for a while."""


@message(15)
class Stop:
    """Node to worker: exit, because the worker is idle or must make room for another worker.

    A worker that owns objects refuses, by replying with WorkerFree.

    If `over` is true, the job has finished, so the worker exits regardless. An actor first completes its pending calls.
    """

    over: bool = False


@message(10)
class Kill:
    """Client to node: kill `worker` if it is still running this attempt of the client's task.

    `reason` is "timeout", or "cancel" for a forced cancellation. `is_exit` says that the worker's actor has only
    run out of time to exit.
    """

    worker: PeerID
    seq: int
    attempt: Count
    reason: str
    is_exit: bool = False


@message(11)
class WorkerDied:
    """Node to each live client that a worker has served: the worker has died.

    `owner`, `seq` and `attempt` identify the task that the worker was running; `seq` is 0 if there was none. `status`
    is from waitpid. `reason` is "", "timeout", "cancel", "oom", "group" (its placement group was removed) or "over"
    (its job is ending), and `detail` explains the reason. `over` means that the task had finished, but its result may
    not have been sent. For an actor, `call` is the last call that started and `caller` is the sender of that call.
    `call` is 0 if no call has started, or if the call made the process exit; see also CALLS_SETTLED. `has_segments`
    asks for SegmentsInUse.
    """

    worker: PeerID
    pid: Count
    status: int
    owner: PeerID | Empty
    seq: int
    attempt: Count
    reason: str
    tail: str
    over: bool = False
    detail: str = ""
    caller: PeerID | Empty = b""
    call: int = 0
    has_segments: bool = False


@message(36)
class DeathHandled:
    """Client to node: the client has handled the death of `worker`.

    The references that the client borrowed from that worker are now counted.
    """

    worker: PeerID


@message(101)
class Followed:
    """Node to a caller: the reply to Follow. The caller and `worker` will be notified of each other's death."""

    worker: PeerID


@message(13)
class StatusRequest:
    """Client to node: request the node's status.

    If `brief` is true, the reply contains only the members and the node's own resources. If `packages` is true, the
    reply also has the key "packages", with the version of each distribution that the node has.
    """

    request: int
    brief: bool = False
    packages: bool = False


@message(14)
class StatusReply:
    """Node to client: the reply to StatusRequest. `zmesh.status` lists the keys."""

    request: int
    status: dict[str, Any]


# Messages between nodes, and notifications to clients about other nodes.


@message(37)
class MembersChanged:
    """Node to client: the membership of the mesh has changed.

    `totals` lists the resources of each live member, starting with the client's own node. `others_lack_files` is true
    if some member runs on another host, in a container or as another user. `hosts` lists `[NodeID, host name]`.
    `addresses` lists `[NodeID, HOST:PORT]` of the nodes that share a host name.
    """

    totals: list[Shape]
    others_lack_files: bool = False
    hosts: list[tuple[NodeID, str]] = field(default_factory=list)
    addresses: list[tuple[NodeID, str]] = field(default_factory=list)


@message(38)
class NodeGone:
    """Node to client: the member `node` is gone, with all its processes and objects.

    `why` is "it left" after a graceful shutdown; otherwise the member has died.
    """

    node: NodeID
    why: str


@message(39)
class FreeResources:
    """Node to a backlogged node: an offer of free resources, valid until used.

    Each offer replaces the previous one, and an empty offer withdraws it.

    Each item of `claimable` is `[job, shape, workers]`. It gives the number of additional workers that other jobs would
    give up so that this job gets its fair share.
    """

    free: Shape
    claimable: list[tuple[PeerID, Shape, Count]] = field(default_factory=list)


@message(40)
class NodeLease:
    """Backlogged node to offering node: assign workers to `client`, up to the total given in `workers`.

    This is a Demand on behalf of a client on another node. Each lease replaces the previous one. `config` is the job's
    configuration, as in Attach. `number` is a sequence number. `modules` lists all that the workers should preload, and
    `overrides` is that of the Demand.
    """

    client: PeerID
    job: PeerID
    shape: Shape
    workers: Count
    depth: Count
    priority: int
    config: dict[str, Any]
    number: int
    modules: list[str] = field(default_factory=list)
    overrides: dict[str, Any] = field(default_factory=dict)


@message(41)
class ReduceNodeLease:
    """Offering node to backlogged node: a lease has been reduced.

    `number` identifies the lease, and `workers` is its new number of workers. The message is ignored if a later lease
    is in flight.
    """

    client: PeerID
    shape: Shape
    workers: Count
    number: int


@message(128)
class LeasePending:
    """Offering node to backlogged node: the number of leased workers that must wait for other jobs' tasks to finish.

    Each message replaces the previous one.
    """

    client: PeerID
    shape: Shape
    workers: Count


@message(42)
class WatchPeers:
    """Node to node: ask to be notified when any of these clients exits. Past exits are reported immediately."""

    peers: list[PeerID]


@message(43)
class PeersGone:
    """Node to node: these clients of the sender are dead, and their references may be released."""

    peers: list[PeerID]


@message(99)
class PeersDied:
    """Node to node: these clients are dead.

    The receiver sends DeathHandled for each dead client, once its own clients have handled the death.

    The clients belong to the sender, or to a node that the sender has lost contact with. If `back` is true, that node
    has reappeared, and the earlier report is withdrawn.
    """

    peers: list[PeerID]
    back: bool = False


@message(129)
class HostAvoided:
    """Client to any node: the client avoids running tasks on that node.

    The node shows `reason` in its status for the given number of seconds.
    """

    reason: str
    seconds: float

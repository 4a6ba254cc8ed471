"""A process and its node, workers and the clients they are booked for, and what nodes lend each other."""

from dataclasses import field
from typing import Annotated, Any

from zmesh._wire.ids import NodeID, PeerID
from zmesh._wire.messages.monitoring import is_metric_row
from zmesh._wire.schema import COUNT_MAX, Count, Empty, Shape, message
from zmesh._wire.versions import PROTOCOL_MAJOR as PROTOCOL_MAJOR

IT_LEFT = "it left"  # why a member is gone that was stopped in good order


@message(0)
class Hello:
    """Client to node, first of all. `kind`: "driver", "worker" or "observer" (status only: owns no tasks).

    `config`: what the workers of a driver's job take over before they run its code, `{"cwd", "sys_path", "owners",
    "files", "argv", "environment", "inherited", "logging", "python", "numpy", "namespace", "preload"}`. `major`: of
    the protocol. `version`: of zmesh.
    """

    kind: str
    pid: Annotated[int, range(1, COUNT_MAX)]
    config: dict[str, Any] = field(default_factory=dict)
    major: int = PROTOCOL_MAJOR
    version: str = ""


@message(1)
class Welcome:
    """Node to client: the answer to Hello. `total`: what the node has. `refused`: "" or why the client may not stay."""

    node: NodeID
    pid: int
    total: Shape
    refused: str = ""


@message(2)
class Goodbye:
    """Client to node: the client leaves in good order. The node does what it does when a client dies.

    `metrics`: the rows of a program's counters and histograms, which the node keeps.
    """

    metrics: list[Annotated[Any, is_metric_row]] = field(default_factory=list)


@message(98)
class Expelled:
    """Node to client: the client sent what is no message, and is no client any longer. A worker is killed besides."""

    why: str


@message(120)
class HostLeaves:
    """Node to client: this host leaves the mesh, in `seconds` at the latest. What is worth it should be saved now."""

    seconds: float


@message(126)
class StateSaved:
    """Worker to node: the answer to HostLeaves. The actor there has saved its state, or has none to save."""


@message(113)
class EndJob:
    """Driver to node: its program is over, and so are its actors. Answered by Ack when its workers there have ended."""

    request: int


@message(3)
class Demand:
    """Client to node: the client could keep `workers` workers of this shape busy in all. The latest wins, 0 withdraws.

    `modules`: heavy ones that its tasks will import. `tasks` are queued besides, with so many `seconds` of work in all.
    None of them has started for `stalled_s` longer than expected. `actors` of them will keep the shape for life.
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


@message(5)
class Attach:
    """Node to worker: it is booked for `victim` and this shape, and steals from it until Detach.

    `config` is the job's, sent with the worker's first Attach only: a worker serves one job for life.
    """

    victim: PeerID
    epoch: int
    job: PeerID
    shape: Shape
    gpus: list[int]
    config: dict[str, Any]


@message(6)
class Detach:
    """Node to worker: it is to leave `victim`. `dead`: the victim is, and will not answer an Unsteal."""

    victim: PeerID
    epoch: int
    dead: bool = False


@message(7)
class WorkerFree:
    """Worker to node: the attachment `epoch` is over, and nothing of it runs. Also refuses a Stop."""

    epoch: int


@message(8)
class Blocked:
    """Worker to node and victim: its task has waited for BLOCK_AFTER_S. Its resources, except GPUs, may be lent."""


@message(9)
class Unblocked:
    """Worker to node and victim: its task goes on, at once. What is booked may then exceed what there is."""


@message(15)
class Stop:
    """Node to worker: it was idle for long, or its place is needed. It ends, or says WorkerFree if it owns something.

    `over`: its program has ended, so the worker ends in any case; an actor does first what it was asked to.
    """

    over: bool = False


@message(10)
class Kill:
    """Client to node: kill `worker` if its black box still names this attempt of the client's task.

    `reason`: "timeout", or "cancel" for a task cancelled by force.
    """

    worker: PeerID
    seq: int
    attempt: Count
    reason: str


@message(11)
class WorkerDied:
    """Node to each living client that the worker ever served.

    `owner`, `seq`, `attempt` name the task it was executing (`seq` 0: none). `status` is that of waitpid. `reason`: "",
    "timeout", "cancel", "oom" or "group" (its placement group was removed); `detail`: why the node killed it, at
    length. `over`: it had finished that task, but may not have sent its result. If it was an actor, `call` is the last
    call that began in it, and `caller` made that; `call` 0: none, or the call ended the process.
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


@message(36)
class DeathHandled:
    """Client to node: it has handled the death of `worker`, and is counted for all that it borrowed from it."""

    worker: PeerID


@message(101)
class Followed:
    """Node to a caller: as you wanted, you hear of the death of `worker`, and that of yours."""

    worker: PeerID


@message(13)
class StatusRequest:
    """Client to node: what is going on? `brief`: only the members and the node's own resources are needed."""

    request: int
    brief: bool = False


@message(14)
class StatusReply:
    """Node to client: the answer. `zmesh.status` lists the keys."""

    request: int
    status: dict[str, Any]


# Between nodes, and what clients hear of other nodes.


@message(37)
class MembersChanged:
    """Node to client: members came or went. `totals`: the resources of each living one, the client's node first."""

    totals: list[Shape]


@message(38)
class NodeGone:
    """Node to client: that member is dead or, for `why` "it left", was stopped, with all its processes and objects."""

    node: NodeID
    why: str


@message(39)
class FreeResources:
    """Thief's node to victim's node: so much is free here. The latest counts, {} withdraws. Parked until it is used.

    `claimable`: `[job, shape, workers]`, further workers that other programs would give up for a job's fair share.
    """

    free: Shape
    claimable: list[tuple[PeerID, Shape, Count]] = field(default_factory=list)


@message(40)
class NodeLease:
    """Victim's node to thief's node: up to `workers` workers of yours may serve `client` in all. The latest wins.

    This is a Demand on behalf of a client far away. `config` is its job's, as in Attach. `number` counts the leases.
    """

    client: PeerID
    job: PeerID
    shape: Shape
    workers: Count
    depth: Count
    priority: int
    config: dict[str, Any]
    number: int


@message(41)
class ReduceNodeLease:
    """Thief's node to victim's node: of lease `number` only `workers` are kept. Ignored if a later one is under way."""

    client: PeerID
    shape: Shape
    workers: Count
    number: int


@message(128)
class LeasePending:
    """Thief's node to victim's node: how many workers of a lease wait for other programs' tasks. The latest counts."""

    client: PeerID
    shape: Shape
    workers: Count


@message(42)
class WatchPeers:
    """Node to node: tell me when one of these clients of yours is gone. Answered at once for those that are."""

    peers: list[PeerID]


@message(43)
class PeersGone:
    """Node to node: these clients of mine are dead, and what they held may be released."""

    peers: list[PeerID]


@message(99)
class PeersDied:
    """Node to node: these clients are dead. Answer DeathHandled for each when your clients have handled that.

    They are clients of the sender, or of a node that the sender has missed; with `back`, that is there after all.
    """

    peers: list[PeerID]
    back: bool = False

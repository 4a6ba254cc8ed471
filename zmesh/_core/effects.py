"""Effects: the actions that a state machine requests. The runtime carries out these plain records in order.

An effect is created per message or per process, never per task: a batch of 256 tasks is one Send.
"""

from typing import Any

from zmesh._base.dataclass import dataclass
from zmesh._wire.ids import NodeID, ObjectID, PeerID

MERGED_OBJECTS_MAX = 256


@dataclass(slots=True)
class Send:
    """Send `message` to `to`. A dead peer is not an error, since its death is reported separately."""

    to: PeerID
    message: Any

    @staticmethod
    def merge(effects: list[Any], to: PeerID, message: Any, field: str = "objects") -> Any:
        """Send a message whose only content is one list, and return the message that will carry its items.

        If the previous effect sends the same type of message to the same peer, the list in that earlier message is
        extended instead.
        """
        last = effects[-1] if effects else None
        alike = type(last) is Send and last.to == to and type(last.message) is type(message)
        if last is not None and alike and len(getattr(last.message, field)) < MERGED_OBJECTS_MAX:
            getattr(last.message, field).extend(getattr(message, field))
            return last.message
        effects.append(Send(to, message))
        return message


@dataclass(slots=True)
class Connect:
    """Open a connection from this worker to the client `peer`, for example to take that client's tasks."""

    peer: PeerID


@dataclass(slots=True)
class Disconnect:
    """Close the link to `peer`. Messages that are already queued on the link are still sent."""

    peer: PeerID


@dataclass(slots=True)
class Resolved:
    """Wake the waiters of these objects, which now have a value or an error."""

    entries: list[Any]

    @staticmethod
    def add(effects: list[Any], entry: Any) -> None:
        """Add a resolved object that has a waiter. Consecutive objects are merged into one effect."""
        if effects and type(effects[-1]) is Resolved:
            effects[-1].entries.append(entry)
        else:
            effects.append(Resolved([entry]))


@dataclass(slots=True)
class Recycle:
    """Allow this process to reuse these shared-memory segments, which no longer have any readers."""

    segments: list[int]


@dataclass(slots=True)
class UnmapSegments:
    """Unmap those of the listed segments that this process is not using.

    Then report the unmapped segments to the node, so that the node can spill them.
    """

    segments: list[int]


@dataclass(slots=True)
class Interrupt:
    """Raise KeyboardInterrupt in the task identified by `(owner, seq, attempt)`, if that task is still running."""

    owner: PeerID
    seq: int
    attempt: int


@dataclass(slots=True)
class Template:
    """The initial state of a job's workers.

    The workers are forked from a process that has imported the modules listed in `modules`.
    """

    job: PeerID
    # The number of CPUs per worker. It is needed early because libraries choose their thread count at import time.
    cpus: int
    modules: list[str]
    config: dict[str, Any]  # the job's configuration, as in the Attach message
    environment: str = ""  # the workers' runtime environment, whose variables are in `config`, under "env_vars"


@dataclass(slots=True)
class Prepare:
    """Start the process from which a job's workers are forked, before the first worker is needed."""

    template: Template


@dataclass(slots=True)
class Spawn:
    """Fork a worker with this PeerID. `slot` is the index of the worker's shared-memory status record."""

    peer: PeerID
    slot: int
    template: Template | None = None
    environment: str = ""  # the scheduling constraint that names the worker's runtime environment
    shares_of: PeerID = b""  # the job whose shared directories the worker must see


@dataclass(slots=True)
class KillProcess:
    """Send SIGKILL to the worker `peer` immediately."""

    peer: PeerID


@dataclass(slots=True)
class DropSegments:
    """Close the node's file descriptors for these segments. The memory is freed once no process maps it."""

    segments: list[int]


@dataclass(slots=True)
class DropUnused:
    """Free the segments that these dead processes wrote.

    Segments that hold shared objects are kept, and so are those in `used`.
    """

    producers: list[PeerID]
    used: list[int] | tuple[()] = ()


@dataclass(slots=True)
class Exit:
    """Exit the event loop, because this process has nothing left to do."""


@dataclass(slots=True)
class Show:
    """Print a worker's output, then call OutputInputs.shown to acknowledge the output to `node`.

    `stream` is 1 (stdout) or 2 (stderr). `texts` contains (label, text) pairs; see _core/output/screen.py.
    """

    stream: int
    texts: list[tuple[str, str]]
    node: PeerID
    worker: PeerID


@dataclass(slots=True)
class ReadOutput:
    """Resume reading a worker's stdout (1) or stderr (2). `stream` is 0 if no driver will print the output."""

    worker: PeerID
    stream: int


@dataclass(slots=True)
class FlushOutput:
    """Forward all output that these workers have written so far, and afterwards send the message in `then`."""

    workers: list[PeerID]
    then: Send


@dataclass(slots=True)
class Warn:
    """Log a warning about a problem that cannot be raised as an exception, because there is no caller.

    The fields are the arguments of `warn` in _base/log.py. A node writes every occurrence to its log.
    """

    name: str
    text: str
    key: str | None = None


@dataclass(slots=True)
class CompareVersions:
    """Warn if these distributions matter to the program. The fields are those of the message PackageVersions."""

    host: str
    differences: list[tuple[str, str]]


@dataclass(slots=True)
class FenceFiles:
    """Fence the program's temporary files. The fields are those of the message TemporaryFiles."""

    version: int
    files: dict[str, Any]


@dataclass(slots=True)
class AnswerWorker:
    """Handle a worker's FilesRequest."""

    worker: PeerID
    request: int
    kind: str
    data: bytes


@dataclass(slots=True)
class UnhandledError:
    """Report a task error that user code in this process never retrieved."""

    function: str
    status: int
    value: Any


# (numeric IP or host name, base port P). Control messages use port P, gossip P + 1, and object data P + 2.
Address = tuple[str, int]


@dataclass(slots=True)
class Publish:
    """Publish a gossip message to all subscribers of this node."""

    message: Any


@dataclass(slots=True)
class Subscribe:
    """Subscribe to the gossip that `node` publishes."""

    node: NodeID
    address: Address


@dataclass(slots=True)
class Unsubscribe:
    """Unsubscribe from the gossip of `node`."""

    node: NodeID


@dataclass(slots=True)
class SendGossip:
    """Send one gossip message straight to a node's control socket. The message may be lost.

    `node` is b"" if only the address is known, as when this node joins through a seed address.
    """

    node: NodeID
    address: Address
    message: Any


@dataclass(slots=True)
class MemberUp:
    """A member has become alive, or its state has changed. `row` is its entry in the membership table."""

    row: Any


@dataclass(slots=True)
class MemberDown:
    """A member is dead or has left. `why` is the reason, for the user."""

    node: NodeID
    why: str


@dataclass(slots=True)
class Joined:
    """The first member has replied to the join request. `refused` is the reason for a rejection, or empty."""

    refused: str = ""


@dataclass(slots=True)
class Post:
    """Send one numbered frame to a node. Delivery is not guaranteed; see _core/links/reliable_link.py."""

    node: NodeID
    epoch: int
    seq: int
    ack: int
    more: bool
    source: PeerID
    to: PeerID
    frame: bytes


@dataclass(slots=True)
class PostAck:
    """Acknowledge the frames received from a node.

    `missing` is true if the next expected frame did not arrive. The acknowledgement itself may be lost.
    """

    node: NodeID
    epoch: int
    ack: int
    missing: bool


@dataclass(slots=True)
class Redial:
    """Reconnect to a node, because the connection appears open but delivers nothing."""

    node: NodeID


@dataclass(slots=True)
class Relay:
    """Deliver a frame that came from another node.

    `source` is the sender. `to` is the recipient, which is either this node or one of its clients.
    """

    source: PeerID
    to: PeerID
    frame: bytes


@dataclass(slots=True)
class LinkEnded:
    """Treat the remote node `node` as dead.

    The remote node has declared the local node dead, and has replaced the link between them with a new link.
    """

    node: NodeID


@dataclass(slots=True)
class DialNode:
    """In a driver, connect to a remote node's control port with this token, then call DirectLinks.connected."""

    node: NodeID
    address: Address
    token: bytes


@dataclass(slots=True)
class HangUp:
    """In a driver, close the connection to a remote node."""

    node: NodeID


@dataclass(slots=True)
class SendByNode:
    """In a driver, send `message` to a remote peer through the local node, even though a direct link exists."""

    to: PeerID
    message: Any


@dataclass(slots=True)
class FetchCopy:
    """Copy an object's data from another host into a local segment, then call Copies.fetched."""

    oid: ObjectID
    segment: int
    nbytes: int
    producer: PeerID


@dataclass(slots=True)
class DropCopies:
    """Delete the local copies of these remote objects. If `clean` is true, their memory may be reused immediately."""

    oids: list[ObjectID]
    clean: bool


@dataclass(slots=True)
class RunCommand:
    """Run the shell command that starts or stops a host of an autoscaling pool, and report the result.

    `state` is the state of the host while the command runs.
    """

    pool: str
    number: int
    state: str
    text: str


@dataclass(slots=True)
class LeaveNow:
    """Leave the mesh gracefully and exit, because this node is no longer needed."""


Effect = (
    Send
    | Connect
    | Disconnect
    | Resolved
    | Recycle
    | UnmapSegments
    | Interrupt
    | Prepare
    | Spawn
    | KillProcess
    | DropSegments
    | Exit
    | Show
    | ReadOutput
    | FlushOutput
    | Warn
    | CompareVersions
    | FenceFiles
    | AnswerWorker
    | UnhandledError
    | Publish
    | Subscribe
    | Unsubscribe
    | SendGossip
    | MemberUp
    | MemberDown
    | Joined
    | Post
    | PostAck
    | Redial
    | Relay
    | LinkEnded
    | DialNode
    | HangUp
    | SendByNode
    | DropUnused
    | FetchCopy
    | DropCopies
    | RunCommand
    | LeaveNow
)

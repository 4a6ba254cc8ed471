"""Effects: the actions that a core requests. They are plain data, which the runtime carries out in order.

An effect is made per message or per process, never per task: a batch of 256 tasks is one Send.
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
    def merge(effects: list[Any], to: PeerID, message: Any, field: str = "objects") -> None:
        """Send a message whose only field is a list, as part of the previous effect if that is of the same kind."""
        last = effects[-1] if effects else None
        alike = type(last) is Send and last.to == to and type(last.message) is type(message)
        if last is not None and alike and len(getattr(last.message, field)) < MERGED_OBJECTS_MAX:
            getattr(last.message, field).extend(getattr(message, field))
        else:
            effects.append(Send(to, message))


@dataclass(slots=True)
class Connect:
    """Open a link to the client `peer` (a worker to its victim)."""

    peer: PeerID


@dataclass(slots=True)
class Disconnect:
    """Close the link to `peer`; what was sent before still goes out."""

    peer: PeerID


@dataclass(slots=True)
class Resolved:
    """Wake the waiters of these entries, which now have a value or an error."""

    entries: list[Any]

    @staticmethod
    def add(effects: list[Any], entry: Any) -> None:
        """Add a resolved entry that has a waiter. Consecutive entries are merged into one effect."""
        if effects and type(effects[-1]) is Resolved:
            effects[-1].entries.append(entry)
        else:
            effects.append(Resolved([entry]))


@dataclass(slots=True)
class Recycle:
    """Segments of this process have no reader left: they may be written again."""

    segments: list[int]


@dataclass(slots=True)
class UnmapSegments:
    """The node wants to write these to disk: unmap those that this process does not use, and report which."""

    segments: list[int]


@dataclass(slots=True)
class Interrupt:
    """Raise KeyboardInterrupt in the running task, if it is still `(owner, seq, attempt)`."""

    owner: PeerID
    seq: int
    attempt: int


@dataclass(slots=True)
class Template:
    """The initial state of a job's workers, which are forked from a process that has imported `modules`."""

    job: PeerID
    cpus: int  # per worker; libraries choose their thread count when they are imported
    modules: list[str]
    config: dict[str, Any]  # of the job, as in Attach


@dataclass(slots=True)
class Prepare:
    """Have a template ready before a worker needs it."""

    template: Template


@dataclass(slots=True)
class Spawn:
    """Fork a worker under this PeerID, with the black box `slot`."""

    peer: PeerID
    slot: int
    template: Template | None = None
    environment: str = ""  # the constraint of the runtime environment that it is for


@dataclass(slots=True)
class KillProcess:
    """SIGKILL the worker `peer` now."""

    peer: PeerID


@dataclass(slots=True)
class DropSegments:
    """Close the node's descriptors of these segments; their pages go with the last mapping."""

    segments: list[int]


@dataclass(slots=True)
class DropUnused:
    """Drop the segments of these dead producers, whose program has exited, except those that hold shared objects."""

    producers: list[PeerID]


@dataclass(slots=True)
class Exit:
    """Leave the loop: this process has nothing left to do."""


@dataclass(slots=True)
class Show:
    """Print a worker's output for the user, then call OutputInputs.shown with this: `node` waits for that.

    `stream` is 1 (stdout) or 2 (stderr); `texts`: (label, text), see _core/output/screen.py.
    """

    stream: int
    texts: list[tuple[str, str]]
    node: PeerID
    worker: PeerID


@dataclass(slots=True)
class ReadOutput:
    """Resume reading a worker's `stream`, whose output has been shown. 0 means that no program will show it."""

    worker: PeerID
    stream: int


@dataclass(slots=True)
class FlushOutput:
    """Read what these workers have written by now, send it, and then do `then`."""

    workers: list[PeerID]
    then: Send


@dataclass(slots=True)
class Warn:
    """Log a line for the user to act on: there is no caller to raise it to."""

    text: str


@dataclass(slots=True)
class UnhandledError:
    """A task of this process failed, and the program never retrieved the error: report it to the user."""

    function: str
    status: int
    value: Any


Address = tuple[str, int]  # (numeric IP or host name, base port P): P control, P + 1 gossip, P + 2 bulk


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
    """Send one gossip message straight to a node's control socket; it may be lost.

    `node` is b"" if only the address is known yet: a seed to join through.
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
    """Send one numbered frame to a node; see _core/links/reliable_link.py. It may be lost."""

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
    """Acknowledge a node's frames; `missing` reports that the next one did not arrive. It may be lost."""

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
    """A frame from `source` on another node arrived for `to`, this node or a client of it."""

    source: PeerID
    to: PeerID
    frame: bytes


@dataclass(slots=True)
class LinkEnded:
    """The other side ended the link and began a new one. It took this node for dead, so this node does the same."""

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
    """Driver: send `message` to a peer on another host by way of our own node, though there is a direct link."""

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
    """These copies are not needed any more; if `clean`, their pages may be written again at once."""

    oids: list[ObjectID]
    clean: bool


@dataclass(slots=True)
class RunCommand:
    """Run an autoscaling pool's command for one host, and report the result. The host is in `state` meanwhile."""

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

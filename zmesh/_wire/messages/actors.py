"""Messages about actors.

An actor's creation task stays assigned to its worker for the actor's lifetime, and calls go directly from caller to
actor.
"""

from typing import Annotated, Any

from zmesh._base.dataclass import field
from zmesh._wire.ids import ObjectID, PeerID
from zmesh._wire.messages.tasks import TaskRecord
from zmesh._wire.schema import Empty, Nothing, Resolved, Shape, message

ACTOR_DEAD = 1 << 62  # the state version of an actor that is permanently dead
NAME_TAKE, NAME_FIND, NAME_DROP, NAME_KEEP = range(4)
GROUPS = ""  # the namespace of placement groups; an actor's namespace is never empty
SUPERVISORS = "_supervisors"  # the namespace of the actors in zmesh/_detached/, hidden from name listings
# The reason given when an actor or placement group is stopped because another instance has replaced it.
SUPERSEDED = "another one took its place while its node was considered dead"

NameEntry = tuple[str, str, bytes, bytes]  # (namespace, name, ActorID or GroupID, description for handles)


@message(67)
class BecomeActor:
    """Worker to node: the worker now hosts an actor, until it exits.

    The worker releases the resources in `shape`, which were needed only to create the actor.
    """

    shape: Shape


@message(68)
class Follow:
    """Caller to an actor's node: notify the caller if the actor's worker dies, and the worker if the caller dies.

    The reply is WorkerDied if the worker is gone, and otherwise Followed. The caller sends calls only after receiving
    Followed.
    """

    worker: PeerID


@message(69)
class CallerGone:
    """Node to an actor's worker: the caller `peer` has died, so the results of its calls are not needed."""

    peer: PeerID


@message(70)
class Call:
    """Caller to actor: run these calls in order. The reply is a Done that uses only `results` and `kept`.

    `specs` has the same format as in Work, except that the function is replaced by the exception classes that allow a
    retry. `options["method"]` names the method. Each item of `specs` is sent once to each process of the actor. `calls`
    has the same format as `Work.tasks`.

    If the actor runs one call at a time, `lost` is the number of LOST results that the caller has received from this
    process. The actor skips calls that were sent after a LOST call but before the caller learned of the loss. The
    caller resends the skipped calls. `submitted` is as in Work.
    """

    specs: list[Any]
    calls: list[Annotated[TaskRecord, Any]]
    lost: int = 0
    submitted: int = 0


@message(71)
class Retire:
    """Owner to actor: no handle to the actor remains, so the actor should exit when its pending calls are done."""


@message(72)
class ActorState:
    """Owner to the actor's home node, and home node to callers that asked: the actor's location.

    `version` is twice the number of restarts, plus 1 while the actor is alive at `peer`. The version is 2^62 once the
    actor is dead; `failure` is then the `[status, value]` with which every call fails. `first` marks the first message
    about this actor.
    """

    actor: ObjectID
    version: int
    peer: PeerID | Empty = b""
    failure: Resolved | Nothing = ()
    first: bool = False


@message(73)
class ActorQuery:
    """Caller to an actor's home node: send ActorState as soon as the actor's state is newer than `version`."""

    actor: ObjectID
    version: int


@message(74)
class NoHandles:
    """Home node to owner: no handle of this actor is left."""

    actor: ObjectID


@message(75)
class KillActor:
    """Caller to an actor's home node: kill the actor. The node forwards the message to the actor's owner.

    If `no_restart` is true, the actor is not restarted.

    `superseded` means that a partition has left two instances of a detached actor, and callers should switch to the
    surviving instance.
    """

    actor: ObjectID
    no_restart: bool
    superseded: bool = False


@message(102)
class ShareActor:
    """Actor to its owner: the actor has a handle to itself, which the owner's node should count as a reference.

    The reply is ActorShared.
    """

    request: int
    actor: ObjectID


@message(103)
class ActorShared:
    """Owner to actor: the home node has counted the actor's own handle.

    If the handle could not be counted, `error` gives the reason. Otherwise it is "".
    """

    request: int
    error: str = ""


@message(140)
class CallsPaused:
    """Actor to caller: the actor is about to move, and starts no more calls.

    Only the calls listed in `running` will be answered. The caller resends the other calls to the actor's next process.
    Resending a call in this way does not count as a retry.
    """

    running: list[int]


# Names of actors, and of placement groups.


@message(76)
class NameRequest:
    """Client to its node: register (kind 0), look up (1) or release (2) the name of an actor or placement group.

    The node forwards the request to the node responsible for that name. When another node becomes responsible, a
    request of kind 3 registers the name with that node. The reply is NameReply; a release has no reply. Placement
    groups use the empty namespace, and their requests are sent by the group's coordinator.
    """

    request: int
    kind: Annotated[int, range(4)]
    namespace: str
    name: str
    actor: bytes = b""
    description: bytes = b""


@message(77)
class NameReply:
    """The reply to NameRequest, sent back through the same nodes.

    `found` is `[namespace, name, ActorID, description]`, or `[]` if the name is not registered.
    """

    request: int
    found: NameEntry | Nothing


@message(114)
class Outlive:
    """Worker to its node: the worker's actor owns detached actors, which must outlive the worker's job.

    From now on the worker counts as a job of its own. The new job uses the settings in `config`. If `config` is empty,
    it uses the settings of the original job.
    """

    config: dict[str, Any] = field(default_factory=dict)


@message(186)
class Leaking:
    """Node to an actor's owner: memory is low, and this worker grows with each call. A pool replaces such a worker."""

    worker: PeerID

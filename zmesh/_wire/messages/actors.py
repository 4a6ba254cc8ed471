"""Messages about actors.

An actor's creation task stays assigned to its worker for the actor's lifetime, and calls go directly from caller to
actor.
"""

from dataclasses import field
from typing import Annotated, Any

from zmesh._wire.ids import ObjectID, PeerID
from zmesh._wire.messages.tasks import TaskRecord
from zmesh._wire.schema import Empty, Nothing, Resolved, Shape, message

ACTOR_DEAD = 1 << 62  # the state version of an actor that is permanently dead
NAME_TAKE, NAME_FIND, NAME_DROP, NAME_KEEP = range(4)
GROUPS = ""  # the namespace of placement groups; an actor's namespace is never empty
SUPERVISORS = "_supervisors"  # the namespace of the actors in zmesh/_detached/, hidden from name listings
SUPERSEDED = "another one took its place while its node was considered dead"  # why an actor or group ended

NameEntry = tuple[str, str, bytes, bytes]  # (namespace, name, ActorID or GroupID, description for handles)


@message(67)
class BecomeActor:
    """Worker to node: the worker runs an actor until it exits, and releases the resources in `shape`."""

    shape: Shape


@message(68)
class Follow:
    """Caller to an actor's node: notify the caller and that worker of each other's death.

    The reply is WorkerDied if the worker is gone, and otherwise Followed. Calls are sent only after that.
    """

    worker: PeerID


@message(69)
class CallerGone:
    """Node to an actor's worker: that caller is dead, and the results of its calls are not needed."""

    peer: PeerID


@message(70)
class Call:
    """Caller to actor: run these calls in order. The reply is Done, with only `results` and `kept`.

    `specs` are as in Work, each sent once per process of the actor, with the exception classes to retry instead of the
    function; `options["method"]` names the method. `calls` are like the tasks of Work. If the actor runs one call at a
    time, `lost` is the number of LOST results that the caller has received from this process. The actor skips calls
    that were sent after a LOST call but before the caller knew of it, and the caller resends them.
    """

    specs: list[Any]
    calls: list[Annotated[TaskRecord, Any]]
    lost: int = 0


@message(71)
class Retire:
    """Owner to actor: no handle to the actor remains, so it should exit when its pending calls are done."""


@message(72)
class ActorState:
    """Owner to the actor's home node, and home node to callers that asked: the actor's location.

    `version` is twice the number of restarts, plus 1 while it is alive at `peer`. It is 2^62 once it is dead; `failure`
    is then the `[status, value]` of every call. `first` marks the first message about this actor.
    """

    actor: ObjectID
    version: int
    peer: PeerID | Empty = b""
    failure: Resolved | Nothing = ()
    first: bool = False


@message(73)
class ActorQuery:
    """Caller to an actor's home node: a long poll for a state newer than `version`. The reply is ActorState."""

    actor: ObjectID
    version: int


@message(74)
class NoHandles:
    """Home node to owner: no handle of this actor is left."""

    actor: ObjectID


@message(75)
class KillActor:
    """Caller to an actor's home node, which forwards it to the owner: kill the actor.

    With `no_restart`, the actor is not restarted.

    `superseded` means that a partition has left two instances of a detached actor, and callers should find the other.
    """

    actor: ObjectID
    no_restart: bool
    superseded: bool = False


@message(102)
class ShareActor:
    """Actor to its owner: have the home node count the actor as a holder of its own handle.

    The reply is ActorShared.
    """

    request: int
    actor: ObjectID


@message(103)
class ActorShared:
    """Owner to actor: the home node has counted the actor's own handle. `error` is "" or why that failed."""

    request: int
    error: str = ""


@message(140)
class CallsPaused:
    """Actor to caller: the actor is about to move, and starts no more calls. Only those in `running` will be answered.

    The caller sends the other calls to the actor's next process, which does not count as a retry.
    """

    running: list[int]


# Names of actors, and of placement groups.


@message(76)
class NameRequest:
    """Client to its node, which forwards it to the name's home: register (0), look up (1) or release (2) a name.

    A node reports its registered names to a new home with kind 3. The reply is NameReply, except for kind 2. The empty
    namespace is for placement groups, whose coordinator sends the request.
    """

    request: int
    kind: Annotated[int, range(4)]
    namespace: str
    name: str
    actor: bytes = b""
    description: bytes = b""


@message(77)
class NameReply:
    """The reply to NameRequest, by the same route: `[namespace, name, ActorID, description]`, or `[]` if unused."""

    request: int
    found: NameEntry | Nothing


@message(114)
class Outlive:
    """Worker to its node: this actor owns detached actors, which must outlive its job.

    From now on the worker counts as a job of its own. It uses `config`, or else the settings of the job that created
    it.
    """

    config: dict[str, Any] = field(default_factory=dict)

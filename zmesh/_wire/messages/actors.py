"""Actors: a creation task stays leased for the actor's life, and calls go straight from caller to actor."""

from typing import Annotated, Any

from zmesh._wire.ids import ObjectID, PeerID
from zmesh._wire.schema import Empty, Nothing, Resolved, Shape, message

ACTOR_DEAD = 1 << 62  # the version of an actor that will not come back
NAME_TAKE, NAME_FIND, NAME_DROP, NAME_KEEP = range(4)
GROUPS = ""  # the namespace of placement groups: no actor's is empty

NameEntry = tuple[str, str, bytes, bytes]  # (namespace, name, ActorID or GroupID, description for handles)


@message(67)
class BecomeActor:
    """Worker to node: the worker serves an actor until it ends, and does not need `shape` of what it has booked."""

    shape: Shape


@message(68)
class Follow:
    """Caller to an actor's node: tell me of that worker's death, and the worker of mine.

    Answered by WorkerDied if it is gone, else by Followed; only then calls go to it.
    """

    worker: PeerID


@message(69)
class CallerGone:
    """Node to an actor's worker: that caller is dead, and the results of its calls are not needed."""

    peer: PeerID


@message(70)
class Call:
    """Caller to actor: run these, in this order. Answered by Done, with results alone and what is kept.

    `specs` as in Work, each sent once to each process of the actor, with the classes to retry in place of
    the function; `options["method"]` names the method. `calls` as the tasks of Work. `lost`: how many LOSTs the caller
    has heard of this process, if it runs one call at a time. Such an actor starts nothing that was sent after a LOST
    call before the caller heard of it, and the caller sends it again.
    """

    specs: list[Any]
    calls: list[Any]
    lost: int = 0


@message(71)
class Retire:
    """Owner to actor: no handle of it is left. It ends when nothing is left to do."""


@message(72)
class ActorState:
    """Owner to the actor's home, home to those that asked: where the actor is.

    `version`: 2 for each restart, 1 more while it is alive at `peer`, 2^62 when it is dead of `failure`, the `[status,
    value]` of every call. `first`: the home has not heard of it before.
    """

    actor: ObjectID
    version: int
    peer: PeerID | Empty = b""
    failure: Resolved | Nothing = ()
    first: bool = False


@message(73)
class ActorQuery:
    """Caller to an actor's home: tell me its state as soon as it is newer than `version`. Answered by ActorState."""

    actor: ObjectID
    version: int


@message(74)
class NoHandles:
    """Home to owner: no handle of this actor is left."""

    actor: ObjectID


@message(75)
class KillActor:
    """Caller to an actor's home, and from there to its owner: kill it. `no_restart`: for good."""

    actor: ObjectID
    no_restart: bool


@message(102)
class ShareActor:
    """Actor to its owner: have my home count me as a holder of my own handle. Answered by ActorShared."""

    request: int
    actor: ObjectID


@message(103)
class ActorShared:
    """Owner to actor: the home counts it. `error`: "" or why not."""

    request: int
    error: str = ""


# Names of actors, and of placement groups.


@message(76)
class NameRequest:
    """Client to its node, and from there to the name's home: take a name (0), find (1) or drop (2) what has it.

    A node tells a home that is new what has a name already (3). Answered by NameReply, but for 2. The empty namespace
    is that of placement groups, for which their coordinator asks.
    """

    request: int
    kind: Annotated[int, range(4)]
    namespace: str
    name: str
    actor: bytes = b""
    description: bytes = b""


@message(77)
class NameReply:
    """The answer to NameRequest, the same way back: `[namespace, name, ActorID, description]`, or `[]` if free."""

    request: int
    found: NameEntry | Nothing


@message(114)
class Outlive:
    """Worker to its node: the actor that this is owns others that are to outlive its program.

    From now on the worker is a program itself, with the settings of the one it was made by.
    """

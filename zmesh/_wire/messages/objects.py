"""Reference counting, object locations, reconstruction and replication.

An object's references are counted at its *home*, which is the node of the object's owner. The object's data may be
stored elsewhere. A *holder* is a process whose references are counted at the home node.
"""

from typing import Annotated, Any

from zmesh._wire.ids import ObjectID, PeerID
from zmesh._wire.schema import (
    COUNT_MAX,
    ERROR,
    PENDING,
    RESOLVED,
    Count,
    Location,
    Nothing,
    Resolved,
    Segment,
    Size,
    are_ids,
    by_status,
    is_resolved,
    message,
    validator_for,
)

_is_oid = validator_for(ObjectID)
_is_value = by_status({PENDING: None} | RESOLVED)


def _is_object(value: Any) -> bool:
    if type(value) is not tuple or len(value) != 4:
        return False
    oid, status, content, inside = value
    return _is_oid(oid) and _is_value((status, content)) and are_ids(inside)


def _is_fetched(value: Any) -> bool:
    if type(value) is not tuple or len(value) != 3:
        return False
    oid, status, content = value
    return _is_oid(oid) and is_resolved((status, content))


@message(16)
class Promote:
    """Owner to home node: start counting references to these objects.

    The owner sends this message before it sends out a value that contains a reference to one of the objects. The reply
    is Ack.

    Each item of `objects` is `[ObjectID, status, value, nested ObjectIDs]`. The owner holds one reference to each
    object.
    """

    request: int
    objects: list[Annotated[Any, _is_object]]


@message(17)
class Ack:
    """Node to client: `request` has completed. `error` explains a failure, and is "" on success."""

    request: int
    error: str = ""


@message(18)
class Resolve:
    """Owner to home node: objects that were registered as PENDING now have a value.

    `objects` has the same format as in Promote.
    """

    objects: list[Annotated[Any, _is_object]]


@message(19)
class Hold:
    """Client to home node: add one reference for each `[ObjectID, holder]`. Ack follows unless `request` is 0.

    Until the reference is counted, the object is kept alive by the sender, or by the worker whose result contained the
    reference.
    """

    request: int
    holders: list[tuple[ObjectID, PeerID]]


@message(20)
class Release:
    """Client to home node: drop some of the sender's references to these objects.

    Each item of `objects` is `[ObjectID, number of references, clean]`. `clean` is false if a process that was reading
    the object for the sender died without unpinning it. The object's segment is then never reused. A Release may
    overtake another client's Hold, so a count may briefly be negative.
    """

    objects: list[tuple[ObjectID, Annotated[int, range(1, COUNT_MAX + 1)], bool]]


@message(21)
class Fetch:
    """Client to home node: request the values of these objects.

    The node replies with Fetched as soon as each value is available.
    """

    objects: list[ObjectID]


@message(22)
class Fetched:
    """Home node to client: the reply to Fetch, as `[ObjectID, status, value]`. The status is never PENDING."""

    objects: list[Annotated[Any, _is_fetched]]


_Status = Annotated[int, range(PENDING, ERROR + 1)]
_Listed = tuple[ObjectID, _Status, Size, Segment, Count, bool | Count, Count, str, str]


@message(65)
class ListObjects:
    """Client to node, or node to client: request a list of objects. The reply is Objects.

    A node lists the objects of its host. A client lists the objects that it owns.
    """

    request: int


@message(66)
class Objects:
    """The reply to ListObjects.

    A client lists its 1,000 largest objects as `[ObjectID, status, nbytes, segment, refs, views, readers, function,
    file:line]`. A node sends dicts as in `list_objects`, followed by `{"copies": [ObjectID in hexadecimal]}`.
    """

    request: int
    # Only a client's reply is validated. A node replies with dicts, but only to clients, which skip validation.
    objects: Annotated[list[Any], list[_Listed]]


# Reconciliation of reference counts between an object's home node and the processes that hold references:
# _core/objects/reconciliation.py.


@message(91)
class HoldsChecksum:
    """Holder to home node, every 10 s: a checksum of the sender's reference counts.

    Each object has a weight, which is derived from its ID. The checksum is the sum of weight times reference count over
    all objects that the receiver counts, modulo 2^64.
    """

    total: Segment


@message(92)
class Recount:
    """Home node to holder: the reference count checksums differ, or none was received. The reply is AllHolds."""


@message(93)
class AllHolds:
    """Holder to home node: the sender's reference counts for all of that node's objects.

    Each item of `objects` is `[ObjectID, number of references]`.
    """

    objects: list[tuple[ObjectID, Count]]


@message(94)
class Uncounted:
    """Home node to holder: these objects no longer exist, so the holder's references to them are not counted.

    It is sent once the holder has listed those references in two AllHolds messages.
    """

    objects: list[ObjectID]


@message(100)
class HoldAtLeast:
    """Holder to home node: raise the sender's reference counts to at least these values.

    This message is sent when the process that should have reported the references may be dead.

    Each item of `objects` is `[ObjectID, number of references]`. Ack follows unless `request` is 0.
    """

    request: int
    objects: list[tuple[ObjectID, Count]]


# Messages for reconstructing lost objects; see _core/tasks/lineage.py.


@message(80)
class Missing:
    """Borrower to home node, or home node to owner: the data of these objects was not found at its known location.

    Each item of `objects` is `[ObjectID, segment, producer]`. The home node replies with Fetched, and the owner replies
    with Resolve. Either reply contains another location or an error.
    """

    objects: list[tuple[ObjectID, Segment, PeerID]]


@message(81)
class Remember:
    """Owner to home node: the owner drops its references to these results, but keeps their lineage.

    Forget follows when no process references the results any more.
    """

    objects: list[ObjectID]


@message(82)
class Forget:
    """Home node to owner: no process references these results any more, so their lineage may be dropped."""

    objects: list[ObjectID]


# Messages for replicating objects to other hosts; see _core/objects/replicas.py.


@message(83)
class Replicate:
    """Owner to home node: replicate this registered object. The reply is ReplicaCount.

    `copies` is the total number of hosts that should store the object.
    """

    request: int
    oid: ObjectID
    copies: Count


@message(84)
class ReplicaCount:
    """Home node to owner: the number of hosts that store the object.

    If the number is lower than requested, `why` gives the reason.
    """

    request: int
    copies: int
    why: str


@message(85)
class KeepReplica:
    """Home node to another node: copy this object, and keep the copy until DropReplica arrives.

    `place` is the location to copy from. The reply is Replicated.
    """

    oid: ObjectID
    place: Location


@message(86)
class Replicated:
    """Node to home node: the reply to KeepReplica. `why` explains a failure, and is "" if the copy is complete."""

    oid: ObjectID
    why: str = ""


@message(87)
class DropReplica:
    """Home node to another node: the object was freed, so delete its replica."""

    oid: ObjectID


@message(88)
class Seek:
    """Client to its own node: look for replicas of these objects, whose home node is gone.

    The node replies with Fetched for each object.
    """

    objects: list[ObjectID]


@message(89)
class AskReplica:
    """Node to node: ask for the location of a replica. The reply is ReplicaAt or SmallReplica."""

    oid: ObjectID


@message(90)
class ReplicaAt:
    """Node to node: the reply to AskReplica. `place` is the replica's location, or `[]` if there is no replica."""

    oid: ObjectID
    place: Location | Nothing


@message(141)
class SmallReplica:
    """Node to node: keep this inline value or error, because the sender is leaving.

    This message can also be the reply to AskReplica.
    """

    oid: ObjectID
    value: Resolved

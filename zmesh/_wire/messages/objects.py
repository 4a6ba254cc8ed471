"""Which process holds which object, and where it is counted; objects that are lost, or shall not be.

An object is counted at its *home*, the node of the process that owns it, wherever its bytes lie. A *holder* is a
process that is counted for it.
"""

from typing import Annotated, Any

from zmesh._wire.ids import ObjectID, PeerID
from zmesh._wire.schema import (
    COUNT_MAX,
    ERROR,
    PENDING,
    RESOLVED,
    Count,
    Nothing,
    Place,
    Segment,
    Size,
    are_ids,
    by_status,
    check_of,
    is_resolved,
    message,
)

_is_oid = check_of(ObjectID)
_is_value = by_status({PENDING: None} | RESOLVED)


def _is_object(value: Any) -> bool:
    fits = type(value) is tuple and len(value) == 4
    return fits and _is_oid(value[0]) and _is_value(value[1:3]) and are_ids(value[3])


def _is_fetched(value: Any) -> bool:
    return type(value) is tuple and len(value) == 3 and _is_oid(value[0]) and is_resolved(value[1:])


@message(16)
class Promote:
    """Owner to home, before a reference leaves the owner inside a value: keep these from now on. Answered by Ack.

    `objects`: `[ObjectID, status, value, ObjectIDs inside]`. The owner holds each of them once.
    """

    request: int
    objects: list[Annotated[Any, _is_object]]


@message(17)
class Ack:
    """Node to client: `request` is done. `error`: "" or why it could not be."""

    request: int
    error: str = ""


@message(18)
class Resolve:
    """Owner to home: promoted objects that were PENDING have a value now. `objects` as in Promote."""

    objects: list[Annotated[Any, _is_object]]


@message(19)
class Hold:
    """Client to home: each of these peers holds the object once more. Answered by Ack if `request` is not 0.

    The sender holds it meanwhile, or has the sender of a result hold it.
    """

    request: int
    holders: list[tuple[ObjectID, PeerID]]


@message(20)
class Release:
    """Client to home: `[ObjectID, n, clean]`: the sender drops n of its holds.

    `clean` is false if a reader of the sender died without unpinning: then the segment may never be written again. It
    may overtake the Hold of another client, so a count may be negative for a while.
    """

    objects: list[tuple[ObjectID, Annotated[int, range(1, COUNT_MAX + 1)], bool]]


@message(21)
class Fetch:
    """Client to home: the values of these are wanted. Each is answered by Fetched, at once or when it has a value."""

    objects: list[ObjectID]


@message(22)
class Fetched:
    """Home to client: `[ObjectID, status, value]`, never PENDING."""

    objects: list[Annotated[Any, _is_fetched]]


_Status = Annotated[int, range(PENDING, ERROR + 1)]
_Listed = tuple[ObjectID, _Status, Size, Segment, Count, bool | Count, Count, str, str]


@message(65)
class ListObjects:
    """Client to node: tell me of all objects of your host. Node to client: of those you own. Answered by Objects."""

    request: int


@message(66)
class Objects:
    """The answer to ListObjects.

    Of a client, the 1000 largest: `[ObjectID, status, nbytes, segment, refs, views, readers, function, file:line]`.
    Of a node: dicts as in `list_objects`, and last `{"copies": [ObjectID in hexadecimal]}`.
    """

    request: int
    objects: Annotated[list[Any], list[_Listed]]  # those of a node are for clients


# Homes and holders compare what they count: _core/objects/reconciliation.py.


@message(91)
class HoldsChecksum:
    """Holder to home, every 10 s: the weights of all it holds there, each times its holds, modulo 2^64."""

    total: Segment


@message(92)
class Recount:
    """Home to holder: the home's checksum is another, or there was no report. Answered by AllHolds."""


@message(93)
class AllHolds:
    """Holder to home: `[ObjectID, holds]` of all that the sender holds and the home counts."""

    objects: list[tuple[ObjectID, Count]]


@message(94)
class Uncounted:
    """Home to holder: the holder said twice that it holds these, and they are gone. It is not counted any longer."""

    objects: list[ObjectID]


@message(100)
class HoldAtLeast:
    """Holder to home: count me for so many holds of each, or more. The process that was to report it may have died.

    `objects`: `[ObjectID, holds]`. Answered by Ack if `request` is not 0.
    """

    request: int
    objects: list[tuple[ObjectID, Count]]


# Lost objects: _core/tasks/lineage.py.


@message(80)
class Missing:
    """Borrower to home, home to owner: `[ObjectID, segment, producer]`: the bytes could not be had at that place.

    The home answers by Fetched, the owner by Resolve: another place, or why there is none.
    """

    objects: list[tuple[ObjectID, Segment, PeerID]]


@message(81)
class Remember:
    """Owner to home: the owner drops its holds of these results, and could make them again.

    Answered by Forget when they have no holder left.
    """

    objects: list[ObjectID]


@message(82)
class Forget:
    """Home to owner: these results, which the owner was to remember, have no holder left."""

    objects: list[ObjectID]


# Replicas: _core/objects/replicas.py.


@message(83)
class Replicate:
    """Owner to home: so many hosts in all shall keep this promoted, stored object. Answered by ReplicaCount."""

    request: int
    oid: ObjectID
    copies: Count


@message(84)
class ReplicaCount:
    """Home to owner: so many hosts keep it. `why`: not more, if that is fewer than were wanted."""

    request: int
    copies: int
    why: str


@message(85)
class KeepReplica:
    """Home to node: keep a copy of what lies at `place` until DropReplica. Answered by Replicated."""

    oid: ObjectID
    place: Place


@message(86)
class Replicated:
    """Node to home: the copy is there. `why`: it is not."""

    oid: ObjectID
    why: str = ""


@message(87)
class DropReplica:
    """Home to node: the object is gone."""

    oid: ObjectID


@message(88)
class Seek:
    """Client to its own node: the home of these is gone, is there a replica? Each is answered by Fetched."""

    objects: list[ObjectID]


@message(89)
class AskReplica:
    """Node to node: do you have a copy of that? Answered by ReplicaAt."""

    oid: ObjectID


@message(90)
class ReplicaAt:
    """Node to node: it lies at `place`, `[]` if there is none."""

    oid: ObjectID
    place: Place | Nothing

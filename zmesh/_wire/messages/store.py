"""Where bytes lie: segments of shared memory, copies of those of other hosts, and of what a leaving node has."""

from typing import Any

from zmesh._wire.ids import NodeID, ObjectID, PeerID
from zmesh._wire.schema import Count, Segment, Size, message


@message(23)
class FreeSegments:
    """Client to node: `[producer, segment, clean]`: these have no reader; the sender cannot write them again itself."""

    segments: list[tuple[PeerID, Segment, bool]]


@message(24)
class RecycleSegments:
    """Node to producer: write these again if you like."""

    segments: list[int]


@message(25)
class Trim:
    """Node to client: the store is full, give back the segments kept for later."""


@message(64)
class Unmap:
    """Node to client: these are to be spilled. Unmap those not in use, and say which over the segment channel."""

    segments: list[int]


@message(44)
class KeepSegments:
    """An object's home to the node its bytes lie on: a shared object lies in these, until FreeSegments."""

    segments: list[Segment]


@message(45)
class Pull:
    """Client to its own node: `[ObjectID, segment, nbytes, producer]` of another host: have them copied here.

    Each is answered by Pulled. The client reads them until ReleaseCopies.
    """

    objects: list[tuple[ObjectID, Segment, Size, PeerID]]


@message(46)
class Pulled:
    """Node to client: `[ObjectID, STORED or ERROR, value]`. The place is on this host."""

    objects: list[Any]


@message(47)
class ReleaseCopies:
    """Client to its own node: `[ObjectID, clean]`: the client needs these copies no longer."""

    objects: list[tuple[ObjectID, bool]]


@message(51)
class Leaving:
    """Node to members, and each of these to its clients: `node` leaves soon. Have what you need of it copied.

    Answered by Evacuated when that is done.
    """

    node: NodeID


@message(52)
class Evacuated:
    """The answer to Leaving: `moved` objects were copied from `node`, `lost` could not be, the first for `why`."""

    node: NodeID
    moved: Count
    lost: Count
    why: str = ""

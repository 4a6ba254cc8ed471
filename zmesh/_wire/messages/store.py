"""Shared memory segments, copies of remote objects, and the migration of objects off a draining node."""

from typing import Any

from zmesh._base.dataclass import field
from zmesh._wire.ids import NodeID, ObjectID, PeerID
from zmesh._wire.schema import Count, Segment, Size, message

# Reasons why a request fails. FULL means that the store is full. SPILL means that the disk is full. GONE means that the
# data was not found.
FULL, SPILL, GONE = "full", "spill", "lost"


@message(23)
class FreeSegments:
    """Client to node: free these shared-memory segments, given as `[producer, segment, clean]`.

    No process is reading the segments, and the sender cannot reuse them itself.
    """

    segments: list[tuple[PeerID, Segment, bool]]


@message(24)
class RecycleSegments:
    """Node to the process that wrote these shared-memory segments: they may be reused."""

    segments: list[int]


@message(25)
class Trim:
    """Node to client: the store is full; return the segments that are cached for reuse."""


@message(64)
class Unmap:
    """Node to client: unmap these shared-memory segments, so that they can be spilled.

    Segments that are in use stay mapped. The client replies on the Unix socket over which it requests segments from the
    node.
    """

    segments: list[int]


@message(44)
class KeepSegments:
    """An object's home node to the node that stores its data: keep these segments until FreeSegments."""

    segments: list[Segment]


@message(144)
class SegmentsInUse:
    """Client to a dead worker's node: the segments of `worker` that hold objects which the client owns.

    It is sent through the client's node, so that it follows any KeepSegments for objects that only others still use.
    """

    worker: PeerID
    segments: list[Segment]


@message(45)
class Pull:
    """Client to its own node: copy these remote objects to this host.

    Each item of `objects` is `[ObjectID, segment, nbytes, producer]`. The node replies with Pulled for each object. The
    client may read the copies until it sends ReleaseCopies.
    """

    objects: list[tuple[ObjectID, Segment, Size, PeerID]]


@message(46)
class Pulled:
    """Node to client: the reply to Pull, as `[ObjectID, STORED or ERROR, value]`. The location is on this host."""

    objects: list[Any]


@message(47)
class ReleaseCopies:
    """Client to its own node: the client no longer needs the local copies of these remote objects.

    Each item of `objects` is `[ObjectID, clean]`, where `clean` has the same meaning as in Release. `final` lists
    those that are unlikely to be read again, so that caching them all would waste memory. An owner that frees an
    object also sends that list to the other nodes on which its readers ran.
    """

    objects: list[tuple[ObjectID, bool]]
    final: list[ObjectID] = field(default_factory=list)


@message(51)
class Leaving:
    """Node to all members: `node` is leaving, so copy any needed objects from that node.

    Each member forwards the message to its clients. The reply, Evacuated, is sent when the copying is done.
    """

    node: NodeID


@message(52)
class Evacuated:
    """The reply to Leaving.

    `moved` is the number of objects that were copied from the leaving node, and `lost` is the number that could not be
    copied. `why` describes the first error.
    """

    node: NodeID
    moved: Count
    lost: Count
    why: str = ""

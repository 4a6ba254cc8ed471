"""Helpers that unpack object locations and errors, which are plain tuples both in memory and in messages."""

from typing import Any

from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID
from zmesh._wire.messages.tasks import StoredArguments
from zmesh._wire.schema import ERROR, INLINE, STORED, Failure, Location

LAYOUT = b"\x01"  # the first byte of the inline value that locates repeated arguments; no packed value begins with it


def node_of(location: Location) -> NodeID:
    """Return the node that stores the data."""
    _, _, producer = location
    return producer[:NODE_ID_BYTES]


def segment_key(location: Location) -> tuple[int, PeerID]:
    """Return (segment, producer), the pair that identifies a location in messages about lost data."""
    segment, _, producer = location
    return segment, producer


def split_arguments(args: StoredArguments) -> tuple[Location, int]:
    """Return the location and the sequence number of the stored object that contains a task's arguments."""
    segment, nbytes, producer, seq = args
    return (segment, nbytes, producer), seq


def size_and_segment(status: int, value: Any) -> tuple[int, int]:
    """Return an object's (nbytes, segment), for use in object listings. A field that does not apply is 0."""
    if status == STORED:
        segment, nbytes, _ = value
        return nbytes, segment
    return len(value) if status == INLINE else 0, 0


def error_class(status: int, value: Any) -> str | None:
    """Return the name of the exception class if the value is a system error."""
    if status != ERROR:
        return None
    name, _, _ = value
    return str(name)


def error_text(failure: Failure) -> str:
    """Return the message of a system error."""
    _, text, _ = failure
    return text


def is_lost(status: int, value: Any) -> bool:
    """Return whether the value is an ObjectLostError, which means that the object's data no longer exists."""
    return error_class(status, value) == "ObjectLostError"

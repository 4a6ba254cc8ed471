"""The messages between a client and its node's segment server, and their encoding.

A request is the msgpack array `[number, verb, subject]`, and its reply is `[number, *fields]`. A notice is a request
that gets no reply; its number is 0. Replies have no type tag, so the client decodes each according to the request that
it sent.
"""

from typing import Any

import msgpack

from zmesh._base.dataclass import dataclass
from zmesh._wire.ids import PeerID

# Requests.


@dataclass(slots=True)
class HelloRequest:
    """The first message of a connection. Reply: HelloReply."""

    peer: PeerID


@dataclass(slots=True)
class RegisterRequest:
    """Register the attached sealed file as a segment. Reply: RegisteredReply or NoSpaceReply."""

    segment: int


@dataclass(slots=True)
class AllocateRequest:
    """Allocate up to `count` segments with consecutive IDs in one shared file. Reply: SlotsReply or NoSpaceReply."""

    first: int
    size: int
    count: int


@dataclass(slots=True)
class OpenRequest:
    """Open a segment for reading. Reply: FileReply, SlotsReply or OpenFailedReply."""

    segment: int


@dataclass(slots=True)
class UnregisterNotice:
    """The client that created these segments asks the node to free them. They have no readers."""

    segments: list[int]


@dataclass(slots=True)
class ClosedNotice:
    """The client no longer maps these segments."""

    segments: list[tuple[int, int]]  # (segment, bytes written if the client is its producer, otherwise 0)


@dataclass(slots=True)
class BusyNotice:
    """The client cannot unmap these segments, because they are in use."""

    segments: list[int]


@dataclass(slots=True)
class KeepNotice:
    """The client will still use these segments after its LeaveNotice."""

    segments: list[int]


class LeaveNotice:
    """The client is shutting down. The node stops keeping segments for it, except those listed in a KeepNotice."""


class LifelineNotice:
    """Keep the segments that the client maps until the attached lifeline is released, or forever if there is none."""


Notice = UnregisterNotice | ClosedNotice | BusyNotice | KeepNotice | LeaveNotice | LifelineNotice
Request = HelloRequest | RegisterRequest | AllocateRequest | OpenRequest | Notice


def encode_request(number: int, request: Request) -> bytes:
    """Return the bytes of a request."""
    match request:
        case HelloRequest():
            return _pack(number, "hello", request.peer)
        case RegisterRequest():
            return _pack(number, "register", request.segment)
        case AllocateRequest():
            return _pack(number, "allocate", [request.first, request.size, request.count])
        case OpenRequest():
            return _pack(number, "open", request.segment)
        case UnregisterNotice():
            return _pack(number, "unregister", request.segments)
        case ClosedNotice():
            return _pack(number, "closed", request.segments)
        case BusyNotice():
            return _pack(number, "busy", request.segments)
        case KeepNotice():
            return _pack(number, "keep", request.segments)
        case LeaveNotice():
            return _pack(number, "leave", None)
        case LifelineNotice():
            return _pack(number, "lifeline", None)


def decode_request(data: bytes) -> tuple[int, Request]:
    """Return the request number and the decoded request. The items in segment lists are not validated.

    Raises:
        ValueError, TypeError: The request is malformed or unknown.
    """
    number, verb, subject = msgpack.unpackb(data)
    match verb:
        case "hello" if type(subject) is bytes and subject:
            return number, HelloRequest(subject)
        case "register" if type(subject) is int:
            return number, RegisterRequest(subject)
        case "allocate" if type(subject) is list and all(type(field) is int and field > 0 for field in subject):
            first, size, count = subject
            return number, AllocateRequest(first, size, count)
        case "open" if type(subject) is int:
            return number, OpenRequest(subject)
        case "unregister" if type(subject) is list:
            return number, UnregisterNotice(subject)
        case "closed" if type(subject) is list:
            return number, ClosedNotice(subject)
        case "busy" if type(subject) is list:
            return number, BusyNotice(subject)
        case "keep" if type(subject) is list:
            return number, KeepNotice(subject)
        case "leave":
            return number, LeaveNotice()
        case "lifeline":
            return number, LifelineNotice()
        case _:
            raise ValueError("unknown or malformed request")


# Replies.


@dataclass(slots=True)
class HelloReply:
    """The limits of the store."""

    capacity_bytes: int
    packed_bytes_max: int  # segments up to this size share files (arenas)


class RegisteredReply:
    """The segment was registered."""


@dataclass(slots=True)
class SlotsReply:
    """Grants access to equally sized segments in one shared file (arena), whose descriptor is attached."""

    size: int
    arena: int
    arena_bytes: int
    offsets: list[tuple[int, int]]  # (segment, offset in the arena)


@dataclass(slots=True)
class FileReply:
    """The attached descriptor is the segment, or a private copy of it."""

    size: int
    is_copy: bool


@dataclass(slots=True)
class NoSpaceReply:
    """The store has no space for the requested segment."""

    used_bytes: int
    capacity_bytes: int
    segment_count: int
    reason: str  # why the node cannot spill or create a segment; "" if the store is simply full


@dataclass(slots=True)
class OpenFailedReply:
    """The segment cannot be opened."""

    kind: str  # GONE, FULL or SPILL, as defined in _wire/messages/store.py
    reason: str


Reply = HelloReply | RegisteredReply | SlotsReply | FileReply | NoSpaceReply | OpenFailedReply


def encode_reply(number: int, reply: Reply) -> bytes:
    """Return the bytes of the reply to the request with this number."""
    match reply:
        case HelloReply():
            return _pack(number, reply.capacity_bytes, reply.packed_bytes_max)
        case RegisteredReply():
            return _pack(number)
        case SlotsReply():
            return _pack(number, reply.size, "packed", reply.arena, reply.arena_bytes, reply.offsets)
        case FileReply():
            return _pack(number, reply.size, "copy") if reply.is_copy else _pack(number, reply.size)
        case NoSpaceReply():
            return _pack(number, reply.used_bytes, reply.capacity_bytes, reply.segment_count, reply.reason)
        case OpenFailedReply():
            return _pack(number, reply.kind, reply.reason)


def decode_allocation_reply(fields: list[Any]) -> RegisteredReply | SlotsReply | NoSpaceReply:
    """Decode the reply to a RegisterRequest or an AllocateRequest."""
    if not fields:
        return RegisteredReply()
    size, tag, *location = fields
    return SlotsReply(size, *location) if tag == "packed" else NoSpaceReply(*fields)


def decode_open_reply(fields: list[Any]) -> FileReply | SlotsReply | OpenFailedReply:
    """Decode the reply to an OpenRequest."""
    size_or_kind, *rest = fields
    if isinstance(size_or_kind, str):
        return OpenFailedReply(*fields)
    tag = rest.pop(0) if rest else None
    return SlotsReply(size_or_kind, *rest) if tag == "packed" else FileReply(size_or_kind, is_copy=tag == "copy")


def _pack(*fields: object) -> bytes:
    data: bytes = msgpack.packb(fields)
    return data

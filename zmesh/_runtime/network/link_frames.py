"""The control frames between hosts: sequenced data frames (*parcels*), acknowledgements and gossip.

A message that another node must forward is prefixed with an *envelope*, a frame that names its source and destination.
Envelopes are used for all traffic of remote clients, and for detours around a failed connection.
"""

import struct
from collections.abc import Callable

from zmesh._base.dataclass import dataclass
from zmesh._core.links.direct_links import Parcel
from zmesh._wire.ids import NODE_ID_BYTES, PEER_ID_BYTES, NodeID

# The first byte of a message is its kind.
_PARCEL, _ACK, GOSSIP = b"P", b"A", b"W"
_ENVELOPE = b"L"
BULK = b"B"  # an object transfer message that is sent through the control sockets; see bulk_frames.py
# The fields are: message type, link epoch, sequence number, acknowledgement number and a flag. In a data frame, the
# flag (`more`) means that further fragments of the message follow. In an acknowledgement, the flag (`missing`) means
# that the receiver has noticed a gap.
_HEADER = struct.Struct(">cIQQ?")


def parcel_header(epoch: int, seq: int, ack: int, more: bool, ids: bytes) -> bytes:
    """Return the header of a sequenced data frame. `ids` is the sender's PeerID followed by the receiver's."""
    return _HEADER.pack(_PARCEL, epoch, seq, ack, more) + ids


def envelope(source: NodeID, to: NodeID) -> bytes:
    """Return the routing header (envelope) for a message that another node forwards."""
    return _ENVELOPE + source + to


def read_envelope(frame: bytes) -> tuple[NodeID, NodeID] | None:
    """Return (source, destination) if this frame is a routing header; otherwise None."""
    if len(frame) != 1 + 2 * NODE_ID_BYTES or frame[:1] != _ENVELOPE:
        return None
    return frame[1 : 1 + NODE_ID_BYTES], frame[1 + NODE_ID_BYTES :]


def ack_header(epoch: int, ack: int, missing: bool) -> bytes:
    """Encode an acknowledgement, which consists of a header without a payload."""
    return _HEADER.pack(_ACK, epoch, 0, ack, missing)


def read_ack(frames: list[bytes]) -> tuple[int, int, bool] | None:
    """Return (epoch, ack, missing) if these frames are an acknowledgement; otherwise None."""
    if len(frames) != 1 or len(frames[0]) != _HEADER.size or frames[0][:1] != _ACK:
        return None
    _, epoch, _, ack, missing = _HEADER.unpack(frames[0])
    return epoch, ack, missing


def read_parcel(frames: list[bytes]) -> Parcel | None:
    """Return (epoch, seq, ack, more, source, to, frame) if these frames are a data message; otherwise None."""
    header = frames[0]
    if len(frames) != 2 or len(header) != _HEADER.size + 2 * PEER_ID_BYTES or header[:1] != _PARCEL:
        return None
    _, epoch, seq, ack, more = _HEADER.unpack_from(header)
    source, to = header[_HEADER.size : _HEADER.size + PEER_ID_BYTES], header[_HEADER.size + PEER_ID_BYTES :]
    return epoch, seq, ack, more, source, to, frames[1]


@dataclass(slots=True)
class LinkHandlers:
    """The callbacks for received messages and connection events. They run in the loop thread."""

    # Called with (link, data frame). The link is the sender's NodeID, or the name of a driver's direct connection.
    parcel: Callable[[bytes, Parcel], None]
    ack: Callable[[bytes, int, int, bool], None]  # called with (link, epoch, ack, missing) for an acknowledgement
    gossip: Callable[[NodeID, bytes], None]  # called with (sender, frame) for a membership message
    # Called with (sender, frames) for an object transfer message that arrived through the control sockets.
    bulk: Callable[[NodeID, list[bytes]], None]
    up: Callable[[NodeID], None]  # called when the connection to a node is established
    # Called when the connection to a node is lost. The flag is True if an attempt to reconnect was refused.
    down: Callable[[NodeID, bool], None]
    invalid: Callable[[str], None]  # called with a description of an invalid message


def dispatch(handlers: LinkHandlers, me: NodeID, link: bytes, frames: list[bytes]) -> None:
    """Parse a message from another host, and pass it to the handler for its type."""
    if (parcel := read_parcel(frames)) is not None:
        # Check that a node sends only on behalf of its own processes. If the link is a driver's direct connection, its
        # name is not a NodeID, and _core/links/direct_links.py checks the sender instead.
        _, _, _, _, source, to, _ = parcel
        if (len(link) == NODE_ID_BYTES and source[:NODE_ID_BYTES] != link) or to[:NODE_ID_BYTES] != me:
            handlers.invalid(f"a parcel from {source.hex()} for {to.hex()} by way of {link.hex()}")
            return
        handlers.parcel(link, parcel)
    elif frames[0] == GOSSIP and len(frames) == 2 and len(link) == NODE_ID_BYTES:
        handlers.gossip(link, frames[1])
    elif (ack := read_ack(frames)) is not None:
        handlers.ack(link, *ack)
    elif frames[0] == BULK and len(link) == NODE_ID_BYTES:
        handlers.bulk(link, frames[1:])
    elif frames[0]:  # an empty header is a connection probe, not an error
        handlers.invalid(f"a header of {len(frames[0])} bytes from {link.hex()}")

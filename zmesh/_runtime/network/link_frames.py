"""The frames of control sockets between hosts: parcels, acknowledgements and membership messages."""

import struct
from collections.abc import Callable

from zmesh._base.dataclass import dataclass
from zmesh._core.links.direct_links import Parcel
from zmesh._wire.ids import NODE_ID_BYTES, PEER_ID_BYTES, NodeID

# The first frame of a control message: kind, epoch, seq, ack, whether more follows
_PARCEL, _ACK, WORD = b"P", b"A", b"W"
_LETTER = b"L"
BULK = b"B"  # precedes a message between bulk threads, if one of them belongs to a guest
_HEAD = struct.Struct(">cIQQ?")


def parcel_head(epoch: int, seq: int, ack: int, more: bool, ids: bytes) -> bytes:
    """Return the first frame of a parcel; `ids` are the PeerIDs of sender and receiver."""
    return _HEAD.pack(_PARCEL, epoch, seq, ack, more) + ids


def letter_head(source: NodeID, to: NodeID) -> bytes:
    """Return the first frame of each message between a guest and its relay, and of messages to a guest."""
    return _LETTER + source + to


def read_letter(frame: bytes) -> tuple[NodeID, NodeID] | None:
    """Return (source, to) if this is the head of a letter; else None."""
    if len(frame) != 1 + 2 * NODE_ID_BYTES or frame[:1] != _LETTER:
        return None
    return frame[1 : 1 + NODE_ID_BYTES], frame[1 + NODE_ID_BYTES :]


def ack_head(epoch: int, ack: int, missing: bool) -> bytes:
    """Return the only frame of an acknowledgement."""
    return _HEAD.pack(_ACK, epoch, 0, ack, missing)


def read_ack(frames: list[bytes]) -> tuple[int, int, bool] | None:
    """Return (epoch, ack, missing) if these frames are an acknowledgement; else None."""
    if len(frames) != 1 or len(frames[0]) != _HEAD.size or frames[0][:1] != _ACK:
        return None
    _, epoch, _, ack, missing = _HEAD.unpack(frames[0])
    return epoch, ack, missing


def read_parcel(frames: list[bytes]) -> Parcel | None:
    """Return (epoch, seq, ack, more, source, to, frame) if these frames are a parcel; else None."""
    head = frames[0]
    if len(frames) != 2 or len(head) != _HEAD.size + 2 * PEER_ID_BYTES or head[:1] != _PARCEL:
        return None
    _, epoch, seq, ack, more = _HEAD.unpack_from(head)
    source, to = head[_HEAD.size : _HEAD.size + PEER_ID_BYTES], head[_HEAD.size + PEER_ID_BYTES :]
    return epoch, seq, ack, more, source, to, frames[1]


@dataclass(slots=True)
class ReceivedFrames:
    """The functions that the sockets call, in the loop thread."""

    parcel: Callable[[bytes, Parcel], None]  # (link, parcel); the link is a NodeID or the name of a direct link
    ack: Callable[[bytes, int, int, bool], None]  # (link, epoch, ack, missing)
    word: Callable[[NodeID, bytes], None]  # (sender, frame) of a membership message
    bulk: Callable[[NodeID, list[bytes]], None]  # from the bulk thread of a guest, or for that of this node if a guest
    up: Callable[[NodeID], None]  # the connection to this node was made
    down: Callable[[NodeID, bool], None]  # it was lost; True if the node refused a new one
    bad: Callable[[str], None]  # an invalid message arrived


def hear(heard: ReceivedFrames, me: NodeID, name: bytes, frames: list[bytes]) -> None:
    """Handle the frames of one message that came over the link `name`."""
    if (parcel := read_parcel(frames)) is not None:
        # _core/links/direct_links.py checks the sender of a parcel that came over a direct link.
        source, to = parcel[4], parcel[5]
        if (len(name) == NODE_ID_BYTES and source[:NODE_ID_BYTES] != name) or to[:NODE_ID_BYTES] != me:
            heard.bad(f"a parcel from {source.hex()} for {to.hex()} by way of {name.hex()}")
            return
        heard.parcel(name, parcel)
    elif frames[0] == WORD and len(frames) == 2 and len(name) == NODE_ID_BYTES:
        heard.word(name, frames[1])
    elif (word := read_ack(frames)) is not None:
        heard.ack(name, *word)
    elif frames[0] == BULK and len(name) == NODE_ID_BYTES:
        heard.bulk(name, frames[1:])
    elif frames[0]:  # an empty one is a probe
        heard.bad(f"a header of {len(frames[0])} bytes from {name.hex()}")

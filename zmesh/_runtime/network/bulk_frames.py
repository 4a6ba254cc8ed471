"""The wire format of object transfer messages. The first byte of each message is its type.

    receiver to server   REQUEST, object, segment, offset, length, whether a referral is forbidden
                         SEALED_REQUEST, the same fields; its chunk may take the connection of sealed.py
                         GRANT, which asks for such a connection
    server to receiver   GRANT, port, key, token
                         CHUNK, object, offset, whether it is compressed | the data
                         REFERRAL, object, NodeIDs of other nodes that serve it, the best first
                         ERROR or STORE_FULL, object, the error message

These messages normally use the object transfer sockets. If one side is a remote client's node or the transfer port is
blocked, they are *tunnelled* through the control sockets instead.
"""

import functools
import struct

from zmesh._base.dataclass import dataclass
from zmesh._core.store.object_transfer import CHUNK_BYTES
from zmesh._wire.ids import OBJECT_ID_BYTES

FRAME_BYTES_MAX = 2 * CHUNK_BYTES
MESSAGES_MAX = 32  # maximum number of messages read from one socket before moving on to the next

REQUEST, CHUNK, REFERRAL, ERROR, STORE_FULL = b"R", b"C", b"S", b"E", b"F"
SEALED_REQUEST, GRANT = b"Q", b"K"

REQUEST_FRAME = struct.Struct(f">c{OBJECT_ID_BYTES}sQQQ?")
CHUNK_HEADER = struct.Struct(f">c{OBJECT_ID_BYTES}sQB")
GRANT_FRAME = struct.Struct(">cH16s32s")  # the token is in hexadecimal digits
STATUS_HEADER = struct.Struct(f">c{OBJECT_ID_BYTES}s")  # header of REFERRAL, ERROR and STORE_FULL


@dataclass(slots=True)
class ChunkRequest:
    """A request that the server has received for part of an object."""

    client: bytes  # the routing ID to reply to
    offset: int
    length: int
    forbids_referral: bool
    may_be_sealed: bool = False


@functools.cache
def keep_buffers() -> None:
    """Have the C library reuse the memory of frames, instead of mapping new pages for each.

    Freeing a large allocation raises how much it retains. Source: mallopt(3), M_MMAP_THRESHOLD.
    """
    bytes(16 * CHUNK_BYTES)

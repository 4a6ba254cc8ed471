"""Identifiers. An ID names its owner, so that needs no look-up.

    NodeID    8 bytes, random per start of a node process, never used again
    PeerID   16 bytes: the NodeID of its host, then 8 of its own; a node's own PeerID has eight zeros there
    ObjectID 28 bytes: the owner's PeerID, a sequence number (8), the index among the task's results (4)

A sequence number counts what one client has made, from 1: tasks and put objects share the count.

A detached actor has a random *key* instead of a sequence number. It keeps the key when it gets a new owner, and thus a
new ID. The second half of a detached placement group's ID is such a key too.
"""

import struct
from typing import Annotated

NODE_ID_BYTES = 8
PEER_ID_BYTES = 16
TOKEN_BYTES = PEER_ID_BYTES - NODE_ID_BYTES
OBJECT_ID_BYTES = 28
ACTOR_INDEX = 1
# How keys begin. A durable actor or group has a replicated record, from which another host can recreate it.
DETACHED_MARK, DURABLE_MARK = b"\x3f\xd7\xa0", b"\x3f\xd7\xa1"

# Bytes, of the length that a message may carry: zmesh/_wire/schema.py.
NodeID = Annotated[bytes, NODE_ID_BYTES]
PeerID = Annotated[bytes, PEER_ID_BYTES]
ObjectID = Annotated[bytes, OBJECT_ID_BYTES]
Token = Annotated[bytes, TOKEN_BYTES]  # the second half of a PeerID

_TAIL = struct.Struct(">QI")


def node_peer(node: NodeID) -> PeerID:
    """Return the PeerID under which a node itself speaks."""
    return node + bytes(PEER_ID_BYTES - NODE_ID_BYTES)


def home_of(one: ObjectID | PeerID) -> PeerID:
    """Return the node that counts an object, or that of a process's host."""
    return node_peer(one[:NODE_ID_BYTES])


def local_peer(node: NodeID, chance: bytes) -> PeerID:
    """Return the PeerID of a process on a node's host, from 8 random bytes."""
    return node + chance[:TOKEN_BYTES]


def object_id(owner: PeerID, seq: int, index: int = 0) -> ObjectID:
    """Return the ID of result `index` of the owner's task `seq`."""
    return owner + _TAIL.pack(seq, index)


def actor_id(owner: PeerID, seq: int) -> ObjectID:
    """Return the ID of the actor that the owner's task `seq` is: its handles are counted as an object's refs.

    The task's only item, which says that the actor is made, has index 0.
    """
    return object_id(owner, seq, ACTOR_INDEX)


def split_object_id(oid: ObjectID) -> tuple[PeerID, int, int]:
    """Return (owner, seq, index) of an ObjectID."""
    seq, index = _TAIL.unpack_from(oid, PEER_ID_BYTES)
    return oid[:PEER_ID_BYTES], seq, index


def detached_key(one: bytes) -> bytes:
    """Return the key in the ID of a detached actor or placement group, and b"" for any other ID."""
    key = one[NODE_ID_BYTES:] if len(one) == PEER_ID_BYTES else one[PEER_ID_BYTES : PEER_ID_BYTES + 8]
    return key if key.startswith((DETACHED_MARK, DURABLE_MARK)) else b""


def is_durable(one: bytes) -> bool:
    """Return whether the actor or placement group with this ID may continue on another node when its own is gone."""
    return detached_key(one).startswith(DURABLE_MARK)


def actor_identity(actor: ObjectID) -> bytes:
    """Return what all IDs of an actor have in common."""
    return detached_key(actor) or actor

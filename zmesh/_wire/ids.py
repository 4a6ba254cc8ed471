"""Identifiers. An ID contains the ID of its owner, so finding the owner needs no lookup.

    NodeID    8 bytes, chosen at random when a node process starts, and never reused
    PeerID   16 bytes: the NodeID of its host, then 8 bytes for the process (all zero for the node itself)
    ObjectID 28 bytes: the owner's PeerID, a sequence number (8), the index among the task's results (4)

Each client numbers its tasks and `put` objects with one sequence, which starts at 1.

A detached actor has a random *key* instead of a sequence number. When the actor gets a new owner, its ID changes, but
the key stays the same. The second half of a detached placement group's ID is such a key too.
"""

import struct
from typing import Annotated

NODE_ID_BYTES = 8
PEER_ID_BYTES = 16
TOKEN_BYTES = PEER_ID_BYTES - NODE_ID_BYTES
OBJECT_ID_BYTES = 28
ACTOR_INDEX = 1
# DETACHED_MARK is the prefix of the random key in the ID of a detached actor or placement group. DURABLE_MARK is used
# instead if the record of the actor or group is replicated, so that another host can recreate the actor or group.
DETACHED_MARK, DURABLE_MARK = b"\x3f\xd7\xa0", b"\x3f\xd7\xa1"

# In these types, the second argument of Annotated is the length in bytes that a message field must have. See
# zmesh/_wire/schema.py.
NodeID = Annotated[bytes, NODE_ID_BYTES]
PeerID = Annotated[bytes, PEER_ID_BYTES]
ObjectID = Annotated[bytes, OBJECT_ID_BYTES]
Token = Annotated[bytes, TOKEN_BYTES]  # the second half of a PeerID

_TAIL = struct.Struct(">QI")


def node_peer(node: NodeID) -> PeerID:
    """Return the PeerID of the node process itself."""
    return node + bytes(PEER_ID_BYTES - NODE_ID_BYTES)


def home_of(identifier: ObjectID | PeerID) -> PeerID:
    """Return the PeerID of a process's node. For an ObjectID, return the PeerID of the owner's node."""
    return node_peer(identifier[:NODE_ID_BYTES])


def local_peer(node: NodeID, random_bytes: bytes) -> PeerID:
    """Build the PeerID of a process from its node's ID and 8 random bytes."""
    return node + random_bytes[:TOKEN_BYTES]


def object_id(owner: PeerID, seq: int, index: int = 0) -> ObjectID:
    """Return the ID of a task's result, given the task's owner, its sequence number and the index of the result."""
    return owner + _TAIL.pack(seq, index)


def task_id(owner: PeerID, seq: int) -> bytes:
    """Return the ID of a task or actor call."""
    return owner + seq.to_bytes(8, "big")


def actor_id(owner: PeerID, seq: int) -> ObjectID:
    """Return the ID of an actor, given the owner and sequence number of its creation task.

    The ID is an ObjectID, because actor handles are counted like object references. Index 0 is already taken by the
    creation task's only stream item, which signals that the actor has been constructed.
    """
    return object_id(owner, seq, ACTOR_INDEX)


def split_object_id(oid: ObjectID) -> tuple[PeerID, int, int]:
    """Return (owner, seq, index) of an ObjectID."""
    seq, index = _TAIL.unpack_from(oid, PEER_ID_BYTES)
    return oid[:PEER_ID_BYTES], seq, index


def detached_key(identifier: bytes) -> bytes:
    """Return the random key in the ID of a detached actor or placement group, or b"" for any other ID."""
    key = (
        identifier[NODE_ID_BYTES:]
        if len(identifier) == PEER_ID_BYTES
        else identifier[PEER_ID_BYTES : PEER_ID_BYTES + 8]
    )
    return key if key.startswith((DETACHED_MARK, DURABLE_MARK)) else b""


def is_durable(identifier: bytes) -> bool:
    """Return whether this actor or placement group can be recreated on another node after its node is gone."""
    return detached_key(identifier).startswith(DURABLE_MARK)


def actor_identity(actor: ObjectID) -> bytes:
    """Return the part of an actor's ID that stays the same when its owner changes."""
    return detached_key(actor) or actor

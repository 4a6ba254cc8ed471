"""The gossip messages by which nodes discover each other, and the row that describes a member.

*Published* messages (Heartbeat, News) go to all subscribers of the sender. *Unicast* messages (all others, and also
News) go to one node. Either kind may be lost silently. Each message begins with the IDs of its mesh and its sender, so
that a reused port or a foreign mesh is detected. Rows and load reports are validated here (`parse_row`, `parse_load`)
and interpreted in _core/members/membership.py. docs/internals/membership.md explains the protocol.
"""

import dataclasses
from collections.abc import Callable
from enum import IntEnum
from typing import Annotated, Any

from zmesh._wire.codec import Codec
from zmesh._wire.ids import NODE_ID_BYTES, PEER_ID_BYTES, NodeID
from zmesh._wire.schema import AMOUNT_MAX, COUNT_MAX, Check, is_shape, message
from zmesh._wire.versions import PROTOCOL


class MemberState(IntEnum):
    """The state of a member. Status reports contain its name in lower case."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEAVING = 3
    LEFT = 4


_MEMBER_STATES = tuple(MemberState)  # by value; indexing is much faster than calling the class
ALIVE, SUSPECT, DEAD, LEAVING, LEFT = _MEMBER_STATES

# The largest incarnation number. A member that is wrongly suspected of being dead increments its number, and the result
# must still fit in 32 bits.
INC_MAX = 2**32 - 2
BUCKETS = 256
FINGERPRINT_BYTES = 8
TEXT_MAX = 255
# The maximum nesting depth of gossip data. Without a limit, deeply nested data could overflow the receiver's stack.
DEPTH_MAX = 6
_SEQ_MAX = 2**63
_HOST_CHARS = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789.-:_%[]"

GUEST_ADDRESS = ("guest", 1)  # the placeholder address of a node that accepts no connections

# The kinds of gossip updates. Each item of News.rumours is a list [kind, ...].
# An update of a member's row: [ROW, packed Row, accuser, seq, refused]. If the member is suspected, `accuser` is the
# node that suspects it, and `seq` numbers the last message that the accuser received from it. `refused` says whether
# the member's host refused a connection. Without an accuser, `accuser` is b"".
ROW = 0
# Evidence that a suspected member is alive: [VOUCH, NodeID, incarnation, seq, age]. It says that the member's message
# number `seq` was received `age` seconds ago.
VOUCH = 1
# A member's new load, forwarded for the nodes that do not subscribe to that member: [LOAD, NodeID, seq, load, urgent].
LOAD = 2


@dataclasses.dataclass(frozen=True, slots=True)
class Row:
    """An entry of the membership table. It is immutable, so it can be shared.

    `inc` is the member's incarnation number, which only that member increments.
    """

    node: NodeID
    inc: int
    state: MemberState
    name: str
    host: str
    port: int
    meta: dict[str, Any]  # plain msgpack data; "version" is the member's version of zmesh

    @property
    def address(self) -> tuple[str, int]:
        """The address of the member's control socket."""
        return self.host, self.port

    @property
    def alive(self) -> bool:
        """Whether the member is part of the mesh, which includes suspected and leaving members."""
        return self.state in (ALIVE, SUSPECT, LEAVING)

    @property
    def relay(self) -> bytes:
        """The ID of the member that forwards traffic for this node, or b"" if the node needs no relay.

        Only a guest node needs a relay. Such a node connects a remote program to the mesh, and accepts no connections.
        """
        relay: bytes = self.meta.get("relay", b"")
        return relay

    @property
    def version(self) -> str:
        """The member's version of zmesh."""
        version: str = self.meta.get("version", "")
        return version

    def at(self, inc: int, state: MemberState) -> "Row":
        """Return a copy of this row with the given incarnation number and state."""
        return Row(self.node, inc, state, self.name, self.host, self.port, self.meta)

    def packed(self) -> tuple[Any, ...]:
        """Return this row in its wire format."""
        return self.node, self.inc, int(self.state), self.name, self.host, self.port, self.meta


Seq = Annotated[int, range(_SEQ_MAX + 1)]
Inc = Annotated[int, range(INC_MAX + 1)]


def _are_buckets(value: Any) -> bool:
    return type(value) is tuple and len(value) <= BUCKETS and all(_count(bucket, BUCKETS - 1) for bucket in value)


GOSSIP: dict[int, type[Any]] = {}

# Published: to all subscribers.


@message(0, GOSSIP)
class Heartbeat:
    """Published every second to show that the sender is alive. `seq` numbers all messages that a node publishes.

    `rx_age` is the number of seconds for which the sender has been hearing from fewer than half of the members that it
    subscribes to. A high value suggests that the sender's own network is at fault.
    """

    cluster: bytes
    node: NodeID
    seq: Seq
    inc: Inc
    rx_age: float
    load: dict[str, Any]


@message(1, GOSSIP)
class News:
    """Published: a batch of gossip updates.

    Each node forwards a new update once. `seq` is 0 if the batch is sent to one node.
    """

    cluster: bytes
    node: NodeID
    seq: Seq
    rumours: list[Any]


# Unicast: to one node.


@message(2, GOSSIP)
class Join:
    """A request to join the mesh, sent to a seed node.

    The reply is Rows, JoinRefused or Busy. It is sent to the address in `row`.
    """

    cluster: bytes
    node: NodeID
    row: list[Any]
    protocol: Seq = PROTOCOL


@message(3, GOSSIP)
class JoinRefused:
    """The reply that rejects a Join.

    `to` is the rejected node, `why` is a one-line explanation for the user, and `version` is the sender's version of
    zmesh.
    """

    cluster: bytes
    node: NodeID
    to: NodeID
    why: str
    version: str


@message(4, GOSSIP)
class Busy:
    """The reply to Join from a seed that is handling too many join requests.

    `ask` lists the `[host, port]` addresses of other members to try, and `members` is the size of the mesh.
    """

    cluster: bytes
    node: NodeID
    members: Seq
    ask: list[Any]


@message(5, GOSSIP)
class Rows:
    """The rows of the sender's member table that belong to the given hash buckets.

    If `answer` is true, the receiver should reply with its own rows. `more` means that further Rows messages follow.
    """

    cluster: bytes
    node: NodeID
    rows: list[Any]
    buckets: Annotated[list[int], _are_buckets]
    answer: bool
    more: bool


@message(6, GOSSIP)
class Digest:
    """An 8-byte fingerprint for each of the 256 hash buckets of the member table.

    The reply is a Rows message that covers the buckets whose fingerprints differ.
    """

    cluster: bytes
    node: NodeID
    row: list[Any]
    buckets: Annotated[bytes, BUCKETS * FINGERPRINT_BYTES]


@message(7, GOSSIP)
class Ping:
    """A liveness probe. The reply is Pong.

    If the receiver is suspected of being dead, `accused` is the incarnation number to which the suspicion applies.
    Otherwise `accused` is -1.
    """

    cluster: bytes
    node: NodeID
    to: NodeID
    number: Seq
    accused: Annotated[int, range(-1, INC_MAX + 1)]


@message(8, GOSSIP)
class Pong:
    """The reply to Ping. `seq` is the sequence number of the sender's latest published message."""

    cluster: bytes
    node: NodeID
    to: NodeID
    number: Seq
    seq: Seq
    inc: Inc


GOSSIP_CODEC = Codec(GOSSIP)


def packed_bytes(value: Any, depth: int = DEPTH_MAX) -> int:
    """Return the size of a value's msgpack encoding, or -1 if the value is not plain data.

    Plain data is None, bool, 64-bit int, finite float, str, bytes, and lists and dicts of these, up to `depth` levels.
    """
    kind = type(value)
    if kind is int:
        return _integer_bytes(value)
    if kind is str or kind is bytes:
        return _string_bytes(value)
    if kind is float:
        return 9 if value - value == 0.0 else -1  # rejects NaN and the infinities
    if value is None or kind is bool:
        return 1
    if not depth or (kind is not dict and kind is not list and kind is not tuple):
        return -1
    total = 1 if len(value) < 16 else 3 if len(value) < 65536 else 5
    for item in (*value, *value.values()) if kind is dict else value:
        size = packed_bytes(item, depth - 1)
        if size < 0:
            return -1
        total += size
    return total


def _integer_bytes(value: int) -> int:
    if -32 <= value < 128:
        return 1
    if not -(2**63) <= value < 2**64:
        return -1
    bits = value.bit_length() if value >= 0 else (~value).bit_length() + 1
    return 2 if bits <= 8 else 3 if bits <= 16 else 5 if bits <= 32 else 9


def _string_bytes(value: str | bytes) -> int:
    try:
        size = len(value.encode() if isinstance(value, str) else value)
    except UnicodeEncodeError:
        return -1
    if size < 32 and isinstance(value, str):
        return size + 1
    return size + (2 if size < 256 else 3 if size < 65536 else 5)


def _count(value: Any, maximum: int = _SEQ_MAX, minimum: int = 0) -> bool:
    return type(value) is int and minimum <= value <= maximum


def _id(value: Any) -> bool:
    return type(value) is bytes and len(value) == NODE_ID_BYTES


def _sequence(value: Any) -> bool:
    return type(value) is list or type(value) is tuple


def parse_address(raw: Any) -> tuple[str, int] | None:
    """Return (host, port), or None if the value is not a valid address to connect to."""
    if not _sequence(raw) or len(raw) != 2:
        return None
    host, port = raw
    if type(host) is not str or not 0 < len(host) <= TEXT_MAX or not _count(port, 65535, 1):
        return None
    return None if host.strip(_HOST_CHARS) or any(char not in _HOST_CHARS for char in host) else (host, port)


def parse_row(raw: Any, bytes_max: int, known: Callable[[NodeID], Row | None] = lambda node: None) -> Row | None:
    """Parse a row from its wire format. Returns None if a field is invalid.

    Args:
        known: Returns a member's last known row. Most received rows repeat the known name, address and metadata, so
            those fields need not be validated again.
    """
    if not _sequence(raw) or len(raw) != 7:
        return None
    node, inc, code, name, host, port, meta = raw
    if not _count(code, len(_MEMBER_STATES) - 1):
        return None
    state = _MEMBER_STATES[code]
    good = _id(node) and _count(inc, INC_MAX) and type(name) is str and len(name) <= TEXT_MAX
    last = known(node) if good else None
    if last is not None and (name, host, port, meta) == (last.name, last.host, last.port, last.meta):
        return last.at(inc, state)
    if not good or type(meta) is not dict or parse_address((host, port)) is None or not _has_valid_values(meta, _META):
        return None
    return Row(node, inc, state, name, host, port, meta) if 0 < packed_bytes(raw) <= bytes_max else None


def parse_load(raw: dict[str, Any], bytes_max: int) -> dict[str, Any] | None:
    """Parse a load report, as built by _core/roles/status.py. Returns None if a field is invalid."""
    if not 0 < packed_bytes(raw) <= bytes_max or not _has_valid_values(raw, _LOAD):
        return None
    return raw


def _has_valid_values(values: dict[Any, Any], checks: dict[str, Check]) -> bool:
    """Whether each value passes the validator for its key. Missing keys and keys without a validator are ignored."""
    return all(check(values[name]) for name, check in checks.items() if name in values)


def _records(*checks: Check) -> Check:
    """Return a validator for a list of records. `checks` contains one validator for each field of a record."""

    def validate(records: Any) -> bool:
        if not _sequence(records):
            return False
        for fields in records:
            if not _sequence(fields) or len(fields) != len(checks):
                return False
            for check, field in zip(checks, fields, strict=True):
                if not check(field):
                    return False
        return True

    return validate


def _is_job(value: Any) -> bool:
    """Whether a value is a valid job ID in a node's report of queued work. Placement group tasks use an empty ID."""
    return type(value) is bytes and len(value) in (0, PEER_ID_BYTES)


def _small_count(value: Any) -> bool:
    return _count(value, COUNT_MAX)


def _seconds(value: Any) -> bool:
    return type(value) in (float, int) and 0 <= value < 1e9


def _amounts(value: Any) -> bool:
    return type(value) is dict and all(
        type(name) is str and type(amount) in (float, int) and -AMOUNT_MAX <= amount <= AMOUNT_MAX
        for name, amount in value.items()
    )


def _is_string(value: Any) -> bool:
    return type(value) is str


# Validators for a member's metadata and load report, by key.
_META: dict[str, Check] = {
    "total": is_shape,
    "version": _is_string,
    "python": _is_string,
    "mounts": _is_string,
    "numpy": _is_string,
    "host": _is_string,
    "pid": _count,
    "key": _is_string,
    "relay": _id,
    "offline_s": _seconds,
    "program": _is_string,
    "keys": lambda value: _sequence(value) and all(map(_is_string, value)),
}
_LOAD: dict[str, Check] = {
    "work": _records(is_shape, _count, _seconds),  # [shape, tasks, seconds]
    "stalled": _records(is_shape, _seconds, _count),  # [shape, seconds, actors]
    "kept": _amounts,
    "unreachable": lambda value: _sequence(value) and all(map(_id, value)),
    "problem": _is_string,
    # [group, strategy, [[bundle, count], ...]]
    "groups": _records(_is_string, _is_string, _records(is_shape, _small_count)),
    "busy": _count,
    "backlog": _records(is_shape, _small_count, _is_job),  # [shape, workers, job]
    "available": _amounts,
    "held": _amounts,
    "workers": _count,
    "store": lambda value: _sequence(value) and len(value) == 2 and all(map(_count, value)),
}


def is_valid_rumour(rumour: Any) -> bool:
    """Whether a gossip update has a known kind and fields of the right types.

    A member row or load report inside the update is validated later, when it is read.
    """
    if not _sequence(rumour) or len(rumour) != 5:
        return False
    kind, *fields = rumour
    if kind == ROW:
        _, accuser, seq, refused = fields
        return (accuser == b"" or _id(accuser)) and _count(seq) and type(refused) is bool
    if kind == VOUCH:
        node, inc, seq, age = fields
        return _id(node) and _count(inc, INC_MAX) and _count(seq) and _seconds(age)
    node, seq, load, urgent = fields
    return kind == LOAD and _id(node) and _count(seq) and type(load) is dict and type(urgent) is bool

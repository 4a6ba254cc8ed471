"""The member table: each member's state and load, their order on the ring of IDs, and hashes for comparing tables.

A table is an overlay on a shared, immutable base, so thousands of tables in one process (tests/sim) use memory only for
their differences. `merge` decides which of two rows wins. It is commutative, associative and idempotent (a semilattice
join), so the resulting table does not depend on the order in which rows arrive.

Source: merge rule of SWIM 4.2, except that a member's own announcement of LEFT overrides all other states.
"""

import heapq
import random
from bisect import bisect_left, insort
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from zmesh._base.dataclass import dataclass, field
from zmesh._wire.gossip import ALIVE, BUCKETS, DEAD, FINGERPRINT_BYTES, LEAVING, LEFT, SUSPECT, Row
from zmesh._wire.ids import NodeID

_WORD = 2**64 - 1
_DRAWS = 16  # how many random members `pick` tries before scanning the whole table; many of them may be dead
_RANK = {ALIVE: 0, LEAVING: 1, SUSPECT: 2, DEAD: 3, LEFT: 4}  # precedence at the same incarnation


def _canonical(value: Any) -> str:
    if isinstance(value, dict):
        return repr(sorted((_canonical(key), _canonical(item)) for key, item in value.items()))
    if isinstance(value, list | tuple):
        return repr([_canonical(item) for item in value])
    return repr(value)


def merge(row: Row, other: Row) -> Row:
    """Return whichever of two rows for the same member takes precedence.

    A LEFT row wins. Otherwise the higher incarnation wins, and then the state that is closer to DEAD.

    Only a faulty node produces different rows with the same incarnation and state. The tie is still broken
    deterministically, so that all tables agree.
    """
    left, right = (row.state == LEFT, row.inc, _RANK[row.state]), (other.state == LEFT, other.inc, _RANK[other.state])
    if left == right and row != other:
        return row if _canonical(row.packed()) > _canonical(other.packed()) else other
    return row if left >= right else other


def bucket_of(node: NodeID) -> int:
    """Return the index of a member's hash bucket in the member table digest."""
    return (int.from_bytes(node, "big") * 0x9E3779B97F4A7C15 & _WORD) >> 56


def fingerprint(row: Row) -> int:
    """Return a 64-bit hash of a row's ID, incarnation and state. It is 0 for dead and departed members."""
    if not row.alive:
        return 0
    word = int.from_bytes(row.node, "big") ^ (row.inc * 0xC2B2AE3D27D4EB4F + row.state * 0x165667B19E3779F9 + 1) & _WORD
    word = (word ^ word >> 30) * 0xBF58476D1CE4E5B9 & _WORD
    word = (word ^ word >> 27) * 0x94D049BB133111EB & _WORD
    return word ^ word >> 31


@dataclass(slots=True)
class Member:
    """This node's view of one member. Callers must not modify it."""

    row: Row
    load: dict[str, Any] = field(default_factory=dict)  # the latest reported load, or {}
    load_seq: int = -1  # sequence number of the message that carried `load`
    load_s: float = 0.0  # when `load` arrived

    @property
    def alive(self) -> bool:
        """Whether the member is part of the mesh: ALIVE, SUSPECT or LEAVING."""
        return self.row.alive


class BaseTable:
    """Immutable initial rows that many member tables can share."""

    def __init__(self, rows: list[Row]) -> None:
        self.members = {row.node: Member(row) for row in rows}
        self.order = sorted(self.members)
        self.addresses = {row.address: row.node for row in rows}
        self.buckets = [0] * BUCKETS
        for row in rows:
            self.buckets[bucket_of(row.node)] ^= fingerprint(row)
        self.living = sum(row.alive and not row.relay for row in rows)
        self.guests = sum(row.alive and bool(row.relay) for row in rows)


_EMPTY = BaseTable([])


class Members(Mapping[NodeID, Member]):
    """The table of all other members, by node ID. Dead and departed members stay until `forget` removes them."""

    def __init__(self, me: Row, base: BaseTable | None = None) -> None:
        self._base = base or _EMPTY
        self.me = me
        self._own: dict[NodeID, Member] = {}  # this table's own entries, which override the shared base table
        self._hidden: dict[NodeID, bool] = {}  # base rows to skip: forgotten members, and this node
        self._added: list[NodeID] = []  # sorted IDs of the members that are in `_own` but not in the base table
        self._addresses: dict[tuple[str, int], NodeID] = {}  # the node last seen at each address, for rows in `_own`
        self.buckets = list(self._base.buckets)
        # `guests` counts the live members that only connect a remote program to the mesh. `living` counts all other
        # live members.
        self.living, self.guests = self._base.living, self._base.guests
        self.dead: dict[NodeID, float] = {}  # when each DEAD member was marked dead, oldest first
        self.left: dict[NodeID, float] = {}  # when each LEFT member left, oldest first
        known = self._base.members.get(me.node)
        if known is not None:
            self._hidden[me.node] = True
            self._count(known.row, -1)
            self._toggle_fingerprint(known.row)
        self._toggle_fingerprint(me)

    # Reading.

    def get(self, node: NodeID, default: Any = None) -> Any:
        """Return the Member, or `default`."""
        own = self._own.get(node)
        if own is not None:
            return own
        return default if node in self._hidden else self._base.members.get(node, default)

    def __getitem__(self, node: NodeID) -> Member:
        member: Member | None = self.get(node)
        if member is None:
            raise KeyError(node)
        return member

    def __iter__(self) -> Iterator[NodeID]:
        for node in self._base.order:
            if node not in self._hidden:
                yield node
        yield from self._added

    def __len__(self) -> int:
        return len(self._base.order) - len(self._hidden) + len(self._added)

    def at(self, address: tuple[str, int]) -> NodeID | None:
        """Return the living member at an address."""
        node = self._addresses.get(address) or self._base.addresses.get(address, b"")
        member = self.get(node)
        return node if member is not None and member.alive and member.row.address == address else None

    def replaced(self, row: Row) -> bool:
        """Whether a different node (possibly the local node) has taken over the address in a row."""
        return self.me.address == row.address or self._addresses.get(row.address, row.node) != row.node

    def guests_of(self, relay: NodeID) -> list[Row]:
        """Return the rows of the live guest nodes that send their traffic through the given relay."""
        if not self.guests:
            return []
        return [member.row for member in self.values() if member.alive and member.row.relay == relay]

    def pick(self, rng: random.Random, fits: Callable[[NodeID], bool]) -> NodeID | None:
        """Return a random live member for which `fits` is true, or None."""
        split, total = len(self._base.order), len(self._base.order) + len(self._added)
        if not total:
            return None
        for _ in range(_DRAWS):
            index = rng.randrange(total)
            node = self._base.order[index] if index < split else self._added[index - split]
            member = self.get(node)
            if member is not None and member.alive and fits(node):
                return node
        candidates = [node for node in self if self[node].alive and fits(node)]
        return rng.choice(candidates) if candidates else None

    def before(self, count: int) -> list[NodeID]:
        """Return the `count` living members that precede this node on the ring of IDs, nearest first.

        Guest nodes are skipped, because they accept no connections and so cannot be subscribed to.
        """
        predecessors: list[NodeID] = []
        position = int.from_bytes(self.me.node, "big")
        walks = [self._backwards(order) for order in (self._base.order, self._added) if order]
        for node in heapq.merge(*walks, key=lambda node: (position - int.from_bytes(node, "big")) & _WORD):
            if len(predecessors) == count:
                break
            member = self.get(node)
            if member is not None and member.alive and not member.row.relay:
                predecessors.append(node)
        return predecessors

    def _backwards(self, order: list[NodeID]) -> Iterator[NodeID]:
        start = bisect_left(order, self.me.node)
        return (order[index - len(order)] for index in range(start + len(order) - 1, start - 1, -1))

    # Writing.

    def _count(self, row: Row, change: int) -> None:
        if row.alive and row.relay:
            self.guests += change
        elif row.alive:
            self.living += change

    def _toggle_fingerprint(self, row: Row) -> None:
        self.buckets[bucket_of(row.node)] ^= fingerprint(row)

    def set_me(self, row: Row) -> None:
        """Replace this node's own row."""
        self._toggle_fingerprint(self.me)
        self.me = row
        self._toggle_fingerprint(row)

    def put(self, row: Row, now: float) -> None:
        """Insert or replace a member's row. The caller has already decided that the new row takes precedence."""
        old = self.get(row.node)
        if old is None:
            if row.node in self._base.members:
                del self._hidden[row.node]
            else:
                insort(self._added, row.node)
            self._own[row.node] = Member(row)
        else:
            self._toggle_fingerprint(old.row)
            self._count(old.row, -1)
            self._own[row.node] = Member(row, old.load, old.load_seq, old.load_s)
        self._toggle_fingerprint(row)
        self._count(row, 1)
        self.dead.pop(row.node, None)
        self.left.pop(row.node, None)
        if row.state == DEAD:
            self.dead[row.node] = now
        elif row.state == LEFT:
            self.left[row.node] = now
        else:
            self._addresses[row.address] = row.node

    def set_load(self, node: NodeID, load: dict[str, Any], seq: int, now: float) -> None:
        """Store a member's load. `seq` is the sequence number of the message that reported the load."""
        own = self._own.get(node)
        if own is None:
            own = self._own[node] = Member(self[node].row)
            if node not in self._base.members:  # pragma: no cover
                raise AssertionError("a member is neither our own nor the base's")
        own.load, own.load_seq, own.load_s = load, seq, now

    def forget(self, node: NodeID) -> None:
        """Drop a member that is dead or has left."""
        row = self[node].row
        assert not row.alive, "the living are not forgotten"
        self.dead.pop(node, None)
        self.left.pop(node, None)
        self._own.pop(node, None)
        if self._addresses.get(row.address) == node:
            del self._addresses[row.address]
        if node in self._base.members:
            self._hidden[node] = True
        else:
            del self._added[bisect_left(self._added, node)]

    # Comparing.

    def digest(self) -> bytes:
        """Return the fingerprints of all buckets, this node's own row included."""
        return b"".join([word.to_bytes(FINGERPRINT_BYTES, "big") for word in self.buckets])

    def differing(self, digest: bytes) -> list[int]:
        """Return the hash buckets that differ between this table and another node's digest."""
        mine, width = self.digest(), FINGERPRINT_BYTES
        if mine == digest:
            return []
        return [
            at for at in range(BUCKETS) if mine[at * width : (at + 1) * width] != digest[at * width : (at + 1) * width]
        ]

    def rows_of(self, buckets: list[int]) -> dict[int, list[Row]]:
        """Return the rows in each of these buckets, including the rows of this node and of dead or departed members."""
        by_bucket: dict[int, list[Row]] = {bucket: [] for bucket in buckets}
        for row in (self.me, *(member.row for member in self.values())):
            rows = by_bucket.get(bucket_of(row.node))
            if rows is not None:
                rows.append(row)
        return by_bucket

    def check(self) -> None:
        """Assert that the digest, counts and indexes are consistent with the rows."""
        buckets = [0] * BUCKETS
        for row in (self.me, *(member.row for member in self.values())):
            buckets[bucket_of(row.node)] ^= fingerprint(row)
        assert buckets == self.buckets, "the digest is not that of the rows"
        assert self.me.node not in self
        assert self.living + self.guests == sum(member.alive for member in self.values())
        assert self.guests == sum(member.alive and bool(member.row.relay) for member in self.values())
        assert self._added == sorted(node for node in self._own if node not in self._base.members)
        assert sorted(self.dead) == sorted(node for node in self if self[node].row.state == DEAD)
        assert sorted(self.left) == sorted(node for node in self if self[node].row.state == LEFT)
        assert len(self) == sum(1 for _ in self)

"""A node's table of shared objects: their values, their reference counts, and the clients that wait for them.

A node is the *home* of the objects owned by processes on its host, wherever their data is stored. It keeps one
reference count per holder. Messages from different clients are not ordered, so a Release may arrive before the Hold
that it cancels; the count is then negative. A negative count keeps the object alive until that Hold arrives. A segment
is *clean*, and may be reused, only if every reference to it ended with a Release. The death of a holder prevents reuse.
"""

from collections.abc import Callable
from typing import Any

from zmesh._base.dataclass import dataclass, field
from zmesh._core.effects import DropSegments, Effect, Send
from zmesh._core.host_names import node_text
from zmesh._core.object_values import node_of, segment_key
from zmesh._core.objects.reconciliation import Reconciliation
from zmesh._core.objects.remote_references import RemoteReferences
from zmesh._core.store.evacuation import Evacuation
from zmesh._wire.ids import NODE_ID_BYTES, PEER_ID_BYTES, NodeID, ObjectID, PeerID, home_of, node_peer
from zmesh._wire.messages import (
    ERROR,
    INLINE,
    PENDING,
    STORED,
    Ack,
    Fetched,
    FreeSegments,
    KeepSegments,
    Location,
    Outcome,
    RecycleSegments,
)
from zmesh._wire.messages.objects import Forget, Missing, Remember

Holder = bytes  # what holds a reference: a process (PeerID), or an object whose value contains the reference (ObjectID)


@dataclass(slots=True)
class Record:
    """The directory's record of one shared object."""

    status: int
    value: Any
    inside: list[ObjectID]
    holders: dict[Holder, int] = field(default_factory=dict)  # the reference count of each holder; never 0
    waiters: dict[PeerID, bool] = field(default_factory=dict)
    clean: bool = True
    is_reserved: bool = False  # whether store capacity is reserved for the inline value


class Directory:
    """The values and reference counts of the shared objects whose owners run on this node.

    Args:
        node: This node's ID.
        evacuation: Tracks objects copied here from departing nodes (_core/store/evacuation.py).
        reconciliation: Is notified of each reference count change (_core/objects/reconciliation.py).
        remote_references: Holds nested references to objects owned elsewhere (_core/objects/remote_references.py).
        alive: Returns whether a client of this or another node is alive, as far as this node knows.
        reserve: Reserves bytes in the store; returns False if it is full.
        release: Frees bytes that were reserved.
        freed: called with each object that has no holder left.
    """

    def __init__(
        self,
        node: NodeID,
        effects: list[Effect],
        evacuation: Evacuation,
        *,
        reconciliation: Reconciliation,
        remote_references: RemoteReferences,
        alive: Callable[[PeerID], bool],
        reserve: Callable[[int], bool],
        release: Callable[[int], None],
        freed: Callable[[ObjectID], None] = lambda oid: None,
    ) -> None:
        self._node = node
        self._effects = effects
        self._alive = alive
        self._reserve = reserve
        self._release = release
        self._evacuation = evacuation
        self._reconciliation = reconciliation
        self._remote_references = remote_references
        self._freed = freed
        self._records: dict[ObjectID, Record] = {}
        # The objects whose owner keeps lineage for them. When such an object loses its last holder, the owner is sent a
        # Forget message.
        self._remembered: dict[ObjectID, bool] = {}
        self.client_handlers: dict[type[Any], Callable[[PeerID, Any, float], None]] = {
            Missing: lambda peer, m, now: self.missing(peer, m.objects),
            Remember: lambda peer, m, now: self.remember(peer, m.objects),
        }

    def __len__(self) -> int:
        return len(self._records)

    def __contains__(self, oid: ObjectID) -> bool:
        return oid in self._records

    def promote(self, peer: PeerID, request: int, objects: list[Any]) -> None:
        """Register objects and count their owner as a holder of each. If the store is full, register none."""
        counted: list[tuple[ObjectID, Record]] = []
        for oid, status, value, inside in objects:
            record = self._records.get(oid)
            if record is not None:
                self._remote_references.refused(inside)
            elif status == INLINE and not self._reserve(len(value)):
                self._refuse(peer, request, objects[len(counted) :], len(value))
                for kept, kept_record in counted:
                    self._count(kept, kept_record, peer, -1)
                return
            else:
                record = self._records[oid] = Record(status, value, list(inside), is_reserved=status == INLINE)
                self._keep(oid, record)
                self._hold_inside(oid, record)
            self._count(oid, record, peer, 1)
            counted.append((oid, record))
        self._effects.append(Send(peer, Ack(request)))

    def _refuse(self, peer: PeerID, request: int, objects: list[Any], nbytes: int) -> None:
        text = f"{nbytes:,} bytes do not fit into the store: raise object_store_memory or drop references"
        self._effects.append(Send(peer, Ack(request, text)))
        for _, _, _, inside in objects:
            self._remote_references.refused(inside)

    def _keep(self, oid: ObjectID, record: Record) -> None:
        """If another node stores the object's data, ask it to keep the segment."""
        if record.status == STORED and node_of(record.value) != self._node:
            segment, _, producer = record.value
            self._effects.append(Send(home_of(producer), KeepSegments([segment])))
            self._evacuation.stored(oid, record.value)

    def _hold_inside(self, oid: ObjectID, record: Record) -> None:
        self._remote_references.added(record.inside)
        for inner in record.inside:
            held = self._records.get(inner)
            if held is not None:
                self._count(inner, held, oid, 1)

    def resolve(self, objects: list[Any]) -> None:
        """Record the values that owners report for pending or reconstructed objects."""
        for oid, status, value, inside in objects:
            record = self._records.get(oid)
            if record is None or not self._is_update(record, status, value):
                self._remote_references.refused(inside)
                if record is None and status == STORED:
                    self._free_segment(value, clean=True)
                continue
            if record.value is not None and not (status == STORED and segment_key(value) == segment_key(record.value)):
                # Do not reuse the old segment: its data may not be lost after all, and may still have readers.
                self._free_segment(record.value, clean=False)
            before, record.inside = record.inside, list(inside)
            record.status, record.value = status, value
            if status == INLINE:
                # Keep the result even if the store is full, since the task has already run.
                record.is_reserved = self._reserve(len(value))
            self._keep(oid, record)
            self._hold_inside(oid, record)
            self._reply(oid, record)
            for inner in before:
                held = self._records.get(inner)
                if held is not None and oid in held.holders:
                    self._count(inner, held, oid, -1)
            self._remote_references.removed(before, clean=True)

    @staticmethod
    def _is_update(record: Record, status: int, value: Any) -> bool:
        """Return whether a value reported by the owner is the object's first value or replaces lost data."""
        if record.status == STORED:
            return status == INLINE or (status == STORED and segment_key(value) != segment_key(record.value))
        return record.status == PENDING

    def missing(self, peer: PeerID, objects: list[Any]) -> None:
        """Handle a borrower's failure to fetch objects.

        The reply contains a new location or an error for each object. If necessary, the object is reconstructed first.
        """
        for oid, segment, producer in objects:
            record = self._records.get(oid)
            is_stored_there = (
                record is not None and record.status == STORED and segment_key(record.value) == (segment, producer)
            )
            if is_stored_there and record is not None:
                if self._alive(oid[:PEER_ID_BYTES]):
                    record.status = PENDING
                    self._effects.append(Send(oid[:PEER_ID_BYTES], Missing([(oid, segment, producer)])))
                else:
                    self._lose(oid, record)
            self.fetch(peer, [oid])

    def _lose(self, oid: ObjectID, record: Record) -> None:
        text = f"the data of object {oid.hex()} is lost, and so is its owner, which could have recomputed it"
        self._free_segment(record.value, clean=False)
        record.status, record.value = ERROR, ("ObjectLostError", text, {})

    def remember(self, peer: PeerID, oids: list[ObjectID]) -> None:
        """Arrange to send Forget to the owner when each of these objects loses its last holder.

        The owner can then drop the object's lineage record.
        """
        unknown = [oid for oid in oids if oid not in self._records]
        self._remembered |= dict.fromkeys([oid for oid in oids if oid in self._records], True)
        if unknown:
            self._effects.append(Send(peer, Forget(unknown)))

    def _reply(self, oid: ObjectID, record: Record) -> None:
        waiters, record.waiters = record.waiters, {}
        for peer in waiters:
            self._effects.append(Send(peer, Fetched([(oid, record.status, record.value)])))

    def hold(self, peer: PeerID, request: int, holders: list[tuple[ObjectID, PeerID]]) -> None:
        """Increment the reference count of each (object, holder) pair. Reply with Ack if `request` is nonzero."""
        error = ""
        for oid, holder in holders:
            record = self._records.get(oid)
            if record is None:
                error = f"object {oid.hex()} is not known here: it was freed"
            elif self._alive(holder):
                self._count(oid, record, holder, 1)
        if request:
            self._effects.append(Send(peer, Ack(request, error)))

    def vouch(self, peer: PeerID, request: int, objects: list[Any]) -> None:
        """Raise a holder's reference counts to the values that it reports.

        This is needed because the process that should have registered those references may have died.
        """
        error = ""
        for oid, holds in objects:
            record = self._records.get(oid)
            if record is None:
                error = f"object {oid.hex()} is not known here: it was freed"
            elif self._alive(peer) and record.holders.get(peer, 0) < holds:
                self._count(oid, record, peer, holds - record.holders.get(peer, 0))
        if request:
            self._effects.append(Send(peer, Ack(request, error)))

    def release(self, peer: PeerID, objects: list[Any]) -> None:
        """Decrement a client's reference counts; see messages.Release."""
        for oid, holds, clean in objects:
            record = self._records.get(oid)
            if record is not None:
                record.clean = record.clean and clean
                self._count(oid, record, peer, -holds)

    def _count(self, oid: ObjectID, record: Record, holder: Holder, change: int) -> None:
        holds = record.holders.get(holder, 0) + change
        self._reconciliation.changed(oid, holder, change)
        if holds:
            record.holders[holder] = holds
        else:
            record.holders.pop(holder, None)
        if not record.holders:
            self._free(oid)

    def _free(self, oid: ObjectID) -> None:
        """Free an object that has no holders. Also free any nested objects that are left without holders."""
        todo = [oid]
        while todo:
            oid = todo.pop()
            record = self._records.pop(oid)
            self._evacuation.freed(oid)
            self._freed(oid)
            if self._remembered.pop(oid, False) and self._alive(oid[:PEER_ID_BYTES]):
                self._effects.append(Send(oid[:PEER_ID_BYTES], Forget([oid])))
            if record.status == STORED or (record.status == PENDING and record.value is not None):
                clean = record.clean and record.status == STORED
                self._free_segment(record.value, clean=clean)
            elif record.is_reserved:
                self._release(len(record.value))
            for peer in record.waiters:
                self._effects.append(Send(peer, Fetched([(oid, *_lost(oid))])))
            for inner in record.inside:
                held = self._records.get(inner)
                if held is not None and oid in held.holders:
                    held.holders[oid] -= 1
                    if not held.holders[oid]:
                        del held.holders[oid]
                    held.clean = held.clean and record.clean
                    if not held.holders:
                        todo.append(inner)
            self._remote_references.removed(record.inside, clean=record.clean)

    def fetch(self, peer: PeerID, oids: list[ObjectID]) -> None:
        """Reply with each object's value or error, now or as soon as it is resolved."""
        for oid in oids:
            record = self._records.get(oid)
            if record is None:
                self._effects.append(Send(peer, Fetched([(oid, *_lost(oid))])))
            elif record.status == PENDING:
                record.waiters[peer] = True
            elif record.status == STORED:  # unlike values, many locations fit into one message
                Send.merge(self._effects, peer, Fetched([(oid, STORED, record.value)]))
            else:
                self._effects.append(Send(peer, Fetched([(oid, record.status, record.value)])))

    def push_inline_values(self) -> None:
        """Send inline values to their remote holders before this node exits.

        The holders may not have fetched the values yet.
        """
        for oid in self.held_elsewhere():
            if self._records[oid].status == INLINE:
                for holder in filter(self._is_remote, list(self._records[oid].holders)):
                    if holder != node_peer(holder[:NODE_ID_BYTES]):
                        self.fetch(holder, [oid])

    def _free_segment(self, location: Location, *, clean: bool) -> None:
        segment, _, producer = location
        self.free_segments([(producer, segment, clean)])

    def free_segments(self, segments: list[tuple[PeerID, int, bool]]) -> None:
        """Return segments to the processes that wrote them, for reuse.

        A segment is freed instead if it may still have readers, or if its writer has died.
        """
        by_producer: dict[PeerID, list[int]] = {}
        remote: dict[NodeID, list[tuple[PeerID, int, bool]]] = {}
        dropped = []
        for producer, segment, clean in segments:
            if producer[:NODE_ID_BYTES] != self._node:
                remote.setdefault(producer[:NODE_ID_BYTES], []).append((producer, segment, clean))
            elif clean and self._alive(producer):
                by_producer.setdefault(producer, []).append(segment)
            else:
                dropped.append(segment)
        for producer, reusable in by_producer.items():
            self._effects.append(Send(producer, RecycleSegments(reusable)))
        for node, theirs in remote.items():
            self._effects.append(Send(node_peer(node), FreeSegments(theirs)))
        if dropped:
            self._effects.append(DropSegments(dropped))

    def owner_died(self, peer: PeerID) -> None:
        """Remove a dead client from the waiters, and fail the pending objects that it owned."""
        for oid, record in self._records.items():
            record.waiters.pop(peer, None)
            if record.status == PENDING and oid[:PEER_ID_BYTES] == peer:
                if record.value is not None:
                    self._lose(oid, record)
                else:
                    text = f"the process that owned object {oid.hex()} died before the object was created"
                    record.status, record.value = ERROR, ("OwnerDiedError", text, {})
                self._reply(oid, record)

    def node_died(self, node: NodeID) -> None:
        """Handle another node's death: stop replying to its clients, and mark unrecoverable objects as lost.

        An object is unrecoverable if its only copy was on that node and its owner is dead too.
        """
        for oid, record in list(self._records.items()):
            for waiter in [waiter for waiter in record.waiters if waiter[:NODE_ID_BYTES] == node]:
                del record.waiters[waiter]
            was_stored_there = record.status == STORED and node_of(record.value) == node
            if was_stored_there and not self._evacuation.has(oid) and not self._alive(oid[:PEER_ID_BYTES]):
                text = f"object {oid.hex()} was stored only on {node_text(node)}, which is gone"
                record.status, record.value = ERROR, ("ObjectLostError", text, {})

    def holders_on(self, node: NodeID) -> list[PeerID]:
        """Return the processes on `node`, including the node process, that hold references counted here."""
        holders = {holder: True for record in self._records.values() for holder in record.holders}
        return [holder for holder in holders if len(holder) == PEER_ID_BYTES and holder[:NODE_ID_BYTES] == node]

    def contained_in(self, owner: PeerID) -> dict[ObjectID, bool]:
        """Return the IDs of the objects nested in an owner's shared values, as an ordered set."""
        return {
            inner: True
            for oid, record in self._records.items()
            if oid[:PEER_ID_BYTES] == owner
            for inner in record.inside
        }

    def holder_died(self, peer: PeerID) -> None:
        """Release a dead client's references. By now, all of its borrowers have registered their own references."""
        self._reconciliation.holder_gone(peer)
        for oid, record in list(self._records.items()):
            if oid not in self._records:
                continue  # already freed along with the object that contained it
            if peer in record.holders:
                record.clean = False
                del record.holders[peer]
            # Discard negative counts. A count is negative if a Release has overtaken the matching Hold message. The
            # dead client may have been the one to send that Hold, in which case it will never arrive.
            for holder in [holder for holder, holds in record.holders.items() if holds < 0]:
                self._reconciliation.changed(oid, holder, -record.holders.pop(holder))
            if not record.holders:
                self._free(oid)

    def counts_of(self, holder: PeerID) -> dict[ObjectID, int]:
        """Return one holder's reference counts, by object ID."""
        return {oid: record.holders[holder] for oid, record in self._records.items() if holder in record.holders}

    def recount(self, oid: ObjectID, holder: PeerID, holds: int) -> bool:
        """Overwrite a wrong reference count. Return False if the object is unknown and the new count is not zero."""
        record = self._records.get(oid)
        if record is not None:
            record.clean = False  # the object may have had uncounted readers, so its segment must not be reused
            self._count(oid, record, holder, holds - record.holders.get(holder, 0))
        return record is not None or not holds

    def location_of(self, oid: ObjectID) -> Location | None:
        """Return an object's location, or None if the object is unknown or not in the object store."""
        record = self._records.get(oid)
        return record.value if record is not None and record.status == STORED else None

    def small_value(self, oid: ObjectID) -> Outcome | None:
        """Return (status, value) of an object that has an inline value or an error, and otherwise None."""
        record = self._records[oid]
        return None if record.status in (PENDING, STORED) else (record.status, record.value)

    def is_pending(self, oid: ObjectID) -> bool:
        """Return whether an object is still being computed."""
        return oid in self._records and self._records[oid].status == PENDING

    def stored_on(self, node: NodeID) -> list[tuple[ObjectID, Location]]:
        """Return (object, location) of all objects stored on the given node."""
        stored = [(oid, record.value) for oid, record in self._records.items() if record.status == STORED]
        return [(oid, value) for oid, value in stored if node_of(value) == node]

    def held_elsewhere(self) -> list[ObjectID]:
        """Return the objects that processes on other hosts reference, and all objects nested in their values."""
        held = {oid: True for oid, record in self._records.items() if any(map(self._is_remote, record.holders))}
        todo = list(held)
        while todo:
            for inner in self._records[todo.pop()].inside:
                if inner in self._records and inner not in held:
                    held[inner] = True
                    todo.append(inner)
        return list(held)

    def _is_remote(self, holder: Holder) -> bool:
        return len(holder) == PEER_ID_BYTES and holder[:NODE_ID_BYTES] != self._node

    def counted(self) -> list[tuple[ObjectID, int, Any, int]]:
        """Return (object, status, value, number of holders) for every object."""
        return [(oid, record.status, record.value, len(record.holders)) for oid, record in self._records.items()]

    def segments_in_use(self) -> list[int]:
        """Return the segments that the directory refers to."""
        # Include objects reported as lost: the report may be wrong, and a process may still be reading them.
        locations = [
            record.value
            for record in self._records.values()
            if record.status in (STORED, PENDING) and record.value is not None
        ]
        return [segment for segment, _, _ in locations]

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        for oid, record in self._records.items():
            assert record.holders, oid.hex()
            assert all(record.holders.values())
            assert record.status == PENDING or not record.waiters
        assert all(oid in self._records for oid in self._remembered)


def _lost(oid: ObjectID) -> Outcome:
    return ERROR, (
        "ObjectLostError",
        f"object {oid.hex()} is not known to the node: it was freed, or never existed",
        {},
    )

"""Keeps the references nested in a value alive while that value is sent between processes.

The invariant is that a new holder is registered at the object's home node (the node of its owner) before the previous
holder releases the object. A process that extracts a reference from a borrowed value registers before it releases that
value. A worker that keeps a reference from a task's arguments is registered before the caller releases the arguments.
The owner of a result registers as a holder of the references in the result before the worker releases them.

A shared value itself holds the objects nested in it. If a nested object has another home node than the value, the
nested object's home counts the value's home as the holder (_core/objects/references.py).
"""

from collections import deque
from collections.abc import Callable
from typing import Any, ClassVar

from zmesh._core.effects import Effect, Send
from zmesh._core.host_names import node_text
from zmesh._core.objects.holds import hold
from zmesh._core.objects.references import References
from zmesh._core.records import Entry, Handle, Handles, TaskID
from zmesh._core.tickets import Tickets
from zmesh._wire.ids import NodeID, ObjectID, PeerID, home_of
from zmesh._wire.messages import (
    ERROR,
    INLINE,
    ITEM,
    MANY,
    Ack,
    DeathHandled,
    Hold,
    Promote,
    Result,
    Taken,
    unpack_result,
)
from zmesh._wire.messages.actors import ActorShared


class NestedReferences:
    """Registers one client, and its workers, as holders of nested references.

    Args:
        shared: Called before the handle of an owned actor is registered with the node.
    """

    def __init__(
        self, effects: list[Effect], tickets: Tickets, references: References, *, shared: Callable[[Handle], None]
    ) -> None:
        self._effects = effects
        self._tickets = tickets
        self._references = references
        self._shared = shared
        self._promoting: dict[int, list[Entry]] = {}  # objects being registered with the node, by request number
        self._finding: dict[int, ObjectID] = {}  # the object of each pending `claim_by_id`, by request number
        self._arrived: list[ObjectID] = []  # the references nested in the result being processed
        # For each peer, how many replies to it are held back until a node has acknowledged new references.
        self._owed: dict[PeerID, int] = {}
        # The set of dead workers whose DeathHandled message is delayed until they have no item in `_owed`.
        self._dying: dict[PeerID, bool] = {}
        # The references inside results and stream items that were sent but not yet acknowledged by the task's owner.
        # The key is (owner, seq), and each queue is in the order of sending.
        self._result_refs: dict[TaskID, deque[list[Entry]]] = {}

    # References that leave this process inside a value.

    def promote(self, entries: list[Entry]) -> Entry | None:
        """Register owned objects with the node, so that other processes can borrow them.

        Returns a future for the node's reply, or None if all are already registered. A value that contains references
        to these objects must not be sent before the future resolves.
        """
        references = self._references
        objects = []
        newly_promoted = []
        for entry in entries:
            share = entry.need_share()
            if share.promoted:
                continue
            newly_promoted.append(entry)
            share.promoted = True
            share.holds = 1
            references.lend(entry)
            if type(entry) is Handle:
                self._shared(entry)
            inside = [references.oid(inner) for inner in share.inside]
            objects.append((references.oid(entry), entry.status, entry.value, inside))
        if not objects:
            return self._pending_promotion(entries)
        ticket = self._tickets.ask()
        self._promoting[ticket.seq] = newly_promoted
        self._effects.append(Send(references.node, Promote(ticket.seq, objects)))
        references.hold_for_home([oid for _, _, _, nested in objects for oid in nested])
        references.hold_reporter.wake()
        return ticket

    def _pending_promotion(self, entries: list[Entry]) -> Entry | None:
        """If another thread is already registering any of these objects, return the future of the latest request."""
        for request in reversed(self._promoting):
            if any(pending is entry for pending in self._promoting[request] for entry in entries):
                return self._tickets.of(request)
        return None

    def give(self, victim: PeerID, seq: int, entries: list[Entry]) -> None:
        """Keep the references inside an outgoing result alive until the task's owner is registered as their holder."""
        for entry in entries:
            entry.refs += 1
        self._result_refs.setdefault((victim, seq), deque()).append(list(entries))

    def taken(self, victim: PeerID, seq: int) -> None:
        """Release the references in the oldest unacknowledged result or item, which the task's owner now holds."""
        self._release_result_refs(victim, seq, last=False)

    def take_back(self, victim: PeerID, seq: int) -> None:
        """Undo the latest `give` call for a task, because that result will not be sent."""
        self._release_result_refs(victim, seq, last=True)

    def _release_result_refs(self, victim: PeerID, seq: int, *, last: bool) -> None:
        groups = self._result_refs.get((victim, seq))
        # If the task's owner has died, `victim_died` has already released the references.
        if groups:
            for entry in groups.pop() if last else groups.popleft():
                self._references.drop(entry)
            if not groups:
                del self._result_refs[victim, seq]

    def victim_died(self, victim: PeerID) -> None:
        """Release the references held for a dead task owner, and stop sending Unpin messages to that owner."""
        for seq in [seq for (owner, seq), groups in self._result_refs.items() if owner == victim for _ in groups]:
            self.taken(victim, seq)
        self._references.borrowed.sender_died(victim)

    # References that arrive inside a result.

    def inside(self, entry: Entry, oids: list[ObjectID]) -> None:
        """Record the references nested in a newly arrived value.

        The sender keeps the referenced objects alive until `claim` has registered this process as a holder.
        """
        self._arrived += oids
        entry.need_share().inside += [self._references.borrow(oid, counted=True) for oid in oids]

    def claim(self, thief: PeerID, seq: int) -> None:
        """Register this process as a holder of the references inside a result, then tell the worker to release them.

        A result that arrived late and was discarded has no references to register. This method is still called for it,
        because the worker matches the replies to its results by their order.
        """
        arrived, self._arrived = self._arrived, []
        self._count_and_reply([(oid, self._references.me) for oid in arrived], thief, Taken(seq))

    def take(self, peer: PeerID, result: Result) -> None:
        """Register this process as a holder of the references inside a result, if any."""
        seq, _, status, value, inside = unpack_result(result)
        has_references = inside is not None
        if status == ITEM:
            _, _, _, item_inside = value
            has_references |= bool(item_inside)
        elif status == MANY:
            has_references |= any(nested for _, _, nested in value)
        if has_references:
            self.claim(peer, seq)

    def count_for(self, peer: PeerID, entry: Entry, reply: Taken | ActorShared) -> None:
        """Register `peer` as a holder of an owned object, and then send `reply` to that peer."""
        self.promote([entry])
        self._count_and_reply([(self._references.oid(entry), peer)], peer, reply)

    def _count_and_reply(
        self, holders: list[tuple[ObjectID, PeerID]], peer: PeerID, reply: Taken | ActorShared
    ) -> None:
        request = self._tickets.number()
        homes = hold(self._effects, holders, request)
        if not homes:
            # There is nothing to register, but send an empty request and wait for its Ack. Otherwise this reply could
            # overtake earlier replies to the same peer, which are still waiting for their own Acks.
            homes = [self._references.node]
            self._effects.append(Send(self._references.node, Hold(request, [])))
        self._owed[peer] = self._owed.get(peer, 0) + 1
        self._tickets.await_all(request, homes, lambda: self._reply(peer, reply))

    def _reply(self, peer: PeerID, reply: Taken | ActorShared) -> None:
        """Reply to the peer, now that every node has acknowledged the new references or is gone."""
        left = self._owed.pop(peer, 0) - 1
        if left < 0:
            return  # the local node has died, and `lose` has discarded the pending replies
        self._effects.append(Send(peer, reply))
        if left:
            self._owed[peer] = left
        elif peer in self._dying:
            self.death_handled(peer)

    def death_handled(self, worker: PeerID) -> None:
        """Send DeathHandled for a worker once the references in its last messages have been registered."""
        if worker in self._owed:
            self._dying[worker] = True
            return
        self._dying.pop(worker, None)
        self._effects.append(Send(home_of(worker), DeathHandled(worker)))

    # References that this process or one of its workers discovers.

    def claim_by_id(self, oid: ObjectID) -> tuple[Entry, Entry]:
        """Register this process as a holder of an object, given only the object's ID.

        Returns the object table entry, with its reference count incremented, and a future for the reply of the owner's
        node.
        """
        entry = self._references.borrow(oid, counted=True)
        ticket = self._tickets.ask()
        hold(self._effects, [(oid, self._references.me)], ticket.seq)
        self._finding[ticket.seq] = oid
        return entry, ticket

    def unclaim(self, entry: Entry) -> None:
        """Undo `claim_by_id` after the owner's node has replied that the object is gone."""
        assert entry.share is not None
        entry.share.holds -= 1
        self._references.drop(entry)

    def borrow_inside(self, oid: ObjectID) -> tuple[Entry, bool]:
        """Return the object table entry of a reference in a borrowed value, with its reference count incremented.

        Also returns whether the object is new to this process, in which case `claim_inside` must register it.
        """
        # `find` also returns None for an object that this process owns but has already released. Such an object is then
        # borrowed as if another process owned it.
        new = self._references.find(oid) is None
        return self._references.borrow(oid, counted=new), new

    def claim_inside(self, value: Entry, extracted: list[Entry]) -> None:
        """Register this process as a holder of the references extracted from a borrowed value.

        The value is kept alive until the owners' nodes acknowledge the registration. Until then, the nested objects
        depend on the value to keep them alive.
        """
        self._hold_until_counted([value], [(self._references.oid(entry), self._references.me) for entry in extracted])

    def kept(self, peer: PeerID, keys: list[Any], needed_by: Callable[[PeerID], list[Entry]]) -> None:
        """Register a worker as a holder of the arguments listed in Done.kept.

        The worker still uses these arguments although its tasks have finished. Call this before the inputs of those
        tasks are released.

        Args:
            needed_by: Returns the inputs of a worker's tasks. They keep alive the nested objects that the worker
                extracted, which may be owned on other nodes.
        """
        holders: list[tuple[ObjectID, PeerID]] = []
        extracted: list[tuple[ObjectID, PeerID]] = []
        for key in keys:
            if isinstance(key, bytes):
                (holders if self._counts_us(key) else extracted).append((key, peer))
            else:
                entry = self._references.own(*key)
                if entry is not None:
                    entry.need_share().readers[peer] = True
        needed = needed_by(peer) if extracted else []
        hold(self._effects, holders if needed else holders + extracted)
        if needed:
            self._hold_until_counted(needed, extracted)

    def _counts_us(self, oid: ObjectID) -> bool:
        """Return whether the owner's node counts this process as a holder.

        This includes a registration that is still in transit but will arrive before this process's next message.
        """
        entry = self._references.find(oid)
        return entry is not None and entry.share is not None and entry.share.holds > 0

    def _hold_until_counted(self, values: list[Entry], holders: list[tuple[ObjectID, PeerID]]) -> None:
        """Register holders of objects nested in `values`, and hold the values until all nodes have replied."""
        for value in values:
            value.refs += 1

        def counted() -> None:
            # Error replies are ignored here. If an object was already freed, the error is raised when it is fetched.
            for value in values:
                self._references.drop(value)

        request = self._tickets.number()
        self._tickets.await_all(request, hold(self._effects, holders, request), counted)

    # Replies.

    def acknowledged(self, home: PeerID, request: int, error: str) -> None:
        """Handle a node's reply to a request to register objects or holders. `error` is empty on success."""
        self._finding.pop(request, None)
        for entry in self._promoting.pop(request, ()):  # the node registers either all of these or none
            if error and entry.share is not None:
                entry.share.promoted, entry.share.holds = False, 0
        if self._tickets.node_answered(request, home):
            return
        if error:
            self._tickets.answered(request, ERROR, ("StoreFullError", error, {}))
        else:
            self._tickets.answered(request, INLINE, None)

    def node_gone(self, node: NodeID) -> None:
        """Fail the pending `claim_by_id` requests to a node that is gone."""
        for request, oid in [(request, oid) for request, oid in self._finding.items() if oid.startswith(node)]:
            del self._finding[request]
            text = f"object {oid.hex()} was counted by {node_text(node)}, which is gone"
            self._tickets.answered(request, ERROR, ("OwnerDiedError", text, {}))

    def lose(self) -> None:
        """Discard all pending requests, because the local node is gone and no replies will arrive."""
        self._promoting.clear()
        self._finding.clear()
        self._owed.clear()
        self._dying.clear()

    @property
    def idle(self) -> bool:
        """Whether this process can exit without another process losing an object."""
        return self._references.idle and self._tickets.idle and not self._result_refs

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        assert all(worker in self._owed for worker in self._dying), "references of a dead worker that stay"

    handles: ClassVar[Handles] = {
        Ack: lambda self, peer, message, now: self.acknowledged(peer, message.request, message.error),
        Taken: lambda self, peer, message, now: self.taken(peer, message.seq),
    }

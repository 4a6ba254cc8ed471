"""Tracks which process is counted for the references inside a value while the value is sent between processes.

A value that is counted holds what it contains. If the two have different homes, the home of the value is counted as a
holder by the other one (_core/objects/references.py). A process that takes a reference out of a borrowed value is
counted for it before it lets go of the value. A process that keeps a reference of a task's arguments is counted before
the caller lets go of these. The owner of a result is counted for what that contains before the worker lets go of it.
"""

from collections import deque
from collections.abc import Callable
from typing import Any, ClassVar

from zmesh._core.effects import Effect, Send
from zmesh._core.objects.holds import hold
from zmesh._core.objects.references import References
from zmesh._core.records import Entry, Handle, Handles
from zmesh._core.tickets import Tickets
from zmesh._wire.ids import NodeID, ObjectID, PeerID, home_of
from zmesh._wire.messages import ERROR, INLINE, ITEM, MANY, Ack, DeathHandled, Hold, Promote, Taken


class NestedReferences:
    """What one client has itself counted for, and others.

    Args:
        shared: called before the node is told to count the handles of an own actor.
    """

    def __init__(
        self, effects: list[Effect], tickets: Tickets, references: References, *, shared: Callable[[Handle], None]
    ) -> None:
        self._effects = effects
        self._tickets = tickets
        self._references = references
        self._shared = shared
        self._promoting: dict[int, list[Entry]] = {}  # {request: entries that the node has not said it counts}
        self._finding: dict[int, ObjectID] = {}  # {request: object} that this process wants to be counted for
        self._arrived: list[ObjectID] = []  # inside the result being taken in
        self._owed: dict[PeerID, int] = {}  # {process that holds something until a home has answered: how many answers}
        self._dying: dict[PeerID, bool] = {}  # {dead worker: True} of those
        # {(victim, seq): the references in each result or item not yet taken, in the order sent}
        self._given: dict[tuple[PeerID, int], deque[list[Entry]]] = {}

    # What leaves this process inside a value: the node keeps it.

    def promote(self, entries: list[Entry]) -> Entry | None:
        """Hand these to the node, if it does not know them; None if there is nothing to wait for.

        Returns an entry that resolves with the node's answer: what carries the references may leave after it.
        """
        references = self._references
        objects = []
        news = []
        for entry in entries:
            share = entry.need_share()
            if share.promoted:
                continue
            news.append(entry)
            share.promoted = True
            share.holds = 1
            references.lend(entry)
            if type(entry) is Handle:
                self._shared(entry)
            inside = [references.oid(inner) for inner in share.inside]
            objects.append((references.oid(entry), entry.status, entry.value, inside))
        if not objects:
            return self._on_its_way(entries)
        ticket = self._tickets.ask()
        self._promoting[ticket.seq] = news
        self._effects.append(Send(references.node, Promote(ticket.seq, objects)))
        references.hold_for_home([oid for promoted in objects for oid in promoted[3]])
        references.hold_reporter.wake()
        return ticket

    def _on_its_way(self, entries: list[Entry]) -> Entry | None:
        """Return the ticket of the last promotion under way of any of these: another thread began it."""
        for request in reversed(self._promoting):
            if any(one is entry for one in self._promoting[request] for entry in entries):
                return self._tickets.of(request)
        return None

    def give(self, victim: PeerID, seq: int, entries: list[Entry]) -> None:
        """A result that contains these leaves for the victim: hold them until it has them counted for itself."""
        for entry in entries:
            entry.refs += 1
        self._given.setdefault((victim, seq), deque()).append(list(entries))

    def taken(self, victim: PeerID, seq: int) -> None:
        """The victim holds the references of the oldest result or item of that task itself."""
        self._let_go(victim, seq, last=False)

    def take_back(self, victim: PeerID, seq: int) -> None:
        """What was given last of that task is not sent after all."""
        self._let_go(victim, seq, last=True)

    def _let_go(self, victim: PeerID, seq: int, *, last: bool) -> None:
        groups = self._given.get((victim, seq))
        if groups:  # else the victim died
            for entry in groups.pop() if last else groups.popleft():
                self._references.drop(entry)
            if not groups:
                del self._given[victim, seq]

    def victim_died(self, victim: PeerID) -> None:
        """It takes no result any more, and hears no Unpin."""
        for key in [key for key, groups in self._given.items() if key[0] == victim for _ in groups]:
            self.taken(*key)
        self._references.borrowed.sender_died(victim)

    # What arrives inside a result.

    def inside(self, entry: Entry, oids: list[ObjectID]) -> None:
        """The value of `entry`, just arrived, contains these references, which its sender holds until `claim`."""
        self._arrived += oids
        entry.need_share().inside += [self._references.borrow(oid, counted=True) for oid in oids]

    def claim(self, thief: PeerID, seq: int) -> None:
        """Have the node count the references that arrived with a result, and then let the thief drop its own.

        A result that came too late has none to count. It goes the same way, so that the thief is answered in its order.
        """
        arrived, self._arrived = self._arrived, []
        self._count_and_answer([(oid, self._references.me) for oid in arrived], thief, Taken(seq))

    def take(self, peer: PeerID, result: Any) -> None:
        """Have this process counted for the references inside a result, if there are any."""
        status, value = result[2], result[3]
        if (
            len(result) > 4
            or (status == ITEM and value[3])
            or (status == MANY and any(inside for _, _, inside in value))
        ):
            self.claim(peer, result[0])

    def count_for(self, peer: PeerID, entry: Entry, answer: Any) -> None:
        """Have the home of an own entry keep it and count `peer` as a holder; then `peer` gets the answer."""
        self.promote([entry])
        self._count_and_answer([(self._references.oid(entry), peer)], peer, answer)

    def _count_and_answer(self, holders: list[tuple[ObjectID, PeerID]], peer: PeerID, answer: Any) -> None:
        request = self._tickets.number()
        homes = hold(self._effects, holders, request)
        if not homes:  # asked in any case: what the peer sent before this must be counted before it is answered
            homes = [self._references.node]
            self._effects.append(Send(self._references.node, Hold(request, [])))
        self._owed[peer] = self._owed.get(peer, 0) + 1
        self._tickets.await_all(request, homes, lambda: self._answer(peer, answer))

    def _answer(self, peer: PeerID, answer: Any) -> None:
        """All homes count what the peer held until now, or will never."""
        left = self._owed.pop(peer, 0) - 1
        if left < 0:
            return  # the node is gone
        self._effects.append(Send(peer, answer))
        if left:
            self._owed[peer] = left
        elif peer in self._dying:
            self.death_handled(peer)

    def death_handled(self, worker: PeerID) -> None:
        """All messages of a dead worker are taken in: say so, once this process is counted for what came with them."""
        if worker in self._owed:
            self._dying[worker] = True
            return
        self._dying.pop(worker, None)
        self._effects.append(Send(home_of(worker), DeathHandled(worker)))

    # What is found, here or by a thief.

    def claim_found(self, oid: ObjectID) -> tuple[Entry, Entry]:
        """Have the home count this process as a holder of what it heard of without a reference to it.

        Returns (the entry, with one reference more; a ticket that resolves with the home's answer).
        """
        entry = self._references.borrow(oid, counted=True)
        ticket = self._tickets.ask()
        hold(self._effects, [(oid, self._references.me)], ticket.seq)
        self._finding[ticket.seq] = oid
        return entry, ticket

    def unclaim(self, entry: Entry) -> None:
        """The home said that the object is gone: it does not count this process."""
        assert entry.share is not None
        entry.share.holds -= 1
        self._references.drop(entry)

    def borrow_inside(self, oid: ObjectID) -> tuple[Entry, bool]:
        """Return the entry of a reference found inside a borrowed value, with one reference more.

        Returns also whether `claim_inside` must have it counted: nothing here held it before.
        """
        # One of our own that only others needed meanwhile is borrowed like any other.
        new = self._references.find(oid) is None
        return self._references.borrow(oid, counted=new), new

    def claim_inside(self, value: Entry, found: list[Entry]) -> None:
        """Have the homes count what was found inside a borrowed value, which is held until they do."""
        self._hold_until_counted([value], [(self._references.oid(entry), self._references.me) for entry in found])

    def kept(self, peer: PeerID, keys: list[Any], needed: list[Entry]) -> None:
        """A thief's Done listed these: it goes on holding them. Called before its tasks let go of them.

        Args:
            needed: what its tasks need: it holds what the thief found inside, maybe at another home.
        """
        holders: list[tuple[ObjectID, PeerID]] = []
        found: list[tuple[ObjectID, PeerID]] = []
        for key in keys:
            if isinstance(key, bytes):
                (found if needed and not self._counts_us(key) else holders).append((key, peer))
            else:
                entry = self._references.own(*key)
                if entry is not None:
                    entry.need_share().readers[peer] = True
        hold(self._effects, holders)
        if found:
            self._hold_until_counted(needed, found)

    def _counts_us(self, oid: ObjectID) -> bool:
        """Whether a home counts this process, or will before it gets any message that is sent now."""
        entry = self._references.find(oid)
        return entry is not None and entry.share is not None and entry.share.holds > 0

    def _hold_until_counted(self, values: list[Entry], holders: list[tuple[ObjectID, PeerID]]) -> None:
        """Have further holders counted of what these values contain, and hold them until all are."""
        for value in values:
            value.refs += 1

        def counted() -> None:  # an object that is gone by then fails where it is fetched
            for value in values:
                self._references.drop(value)

        request = self._tickets.number()
        self._tickets.await_all(request, hold(self._effects, holders, request), counted)

    # Answers.

    def acknowledged(self, home: PeerID, request: int, error: str) -> None:
        """A node carried out a Promote or Hold, or says why not."""
        self._finding.pop(request, None)
        for entry in self._promoting.pop(request, ()):  # the node counts these, or none of them
            if error and entry.share is not None:
                entry.share.promoted, entry.share.holds = False, 0
        if self._tickets.node_answered(request, home):
            return
        if error:
            self._tickets.answered(request, ERROR, ("StoreFullError", error, {}))
        else:
            self._tickets.answered(request, INLINE, None)

    def node_gone(self, node: NodeID) -> None:
        """A member counts nothing any more."""
        for request, oid in [(request, oid) for request, oid in self._finding.items() if oid.startswith(node)]:
            del self._finding[request]
            text = f"object {oid.hex()} was counted by node {node.hex()}, which is gone"
            self._tickets.answered(request, ERROR, ("OwnerDiedError", text, {}))

    def lose(self) -> None:
        """Our own node is gone: no answer will come."""
        self._promoting.clear()
        self._finding.clear()
        self._owed.clear()
        self._dying.clear()

    @property
    def idle(self) -> bool:
        """Whether this process could end without another one missing an object."""
        return self._references.idle and self._tickets.idle and not self._given

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        assert all(worker in self._owed for worker in self._dying), "references of a dead worker that stay"

    handles: ClassVar[Handles] = {
        Ack: lambda self, peer, message, now: self.acknowledged(peer, message.request, message.error),
        Taken: lambda self, peer, message, now: self.taken(peer, message.seq),
    }

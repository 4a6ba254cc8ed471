"""Locates the data of objects for a client: copies it to this host, or has it reconstructed if it is lost.

_core/tasks/lineage.py makes them again, _core/objects/references.py has the entries, _core/store/pulls.py the copies.
"""

from collections.abc import Callable
from typing import Any, ClassVar

from zmesh._core.effects import Effect, Send, Warn
from zmesh._core.links.direct_links import DirectLinks
from zmesh._core.objects.holds import hold
from zmesh._core.objects.references import References
from zmesh._core.records import Copy, Entry, Handles
from zmesh._core.store.pulls import Pulls
from zmesh._core.tickets import Tickets
from zmesh._wire.ids import NodeID, ObjectID, PeerID, node_peer
from zmesh._wire.messages import ERROR, INLINE, PENDING, STORED, Evacuated, Leaving
from zmesh._wire.messages.objects import Replicate

Remake = Callable[[Entry, Any, str, Callable[[Any, float], None]], None]


class Locations:
    """The places of one client's objects.

    Args:
        remake: (entry, place, why it cannot be had there, then): has it made again.
    """

    def __init__(
        self, effects: list[Effect], tickets: Tickets, references: References, pulls: Pulls, *, remake: Remake
    ) -> None:
        self._effects = effects
        self._tickets = tickets
        self._references = references
        self._pulls = pulls
        self._remake = remake
        self.coming: dict[Entry, list[Entry]] = {}  # {ticket of localize: entries whose bytes it waits for}

    # Bytes that are wanted here.

    def is_away(self, entry: Entry) -> bool:
        """Whether a stored entry lies on another host, and has no copy on this one."""
        if entry.status != STORED or not self._pulls.is_far(entry.value):
            return False
        return entry.share is None or entry.share.copy is None or entry.share.copy.status != STORED

    def location(self, entry: Entry) -> tuple[int, Any]:
        """Return (STORED, place on this host) of a stored entry that was localized, or (ERROR, failure)."""
        copy = entry.share.copy if entry.share is not None else None
        return (entry.status, entry.value) if copy is None else (copy.status, copy.value)

    def localize(self, entries: list[Entry]) -> Entry | None:
        """Have the bytes of stored entries copied to this host; None if there is nothing to wait for.

        Returns an entry that resolves when all copies are there or failed; `location` says which.
        """
        away = [entry for entry in entries if self.is_away(entry)]
        if not away:
            return None
        ticket = Entry(0)
        self.coming[ticket] = away
        left = len(away)

        def one() -> None:
            nonlocal left
            left -= 1
            if not left:
                del self.coming[ticket]
                self._tickets.resolve(ticket, INLINE, None)

        for entry in away:
            self._bring(entry, one)
        return ticket if left else None

    def _bring(self, entry: Entry, then: Callable[[], None]) -> None:
        """Have an entry's bytes copied here, made again if they are lost; call `then` when they are here, or never."""
        if not self.is_away(entry):
            then()
            return
        copy = self._references.copy_of(entry)
        if copy.status == PENDING:
            copy.waiters.append(lambda copy: self._brought(entry, copy, then))
        else:
            self._brought(entry, copy, then)

    def _brought(self, entry: Entry, copy: Copy, then: Callable[[], None]) -> None:
        if entry.share is None or entry.share.copy is not copy:
            self._bring(entry, then)  # it has another place since
        elif copy.status == ERROR and copy.value[0] == "ObjectLostError":
            self._remake(entry, entry.value, copy.value[1], lambda failure, now: self._remade(entry, failure, then))
        else:
            then()

    def _remade(self, entry: Entry, failure: Any, then: Callable[[], None]) -> None:
        if failure is None:
            self._bring(entry, then)
            return
        if entry.share is not None and entry.share.copy is not None:
            entry.share.copy.value = failure  # it is what `location` tells
        then()

    def recover(self, entry: Entry, why: str) -> Entry:
        """Find another place for an entry whose segment on this host is gone; the ticket resolves when it has one."""
        ticket = self._tickets.ask()

        def found(failure: Any, now: float) -> None:
            del now
            self._tickets.answered(ticket.seq, INLINE if failure is None else ERROR, failure)

        self._remake(entry, entry.value, why, found)
        return ticket

    @staticmethod
    def stay(entry: Entry) -> Any:
        """Make the copy on this host the place of an entry; returns the failure if there is no copy."""
        copy = entry.share.copy if entry.share is not None else None
        if copy is not None and copy.status == STORED:
            entry.value = copy.value  # pinned as long as this process needs the entry
        return copy.value if copy is not None and copy.status == ERROR else None

    def when_local(self, entries: list[Entry], then: Callable[[], None]) -> None:
        """Have the bytes of stored entries copied here, nothing made again; call `then` when all are here or failed.

        At once if there is nothing to wait for. The caller holds the entries.
        """
        copies = [self._references.copy_of(entry) for entry in entries if self.is_away(entry)]
        missing = [copy for copy in copies if copy.status == PENDING]
        left = len(missing)

        def arrived(copy: Copy) -> None:
            nonlocal left
            del copy
            left -= 1
            if not left:
                then()

        for copy in missing:
            copy.waiters.append(arrived)
        if not missing:
            then()

    # Other places.

    def replicate(self, entry: Entry, copies: int) -> Entry:
        """Have so many hosts in all keep a promoted entry; the ticket resolves with (how many do, why not more)."""
        ticket = self._tickets.ask()
        home, oid = self._references.node, self._references.oid(entry)
        self._effects.append(Send(home, Replicate(ticket.seq, oid, copies)))
        return ticket

    def replace(self, entry: Entry, made: Entry) -> None:
        """Give an own entry that lost its bytes the value of an entry that was made again, which then has none."""
        references, share = self._references, entry.share
        maker = references.catalog.maker(made)
        inside = self._take_from(made)
        references.catalog.remove(entry)
        if entry.status == STORED and (share is None or not share.promoted):
            # The bytes may not be lost after all, and a process may still read them there.
            references.free_segment(entry.value, clean=False)
        before = share.inside if share is not None else []
        if share is not None or inside:
            entry.need_share().inside = inside
        self.moved_to(entry, *_taken(made))
        references.resolved(entry, maker)
        for inner in before:
            references.drop(inner)

    def hand_over(self, oid: ObjectID, made: Entry) -> None:
        """Give an object that only others need, through its home, the value of one that was made again."""
        inside = self._take_from(made)
        self._references.tell_value(oid, *_taken(made), [self._references.oid(one) for one in inside])
        for inner in inside:
            self._references.drop(inner)

    def _take_from(self, made: Entry) -> list[Entry]:
        """Forget where the value of an entry lies, as another has it now; returns what its value contains."""
        self._references.catalog.remove(made)
        self._without_copy(made)
        inside = made.share.inside if made.share is not None else []
        if made.share is not None:
            made.share.inside = []
        return inside

    def _without_copy(self, entry: Entry) -> Copy | None:
        copy = entry.share.copy if entry.share is not None else None
        if copy is not None and entry.share is not None:
            entry.share.copy = None
            self._pulls.drop(copy)
        return copy

    def moved_to(self, entry: Entry, status: int, value: Any) -> None:
        """An entry has another place than before, or a value or error instead."""
        copy = self._without_copy(entry)
        entry.status, entry.value = status, value
        if copy is not None:
            waiters, copy.waiters = copy.waiters, []
            for waiter in waiters:  # the copy of the old place will not be reported
                waiter(copy)

    def reclaim(self, oid: ObjectID) -> Entry:
        """Hold an own result again that only others needed: as a borrowed entry, with one reference."""
        hold(self._effects, [(oid, self._references.me)])
        return self._references.borrow(oid, counted=True)


class ClientEvacuation:
    """Copies own results that lie on a node that leaves to this host, where they stay while they are needed."""

    def __init__(
        self, effects: list[Effect], references: References, places: Locations, direct_links: DirectLinks
    ) -> None:
        self._effects = effects
        self._references = references
        self._places = places
        self._direct_links = direct_links
        self._said: dict[NodeID, bool] = {}  # {node that leaves, if one of its two messages came: whether directly}

    def leaving(self, peer: PeerID, node: NodeID) -> None:
        """A member is about to leave: Evacuated follows when all is here, or lost.

        With a direct link there are two messages: that of our own node, and the leaving node's, which is its last one.
        Results may come between them.
        """
        direct = peer == node_peer(node)
        if (direct or self._direct_links.sends_directly(node)) and self._said.pop(node, direct) == direct:
            self._said[node] = direct  # the first of two messages
            return
        entries = self._references.flee(node)
        for entry in entries:
            entry.refs += 1  # so that each is answered, even if it is dropped meanwhile
        self._places.when_local(entries, lambda: self._answer(node, entries))

    def node_gone(self, node: NodeID) -> None:
        """It has left, or died."""
        self._said.pop(node, None)

    def _answer(self, node: NodeID, entries: list[Entry]) -> None:
        places = [self._places.location(entry) for entry in entries]
        failures = [failure for status, failure in places if status == ERROR]
        why = failures[0][1] if failures else ""
        if failures:
            self._effects.append(
                Warn(f"{len(failures)} object(s) were stored only on node {node.hex()}, which is leaving: {why}")
            )
        told = Evacuated(node, len(entries) - len(failures), len(failures), why)
        self._effects.append(Send(self._references.node, told))
        for entry in entries:
            self._references.drop(entry)

    handles: ClassVar[Handles] = {Leaving: lambda self, peer, message, now: self.leaving(peer, message.node)}


def _taken(made: Entry) -> tuple[int, Any]:
    """Take the value out of an entry, so that it frees nothing when it goes."""
    status, value = made.status, made.value
    made.status, made.value = INLINE, None
    return status, value

"""Makes object data available to a client, by copying the data to this host or reconstructing lost objects.

See _core/tasks/lineage.py for reconstruction, _core/objects/references.py for object table entries, and
_core/store/pulls.py for copies.
"""

from collections.abc import Callable
from typing import Any, ClassVar

from zmesh._core.effects import Effect, Send, Warn
from zmesh._core.host_names import node_text
from zmesh._core.links.direct_links import DirectLinks
from zmesh._core.object_values import error_text, is_lost
from zmesh._core.objects.holds import hold
from zmesh._core.objects.references import References
from zmesh._core.records import Copy, Entry, Handles
from zmesh._core.store.pulls import Pulls
from zmesh._core.tickets import Tickets
from zmesh._wire.ids import NodeID, ObjectID, PeerID, node_peer
from zmesh._wire.messages import ERROR, INLINE, PENDING, STORED, Evacuated, Failure, Leaving, Location, Outcome
from zmesh._wire.messages.objects import Replicate

Reconstruct = Callable[[Entry, Location, str, Callable[[Failure | None, float], None]], None]


class Locations:
    """Fetches, replicates and relocates the data of the objects that one client references.

    Args:
        reconstruct: Called with (object table entry, location, reason for the loss, callback) to reconstruct an object.
    """

    def __init__(
        self, effects: list[Effect], tickets: Tickets, references: References, pulls: Pulls, *, reconstruct: Reconstruct
    ) -> None:
        self._effects = effects
        self._tickets = tickets
        self._references = references
        self._pulls = pulls
        self._reconstruct = reconstruct
        self.pending: dict[Entry, list[Entry]] = {}  # the objects that each future from `localize` is waiting for

    # Copying data to this host.

    def needs_transfer(self, entry: Entry) -> bool:
        """Return whether an object is stored on another host and has no local copy."""
        if entry.status != STORED or not self._pulls.is_remote(entry.value):
            return False
        return entry.share is None or entry.share.copy is None or entry.share.copy.status != STORED

    def location(self, entry: Entry) -> Outcome:
        """Return the outcome of `localize` for an object: (STORED, location on this host) or (ERROR, failure)."""
        copy = entry.share.copy if entry.share is not None else None
        return (entry.status, entry.value) if copy is None else (copy.status, copy.value)

    def localize(self, entries: list[Entry]) -> Entry | None:
        """Start copying remote objects to this host. Return None if there is nothing to wait for.

        Otherwise return a future that resolves when every copy has arrived or failed. Call `location` to get the
        outcome for each object.
        """
        remote = [entry for entry in entries if self.needs_transfer(entry)]
        if not remote:
            return None
        ticket = Entry(0)
        self.pending[ticket] = remote
        left = len(remote)

        def on_done() -> None:
            nonlocal left
            left -= 1
            if not left:
                del self.pending[ticket]
                self._tickets.resolve(ticket, INLINE, None)

        for entry in remote:
            self._fetch(entry, on_done)
        return ticket if left else None

    def _fetch(self, entry: Entry, then: Callable[[], None]) -> None:
        """Copy an object's data here, reconstructing it if it is lost. Call `then` on success or final failure."""
        if not self.needs_transfer(entry):
            then()
            return
        copy = self._references.copy_of(entry)
        if copy.status == PENDING:
            copy.waiters.append(lambda copy: self._fetch_finished(entry, copy, then))
        else:
            self._fetch_finished(entry, copy, then)

    def _fetch_finished(self, entry: Entry, copy: Copy, then: Callable[[], None]) -> None:
        if entry.share is None or entry.share.copy is not copy:
            self._fetch(entry, then)  # the object has moved during the transfer, so fetch it from its new location
        elif is_lost(copy.status, copy.value):
            self._reconstruct(
                entry,
                entry.value,
                error_text(copy.value),
                lambda failure, now: self._reconstructed(entry, failure, then),
            )
        else:
            then()

    def _reconstructed(self, entry: Entry, failure: Failure | None, then: Callable[[], None]) -> None:
        if failure is None:
            self._fetch(entry, then)
            return
        if entry.share is not None and entry.share.copy is not None:
            entry.share.copy.value = failure  # `location` returns this error to the caller
        then()

    def recover(self, entry: Entry, why: str) -> Entry:
        """Reconstruct an object whose local segment is gone. Return a future that reports success or the error."""
        ticket = self._tickets.ask()

        def on_done(failure: Failure | None, now: float) -> None:
            del now
            self._tickets.answered(ticket.seq, INLINE if failure is None else ERROR, failure)

        self._reconstruct(entry, entry.value, why, on_done)
        return ticket

    @staticmethod
    def adopt_copy(entry: Entry) -> Any:
        """Point an object at the local copy of its data. Return the error if the transfer failed, otherwise None."""
        copy = entry.share.copy if entry.share is not None else None
        if copy is not None and copy.status == STORED:
            entry.value = copy.value  # the copy stays pinned until the object is freed
        return copy.value if copy is not None and copy.status == ERROR else None

    def when_local(self, entries: list[Entry], then: Callable[[], None]) -> None:
        """Copy remote objects to this host, without reconstructing lost ones. Call `then` when all transfers end.

        `then` is called immediately if there is nothing to wait for. The caller must hold the objects.
        """
        copies = [self._references.copy_of(entry) for entry in entries if self.needs_transfer(entry)]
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

    # Replication and relocation.

    def replicate(self, entry: Entry, copies: int) -> Entry:
        """Replicate a shared object on `copies` hosts in total.

        Returns a future for a pair: the number of hosts that have the object, and the reason if that is too few.
        """
        ticket = self._tickets.ask()
        home, oid = self._references.node, self._references.oid(entry)
        self._effects.append(Send(home, Replicate(ticket.seq, oid, copies)))
        return ticket

    def replace(self, entry: Entry, recomputed: Entry) -> None:
        """Move the value of a recomputed object into the owned object that lost its data."""
        references, share = self._references, entry.share
        spec = references.catalog.spec_of(recomputed)
        inside = self._take_from(recomputed)
        references.catalog.remove(entry)
        if entry.status == STORED and (share is None or not share.promoted):
            # Do not reuse the old segment: its data may not be lost after all, and may still have readers.
            references.free_segment(entry.value, clean=False)
        before = share.inside if share is not None else []
        if share is not None or inside:
            entry.need_share().inside = inside
        self.moved_to(entry, *_taken(recomputed))
        references.resolved(entry, spec)
        for inner in before:
            references.drop(inner)

    def hand_over(self, oid: ObjectID, recomputed: Entry) -> None:
        """Report an owned object's recomputed value to the local node, when only other processes still hold it."""
        inside = self._take_from(recomputed)
        self._references.report_value(oid, *_taken(recomputed), [self._references.oid(inner) for inner in inside])
        for inner in inside:
            self._references.drop(inner)

    def _take_from(self, recomputed: Entry) -> list[Entry]:
        """Remove a recomputed object's catalog row and local copy, then detach and return its nested references."""
        self._references.catalog.remove(recomputed)
        self._without_copy(recomputed)
        inside = recomputed.share.inside if recomputed.share is not None else []
        if recomputed.share is not None:
            recomputed.share.inside = []
        return inside

    def _without_copy(self, entry: Entry) -> Copy | None:
        copy = entry.share.copy if entry.share is not None else None
        if copy is not None and entry.share is not None:
            entry.share.copy = None
            self._pulls.drop(copy)
        return copy

    def moved_to(self, entry: Entry, status: int, value: Any) -> None:
        """Replace an object's location with a new location, an inline value or an error."""
        copy = self._without_copy(entry)
        entry.status, entry.value = status, value
        if copy is not None:
            waiters, copy.waiters = copy.waiters, []
            for waiter in waiters:  # wake the waiters now, because the cancelled transfer will never complete
                waiter(copy)

    def reclaim(self, oid: ObjectID) -> Entry:
        """Take a new reference to an owned result that this process released while borrowers still held it.

        Returns an object table entry with one reference. The entry is tracked as if the object were borrowed.
        """
        hold(self._effects, [(oid, self._references.me)])
        return self._references.borrow(oid, counted=True)


class ClientEvacuation:
    """Copies owned results from a departing node to this host, and keeps them while they are needed."""

    def __init__(
        self, effects: list[Effect], references: References, locations: Locations, direct_links: DirectLinks
    ) -> None:
        self._effects = effects
        self._references = references
        self._locations = locations
        self._direct_links = direct_links
        # A client with a direct link to a departing node receives Leaving twice; see `leaving`. For each node whose
        # first message has arrived, this records whether that message came over the direct link.
        self._first_notice: dict[NodeID, bool] = {}

    def leaving(self, peer: PeerID, node: NodeID) -> None:
        """Migrate results off a departing node, and send Evacuated when all transfers have ended.

        A client with a direct link receives Leaving twice: from its own node, and from the departing node as the last
        message on that link. Results may arrive in between, so the migration starts with the second message.
        """
        direct = peer == node_peer(node)
        if (direct or self._direct_links.sends_directly(node)) and self._first_notice.pop(node, direct) == direct:
            self._first_notice[node] = direct  # this is the first of the two messages, so wait for the second
            return
        entries = self._references.start_evacuation(node)
        for entry in entries:
            entry.refs += 1  # keep the object alive until the transfer ends, even if user code deletes its ref
        self._locations.when_local(entries, lambda: self._reply(node, entries))

    def node_gone(self, node: NodeID) -> None:
        """Forget a node that has left or died."""
        self._first_notice.pop(node, None)

    def _reply(self, node: NodeID, entries: list[Entry]) -> None:
        outcomes = [self._locations.location(entry) for entry in entries]
        failures = [failure for status, failure in outcomes if status == ERROR]
        why = error_text(failures[0]) if failures else ""
        if failures:
            subject = "1 object was" if len(failures) == 1 else f"{len(failures)} objects were"
            self._effects.append(
                Warn("connect.lost_objects", f"{subject} stored only on {node_text(node)}, which is leaving: {why}")
            )
        report = Evacuated(node, len(entries) - len(failures), len(failures), why)
        self._effects.append(Send(self._references.node, report))
        for entry in entries:
            self._references.drop(entry)

    handles: ClassVar[Handles] = {Leaving: lambda self, peer, message, now: self.leaving(peer, message.node)}


def _taken(recomputed: Entry) -> Outcome:
    """Move the value out of an object table entry, so that freeing the entry does not free the data."""
    status, value = recomputed.status, recomputed.value
    recomputed.status, recomputed.value = INLINE, None
    return status, value

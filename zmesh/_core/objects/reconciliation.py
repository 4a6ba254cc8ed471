"""Compares a node's reference counts with those that each holder reports, and repairs lost or doubled counts.

An object's *home* is the node of its owner, and a *hold* is one reference counted there. Links lose nothing while both
ends live, so most counts cannot differ. Two things can make them differ: a process dies before it sends a Hold, or a
node wrongly declares another node dead and discards that node's counts.

    HoldsChecksum --matches--> nothing
                  --differs--> Recount --AllHolds--> mismatches --seen again--> repaired

A count is repaired only if two reports, at least CONFIRM_AFTER_S apart, show the same pair of numbers (the holder's
and the home's), and the home has received no Hold or Release for that count in between.

Lowering a count in this way never drops a live reference. A holder records each hold before any process reports it to
the home, and the holder's own messages arrive in order. The first report may be stale: it can miss a hold that the home
has already counted. But the holder has recorded that hold by then, so the second report includes it, unless the holder
has released it. In that case the Release arrives before the second report and resets the mismatch.

Raising a count can count a hold twice, if a suspended process has yet to send its Hold. A count that is too high frees
nothing, and the next two reports lower it again.
"""

from collections.abc import Callable
from typing import Any

from zmesh._base.dataclass import dataclass
from zmesh._core.effects import Effect, Send
from zmesh._core.objects.holds import added
from zmesh._core.timers import Timers
from zmesh._wire.ids import PEER_ID_BYTES, ObjectID, PeerID
from zmesh._wire.messages.objects import AllHolds, HoldsChecksum, Recount, Uncounted

POLL_INTERVAL_S = 10.0
# The minimum time between the two reports that confirm a mismatch. Reports can arrive close together, because nodes and
# holders have independent timers.
CONFIRM_AFTER_S = 5.0


@dataclass(slots=True)
class Mismatch:
    """A reference count on which a holder and the owner's node disagree."""

    reported: int  # the count according to the holder
    counted: int  # the count according to the owner's node
    since_s: float  # when this pair of counts was first seen


class Reconciliation:
    """The node's side of reference count reconciliation.

    Args:
        alive: Returns whether a process is known to be alive.
        counts: Returns a holder's reference counts, by object ID.
        recount: Called with (object, holder, count) to set a reference count. Returns False if there is no such object.
    """

    def __init__(
        self,
        effects: list[Effect],
        timers: Timers,
        *,
        alive: Callable[[PeerID], bool],
        counts: Callable[[PeerID], dict[ObjectID, int]],
        recount: Callable[[ObjectID, PeerID, int], bool],
    ) -> None:
        self._effects = effects
        self._timers = timers
        self._alive = alive
        self._counts = counts
        self._recount = recount
        self._totals: dict[PeerID, int] = {}  # the checksum of this node's counts for each holder; never 0
        self._has_reported: dict[PeerID, bool] = {}  # the holders that have sent a checksum since the last poll
        self._mismatches: dict[PeerID, dict[ObjectID, Mismatch]] = {}
        self._timer = 0
        self.repaired = 0  # the total number of counts repaired
        self.client_handlers: dict[type[Any], Callable[[PeerID, Any, float], None]] = {
            HoldsChecksum: lambda peer, m, now: self.check_total(peer, m.total),
            AllHolds: lambda peer, m, now: self.compare(peer, m.objects, now),
        }

    def changed(self, oid: ObjectID, holder: bytes, change: int) -> None:
        """Update a process's checksum after its reference count has changed. Ignore holders that are objects."""
        if len(holder) != PEER_ID_BYTES:
            return
        total = added(self._totals.get(holder, 0), oid, change)
        if total:
            self._totals[holder] = total
        else:
            self._totals.pop(holder, None)
        mismatches = self._mismatches.get(holder)
        if mismatches is not None:
            mismatches.pop(oid, None)
            if not mismatches:
                del self._mismatches[holder]
        self._wake()

    def _wake(self) -> None:
        if not self._timer:
            self._timer = self._timers.set(0.0, self._schedule_poll)

    def holder_gone(self, holder: PeerID) -> None:
        """Discard the checksum and mismatches of a dead process whose references are being released."""
        self._totals.pop(holder, None)
        self._has_reported.pop(holder, None)
        self._mismatches.pop(holder, None)

    def check_total(self, holder: PeerID, total: int) -> None:
        """Compare a holder's reference count checksum with this node's. If they differ, request the full counts."""
        self._has_reported[holder] = True
        if total == self._totals.get(holder, 0):
            self._mismatches.pop(holder, None)
        else:
            self._effects.append(Send(holder, Recount()))

    def _schedule_poll(self, now: float) -> None:
        self._timer = self._timers.set(now + POLL_INTERVAL_S, self._poll_silent_holders)

    def _poll_silent_holders(self, now: float) -> None:
        """Request a recount from the holders that sent no checksum.

        Such a holder either believes that it holds no references, or is suspended.
        """
        self._timer = 0
        silent = [holder for holder in self._totals if holder not in self._has_reported and self._alive(holder)]
        self._effects += [Send(holder, Recount()) for holder in silent]
        for holder in [holder for holder in self._mismatches if holder not in self._has_reported]:
            if holder not in self._totals:
                # The holder has stopped reporting and this node counts nothing for it, so both sides agree.
                del self._mismatches[holder]
        self._has_reported.clear()
        if self._totals or self._mismatches:
            self._schedule_poll(now)

    def compare(self, holder: PeerID, objects: list[tuple[ObjectID, int]], now: float) -> None:
        """Compare a holder's reported counts with this node's. Repair repeated mismatches, and record new ones."""
        if not self._alive(holder):
            return
        reported = dict(objects)
        counted = self._counts(holder)
        before = self._mismatches.pop(holder, {})
        mismatches: dict[ObjectID, Mismatch] = {}
        confirmed = []
        for oid in dict.fromkeys([*reported, *counted]):
            theirs, ours = reported.get(oid, 0), counted.get(oid, 0)
            if theirs == ours:
                continue
            mismatch = before.get(oid)
            if mismatch is None or (mismatch.reported, mismatch.counted) != (theirs, ours):
                mismatch = Mismatch(theirs, ours, now)
            if mismatch.since_s + CONFIRM_AFTER_S <= now:
                confirmed.append(oid)
            else:
                mismatches[oid] = mismatch
        gone = [oid for oid in confirmed if not self._recount(oid, holder, reported.get(oid, 0))]
        self.repaired += len(confirmed)
        if gone:
            self._effects.append(Send(holder, Uncounted(gone)))
        if mismatches:
            self._mismatches[holder] = mismatches
            self._wake()

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        for holder, total in self._totals.items():
            assert total
            expected = 0
            for oid, holds in self._counts(holder).items():
                expected = added(expected, oid, holds)
            assert expected == total
        assert all(self._mismatches.values())

"""Compares what a home counts for each holder with what that holder reports, and repairs lost or doubled counts.

Links lose nothing while both ends live, so most counts cannot differ. Two things can make them differ: a process dies
before it sends a Hold, or two nodes take each other for dead and forget what they agreed.

    HoldsChecksum --the same--> nothing
                  --another--> Recount --AllHolds--> mismatches --the same once more--> repaired

A count is repaired when holder and home have named the same two numbers in two looks, with no Hold or Release of it
between them here. Nothing under way is dropped by that. Let the home count more than the holder reports. The holder
noted each hold before any process reported it, and its own messages come in order. So a hold that came before the first
report and is missing there is in the second, if no Release came between. A count that is *raised* may double with a
Hold that a stopped process has yet to send. Then it is too high, which frees nothing, and the next two looks lower it.
"""

from collections.abc import Callable
from typing import Any

from zmesh._core.effects import Effect, Send
from zmesh._core.objects.holds import added
from zmesh._core.timers import Timers
from zmesh._wire.ids import PEER_ID_BYTES, ObjectID, PeerID
from zmesh._wire.messages.objects import AllHolds, HoldsChecksum, Recount, Uncounted

LOOK_S = 10.0
APART_S = 5.0  # reports within less are one look: homes and holders have clocks of their own


class Reconciliation:
    """The home's half of the comparison.

    Args:
        alive: whether a peer is known to live.
        counts: returns {object: holds} that are counted for a holder.
        recount: sets a count: (object, holder, holds); False if there is no such object.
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
        self._totals: dict[PeerID, int] = {}  # {holder: its checksum as counted here}; never 0
        self._told: dict[PeerID, bool] = {}  # {holder that reported since the last look: True}
        # {holder: {object: (holds as it says, as counted here, since when)}} of what differs
        self._mismatches: dict[PeerID, dict[ObjectID, tuple[int, int, float]]] = {}
        self._timer = 0
        self.repaired = 0  # counts, in all
        self.of_clients: dict[type[Any], Callable[[PeerID, Any, float], None]] = {
            HoldsChecksum: lambda peer, m, now: self.check_total(peer, m.total),
            AllHolds: lambda peer, m, now: self.compare(peer, m.objects, now),
        }

    def changed(self, oid: ObjectID, holder: bytes, change: int) -> None:
        """So many holds more, or fewer, are counted. Holders that are values are not compared."""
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
            self._timer = self._timers.set(0.0, self._begin)

    def holder_gone(self, holder: PeerID) -> None:
        """A holder is dead, and nothing is counted for it any more."""
        self._totals.pop(holder, None)
        self._told.pop(holder, None)
        self._mismatches.pop(holder, None)

    def check_total(self, holder: PeerID, total: int) -> None:
        """A holder reports the checksum of what it holds."""
        self._told[holder] = True
        if total == self._totals.get(holder, 0):
            self._mismatches.pop(holder, None)
        else:
            self._effects.append(Send(holder, Recount()))

    def _begin(self, now: float) -> None:
        self._timer = self._timers.set(now + LOOK_S, self._look)

    def _look(self, now: float) -> None:
        """Ask holders that reported nothing: they think that they hold nothing, or were stopped."""
        self._timer = 0
        silent = [holder for holder in self._totals if holder not in self._told and self._alive(holder)]
        self._effects += [Send(holder, Recount()) for holder in silent]
        for holder in [holder for holder in self._mismatches if holder not in self._told]:
            if holder not in self._totals:
                del self._mismatches[holder]  # it holds nothing any more, and nothing is counted for it
        self._told.clear()
        if self._totals or self._mismatches:
            self._begin(now)

    def compare(self, holder: PeerID, objects: list[Any], now: float) -> None:
        """A holder reports each hold: repair what differed in the same way before, and note what else differs."""
        if not self._alive(holder):
            return
        says: dict[ObjectID, int] = dict(objects)
        here = self._counts(holder)
        before = self._mismatches.pop(holder, {})
        mismatches: dict[ObjectID, tuple[int, int, float]] = {}
        twice = []
        for oid in dict.fromkeys([*says, *here]):
            pair = (says.get(oid, 0), here.get(oid, 0))
            since = before[oid][2] if before.get(oid, ())[:2] == pair else now
            if pair[0] == pair[1]:
                continue
            if since + APART_S <= now:
                twice.append(oid)
            else:
                mismatches[oid] = (*pair, since)
        gone = [oid for oid in twice if not self._recount(oid, holder, says.get(oid, 0))]
        self.repaired += len(twice)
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

"""Periodically reports this process's reference counts to the owners' nodes, so that lost updates are detected.

    holder --HoldsChecksum--> home    a checksum of all its holds at that home
           <-Recount---------         the home's checksum differs, or there was no report
           --AllHolds------->         each object with its holds
           <-Uncounted-------         these objects are gone, or the holder cannot be counted

An object's *home* is the node of its owner, and a *hold* is one reference counted there.
_core/objects/reconciliation.py decides which counts to repair. That module never frees an object that is still in use,
provided that two things are true: a holder records a hold before any process reports that hold to the home, and one
holder's messages reach a home in order. Clients report their own references, and nodes report the references nested in
the values that they keep.
"""

from collections.abc import Callable, Iterable
from typing import Any, ClassVar

from zmesh._core.effects import Effect, Send
from zmesh._core.records import Handles
from zmesh._core.timers import Timers
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, ObjectID, PeerID, home_of, node_peer
from zmesh._wire.messages import Hold
from zmesh._wire.messages.objects import AllHolds, HoldsChecksum, Recount

REPORT_INTERVAL_S = 10.0
# How many reference count reports are not sent to a node that has died or left. Reporting then resumes, because the
# node may have been declared dead by mistake.
SKIPPED_REPORTS = 6

_PRIME = (1 << 61) - 1
_MASK = (1 << 64) - 1


def weight(oid: ObjectID) -> int:
    """Return the amount that one reference to an object adds to the checksum in HoldsChecksum.

    The amount is the square of the ID, modulo a prime. Object IDs are sequential, so if the amount were the ID itself,
    errors in the counts of different objects could easily cancel each other out.
    """
    residue = int.from_bytes(oid, "big") % _PRIME
    return residue * residue % _PRIME


def added(total: int, oid: ObjectID, holds: int) -> int:
    """Return the checksum after adding `holds` references to an object; `holds` may be negative."""
    return (total + holds * weight(oid)) & _MASK


def summed(counts: Iterable[tuple[ObjectID, int]]) -> dict[ObjectID, int]:
    """Return each object's total count.

    An object appears in `counts` twice if both a ref and an array view hold it.
    """
    totals: dict[ObjectID, int] = {}
    for oid, holds in counts:
        totals[oid] = totals.get(oid, 0) + holds
    return totals


def hold(effects: list[Effect], holders: Iterable[tuple[ObjectID, PeerID]], request: int = 0) -> list[PeerID]:
    """Add a reference for each (object, holder) pair by sending a Hold message to the owner's node.

    Returns those nodes. Each of them replies if `request` is nonzero.
    """
    by_home: dict[PeerID, list[Any]] = {}
    for oid, holder in holders:
        by_home.setdefault(home_of(oid), []).append((oid, holder))
    effects += [Send(home, Hold(request, theirs)) for home, theirs in by_home.items()]
    return list(by_home)


class HoldReporter:
    """Reports one process's reference counts to the owners' nodes, which compare them with their own counts.

    Args:
        held: Returns (object ID, reference count) for everything that the owners' nodes should count.
    """

    def __init__(
        self, effects: list[Effect], timers: Timers, held: Callable[[], Iterable[tuple[ObjectID, int]]]
    ) -> None:
        self._effects = effects
        self._timers = timers
        self._held = held
        self._gone: dict[NodeID, int] = {}  # the number of reports still to skip for each lost node
        self._timer = 0  # the timer of the next report; 0 while there is nothing to report

    def wake(self) -> None:
        """Start the periodic reference count reports, unless they are already running."""
        if not self._timer:
            self._timer = self._timers.set(0.0, self._schedule_report)

    def _schedule_report(self, now: float) -> None:
        self._timer = self._timers.set(now + REPORT_INTERVAL_S, self._report)

    def _report(self, now: float) -> None:
        self._timer = 0
        sums: dict[NodeID, int] = {}
        for oid, holds in self._held():
            home = oid[:NODE_ID_BYTES]
            sums[home] = added(sums.get(home, 0), oid, holds)
        self._effects += [Send(node_peer(home), HoldsChecksum(sums[home])) for home in sums if home not in self._gone]
        self._gone = {home: left - 1 for home, left in self._gone.items() if left > 1}
        if sums or self._gone:
            self._schedule_report(now)

    def recount(self, home: PeerID) -> None:
        """Send the full list of reference counts to a node that could not confirm the checksum."""
        theirs = [(oid, holds) for oid, holds in self._held() if oid[:NODE_ID_BYTES] == home[:NODE_ID_BYTES]]
        self._effects.append(Send(home, AllHolds(list(summed(theirs).items()))))

    def home_gone(self, node: NodeID) -> None:
        """Pause the reference count reports to a node that has died or left."""
        self._gone[node] = SKIPPED_REPORTS
        self.wake()

    handles: ClassVar[Handles] = {
        Recount: lambda self, peer, message, now: self.recount(peer),
    }

"""Periodically reports this process's references to their home nodes, so that a lost count is detected.

    holder --HoldsChecksum--> home    one number for all that it holds there
           <-Recount---------         the home's number is another, or there was no report
           --AllHolds------->         each object with its holds
           <-Uncounted-------         these objects are gone, or the holder cannot be counted

_core/objects/reconciliation.py decides what is repaired. Its proof stands on two facts: a holder notes a hold before
any process reports it to the home, and the messages of one holder reach a home in order. Clients use this, and nodes
for what values contain.
"""

from collections.abc import Callable, Iterable
from typing import Any, ClassVar

from zmesh._core.effects import Effect, Send
from zmesh._core.records import Handles
from zmesh._core.timers import Timers
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, ObjectID, PeerID, home_of, node_peer
from zmesh._wire.messages import Hold
from zmesh._wire.messages.objects import AllHolds, HoldsChecksum, Recount

LOOK_S = 10.0
GONE_LOOKS = 6  # looks without a report to a home that is gone: it may come back

_PRIME = (1 << 61) - 1
_MASK = (1 << 64) - 1


def weight(oid: ObjectID) -> int:
    """Return what one hold of an object adds to a HoldsChecksum.

    The square of the ID modulo a prime, as sums of what grows in step would hide two errors behind each other.
    """
    residue = int.from_bytes(oid, "big") % _PRIME
    return residue * residue % _PRIME


def added(total: int, oid: ObjectID, holds: int) -> int:
    """Return a checksum with so many holds more."""
    return (total + holds * weight(oid)) & _MASK


def hold(effects: list[Effect], holders: Iterable[tuple[ObjectID, PeerID]], request: int = 0) -> list[PeerID]:
    """Have further holders counted, each at its object's home; returns the homes, which answer a request."""
    by_home: dict[PeerID, list[Any]] = {}
    for oid, holder in holders:
        by_home.setdefault(home_of(oid), []).append((oid, holder))
    effects += [Send(home, Hold(request, theirs)) for home, theirs in by_home.items()]
    return list(by_home)


class HoldReporter:
    """The holder's half of the comparison.

    Args:
        held: returns (object, number of holds) of all that others count.
    """

    def __init__(
        self, effects: list[Effect], timers: Timers, held: Callable[[], Iterable[tuple[ObjectID, int]]]
    ) -> None:
        self._effects = effects
        self._timers = timers
        self._held = held
        self._gone: dict[NodeID, int] = {}  # {home that is gone: looks until it is told something again}
        self._timer = 0  # 0: nothing was held at the last look, and no home was gone

    def wake(self) -> None:
        """Something is held: there will be looks from now on."""
        if not self._timer:
            self._timer = self._timers.set(0.0, self._begin)

    def _begin(self, now: float) -> None:
        self._timer = self._timers.set(now + LOOK_S, self._look)

    def _look(self, now: float) -> None:
        self._timer = 0
        sums: dict[NodeID, int] = {}
        for oid, holds in self._held():
            home = oid[:NODE_ID_BYTES]
            sums[home] = added(sums.get(home, 0), oid, holds)
        self._effects += [Send(node_peer(home), HoldsChecksum(sums[home])) for home in sums if home not in self._gone]
        self._gone = {home: left - 1 for home, left in self._gone.items() if left > 1}
        if sums or self._gone:
            self._begin(now)

    def recount(self, home: PeerID) -> None:
        """A home counts something else: report all holds there."""
        theirs = [(oid, holds) for oid, holds in self._held() if oid[:NODE_ID_BYTES] == home[:NODE_ID_BYTES]]
        self._effects.append(Send(home, AllHolds(theirs)))

    def home_gone(self, node: NodeID) -> None:
        """A member is gone, with all it counted."""
        self._gone[node] = GONE_LOOKS
        self.wake()

    handles: ClassVar[Handles] = {
        Recount: lambda self, peer, message, now: self.recount(peer),
    }

"""Tracks which clients may access which slots of shared memory. A slot is not freed while a client has a lease on it.

A lease ends when the client sends a ClosedNotice or disconnects. However, arrays can outlive a connection, in a
forked child or after `zmesh.shutdown()`. Before forking or shutting down, the client sends the node a lifeline
(lifelines.py), which is held as long as the client's mappings exist. The client's leases then last until that lifeline
is released as well.
"""

import os
from collections.abc import Callable, Iterable
from math import inf

from zmesh._base.dataclass import dataclass, field
from zmesh._runtime.store import lifelines
from zmesh._runtime.store.extents import Extent
from zmesh._wire.ids import PeerID

RECALL_DELAY_S = 0.02  # requests to unmap wait this long, so that one message can carry many segments
RETRY_S = 1.0  # time between unmap requests for a segment that is still in use, and between checks of a lifeline
# Stands in for the lifeline of a client that may still map segments after it disconnects, but has sent none. The node
# cannot learn when those mappings end, so the client's leases last forever.
LIFELINE_MISSING = -1


@dataclass(slots=True, eq=False)
class Lessee:
    """The shared-memory slots that one client connection may access (its leases)."""

    peer: PeerID = b""
    extents: dict[int, Extent] = field(default_factory=dict)  # by segment
    # Freed segments that the client may still map, and must be asked to unmap.
    recalled: set[int] = field(default_factory=set)
    # Freed segments that the client could not unmap because they were in use. The request is repeated after RETRY_S.
    refused: set[int] = field(default_factory=set)
    kept: set[int] = field(default_factory=set)  # segments that the client will still use after its LeaveNotice
    lifeline: int | None = None  # descriptor of the lifeline of the client's mappings, or LIFELINE_MISSING


class Leases:
    """Keeps each shared-memory slot allocated while a client may access it. Use it only from the node's event loop.

    Args:
        unmap: Asks a process to unmap segments.

    Attributes:
        due: The monotonic time at which `poll` should next be called.
    """

    def __init__(self, unmap: Callable[[PeerID, list[int]], None]) -> None:
        self._unmap = unmap
        self._lessees: dict[int, list[Lessee]] = {}  # by segment
        self._to_recall: set[Lessee] = set()
        self._disconnected: list[Lessee] = []
        self._retry_s = inf
        self.due = inf

    def grant(self, lessee: Lessee, segment: int, extent: Extent) -> None:
        """Give a client a lease on a segment, which keeps the segment's memory allocated."""
        if segment not in lessee.extents:
            self._lessees.setdefault(segment, []).append(lessee)
        lessee.extents[segment] = extent

    def end(self, lessee: Lessee, segment: int) -> None:
        """End a client's lease on a segment, if it has one."""
        if lessee.extents.pop(segment, None) is not None:
            self._lessees[segment].remove(lessee)
            if not self._lessees[segment]:
                del self._lessees[segment]

    def revoke(self, segment: int) -> None:
        """End all leases on a segment that is known to have no readers."""
        for lessee in self._lessees.pop(segment, ()):
            del lessee.extents[segment]

    def recall(self, segment: int, now: float, readers: Iterable[Lessee] = ()) -> None:
        """Schedule unmap requests for a freed segment, to the clients that lease it and to further `readers`."""
        for lessee in (*self._lessees.get(segment, ()), *readers):
            lessee.recalled.add(segment)
            self._to_recall.add(lessee)
            self.due = min(self.due, now + RECALL_DELAY_S)

    def refuse(self, lessee: Lessee, segment: int, now: float) -> None:
        """Record that a client could not unmap a freed segment, and schedule another request."""
        if segment in lessee.extents:
            lessee.refused.add(segment)
            self._to_recall.add(lessee)
            self._retry_later(now)

    def leave(self, lessee: Lessee) -> None:
        """End all of a client's leases, except on the segments that the client has reported as still in use."""
        for segment in lessee.extents.keys() - lessee.kept:
            self.end(lessee, segment)

    def disconnect(self, lessee: Lessee, now: float) -> None:
        """End the leases of a closed connection, or check again later if the client may still have mappings."""
        lessee.peer = b""
        if lessee.extents and lessee.lifeline is not None and not _is_released(lessee.lifeline):
            self._disconnected.append(lessee)
            self._retry_later(now)
            return
        lessee.kept.clear()
        self.leave(lessee)
        if lessee.lifeline is not None and lessee.lifeline != LIFELINE_MISSING:
            os.close(lessee.lifeline)

    def _retry_later(self, now: float) -> None:
        self._retry_s = min(self._retry_s, now + RETRY_S)
        self.due = min(self.due, self._retry_s)

    def poll(self, now: float) -> None:
        """Send the unmap requests that are due, and end the leases of disconnected clients whose mappings are gone."""
        if now < self.due:
            return
        if now >= self._retry_s:
            self._retry_s = inf
            disconnected, self._disconnected = self._disconnected, []
            for lessee in disconnected:
                self.disconnect(lessee, now)
            for lessee in self._to_recall:
                lessee.recalled |= lessee.refused
                lessee.refused.clear()
        self.due = self._retry_s
        for lessee in self._to_recall:
            if lessee.peer and lessee.recalled:
                self._unmap(lessee.peer, list(lessee.recalled))
            lessee.recalled.clear()
        self._to_recall = {lessee for lessee in self._to_recall if lessee.refused}


def _is_released(lifeline: int) -> bool:
    return lifeline != LIFELINE_MISSING and lifelines.is_released(lifeline)

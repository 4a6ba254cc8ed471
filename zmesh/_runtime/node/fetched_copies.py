"""Fetches copies of objects of other hosts into the store of this host, and serves objects to other hosts.

_core/store/copies.py decides what is copied, and when a copy is dropped.
"""

from collections import deque
from collections.abc import Callable
from time import monotonic
from typing import Any

from zmesh._core import effects as fx
from zmesh._core.roles.node import NodeCore
from zmesh._core.store.recycled_segments import RecycledSegments
from zmesh._core.timers import Timers
from zmesh._runtime.network.bulk import Bulk
from zmesh._runtime.network.curve import CurveKeys
from zmesh._runtime.store.extents import Extent
from zmesh._runtime.store.server import SegmentServer
from zmesh._runtime.store.slabs import segment_size
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, ObjectID, node_peer
from zmesh._wire.messages.store import FULL

SPARE_BYTES_SHARE = 4  # segments of dropped copies are kept for the next ones: at most capacity / 4
# Unfinished copies cannot be spilled. If they filled two stores, neither host could restore what the other wants.
INCOMING_SHARE = 2


class FetchedCopies:
    """The copies that one node has. Loop thread only.

    Args:
        host, port: where other nodes fetch bytes.
        keys, post: see Bulk.
    """

    def __init__(
        self,
        core: NodeCore,
        effects: list[fx.Effect],
        timers: Timers,
        segments: SegmentServer,
        host: str,
        port: int,
        keys: list[CurveKeys],
        post: Callable[[NodeID, tuple[bytes, ...]], Any],
    ) -> None:
        self._core = core
        self._effects = effects
        self._segments = segments
        self._me = node_peer(core.node)
        self._copies: dict[ObjectID, tuple[int, int, int]] = {}  # {object: (segment, bytes of it, nbytes)}
        self._queued: deque[fx.FetchCopy] = deque()
        self._incoming: dict[ObjectID, int] = {}  # {object that has left that queue: its bytes}
        self._incoming_bytes = 0
        self._crowded: dict[ObjectID, bool] = {}  # {object that found no room before others were dropped: True}
        self._spares = RecycledSegments(timers, segments.ledger.capacity_bytes // SPARE_BYTES_SHARE, self._drop_segment)
        self.bulk = Bulk(core.node, host, port, keys, self._open, self._arrived, post)
        self.handlers: dict[type[Any], Callable[[Any], None]] = {
            fx.FetchCopy: self._fetch,
            fx.DropCopies: self._drop,
        }

    @property
    def traffic(self) -> dict[str, int]:
        """Return how many bytes of objects were sent to and received from other hosts."""
        return {"sent": self.bulk.sent_bytes, "received": self.bulk.received_bytes}

    def _admit(self, finished: ObjectID = b"") -> None:
        """Start queued fetches while the unfinished ones take at most their share of the store."""
        self._incoming_bytes -= self._incoming.pop(finished, 0)
        most = self._segments.ledger.capacity_bytes // INCOMING_SHARE
        while self._queued and (not self._incoming or self._incoming_bytes + self._queued[0].nbytes <= most):
            effect = self._queued.popleft()
            self._incoming[effect.oid] = effect.nbytes
            self._incoming_bytes += effect.nbytes
            self._effects.append(effect)

    def _fetch(self, effect: fx.FetchCopy) -> None:
        if effect.oid not in self._incoming:
            self._queued.append(effect)
            self._admit()
            return
        size = segment_size(effect.nbytes, self._segments.ledger.capacity_bytes)
        segment = self._spares.take(size)
        if segment:
            self._fill(effect, segment, self._segments.reuse(segment))
            return

        def made(segment: int, result: Extent | str) -> None:
            if isinstance(result, Extent):
                self._fill(effect, segment, result)
                return
            self._admit(effect.oid)
            used, capacity = self._segments.used_bytes, self._segments.ledger.capacity_bytes
            error = f"{size:,} bytes do not fit into the store of this host, where {used:,} of {capacity:,} are in use"
            text = error if result == FULL else f"{error}: {result}"
            self._core.copies.fetched(effect.oid, None, text, monotonic(), full=True)

        crowded = self._segments.used_bytes + size > self._segments.ledger.capacity_bytes
        if crowded and effect.oid not in self._crowded:
            self._crowded[effect.oid] = True
            self.trim()
            self._effects.append(effect)  # after what trim() asks for
            return
        self._crowded.pop(effect.oid, None)
        self._segments.make(size, self._me, made, mapped=True)

    def _fill(self, effect: fx.FetchCopy, segment: int, extent: Extent) -> None:
        """Fetch an object's bytes into a segment of ours."""
        self._copies[effect.oid] = (segment, extent.size, effect.nbytes)
        origin = effect.producer[:NODE_ID_BYTES]
        self.bulk.fetch(effect.oid, effect.segment, effect.nbytes, origin, extent, segment)

    def _arrived(self, oid: ObjectID, error: str, full: bool) -> None:
        self._admit(oid)
        found = self._copies.get(oid)
        if found is None:
            return
        segment, _, nbytes = found
        if error:
            del self._copies[oid]
            self._drop_segment(segment)
            self._core.copies.fetched(oid, None, error, monotonic(), full=full)
        else:
            self._segments.fill(segment)
            self._core.copies.fetched(oid, (segment, nbytes, self._me), "", monotonic())

    def _drop(self, effect: fx.DropCopies) -> None:
        for oid in effect.oids:
            segment, size, _ = self._copies.pop(oid)
            self.bulk.drop(oid)
            reusable = effect.clean and self._segments.ledger.reusable(segment, self._me)
            if not reusable or not self._spares.keep(segment, size, monotonic()):
                self._drop_segment(segment)

    def _drop_segment(self, segment: int) -> None:
        self.bulk.forget(segment)
        self._segments.drop([segment])

    def trim(self) -> None:
        """Free unused copies and segments, as the store is full."""
        self._core.replicas.make_room(monotonic(), can_spill=self._segments.ledger.can_spill)
        self._core.copies.make_room()
        self._spares.clear()

    def unmap(self, segments: list[int]) -> None:
        """Unmap segments that the store wants to move to disk, except those that the bulk thread uses."""
        for segment in [segment for segment in segments if segment in self._spares]:
            segments.remove(segment)
            self._spares.drop(segment)
        if segments:
            self.bulk.unmap(segments, lambda closed, busy: self._segments.closed(self._me, closed, busy))

    def _open(self, oid: ObjectID, segment: int, then: Callable[[Extent | int, int], None]) -> None:
        """Find the data of an object that another node asks for.

        Args:
            then: called with (its extent, or LOST or NO_ROOM; the segment).
        """
        copy = self._copies.get(oid)
        place = copy[0] if copy is not None else segment
        self._segments.open(place, self._me, lambda extent: then(extent, place))

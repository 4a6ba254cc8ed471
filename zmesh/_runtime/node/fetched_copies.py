"""Fetches remote objects into the local object store, and serves local objects to other hosts.

_core/store/copies.py decides what is copied, and when a copy is dropped.
"""

from collections import deque
from collections.abc import Callable
from time import monotonic
from typing import Any

from zmesh._base.dataclass import dataclass
from zmesh._core import effects as fx
from zmesh._core.roles.node import NodeCore
from zmesh._core.store.recycled_segments import RecycledSegments
from zmesh._core.timers import Timers
from zmesh._runtime.host import machine
from zmesh._runtime.network.bulk import Bulk
from zmesh._runtime.network.bulk_owner import OpenCallback
from zmesh._runtime.network.curve import CurveKeys
from zmesh._runtime.node.log import log_line
from zmesh._runtime.store.extents import Extent
from zmesh._runtime.store.server import SegmentServer
from zmesh._runtime.store.slabs import segment_size
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, ObjectID, node_peer
from zmesh._wire.messages.store import FULL

# The segments of dropped object copies are kept for reuse, as long as they fill at most 1/SPARE_BYTES_SHARE of the
# store.
SPARE_BYTES_SHARE = 4
# Unfinished transfers may use at most 1/INCOMING_SHARE of the store, because they cannot be spilled. If unfinished
# transfers filled the stores of two hosts, neither host could restore the spilled objects that the other is fetching,
# and both would wait forever.
INCOMING_SHARE = 2


@dataclass(slots=True)
class _Copy:
    segment: int
    segment_bytes: int
    nbytes: int  # the size of the object


class FetchedCopies:
    """This node's copies of objects from other hosts. Implements BulkOwner. Event loop thread only.

    Args:
        host, port, keys: see Bulk.
        send_tunnelled: sends an object transfer message to a node through the control sockets.
    """

    def __init__(
        self,
        core: NodeCore,
        effects: list[fx.Effect],
        timers: Timers,
        segments: SegmentServer,
        host: str,
        port: int | None,
        keys: list[CurveKeys],
        send_tunnelled: Callable[[NodeID, tuple[bytes, ...]], object],
    ) -> None:
        self._core = core
        self._effects = effects
        self._segments = segments
        self._me = node_peer(core.node)
        self._send_tunnelled = send_tunnelled
        self._copies: dict[ObjectID, _Copy] = {}
        self._queued: deque[fx.FetchCopy] = deque()
        # Sizes of the objects that are being fetched, excluding queued fetches.
        self._incoming: dict[ObjectID, int] = {}
        self._incoming_bytes = 0
        # Objects that did not fit into the store. Their fetch is retried once, after `trim` has freed memory.
        self._crowded: dict[ObjectID, bool] = {}
        self._spares = RecycledSegments(
            timers, segments.accounting.capacity_bytes // SPARE_BYTES_SHARE, self._drop_segment
        )
        self.bulk = Bulk(core.node, host, port, keys, self)
        self.handlers: dict[type[Any], Callable[[Any], None]] = {
            fx.FetchCopy: self._fetch,
            fx.DropCopies: self._drop,
        }

    @property
    def traffic(self) -> dict[str, int]:
        """The numbers of object bytes sent to and received from other hosts."""
        return {"sent": self.bulk.sent_bytes, "received": self.bulk.received_bytes}

    def _admit(self, finished: ObjectID | None = None) -> None:
        """Start queued fetches, as long as the fetches in progress fit into half of the store.

        A fetch of any size may start if no other fetch is in progress. `finished` is an object whose fetch has just
        ended.
        """
        if finished is not None:
            self._incoming_bytes -= self._incoming.pop(finished, 0)
        limit = self._segments.accounting.capacity_bytes // INCOMING_SHARE
        while self._queued and (not self._incoming or self._incoming_bytes + self._queued[0].nbytes <= limit):
            effect = self._queued.popleft()
            self._incoming[effect.oid] = effect.nbytes
            self._incoming_bytes += effect.nbytes
            self._effects.append(effect)

    def _fetch(self, effect: fx.FetchCopy) -> None:
        if effect.oid not in self._incoming:
            self._queued.append(effect)
            self._admit()
            return
        is_retry = self._crowded.pop(effect.oid, False)
        size = segment_size(effect.nbytes, self._segments.accounting.capacity_bytes)
        segment = self._spares.take(size)
        # The transfer thread may have unmapped it since it became a spare, and then the store spills it without asking.
        if segment and not self._segments.accounting.reusable(segment, self._me):
            self._drop_segment(segment)
        elif segment:
            self._fill(effect, segment, self._segments.reuse(segment))
            return

        def created(segment: int, result: Extent | str) -> None:
            if isinstance(result, Extent):
                self._fill(effect, segment, result)
                return
            self._admit(effect.oid)
            used, capacity = self._segments.used_bytes, self._segments.accounting.capacity_bytes
            error = f"{size:,} bytes do not fit into the store of this host, where {used:,} of {capacity:,} are in use"
            message = error if result == FULL else f"{error}: {result}"
            self._core.copies.fetched(effect.oid, None, message, monotonic(), full=True)

        self._spares.make_up_for(size, monotonic())
        crowded = self._segments.used_bytes + size > self._segments.accounting.capacity_bytes
        if crowded and not is_retry:
            self._crowded[effect.oid] = True
            self.trim()
            self._effects.append(effect)  # retry the fetch after the deletions that `trim` has queued
            return
        self._segments.create(size, self._me, created, mapped=True)

    def _fill(self, effect: fx.FetchCopy, segment: int, extent: Extent) -> None:
        """Fetch an object's data into a segment of this node."""
        self._copies[effect.oid] = _Copy(segment, extent.size, effect.nbytes)
        origin = effect.producer[:NODE_ID_BYTES]
        self.bulk.fetch(effect.oid, effect.segment, effect.nbytes, origin, extent, segment)

    def _drop(self, effect: fx.DropCopies) -> None:
        for oid in effect.oids:
            copy = self._copies.pop(oid)
            self.bulk.drop(oid)
            reusable = effect.clean and self._segments.accounting.reusable(copy.segment, self._me)
            if not reusable or not self._spares.keep(copy.segment, copy.segment_bytes, monotonic()):
                self._drop_segment(copy.segment)

    def _drop_segment(self, segment: int) -> None:
        self.bulk.forget(segment)
        self._segments.drop([segment])

    def trim(self) -> None:
        """Make room in a full store by freeing unused object copies and the segments kept for reuse."""
        self._core.replicas.free_space(monotonic(), can_spill=self._segments.accounting.can_spill)
        self._core.copies.free_space()
        self._spares.clear()

    def unmap(self, segments: list[int]) -> None:
        """Unmap segments that the store wants to spill, except those that the transfer thread uses."""
        for segment in [segment for segment in segments if segment in self._spares]:
            segments.remove(segment)
            self._spares.drop(segment)
        if segments:
            self.bulk.unmap(segments, lambda closed, busy: self._segments.closed(self._me, closed, busy))

    # The methods of BulkOwner.

    def open_object(self, oid: ObjectID, segment: int, callback: OpenCallback) -> None:
        """Open this node's fetched copy of an object. If there is no copy, open the object's original segment."""
        copy = self._copies.get(oid)
        local_segment = copy.segment if copy is not None else segment
        self._segments.open(local_segment, self._me, lambda extent: callback(extent, local_segment))

    def tunnel(self, node: NodeID, frames: tuple[bytes, ...]) -> None:
        """Send an object transfer message through the control sockets."""
        self._send_tunnelled(node, frames)

    def on_transfer_finished(self, oid: ObjectID, error: str, store_full: bool) -> None:
        """Report the outcome of a fetch to the node's state machine, and start queued fetches."""
        self._admit(oid)
        copy = self._copies.get(oid)
        if copy is None:
            return
        if error:
            del self._copies[oid]
            self._drop_segment(copy.segment)
            self._core.copies.fetched(oid, None, error, monotonic(), full=store_full)
        else:
            self._segments.fill(copy.segment)
            self._core.copies.fetched(oid, (copy.segment, copy.nbytes, self._me), "", monotonic())

    def on_bandwidth_measured(self, rate: int) -> None:
        """Pass a new estimate of this node's bandwidth to the node's state machine."""
        self._core.remote_work.bandwidth_measured(rate)

    def on_port_blocked(self, address: fx.Address) -> None:
        """Log that a member's object transfer port cannot be reached."""
        host, port = address
        bulk_address = machine.format_address(host, port + 2)
        log_line(f"zmesh node: cannot connect to {bulk_address}, so objects take a slower route")

    def on_source_silent(self, node: NodeID) -> None:
        """Tell the node's state machine that a transfer from `node` has stalled."""
        self._core.traffic_stalled(node, monotonic())

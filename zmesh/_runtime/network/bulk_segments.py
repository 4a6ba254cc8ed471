"""Manages the memory mappings of objects that are being received from or sent to other hosts.

Segments stay mapped between transfers, because receiving into a fresh mapping is several times slower. A single-chunk
object is read and written through its descriptor instead, which costs less than mapping it. Only the transfer thread
may use this module.
"""

import os
from collections import deque
from time import monotonic

from zmesh import _system
from zmesh._base.dataclass import dataclass, field
from zmesh._core.store.object_transfer import CHUNK_BYTES
from zmesh._runtime.network.bulk_frames import ChunkRequest
from zmesh._runtime.store.extents import Extent
from zmesh._wire.ids import ObjectID

KEEP_MAPPED_S = 30.0  # a served object stays mapped for this time after the last request
SERVED_MAPS_MAX = 256  # the maximum number of served objects that stay mapped
DESTINATIONS_MAX = 4096  # maximum number of segments that stay mapped so that later fetches can reuse them
# An object cannot be spilled for this long after another host has requested a chunk of it. The time is kept short
# because a store that is full of such objects has no room to restore other requested objects from disk.
IN_USE_S = 0.1


@dataclass(slots=True, eq=False)
class Mapped:
    """The memory and transfer state of an object that is being received from or sent to other hosts."""

    view: memoryview
    nbytes: int
    received: dict[int, bool] | None  # the offsets of the chunks received so far; None if the object is complete
    used_s: float
    segment: int  # ID of the local segment that holds the object
    parked: list[ChunkRequest] = field(default_factory=list)  # requests for chunks that have not arrived yet
    compress: bool = False
    served: int = 0  # number of chunks sent
    # Whether the object was produced on this host. If so, every node that fetches the object asks here first, so this
    # node can redirect requests to the nodes that already have a copy.
    original: bool = False
    # The final location of a single-chunk object. The data is first received into `view`, a temporary buffer.
    extent: Extent | None = None

    def store(self) -> None:
        """Copy a single-chunk object from the receive buffer to its segment. Do nothing for larger objects."""
        done = 0
        while self.extent is not None and done < self.nbytes:
            done += os.pwrite(self.extent.fd, self.view[done:], self.extent.offset + done)


class Segments:
    """The memory mappings of the object transfer thread.

    Attributes:
        objects: the objects that are being received or were recently served.
    """

    def __init__(self) -> None:
        self.objects: dict[ObjectID, Mapped] = {}
        self._destinations: dict[int, memoryview] = {}  # writable views of this node's segments, by ID
        # Maps the ID of each segment that is being served to (read-only view, time of last use).
        self._sources: dict[int, tuple[memoryview, float]] = {}
        self._buffer = memoryview(bytearray(CHUNK_BYTES))  # holds a small object until it is written to its segment
        self._served: deque[tuple[ObjectID, int]] = deque()  # (object, segment) in the order they were mapped

    @property
    def can_expire(self) -> bool:
        """Whether there are mappings that `expire` may need to release later."""
        return bool(self.objects or self._sources)

    def expire(self, now: float) -> None:
        """Unmap the objects that no host has requested recently."""
        for oid, mapped in list(self.objects.items()):
            if mapped.received is None and now - mapped.used_s > KEEP_MAPPED_S:
                del self.objects[oid]
        for segment, (_, used_s) in list(self._sources.items()):
            if now - used_s > 2 * KEEP_MAPPED_S:
                del self._sources[segment]

    # Receiving.

    def expect(self, oid: ObjectID, nbytes: int, extent: Extent, segment: int) -> None:
        """Prepare a segment of this node to receive an object.

        Raises:
            OSError: the segment's memory cannot be allocated.
        """
        if extent.size <= CHUNK_BYTES:
            self.objects[oid] = Mapped(self._buffer[:nbytes], nbytes, {}, monotonic(), segment, extent=extent)
            return
        if segment not in self._destinations:
            if len(self._destinations) >= DESTINATIONS_MAX:
                del self._destinations[next(iter(self._destinations))]
            _system.allocate(extent.fd, extent.offset, extent.size)
            self._destinations[segment] = extent.map(writable=True)
        self.objects[oid] = Mapped(self._destinations[segment][:nbytes], nbytes, {}, monotonic(), segment)

    # Serving.

    def read(self, segment: int, extent: Extent) -> memoryview | str:
        """Return the bytes of a segment, or the reason why they cannot be read."""
        try:
            if extent.size <= CHUNK_BYTES:
                return memoryview(os.pread(extent.fd, extent.size, extent.offset))
            if segment in self._sources:
                view, _ = self._sources[segment]
            else:
                view = extent.map(writable=False)
        except OSError as error:
            return f"its host cannot read it: {error.strerror}"
        self._sources[segment] = (view, monotonic())
        return view

    def served(self, oid: ObjectID, mapped: Mapped) -> None:
        """Cache a large object's mapping for further requests, evicting the oldest mapping if the cache is full.

        Single-chunk objects are not cached.
        """
        if mapped.nbytes > CHUNK_BYTES:
            self._served.append((oid, mapped.segment))
            if len(self._served) > SERVED_MAPS_MAX:
                self._unmap_served(*self._served.popleft())
        elif self.objects.get(oid) is mapped:
            del self.objects[oid]

    def _unmap_served(self, oid: ObjectID, segment: int) -> None:
        """Drop a mapping that was made to serve an object. A further request maps the object again."""
        self._sources.pop(segment, None)
        if oid in self.objects and self.objects[oid].view.readonly:
            del self.objects[oid]

    # Releasing.

    def forget(self, oid: ObjectID) -> None:
        """Stop tracking an object, but keep its segment mapped."""
        self.objects.pop(oid, None)

    def forget_segment(self, segment: int) -> None:
        """Unmap a local segment that the store has freed."""
        self._destinations.pop(segment, None)

    def unmap(self, segments: list[int]) -> tuple[list[int], list[int]]:
        """Unmap the given segments unless they are in use. Return (unmapped segments, segments still in use)."""
        now = monotonic()
        wanted = set(segments)
        busy: dict[int, bool] = {}
        idle: list[ObjectID] = []
        for oid, mapped in self.objects.items():
            if mapped.segment in wanted:
                if mapped.received is not None or mapped.parked or (mapped.served and now - mapped.used_s < IN_USE_S):
                    busy[mapped.segment] = True
                else:
                    idle.append(oid)
        for oid in idle:
            if self.objects[oid].segment not in busy:
                del self.objects[oid]
        closed = [segment for segment in segments if segment not in busy]
        for segment in closed:
            self._sources.pop(segment, None)
            self._destinations.pop(segment, None)
        return closed, list(busy)

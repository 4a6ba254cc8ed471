"""Manages the memory mappings of objects that are being received from or sent to other hosts.

Chunks are written through the segment's descriptor, which needs no page faults and allocates memory while further
chunks arrive. An object above 1 MiB is mapped to be served. Only the transfer thread may use this module.
"""

import os
from collections import deque
from time import monotonic

from zmesh._base.dataclass import dataclass, field
from zmesh._core.store.object_transfer import CHUNK_BYTES
from zmesh._runtime.network.bulk_frames import ChunkRequest
from zmesh._runtime.store.extents import Extent
from zmesh._wire.ids import ObjectID

KEEP_MAPPED_S = 30.0  # a served object stays mapped for this time after the last request
SERVED_MAPS_MAX = 256  # the maximum number of served objects that stay mapped
# An object cannot be spilled for this long after another host has requested a chunk of it. The time is kept short
# because a store that is full of such objects has no room to restore other requested objects from disk.
IN_USE_S = 0.1


@dataclass(slots=True, eq=False)
class Mapped:
    """The memory and transfer state of an object that is being received from or sent to other hosts."""

    view: memoryview
    nbytes: int
    received: dict[int, int] | None  # {offset: length} of the chunks received so far; None if the object is complete
    used_s: float
    segment: int  # ID of the local segment that holds the object
    parked: list[ChunkRequest] = field(default_factory=list)  # requests for chunks that have not arrived yet
    compress: bool = False
    served: int = 0  # number of chunks sent
    # Whether the object was produced on this host. If so, every node that fetches the object asks here first, so this
    # node can redirect requests to the nodes that already have a copy.
    original: bool = False
    # The location of an object that is being received. `view` is then empty.
    extent: Extent | None = None
    complete_bytes: int = 0  # up to here, all chunks have arrived

    def store(self, offset: int, chunk: memoryview) -> None:
        """Write a chunk into its segment."""
        done = 0
        while self.extent is not None and done < len(chunk):
            done += os.pwrite(self.extent.fd, chunk[done:], self.extent.offset + offset + done)

    def has(self, offset: int, length: int) -> bool:
        """Return whether everything up to the end of a range has arrived.

        A chunk after a gap is not passed on, because its requester would conclude that this host is far ahead.
        """
        while self.received is not None and self.complete_bytes in self.received:
            self.complete_bytes += self.received[self.complete_bytes]
        return self.received is None or offset + length <= self.complete_bytes

    def read(self, offset: int, length: int) -> memoryview:
        """Return a range that has arrived."""
        if self.extent is None:
            return self.view[offset : offset + length]
        return memoryview(os.pread(self.extent.fd, length, self.extent.offset + offset))


class Segments:
    """The memory mappings of the object transfer thread.

    Attributes:
        objects: the objects that are being received or were recently served.
    """

    def __init__(self) -> None:
        self.objects: dict[ObjectID, Mapped] = {}
        # Maps the ID of each segment that is being served to (read-only view, time of last use).
        self._sources: dict[int, tuple[memoryview, float]] = {}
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
        """Prepare a segment of this node to receive an object. The node keeps it open until the transfer has ended."""
        self.objects[oid] = Mapped(memoryview(bytearray()), nbytes, {}, monotonic(), segment, extent=extent)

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

    def served(self, oid: ObjectID, mapped: Mapped, *, is_split: bool) -> None:
        """Cache a large object's mapping for further requests, evicting the oldest mapping if the cache is full.

        An object that was requested in one piece is not cached.
        """
        if is_split:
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
        self._sources.pop(segment, None)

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
        return closed, list(busy)

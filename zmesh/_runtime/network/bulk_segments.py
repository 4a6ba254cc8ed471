"""The memory of the objects that the bulk thread receives or serves.

Segments stay mapped between transfers: a fresh mapping of touched memory takes in 2.5 GB/s, an old one 11. An object of
one chunk is read and written through its descriptor instead, which costs less than mapping it. Bulk thread only.
"""

import os
from collections import deque
from dataclasses import field
from time import monotonic

from zmesh import _system
from zmesh._base.dataclass import dataclass
from zmesh._core.store.object_transfer import CHUNK_BYTES
from zmesh._runtime.store.extents import Extent
from zmesh._wire.ids import ObjectID

KEEP_MAPPED_S = 30.0  # a served object stays mapped for this time after the last request
SERVED_MAPS_MAX = 256  # limit on these mappings
PLACES_MAX = 4096  # segments that stay mapped for the next object that is received
# It counts as in use only for this time, and may then be moved to disk. If it counted longer, served objects would fill
# the store, and no other could be read from disk to be served.
IN_USE_S = 0.1


@dataclass(slots=True, eq=False)
class Mapped:
    """The bytes of an object that is being received, or served."""

    view: memoryview
    nbytes: int
    here: dict[int, bool] | None  # {offset: True} received so far; None: all there is
    used_s: float
    place: int  # the segment of this host it lies in
    parked: list[tuple[bytes, int, int]] = field(default_factory=list)  # (client, offset, length) asked for too early
    codec: int = 0
    served: int = 0  # chunks
    original: bool = False  # it was made here, so this node knows all that fetch it
    extent: Extent | None = None  # until the only chunk of a small object has arrived; `view` is not that segment

    def store(self) -> None:
        """Write a small object, which has arrived in `view`, to its segment."""
        done = 0
        while self.extent is not None and done < self.nbytes:
            done += os.pwrite(self.extent.fd, self.view[done:], self.extent.offset + done)


class Segments:
    """The mappings of one bulk thread.

    Attributes:
        objects: those that are being received, or were served lately.
    """

    def __init__(self) -> None:
        self.objects: dict[ObjectID, Mapped] = {}
        self._places: dict[int, memoryview] = {}  # {segment of this node: its bytes, writable}
        self._sources: dict[int, tuple[memoryview, float]] = {}  # {segment of a client: (its bytes, when last used)}
        self._buffer = memoryview(bytearray(CHUNK_BYTES))  # holds a small object until it is written to its segment
        self._served: deque[tuple[ObjectID, int]] = deque()  # (object, segment) in the order they were mapped

    @property
    def can_expire(self) -> bool:
        """Whether `expire` may have work to do later."""
        return bool(self.objects or self._sources)

    def expire(self, now: float) -> None:
        """Unmap what has not been served for a while."""
        for oid, mapped in list(self.objects.items()):
            if mapped.here is None and now - mapped.used_s > KEEP_MAPPED_S:
                del self.objects[oid]
        for segment, (_, used_s) in list(self._sources.items()):
            if now - used_s > 2 * KEEP_MAPPED_S:
                del self._sources[segment]

    # Receiving.

    def expect(self, oid: ObjectID, nbytes: int, extent: Extent, place: int) -> None:
        """Prepare the segment `place` to receive an object.

        Raises:
            OSError: there is no memory for it.
        """
        if extent.size <= CHUNK_BYTES:
            self.objects[oid] = Mapped(self._buffer[:nbytes], nbytes, {}, monotonic(), place, extent=extent)
            return
        if place not in self._places:
            if len(self._places) >= PLACES_MAX:
                del self._places[next(iter(self._places))]
            _system.allocate(extent.fd, extent.offset, extent.size)
            self._places[place] = extent.map(writable=True)
        self.objects[oid] = Mapped(self._places[place][:nbytes], nbytes, {}, monotonic(), place)

    # Serving.

    def read(self, place: int, extent: Extent) -> memoryview | None:
        """Return the bytes of a segment, or None if they cannot be read."""
        try:
            if extent.size <= CHUNK_BYTES:
                return memoryview(os.pread(extent.fd, extent.size, extent.offset))
            known = self._sources.get(place)
            view = known[0] if known is not None else extent.map(writable=False)
        except OSError:
            return None
        self._sources[place] = (view, monotonic())
        return view

    def served(self, oid: ObjectID, mapped: Mapped) -> None:
        """Keep a large object mapped for further requests, in place of the oldest one. Forget a small object."""
        if mapped.nbytes > CHUNK_BYTES:
            self._served.append((oid, mapped.place))
            if len(self._served) > SERVED_MAPS_MAX:
                self._unmap_served(*self._served.popleft())
        elif self.objects.get(oid) is mapped:
            del self.objects[oid]

    def _unmap_served(self, oid: ObjectID, place: int) -> None:
        """Drop a mapping that was made to serve an object. A further request maps it again."""
        self._sources.pop(place, None)
        if oid in self.objects and self.objects[oid].view.readonly:
            del self.objects[oid]

    # Releasing.

    def forget(self, oid: ObjectID) -> None:
        """Drop an object. Its segment stays mapped."""
        self.objects.pop(oid, None)

    def forget_place(self, place: int) -> None:
        """Unmap a segment of this node that was dropped."""
        self._places.pop(place, None)

    def unmap(self, segments: list[int]) -> tuple[list[int], list[int]]:
        """Unmap those of the segments that are not in use. Return (unmapped, still in use)."""
        now = monotonic()
        wanted = set(segments)
        busy: dict[int, bool] = {}
        idle: list[ObjectID] = []
        for oid, mapped in self.objects.items():
            if mapped.place in wanted:
                if mapped.here is not None or mapped.parked or (mapped.served and now - mapped.used_s < IN_USE_S):
                    busy[mapped.place] = True
                else:
                    idle.append(oid)
        for oid in idle:
            if self.objects[oid].place not in busy:
                del self.objects[oid]
        closed = [segment for segment in segments if segment not in busy]
        for segment in closed:
            self._sources.pop(segment, None)
            self._places.pop(segment, None)
        return closed, list(busy)

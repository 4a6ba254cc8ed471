"""Size classes and free lists for the segments (slabs) that a process creates and reuses for later objects."""

import mmap
from typing import Any

from zmesh import _system
from zmesh._base.dataclass import dataclass
from zmesh._runtime.host.steps import in_steps
from zmesh._runtime.store.arenas import Slot

SLAB_BYTES_MIN = 64 * 1024
FREE_SLABS_MAX = 1024  # the maximum number of unused segments that a process caches; the rest are released to the node
# While a process caches more than this many bytes of free segments, it returns some of them to the node whenever it
# creates a new segment.
FREE_BYTES = 256 << 20


def allocate_pages(fd: int, memory: Any, start: int, size: int, start_in_file: int) -> None:
    """Allocate a range of a file's mapping, so that a lack of memory raises OSError now instead of SIGBUS later."""

    def allocate(offset: int, nbytes: int) -> None:
        if not _system.populate(memory, start + offset, nbytes):
            _system.allocate(fd, start_in_file + offset, nbytes)

    in_steps(allocate, size)


def segment_size(nbytes: int, capacity: int) -> int:
    """Return the size of a segment for `nbytes` in a store of `capacity` bytes.

    The size is normally rounded up to a size class, so that later objects can reuse the segment. A size above an eighth
    of the capacity is rounded up only to a page, because the padding could keep the value from fitting in the store.
    """
    size = class_bytes(nbytes)
    if size <= capacity // 8:
        return size
    return max(nbytes, min(nbytes + -nbytes % mmap.PAGESIZE, capacity))


def class_bytes(nbytes: int) -> int:
    """Return the size class for `nbytes`: 64 KiB * (1, 1.25, 1.5, 1.75) * 2^k, so at most a fifth is unused."""
    if nbytes <= SLAB_BYTES_MIN:
        return SLAB_BYTES_MIN
    quarter: int = 1 << ((nbytes - 1).bit_length() - 3)
    return -(-nbytes // quarter) * quarter


@dataclass(slots=True, eq=False)
class Slab:
    """A segment that this process has created.

    Attributes:
        segment: the segment ID, a random number below 2**63.
        size: the segment's size class, in bytes.
        memory: the mapping that contains the segment.
        view: a writable, page-aligned view of the whole segment. The memory is shared with all readers. It may be
            empty from `Store.commit` until the segment is allocated again.
        slot: the segment's location in an arena file, or None if it has its own file.
        written: the size of the stored object in bytes, or 0 while the object is being written.
        free: whether the segment is available for a new object.
    """

    segment: int
    size: int
    memory: Any
    view: memoryview
    slot: Slot | None = None
    written: int = 0
    free: bool = False


class FreeSlabs:
    """The segments (slabs) that a process has created and that are free for reuse. Not thread-safe."""

    def __init__(self) -> None:
        self._by_size: dict[int, list[Slab]] = {}  # free segments by size, in LRU order
        self._count = 0

    def keep(self, slab: Slab) -> list[Slab]:
        """Add a segment to the free list. If the list overflows, remove and return one of the most numerous size.

        Refusing the new segment instead would let the segments of one phase of a program block the reuse of all others.
        """
        slab.free, slab.written = True, 0
        self._by_size.setdefault(slab.size, []).append(slab)
        if self._count < FREE_SLABS_MAX:
            self._count += 1
            return []
        return [max(self._by_size.values(), key=len).pop()]

    def take(self, size: int) -> Slab | None:
        """Remove and return the most recently freed segment of this size, or None if there is none."""
        free = self._by_size.get(size)
        if not free:
            return None
        slab = free[-1]
        del free[-1]  # avoid `pop()`: a signal handler could raise right after that call, and leak the segment
        slab.free = False
        self._count -= 1
        return slab

    def remove(self, slab: Slab) -> None:
        """Remove a segment from the free list."""
        # The segment may be marked as free but missing from the list, if a KeyboardInterrupt came just after `take_all`
        # or `surplus` removed it.
        if slab in self._by_size.get(slab.size, ()):
            self._by_size[slab.size].remove(slab)
            self._count -= 1

    def take_all(self) -> list[Slab]:
        """Remove and return all free segments."""
        slabs = [slab for free in self._by_size.values() for slab in free]
        self._by_size, self._count = {}, 0
        return slabs

    def surplus(self, size: int) -> list[Slab]:
        """Remove and return about `size` bytes of free segments, to offset a new allocation of that size.

        Only the excess over FREE_BYTES is removed. One segment of each size is always kept, so a program that
        alternates between sizes does not need fresh pages.
        """
        spare = [free for free in self._by_size.values() if len(free) > 1]
        wanted = min(size, sum(free[0].size * (len(free) - 1) for free in spare) - FREE_BYTES)
        slabs = []
        for free in spare:
            while wanted > 0 and len(free) > 1:
                slabs.append(free.pop(0))
                wanted -= slabs[-1].size
        self._count -= len(slabs)
        return slabs

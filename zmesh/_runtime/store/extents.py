"""The memory of a node's segments. A large segment is a file of its own, and smaller ones are slots of shared files.

The kernel frees a file when its last descriptor and mapping are gone. It cannot do the same for a slot within a file,
so Python's reference counting is used instead. Anything that may still access the bytes holds the slot's Extent, and
the slot is freed when the last holder is gone. The holders are the segment table, spill and restore jobs, the mappings
used for transfers between hosts, and clients' leases (leases.py).
"""

import errno
import itertools
import os
import weakref
from collections import deque
from collections.abc import Callable

from zmesh import _system
from zmesh._base.dataclass import dataclass
from zmesh._runtime.host import descriptors
from zmesh._runtime.store.arenas import describe_address_space_limit

ARENA_BYTES_MIN = 32 << 20
# Segments up to this size always share a file (arena) with others, instead of having their own.
PACKED_BYTES_MIN = 1 << 20
# Each segment with its own file needs a descriptor. Such segments may use at most 1/OWN_FILES_SHARE of the open-file
# limit, and at most OWN_FILES_MAX descriptors.
OWN_FILES_SHARE, OWN_FILES_MAX = 8, 4096
FREE_STEP_BYTES = 16 << 20  # bytes freed at a time, so that the node stays responsive


@dataclass(slots=True, eq=False)
class Arena:
    """A sparse file divided into equal slots, each for one segment.

    The slot size is a power of two. The unused part of a slot takes no memory.
    """

    number: int
    fd: int
    size: int
    slot_bytes: int
    free: list[int]  # offsets of the free slots


@dataclass(slots=True, eq=False)
class Extent:
    """The range of a file in which one segment is stored. Deleting this object in any thread releases the range."""

    fd: int
    offset: int
    size: int
    release: Callable[[], None]
    arena: Arena | None = None

    def __del__(self) -> None:
        self.release()

    def map(self, *, writable: bool) -> memoryview:
        """Return a shared mapping, which keeps this extent alive."""
        try:
            view = memoryview(_system.map_shared(self.fd, self.size, self.offset))
        except OSError as error:
            if error.errno == errno.ENOMEM and (exceeded := describe_address_space_limit()):
                raise OSError(error.errno, f"the node {exceeded}") from None
            raise
        if self.arena is not None:
            weakref.finalize(view.obj, _keep, self).atexit = False
        return view if writable else view.toreadonly()


def _keep(extent: Extent) -> None:
    """Do nothing. As a finalizer, this keeps its arguments alive until it runs."""


class Extents:
    """Allocates the shared memory for a node's segments. Use it only from the node's event loop thread.

    Args:
        close: Closes a descriptor. It is called from any thread.

    Attributes:
        packed_bytes_max: Segments up to this size share files (arenas). The threshold is high enough that a store full
            of larger segments needs few descriptors.
    """

    def __init__(self, capacity_bytes: int, close: Callable[[int], None]) -> None:
        own_files = min(max(1, descriptors.limit() // OWN_FILES_SHARE), OWN_FILES_MAX)
        self.packed_bytes_max = max(PACKED_BYTES_MIN, capacity_bytes // own_files)
        self._close = close
        self._arenas: dict[int, list[Arena]] = {}  # by slot size
        self._numbers = itertools.count(1)
        self.released: deque[tuple[Arena, int]] = deque()  # (arena, offset) of the slots to free

    def allocate(self, size: int) -> Extent:
        """Reserve a file range of `size` bytes, without allocating pages. Raises OSError if creating a file fails."""
        if size > self.packed_bytes_max:
            return self.new_file(size)
        slot_bytes = 1 << max(16, (size - 1).bit_length())
        arenas = self._arenas.setdefault(slot_bytes, [])
        arena = next((arena for arena in arenas if arena.free), None)
        if arena is None:
            # Make the new arena as large as all existing ones of this slot size together, so that few files are needed.
            total = sum(arena.size for arena in arenas)
            arena = self._new_arena(slot_bytes, max(ARENA_BYTES_MIN, 4 * slot_bytes, total) // slot_bytes)
            arenas.append(arena)
        offset, released = arena.free.pop(), self.released
        return Extent(arena.fd, offset, size, lambda: released.append((arena, offset)), arena)

    def _new_arena(self, slot_bytes: int, slots: int) -> Arena:
        size = slots * slot_bytes
        try:
            fd = _create(size)
        except OSError as error:
            if error.errno == errno.EFBIG and slots > 1:
                return self._new_arena(slot_bytes, slots // 2)
            raise
        return Arena(next(self._numbers), fd, size, slot_bytes, list(reversed(range(0, size, slot_bytes))))

    def new_file(self, size: int) -> Extent:
        """Create a shared-memory file of `size` bytes, and return an extent that covers all of it."""
        return self.adopt(_create(size), size)

    def adopt(self, fd: int, size: int) -> Extent:
        """Wrap an open file in an extent, which closes `fd` when it is deleted."""
        close = self._close
        return Extent(fd, 0, size, lambda: close(fd))

    def free_some(self) -> None:
        """Return the memory of released slots to the operating system, about FREE_STEP_BYTES per call."""
        freed = 0
        while self.released and freed < FREE_STEP_BYTES:
            arena, offset = self.released.popleft()
            _system.punch_hole(arena.fd, offset, arena.slot_bytes)
            freed += arena.slot_bytes
            arena.free.append(offset)
            if len(arena.free) * arena.slot_bytes == arena.size:
                self._arenas[arena.slot_bytes].remove(arena)
                if not self._arenas[arena.slot_bytes]:
                    del self._arenas[arena.slot_bytes]
                os.close(arena.fd)


def _create(size: int) -> int:
    if shortage := descriptors.shortage(keep=descriptors.CONNECTION_RESERVE):
        raise OSError(errno.EMFILE, shortage)
    fd = _system.memory_file("zmesh")
    try:
        os.ftruncate(fd, size)
    except OSError as error:
        os.close(fd)
        raise OSError(error.errno, f"{error.strerror}: check `ulimit -f` of the node") from None
    _system.seal(fd)
    return fd

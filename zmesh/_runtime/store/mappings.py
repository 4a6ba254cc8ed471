"""Copy-on-write mappings of shared memory. Pages that a reader writes become private, all others stay shared.

The changes of a reader must be undone before the next one gets the mapping. Unchanged pages should stay mapped: for 64
MB, mapping them again takes 2 ms, and checking whether any was written 0.4 ms. The first write to a page is a page
fault. So the check is skipped if the process had no page faults, as in most tasks whose arrays are mapped already. If a
reader had the mapping for a shorter time than the check takes, all pages are dropped without a check.
Where the system cannot undo changes, no mapping serves a second reader.

Source: proc_pid_pagemap(5), mmap(2), getrusage(2).
"""

import os
import resource
import weakref
from time import monotonic
from typing import Any

from zmesh import _system
from zmesh._base.dataclass import dataclass
from zmesh._runtime.store.arenas import MappedArena

LOOK_BYTES_MIN = 512 * 1024  # for smaller mappings the check takes longer than mapping the pages again
LOOK_S = 3e-12  # seconds for each byte: half of the time of a check
OWN_MAPPINGS_MAX = 16_384  # a quarter of the default vm.max_map_count

_ALIGN = 64
_READ_BYTES_MAX = 1 << 30


@dataclass(slots=True, eq=False, weakref_slot=True)
class Mapping:
    """A copy-on-write mapping of a segment. The segment stays pinned as long as views of the mapping exist.

    Attributes:
        size: bytes.
        memory: copy-on-write, page-aligned; stays mapped while any view of it exists.
        offset: where the segment begins in `memory`.
        arena: of a packed segment.
        is_reused: `memory` serves further readers.
        is_copy: `memory` does not depend on the segment.
        used: a reader has views of it, so no other reader may get it.
        since: when this reader got it, in monotonic seconds.
        faults: number of page faults of this process at that time.
    """

    size: int
    memory: Any
    offset: int = 0
    arena: MappedArena | None = None
    is_reused: bool = False
    is_copy: bool = False
    used: bool = False
    since: float = 0.0
    faults: int = 0

    def lend(self) -> None:
        """Note that a reader gets this mapping."""
        self.used, self.since, self.faults = True, monotonic(), page_faults()

    def restore(self) -> None:
        """Prepare for the next reader: drop the written pages. Any thread, without locks."""
        # No faults at all: the system does not count them.
        if self.is_reused and (not self.faults or self.faults != page_faults()):
            short = self.size < LOOK_BYTES_MIN or monotonic() - self.since < LOOK_S * self.size
            if short or _system.has_private_pages(memoryview(self.memory)[self.offset :], self.size):
                _system.reset_mapping(self.memory, self.offset, self.size)
        if self.is_reused and self.arena is not None:
            self.arena.lent.discard(self.offset)
        self.used = False


class OwnMappings:
    """Maps segments for one reader each. It copies them instead before the system's limit on mappings is reached."""

    def __init__(self) -> None:
        self._live: weakref.WeakSet[Mapping] = weakref.WeakSet()

    def map(self, fd: int, size: int, offset: int = 0) -> Mapping:
        """Return the contents of a range of a file. `is_reused` of the result says whether it could be."""
        if len(self._live) < OWN_MAPPINGS_MAX:
            mapping = Mapping(size, _system.map_private(fd, size, offset), is_reused=_system.CAN_RESET_MAPPINGS)
            self._live.add(mapping)
            return mapping
        import numpy

        memory = numpy.empty(size + _ALIGN, numpy.uint8)
        start = -memory.ctypes.data % _ALIGN
        for done in range(0, size, _READ_BYTES_MAX):
            os.preadv(fd, [memory.data[start + done : start + min(size, done + _READ_BYTES_MAX)]], offset + done)
        return Mapping(size, memory.data, start, is_copy=True)


def page_faults() -> int:
    """Return the number of page faults of this process, in all threads."""
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return usage.ru_minflt + usage.ru_majflt

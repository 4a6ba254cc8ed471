"""Copy-on-write mappings of shared memory. Pages that a reader writes become private; all others stay shared.

A reader's changes must be undone before the next reader gets the mapping. Unchanged pages should stay mapped, because
faulting them in again takes several times as long as checking whether any was written. The first write to a page causes
a page fault, so the check is skipped if the process had no faults, as in most tasks whose arrays are already mapped. If
a reader held the mapping for less time than the check takes, all pages are dropped without a check. On systems that
cannot undo changes, a mapping is never reused.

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
from zmesh._runtime.store.lifelines import Descriptor

# A reader that held a mapping for less than this many seconds per byte cannot have touched many pages, so they are all
# dropped without checking which were written. The value is half of what the check costs.
CHECK_S_PER_BYTE = 3e-12
# Beyond this many mappings, readers get copies. It is a quarter of Linux's default limit, vm.max_map_count.
OWN_MAPPINGS_MAX = 16_384

_ALIGN = 64
_READ_BYTES_MAX = 1 << 30


@dataclass(slots=True, eq=False, weakref_slot=True)
class Mapping:
    """A copy-on-write mapping of a segment. The segment stays pinned as long as views of the mapping exist.

    Attributes:
        size: the size of the segment, in bytes.
        memory: the page-aligned, copy-on-write memory. It stays mapped while any view of it exists.
        offset: where the segment begins in `memory`.
        arena: the file that the segment shares with others, if any.
        is_reused: whether later readers will get the same `memory`.
        is_copy: whether `memory` is independent of the segment.
        used: whether a reader has views of the mapping. If so, no other reader may use the mapping.
        since: when the current reader acquired the mapping, in monotonic seconds.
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
        """Mark this mapping as in use by a reader."""
        self.used, self.since, self.faults = True, monotonic(), page_faults()

    def restore(self) -> None:
        """Undo a reader's writes, so that the next reader sees the original data. Takes no lock; safe in any thread."""
        # The first write to a page causes a page fault, so an unchanged fault count proves that nothing was written. A
        # count of zero proves nothing, because it means that the system does not count faults.
        if self.is_reused and (not self.faults or self.faults != page_faults()):
            skip_check = monotonic() - self.since < CHECK_S_PER_BYTE * self.size
            if skip_check or self._may_be_modified():
                _system.reset_mapping(self.memory, self.offset, self.size)
        if self.is_reused and self.arena is not None:
            self.arena.lent.discard(self.offset)
        self.used = False

    def _may_be_modified(self) -> bool:
        try:
            file = Descriptor(_system.open_page_table()) if self.arena is None else self.arena.page_table
            return _system.has_private_pages(file.fileno(), memoryview(self.memory)[self.offset :], self.size)
        except OSError:
            return True


class OwnMappings:
    """Gives each reader its own mapping of a segment, or a copy when the system's limit on mappings is near."""

    def __init__(self) -> None:
        self._live: weakref.WeakSet[Mapping] = weakref.WeakSet()

    @property
    def is_full(self) -> bool:
        """Whether the next reader gets a copy."""
        return len(self._live) >= OWN_MAPPINGS_MAX

    def map(self, fd: int, size: int, offset: int = 0) -> Mapping:
        """Map or copy a range of a file. If later readers can reuse the mapping, its `is_reused` attribute is True."""
        if not self.is_full:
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

"""Copy-on-write mappings of shared memory. Pages that a reader writes become private, all others stay shared.

The changes of a reader must be undone before the next one gets the mapping. Unchanged pages should stay mapped: for 64
MB, mapping them again takes 2 ms, and checking whether any was written 0.4 ms. The first write to a page is a page
fault. So the check is skipped if the process had no page faults, as in most tasks whose arrays are mapped already. If a
reader had the mapping for a shorter time than the check takes, all pages are dropped without a check.
Where the system cannot undo changes, no mapping serves a second reader.

Source: proc_pid_pagemap(5), mmap(2), getrusage(2).
"""

import resource
from time import monotonic
from typing import Any

from zmesh import _system
from zmesh._base.dataclass import dataclass

LOOK_BYTES_MIN = 512 * 1024  # for smaller mappings the check takes longer than mapping the pages again
LOOK_S = 3e-12  # seconds for each byte: half of the time of a check


@dataclass(slots=True, eq=False, weakref_slot=True)
class Mapping:
    """A copy-on-write mapping of a segment. The segment stays pinned as long as views of the mapping exist.

    Attributes:
        segment: ID of the segment.
        size: bytes.
        memory: (size,) bytes, copy-on-write, page-aligned; stays mapped while any view of it exists.
        used: a reader has views of it, so no other reader may get it.
        since: when this reader got it, in monotonic seconds.
        faults: number of page faults of this process at that time.
    """

    segment: int
    size: int
    memory: Any
    used: bool = False
    since: float = 0.0
    faults: int = 0

    def lend(self) -> None:
        """Note that a reader gets this mapping."""
        self.used, self.since, self.faults = True, monotonic(), page_faults()

    def restore(self) -> None:
        """Prepare for the next reader: drop the written pages. Any thread, without locks."""
        # No faults at all: the system does not count them.
        if _system.CAN_RESET_MAPPINGS and (not self.faults or self.faults != page_faults()):
            short = self.size < LOOK_BYTES_MIN or monotonic() - self.since < LOOK_S * self.size
            if short or _system.has_private_pages(self.memory, self.size):
                _system.reset_mapping(self.memory)
        self.used = False


def page_faults() -> int:
    """Return the number of page faults of this process, in all threads."""
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return usage.ru_minflt + usage.ru_majflt

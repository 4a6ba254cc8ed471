"""A client's access to the node's arenas: files that hold many segments each. See extents.py and leases.py."""

import contextlib
import functools
import math
import os
import resource
import weakref
from collections import OrderedDict
from typing import Any

from zmesh import _system
from zmesh._base.dataclass import dataclass
from zmesh._runtime.store.lifelines import Descriptor
from zmesh._runtime.store.protocol import SlotsReply

LEASES_MAX = 4096  # the maximum number of segment locations that a reader caches
# When a reader has this many arena files open, it clears its cache of segment locations, which closes the files that no
# array uses.
OPEN_MAX = 32


def address_space_limit() -> float:
    """Return the lower of this process's limits on mapped bytes, `ulimit -v` and `ulimit -d`; inf if it has neither.

    An arena counts against them with its whole size, however few of its slots are used.
    """
    limits = (resource.getrlimit(kind)[0] for kind in (resource.RLIMIT_AS, resource.RLIMIT_DATA))
    return min((limit for limit in limits if limit != resource.RLIM_INFINITY), default=math.inf)


def describe_address_space_limit() -> str:
    """Return the likely reason why mapping memory failed with ENOMEM, for an error message; "" without `ulimit -v`."""
    limit, _ = resource.getrlimit(resource.RLIMIT_AS)
    return "" if limit == resource.RLIM_INFINITY else f"has reached its {limit:,} bytes of address space (ulimit -v)"


class MappedArena:
    """A shared-memory file that holds many segments. It stays open while a writer, reader or view refers to it.

    Attributes:
        lent: The offsets of the slots that are currently lent to a reader through the `private` mapping. That reader
            may have written to the slot, so a second reader needs a mapping of its own.
    """

    def __init__(self, file: Descriptor, size: int, lifeline: list[object]) -> None:
        self.file = file
        self.size = size
        self._lifeline = lifeline
        self.lent: set[int] = set()
        _arenas.add(self)

    @functools.cached_property
    def shared(self) -> Any:
        """The shared, writable mapping of the file, through which objects are written."""
        return _system.map_shared(self.file.fileno(), self.size)

    @functools.cached_property
    def private(self) -> Any:
        """The copy-on-write mapping for readers, or None if the system cannot reuse a mapping across readers."""
        try:
            memory = _system.map_private(self.file.fileno(), self.size) if _system.CAN_RESET_MAPPINGS else None
        except OSError:
            return None
        return None if memory is None or memoryview(memory).readonly else memory

    @functools.cached_property
    def page_table(self) -> Descriptor:
        """The file that shows which pages were written. Opening it takes longer than checking a small segment."""
        return Descriptor(_system.open_page_table())


@dataclass(slots=True)
class Slot:
    """The location of a segment within an arena, a file that holds many segments."""

    arena: MappedArena
    offset: int
    size: int


class Arenas:
    """One client's open arenas (files of many segments) and cached segment locations. Not thread-safe.

    Attributes:
        leases: The locations of the segments that the node allows this client to read, by segment ID, oldest first.
        lifeline: Empty, or the holder of a lifeline that the node watches. While it exists, the node assumes that this
            process or a forked child still maps the segments; see leases.py.
    """

    def __init__(self) -> None:
        self._open: weakref.WeakValueDictionary[int, MappedArena] = weakref.WeakValueDictionary()
        self.leases: OrderedDict[int, Slot] = OrderedDict()
        self.lifeline: list[object] = []

    def slots(self, reply: SlotsReply, file: Descriptor) -> dict[int, Slot]:
        """Return the location of each segment in the node's reply, by segment ID. `file` contains the segments."""
        arena = self._open.get(reply.arena)
        if arena is None:
            # A cached location keeps its arena's file open, even after the node has closed that arena. Clear the cache
            # so that such files do not accumulate.
            if len(self._open) >= OPEN_MAX:
                self.leases.clear()
            arena = self._open[reply.arena] = MappedArena(file, reply.arena_bytes, self.lifeline)
        return {segment: Slot(arena, offset, reply.size) for segment, offset in reply.offsets}

    def remember(self, slots: dict[int, Slot]) -> None:
        """Cache the locations of leased segments for later reads."""
        self.leases.update(slots)
        while len(self.leases) > LEASES_MAX:
            self.leases.popitem(last=False)


def _close_files_in_child() -> None:
    """Close the arenas' files now. When its arrays are deleted, a daemon may have reused their descriptor numbers."""
    for arena in list(_arenas):
        for file in (arena.file, vars(arena).pop("page_table", None)):
            if file is not None:
                with contextlib.suppress(OSError):
                    file.close()


_arenas: "weakref.WeakSet[MappedArena]" = weakref.WeakSet()
os.register_at_fork(after_in_child=_close_files_in_child)

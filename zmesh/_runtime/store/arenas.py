"""A client's access to the node's arenas: files that hold many segments each. See extents.py and leases.py."""

import functools
import io
import weakref
from collections import OrderedDict
from collections.abc import Sequence
from typing import Any

from zmesh import _system
from zmesh._base.dataclass import dataclass

LEASES_MAX = 4096  # slots whose location a reader remembers
OPEN_MAX = 32  # with this many arenas, it forgets them


class Descriptor(io.FileIO):
    """A file that is meant to be closed by the deletion of its last reference."""

    __del__ = io.FileIO.close  # without a ResourceWarning


class MappedArena:
    """One arena. Slabs, leases and views keep it alive.

    Attributes:
        lent: Offsets of the slots that a reader has in `private`, or may have left changes in.
    """

    def __init__(self, file: Descriptor, size: int, lifeline: list[Descriptor]) -> None:
        self.file = file
        self._size = size
        self._lifeline = lifeline
        self.lent: set[int] = set()

    @functools.cached_property
    def shared(self) -> Any:
        """The mapping for writers."""
        return _system.map_shared(self.file.fileno(), self._size)

    @functools.cached_property
    def private(self) -> Any:
        """The copy-on-write mapping for readers, or None if the system allows none that can serve them in turn."""
        try:
            memory = _system.map_private(self.file.fileno(), self._size) if _system.CAN_RESET_MAPPINGS else None
        except OSError:
            return None
        return None if memory is None or memoryview(memory).readonly else memory


@dataclass(slots=True)
class Slot:
    """Where a packed segment lies."""

    arena: MappedArena
    offset: int
    size: int


class Arenas:
    """The arenas and read leases of one client. Not thread-safe.

    Attributes:
        leases: {segment: slot}, the oldest first.
        lifeline: The write end of the pipe that leases.py describes, once there is one.
    """

    def __init__(self) -> None:
        self._open: weakref.WeakValueDictionary[int, MappedArena] = weakref.WeakValueDictionary()
        self.leases: OrderedDict[int, Slot] = OrderedDict()
        self.lifeline: list[Descriptor] = []

    def slots(self, answer: Sequence[Any], file: Descriptor) -> dict[int, Slot]:
        """Return {segment: slot} for the node's answer to "allocate" or "lease"."""
        size, _, number, arena_bytes, places = answer
        arena = self._open.get(number)
        if arena is None:
            if len(self._open) >= OPEN_MAX:  # old leases may be all that keeps arenas which the node has closed
                self.leases.clear()
            arena = self._open[number] = MappedArena(file, arena_bytes, self.lifeline)
        return {segment: Slot(arena, offset, size) for segment, offset in places}

    def remember(self, slots: dict[int, Slot]) -> None:
        """Keep leases for later reads."""
        self.leases.update(slots)
        while len(self.leases) > LEASES_MAX:
            self.leases.popitem(last=False)

"""Keeps the segments of deleted object copies for reuse.

Writing to memory that is already mapped is faster than writing to a new segment, whose pages must be allocated.
"""

from collections import OrderedDict
from collections.abc import Callable

from zmesh._core.timers import Timers

SPARE_S = 30.0  # a spare segment is released after this time without reuse
STALE_S = 1.0  # after this time, it is released to make up for a new segment of another size


class RecycledSegments:
    """The unused segments that a node keeps for future copies of remote objects.

    Args:
        bytes_max: The limit on the total size of these segments.
        drop: Returns a segment to the store.
    """

    def __init__(self, timers: Timers, bytes_max: int, drop: Callable[[int], None]) -> None:
        self._timers = timers
        self._bytes_max = bytes_max
        self._give_back = drop
        self._spare: OrderedDict[int, tuple[int, float]] = OrderedDict()  # (size, time added) by ID, oldest first
        self._by_size: dict[int, OrderedDict[int, None]] = {}  # the same segments; the inner tables are never empty
        self._bytes = 0
        self._timer = 0

    def __contains__(self, segment: int) -> bool:
        return segment in self._spare

    def keep(self, segment: int, size: int, now: float) -> bool:
        """Keep a segment for reuse, and evict the oldest if necessary. Return False if it alone exceeds the limit."""
        if size > self._bytes_max:
            return False
        self._by_size.setdefault(size, OrderedDict())[segment] = None
        self._spare[segment] = size, now
        self._bytes += size
        while self._bytes > self._bytes_max:
            self.drop(next(iter(self._spare)))
        self._schedule_expiry()
        return True

    def take(self, size: int) -> int | None:
        """Remove and return a segment of exactly this size, or None if there is none."""
        segment = next(iter(self._by_size.get(size, ())), None)
        if segment is not None:
            self._remove(segment)
        return segment

    def make_up_for(self, size: int, now: float) -> None:
        """Release about `size` bytes of stale segments, so that a change of sizes does not add to the memory in use."""
        while size > 0 and self._spare:
            segment, (stale_bytes, since) = next(iter(self._spare.items()))
            if now < since + STALE_S:
                break
            size -= stale_bytes
            self.drop(segment)

    def drop(self, segment: int) -> None:
        """Return a segment to the store."""
        self._remove(segment)
        self._give_back(segment)

    def clear(self) -> None:
        """Return all segments to the store, because it is full."""
        # Do not iterate over the table, because the `drop` callback may remove other segments from it.
        while self._spare:
            self.drop(next(iter(self._spare)))

    def _remove(self, segment: int) -> None:
        size, _ = self._spare.pop(segment)
        self._bytes -= size
        del self._by_size[size][segment]
        if not self._by_size[size]:
            del self._by_size[size]

    def _schedule_expiry(self) -> None:
        if self._spare and not self._timer:
            _, since = next(iter(self._spare.values()))
            self._timer = self._timers.set(since + SPARE_S, self._expire)

    def _expire(self, now: float) -> None:
        self._timer = 0
        while self._spare:
            segment, (_, since) = next(iter(self._spare.items()))
            if now < since + SPARE_S:
                break
            self.drop(segment)
        self._schedule_expiry()

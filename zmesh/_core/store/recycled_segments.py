"""Keeps the segments of deleted object copies for reuse.

Writing to memory that is already mapped is faster than writing to a new segment, whose pages must be allocated.
"""

from collections.abc import Callable

from zmesh._core.timers import Timers

SPARE_S = 30.0  # a spare segment is released after this time without reuse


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
        self._spare: dict[int, tuple[int, float]] = {}  # (size, time added) by segment ID, oldest first
        self._bytes = 0
        self._timer = 0

    def __contains__(self, segment: int) -> bool:
        return segment in self._spare

    def keep(self, segment: int, size: int, now: float) -> bool:
        """Keep a segment for reuse. Return False if that would exceed the limit."""
        if self._bytes + size > self._bytes_max:
            return False
        self._spare[segment] = size, now
        self._bytes += size
        self._schedule_expiry()
        return True

    def take(self, size: int) -> int | None:
        """Remove and return a segment of exactly this size, or None if there is none."""
        segment = next((segment for segment, (spare_size, _) in self._spare.items() if spare_size == size), None)
        if segment is not None:
            self._remove(segment)
        return segment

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

    def _schedule_expiry(self) -> None:
        if self._spare and not self._timer:
            _, since = next(iter(self._spare.values()))
            self._timer = self._timers.set(since + SPARE_S, self._expire)

    def _expire(self, now: float) -> None:
        self._timer = 0
        for segment in [segment for segment, (_, since) in self._spare.items() if since + SPARE_S <= now]:
            if segment in self._spare:
                self.drop(segment)
        self._schedule_expiry()

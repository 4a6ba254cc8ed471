"""Chooses how many items of a map share a call, from the time that earlier items have taken."""

CHUNK_S = 0.02  # target duration of a chunk: overhead stays below 1 %, and the last chunks finish close together
CHUNK_ITEMS_MAX = 10_000
OVERRUN_S = 10 * CHUNK_S  # a chunk of automatic size stops after this time, so that all workers share its other items
STRETCHED_OVERRUN = 2  # a chunk that is made longer because of its overhead stops at this multiple of its duration
EARLY_STRETCH = 7  # chunks may take this many times as long while each worker has several of them ahead
INSTANT_S = 0.001
OVERHEAD_SHARE_MAX = 0.1  # of a chunk's duration. Sending is slow if all items refer to one large object


class ChunkSizer:
    """Follows the durations of recent chunks, for `Pool.map`, `zmesh.map`, joblib and the shell.

    Args:
        chunk_s: The target duration of a chunk.
        items_max: The largest size.

    Attributes:
        size: The number of items for the next chunk.
    """

    def __init__(self, chunk_s: float = CHUNK_S, items_max: int = CHUNK_ITEMS_MAX) -> None:
        self.chunk_s, self._items_max = chunk_s, items_max
        self.size = 1
        self._overhead_share, self._is_overhead_current = OVERHEAD_SHARE_MAX, False
        self._item_s: float | None = None
        self._overhead_s = 0.0
        self._workers = 1

    @property
    def overrun_s(self) -> float:
        """The time after which the next chunk should stop."""
        return max(OVERRUN_S, STRETCHED_OVERRUN * self.chunk_s * self._stretch)

    @property
    def _stretch(self) -> float:
        return max(1.0, self._overhead_s / self._overhead_share / self.chunk_s)

    def begin_map(self, workers: int) -> None:
        """Prepare for other items. One process sends the chunks of all workers, so each may take less of its time."""
        self._overhead_share, self._is_overhead_current = min(OVERHEAD_SHARE_MAX, 0.5 / workers), False
        self._workers = workers

    def is_instant(self, items: int) -> bool:
        """Return whether this many items are expected to take about as long as sending a few chunks."""
        return self._item_s is not None and items * self._item_s < INSTANT_S

    def size_for(self, items_left: int) -> int:
        """Like `size`, but larger far from the end, as in guided self-scheduling."""
        early = int(EARLY_STRETCH * self.chunk_s / self._item_s) if self._item_s else 1
        return max(self.size, min(early, 2 * EARLY_STRETCH * self.size, items_left // (4 * self._workers)))

    def record_overhead(self, seconds: float) -> None:
        """Count the time that a chunk has taken beyond that of its items. The shortest such time applies."""
        self._overhead_s = min(self._overhead_s, seconds) if self._is_overhead_current else seconds
        self._is_overhead_current = True
        if self._item_s is not None and self._stretch > 1:
            self.size = max(1, min(int(self.chunk_s * self._stretch / self._item_s), self._items_max))

    def record(self, seconds: float, items: int) -> None:
        """Count a finished chunk."""
        item_s = max(seconds / max(items, 1), 1e-7)
        # Slower items count at once, faster ones by degrees: too long a chunk delays others, a short one costs little.
        self._item_s = item_s if self._item_s is None else max(item_s, 0.7 * self._item_s + 0.3 * item_s)
        wanted = int(self.chunk_s * self._stretch / self._item_s)
        self.size = 1 if seconds > self.overrun_s else max(1, min(wanted, self.size * 4, self._items_max))

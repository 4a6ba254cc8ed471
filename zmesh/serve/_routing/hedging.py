"""Decides when a slow request is also sent to a second replica. No I/O and no clock.

Source: Dean and Barroso, "The Tail at Scale", CACM 2013, "Hedged requests".
"""

from bisect import bisect_left, insort
from collections import deque

SAMPLES_MAX = 1000  # number of recent latencies that are kept
# The budget allows one hedge for this many requests. Accordingly, a request is late if it takes longer than the 95th
# percentile.
REQUESTS_PER_HEDGE = 20
BURST_MAX = 10  # hedges that can be saved up; if all replicas slow down, more would only add load


class HedgingPolicy:
    """The latencies and the hedging budget of one method, in one calling process."""

    def __init__(self) -> None:
        self._latencies: deque[float] = deque()  # in seconds, the oldest first
        self._sorted: list[float] = []  # the same latencies in ascending order
        self._credit = 0  # the budget: each request adds 1, and each hedge costs REQUESTS_PER_HEDGE

    def begin(self) -> float | None:
        """Count a request. Return the seconds after which it is late, or None if there are too few samples."""
        self._credit = min(self._credit + 1, REQUESTS_PER_HEDGE * BURST_MAX)
        late_count = len(self._sorted) // REQUESTS_PER_HEDGE
        return self._sorted[-late_count - 1] if late_count else None

    def try_hedge(self) -> bool:
        """Return whether the budget allows a hedge, and if so, spend it."""
        if self._credit < REQUESTS_PER_HEDGE:
            return False
        self._credit -= REQUESTS_PER_HEDGE
        return True

    def record_latency(self, seconds: float) -> None:
        """Record how long a request took."""
        self._latencies.append(seconds)
        insort(self._sorted, seconds)
        if len(self._latencies) > SAMPLES_MAX:
            del self._sorted[bisect_left(self._sorted, self._latencies.popleft())]

"""One heap of deadlines for all state machines of a process. Equal deadlines fire in the order they were set."""

import heapq
from collections.abc import Callable
from itertools import count
from math import inf


class Timers:
    """Deadlines in seconds, on the clock that the runtime passes as `now`.

    Attributes:
        soonest_s: The earliest deadline, or inf if there is none. While a timer is firing, this value may be earlier
            than the actual next deadline.
    """

    def __init__(self) -> None:
        self.soonest_s = inf
        # A heap of (deadline, token). A cancelled timer is removed only when it reaches the top.
        self._heap: list[tuple[float, int]] = []
        self._live: dict[int, Callable[[float], None]] = {}  # callbacks of the active timers, by token
        self._tokens = count(1)

    def set(self, deadline_s: float, fire: Callable[[float], None]) -> int:
        """Call `fire(now)` at the first tick at or after `deadline_s`. Returns a token for `cancel`, never 0."""
        token = next(self._tokens)
        self._live[token] = fire
        heapq.heappush(self._heap, (deadline_s, token))
        self.soonest_s, _ = self._heap[0]
        return token

    def cancel(self, token: int) -> None:
        """Cancel a timer. Does nothing if the timer has already fired or been cancelled."""
        if self._live.pop(token, None) is not None:
            _, first_token = self._heap[0]
            if first_token == token:
                self.next_deadline()

    def next_deadline(self) -> float | None:
        """Return the earliest live deadline in seconds, or None. The runtime sleeps until then."""
        heap = self._heap
        while heap:
            deadline_s, token = heap[0]
            if token in self._live:
                self.soonest_s = deadline_s
                return deadline_s
            heapq.heappop(heap)
        self.soonest_s = inf
        return None

    def tick(self, now: float) -> None:
        """Fire every timer that is due at `now`, including timers set by the callbacks themselves."""
        while (deadline := self.next_deadline()) is not None and deadline <= now:
            _, token = heapq.heappop(self._heap)
            self._live.pop(token)(now)

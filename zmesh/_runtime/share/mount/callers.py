"""Predicts whether a thread that has got its reply will soon wait for the export again, or will compute."""

SOON_S = 0.003
DELAY_MAX_S = 4 * SOON_S  # a longer delay counts as this
GAIN = 1 / 8  # the weight of the latest delay


class Callers:
    """The mean delay between a reply and the same thread's next wait, for each kind of request."""

    def __init__(self) -> None:
        self._delays_s: dict[int, float] = {}  # by opcode
        self._released: dict[int, tuple[int, float]] = {}  # {thread: (opcode, when)}, oldest first

    def release(self, thread: int, opcode: int, now: float) -> bool:
        """Note the reply to a request that has waited. Return whether one more thread is likely to wait soon."""
        if thread in self._released:  # it had several reads in flight
            return False
        self._released[thread] = opcode, now
        while self._released[oldest := next(iter(self._released))][1] < now - DELAY_MAX_S:
            self.wait(oldest, now)
        return self._delays_s.get(opcode, 0.0) < SOON_S

    def wait(self, thread: int, now: float) -> None:
        """Note that a thread has begun to wait."""
        if thread in self._released:
            opcode, released_s = self._released.pop(thread)
            mean_s = self._delays_s.get(opcode, 0.0)
            self._delays_s[opcode] = mean_s + GAIN * (min(now - released_s, DELAY_MAX_S) - mean_s)

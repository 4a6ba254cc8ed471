"""Measures the bandwidth of a node's link from the object data that the node receives anyway.

A sample is the average rate since the link became busy. Contention and slow senders only lower a sample, so the
estimate is the highest recent one.

Source: the maximum filter of BBR, Cardwell et al., ACM Queue 2016.
"""

from math import inf

SAMPLE_BYTES_MIN = 768 * 1024  # a smaller sample would measure latency and bursts
SAMPLE_S_MAX = 2.0  # a longer period is split, so that a fast transfer after a slow one is noticed
MEMORY_S = 60.0  # an older estimate gives way to any sample
CHANGE_MIN = 1.25  # the estimate changes only by at least this factor, because each change is reported


class BandwidthMeter:
    """The estimate for one link.

    Attributes:
        rate: In bytes per second; 0 until there is a sample.
    """

    def __init__(self) -> None:
        self.rate = 0
        self._confirmed_s = -inf  # when a sample last reached `rate`
        self._since_s, self._nbytes = 0.0, 0

    def begin(self, now: float) -> None:
        """Record that an idle link has become busy."""
        self._since_s, self._nbytes = now, 0

    def received(self, nbytes: int, now: float) -> bool:
        """Count received bytes, and return whether the estimate has changed."""
        self._nbytes += nbytes
        seconds = now - self._since_s
        if self._nbytes < SAMPLE_BYTES_MIN or seconds <= 0:
            return False
        sample = int(self._nbytes / seconds)
        if seconds > SAMPLE_S_MAX:
            self.begin(now)
        is_lower = sample * CHANGE_MIN < self.rate
        if is_lower and now < self._confirmed_s + MEMORY_S:
            return False
        self._confirmed_s = now
        has_changed = is_lower or sample > self.rate * CHANGE_MIN
        self.rate = sample if has_changed else self.rate
        return has_changed

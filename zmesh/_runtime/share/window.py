"""Limits the bytes in flight, so that file contents fill a link without delaying other messages on it for long.

Source: the delay-based window of LEDBAT, RFC 6817.
"""

from math import inf

from zmesh._runtime.share.protocol import BLOCK_BYTES

BYTES_MIN, BYTES_MAX = 2 * BLOCK_BYTES, 8 << 20
QUEUE_S = 0.04  # the delay that the contents may add to a round trip


class Window:
    """The flow control of one sender."""

    def __init__(self) -> None:
        self.in_flight = 0
        self._limit = BYTES_MIN
        self._shortest_s = inf

    @property
    def is_open(self) -> bool:
        """Whether more may be sent."""
        return self.in_flight < self._limit

    def acknowledge(self, nbytes: int, delay_s: float) -> None:
        """Record that some bytes have arrived, and how long their round trip took."""
        self._shortest_s = min(self._shortest_s, delay_s)
        if delay_s <= self._shortest_s + QUEUE_S:
            self._limit = min(self._limit + (0 if self.is_open else nbytes), BYTES_MAX)
        elif self._limit > BYTES_MIN:
            self._limit = max(self._limit - nbytes // 2, BYTES_MIN)
        else:  # the route itself has become slower
            self._shortest_s = delay_s - QUEUE_S / 2
        self.in_flight -= nbytes

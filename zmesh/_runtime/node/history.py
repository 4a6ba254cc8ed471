"""Keeps a 34 kB history of the host's load.

It has one sample per second for the last five minutes, one per ten seconds for the last hour, and one per minute for
the last day.
"""

from array import array
from collections.abc import Callable
from time import monotonic

from zmesh import _system
from zmesh._core.timers import Timers

SAMPLE_INTERVAL_S = 1.0
RESOLUTIONS = ((SAMPLE_INTERVAL_S, 300), (10.0, 360), (60.0, 1440))  # (seconds per sample, samples kept)
# Each value is a fraction from 0 to 1, except "net", which is the bytes sent and received per second.
VALUES = ("cpu", "memory", "store", "net")


class _Series:
    """A ring buffer of samples. Each sample is an average over `interval_s` seconds."""

    def __init__(self, interval_s: float, capacity: int) -> None:
        self.interval_s = interval_s
        self._capacity = capacity
        self._ring = array("f", bytes(4 * len(VALUES) * capacity))
        self._written = 0
        self._sums = [0.0] * len(VALUES)  # sums of the samples in the current interval
        self._summed = 0

    def add(self, sample: list[float]) -> None:
        self._sums = [total + value for total, value in zip(self._sums, sample, strict=True)]
        self._summed += 1
        if self._summed == round(self.interval_s / SAMPLE_INTERVAL_S):
            start = self._written % self._capacity * len(VALUES)
            self._ring[start : start + len(VALUES)] = array("f", [total / self._summed for total in self._sums])
            self._written += 1
            self._sums, self._summed = [0.0] * len(VALUES), 0

    def last(self, limit: int) -> dict[str, list[float]]:
        first = self._written - min(self._written, self._capacity, limit)
        starts = [index % self._capacity * len(VALUES) for index in range(first, self._written)]
        return {name: [round(self._ring[start + column], 4) for start in starts] for column, name in enumerate(VALUES)}


class History:
    """Samples the host's CPU, memory, object store and network usage. Event loop thread only.

    Args:
        memory, store: functions that return the used fraction of memory and of the object store.
        also: called with the time of each sample.
    """

    def __init__(
        self,
        timers: Timers,
        memory: Callable[[], float],
        store: Callable[[], float],
        also: Callable[[float], None] = lambda now: None,
    ) -> None:
        self._also = also
        self._timers = timers
        self._memory = memory
        self._store = store
        self._series = [_Series(interval_s, capacity) for interval_s, capacity in RESOLUTIONS]
        self._cpu, self._net = _system.cpu_ticks(), _system.network_bytes()
        self._since = monotonic()
        self._last: list[float] = []

    def start(self) -> None:
        """Take a sample each second from now on."""
        self._timers.set(monotonic() + SAMPLE_INTERVAL_S, self._tick)

    def _tick(self, now: float) -> None:
        self._timers.set(now + SAMPLE_INTERVAL_S, self._tick)
        self._last = self.sample(now)
        self._also(now)
        for series in self._series:
            series.add(self._last)

    def sample(self, now: float) -> list[float]:
        """Return the usage since the last call, in the order of VALUES."""
        (busy, total), net = _system.cpu_ticks(), _system.network_bytes()
        (busy_before, total_before), net_before = self._cpu, self._net
        seconds = max(now - self._since, 1e-3)
        self._cpu, self._net, self._since = (busy, total), net, now
        cpu = (busy - busy_before) / max(total - total_before, 1)
        return [min(1.0, max(0.0, cpu)), self._memory(), self._store(), max(0, net - net_before) / seconds]

    def now(self, now: float) -> dict[str, float]:
        """Return the latest sample or, if sampling has not started, the usage since the last call."""
        return dict(zip(VALUES, self._last or self.sample(now), strict=True))

    def last(self, seconds: float, limit: int) -> dict[str, list[float]]:
        """Return the last `limit` samples of each metric, oldest first.

        The samples come from the finest series whose interval is greater than or equal to the `seconds` argument. If
        there is no such series, the coarsest series is used.
        """
        return next((series for series in self._series if series.interval_s >= seconds), self._series[-1]).last(limit)

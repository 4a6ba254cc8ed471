"""The host's load, per second for the last minutes and per minute for the last day. It takes 34 kB."""

from array import array
from collections.abc import Callable
from time import monotonic

from zmesh import _system
from zmesh._core.timers import Timers

STEPS = ((1.0, 300), (10.0, 360), (60.0, 1440))  # (seconds, how many of them)
VALUES = ("cpu", "memory", "store", "net")  # shares from 0 to 1; bytes a second to and from other hosts


class History:
    """The samples of one node. Loop thread only.

    Args:
        memory, store: return the shares in use.
    """

    def __init__(self, timers: Timers, memory: Callable[[], float], store: Callable[[], float]) -> None:
        self._timers = timers
        self._memory = memory
        self._store = store
        self._rings = [array("f", bytes(4 * len(VALUES) * count)) for _, count in STEPS]
        self._written = [0] * len(STEPS)
        self._sums = [[0.0] * len(VALUES) for _ in STEPS]
        self._ticks = 0
        self._cpu, self._net = _system.cpu_ticks(), _system.network_bytes()
        self._since = monotonic()
        self._last: list[float] = []

    def start(self) -> None:
        """Take a sample each second from now on."""
        self._timers.set(monotonic() + STEPS[0][0], self._tick)

    def _tick(self, now: float) -> None:
        self._timers.set(now + STEPS[0][0], self._tick)
        sample = self._last = self.sample(now)
        self._ticks += 1
        for number, (seconds, count) in enumerate(STEPS):
            sums, every = self._sums[number], round(seconds / STEPS[0][0])
            for at, value in enumerate(sample):
                sums[at] += value
            if self._ticks % every == 0:
                at = self._written[number] % count * len(VALUES)
                self._rings[number][at : at + len(VALUES)] = array("f", [total / every for total in sums])
                self._written[number] += 1
                self._sums[number] = [0.0] * len(VALUES)

    def sample(self, now: float) -> list[float]:
        """Return what was in use since the last call, in the order of VALUES."""
        (busy, total), net = _system.cpu_ticks(), _system.network_bytes()
        (busy_before, total_before), net_before = self._cpu, self._net
        seconds = max(now - self._since, 1e-3)
        self._cpu, self._net, self._since = (busy, total), net, now
        cpu = (busy - busy_before) / max(total - total_before, 1)
        return [min(1.0, max(0.0, cpu)), self._memory(), self._store(), max(0, net - net_before) / seconds]

    def now(self, now: float) -> dict[str, float]:
        """Return the last sample; of a node that takes none, what was in use since the last call."""
        return dict(zip(VALUES, self._last or self.sample(now), strict=True))

    def last(self, seconds: float, most: int) -> dict[str, list[float]]:
        """Return {value: samples, the oldest first} of one of the STEPS."""
        number = next((at for at, (step, _) in enumerate(STEPS) if step >= seconds), len(STEPS) - 1)
        count, width = min(self._written[number], STEPS[number][1], most), len(VALUES)
        ring, size = self._rings[number], STEPS[number][1]
        first = self._written[number] - count
        return {
            name: [round(ring[(first + at) % size * width + column], 4) for at in range(count)]
            for column, name in enumerate(VALUES)
        }

"""Picks the workers to detach when blocked tasks resume and oversubscribe the node.

More is booked then than the node has, and attached workers take one task after another. A worker without a task is no
burden, and may be what the next wait needs. If the workers that run tasks use more than there is for OVERBOOKED_S, the
last that were attached leave their clients when their task is over. Otherwise all would stay until the queue is empty.
"""

from collections.abc import Callable, Iterable
from typing import Any

from zmesh._core.timers import Timers
from zmesh._wire.messages import Shape

OVERBOOKED_S = 0.1


class Oversubscription:
    """Watches the books of one node.

    Args:
        available: what is free, by name; below zero if more is booked than there is.
        takers: the workers that take tasks.
        works: whether one is attached and runs user code now.
        detach: asks one to come back.
    """

    def __init__(
        self,
        timers: Timers,
        *,
        available: Shape,
        takers: Callable[[], Iterable[Any]],
        works: Callable[[Any], bool],
        detach: Callable[[Any], None],
    ) -> None:
        self._timers = timers
        self._available = available
        self._takers = takers
        self._works = works
        self._detach = detach
        self._timer = 0

    def look(self, now: float) -> None:
        """A task that waited goes on."""
        if not self._timer and any(amount < 0 for amount in self._available.values()):
            self._timer = self._timers.set(now + OVERBOOKED_S, self._shed)

    def _shed(self, now: float) -> None:
        self._timer = 0
        short = {name: -amount for name, amount in self._available.items() if amount < 0}
        booked = [worker for worker in self._takers() if worker.booking is not None and not worker.booking.blocked]
        working = [worker for worker in booked if self._works(worker)]
        for worker in booked:
            if worker not in working:  # it is no burden, or on its way back
                _take(short, worker.booking.shape)
        for worker in sorted(working, key=lambda worker: worker.epoch, reverse=True):
            if any(short.get(name, 0) > 0 for name in worker.booking.shape):
                self._detach(worker)
                _take(short, worker.booking.shape)
        self.look(now)


def _take(short: Shape, shape: Shape) -> None:
    for name in short:
        short[name] -= shape.get(name, 0)

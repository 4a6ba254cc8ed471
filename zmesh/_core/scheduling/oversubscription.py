"""Picks the workers to detach when blocked tasks resume and oversubscribe the node.

A blocked task resumes even if other tasks are using its resources, so allocations can exceed the node's total. Workers
keep their allocation from one task to the next, so the excess would last until the task queues were empty. Therefore,
if running tasks still use more than the total after OVERBOOKED_S seconds, the most recently attached workers are
detached as their current tasks finish. Idle workers stay attached, because they cause no load and may be needed the
next time that a task blocks.
"""

from collections.abc import Callable, Collection

from zmesh._core.scheduling.workers import Worker
from zmesh._core.timers import Timers
from zmesh._wire.messages import Shape

OVERBOOKED_S = 0.1


class Oversubscription:
    """Detects and ends oversubscription on one node.

    Args:
        available: The free amount of each resource; negative if it is oversubscribed.
        task_workers: A live view of all workers except actors.
        is_working: Returns whether a worker is attached and running user code.
        detach: Detaches a worker.
    """

    def __init__(
        self,
        timers: Timers,
        *,
        available: Shape,
        task_workers: Collection[Worker],
        is_working: Callable[[Worker], bool],
        detach: Callable[[Worker], None],
    ) -> None:
        self._timers = timers
        self._available = available
        self._task_workers = task_workers
        self._is_working = is_working
        self._detach = detach
        self._timer = 0

    def poll(self, now: float) -> None:
        """If the node is oversubscribed, set a timer to detach excess workers. Called when a blocked task resumes."""
        if not self._timer and any(amount < 0 for amount in self._available.values()):
            self._timer = self._timers.set(now + OVERBOOKED_S, self._shed)

    def _shed(self, now: float) -> None:
        self._timer = 0
        excess = {name: -amount for name, amount in self._available.items() if amount < 0}
        allocated = [
            worker for worker in self._task_workers if worker.allocation is not None and not worker.allocation.blocked
        ]
        working = [worker for worker in allocated if self._is_working(worker)]
        for worker in allocated:
            # An idle or detaching worker causes no lasting load, so it does not count towards the excess.
            if worker not in working:
                _subtract(excess, worker.allocated.shape)
        for worker in sorted(working, key=lambda worker: worker.epoch, reverse=True):
            if any(excess.get(name, 0) > 0 for name in worker.allocated.shape):
                self._detach(worker)
                _subtract(excess, worker.allocated.shape)
        self.poll(now)


def _subtract(excess: Shape, shape: Shape) -> None:
    for name in excess:
        excess[name] -= shape.get(name, 0)

"""Limits how many resource shapes a client requests at once, since each shape slows the node's scheduler.

Queues that have tasks but no worker are grouped into *families*. The resource shapes within a family differ only in
their amounts. The most urgent queues of each family are reported to the node. The queue with the smallest shape is also
reported, so that a task that fits never waits behind tasks that are too large. The queue with the largest shape is
reported too, because the autoscaler may have to start a host for that shape. If several amounts vary, there is no
single smallest shape, so the minimal shapes are reported in rotation.
"""

import bisect
from collections.abc import Callable
from typing import NamedTuple

from zmesh._base.dataclass import dataclass, field
from zmesh._core.records import Task
from zmesh._core.shapes import ShapeKey
from zmesh._core.tasks.queues import TaskQueue
from zmesh._core.timers import Timers

# A family's most urgent queues are reported to the node, up to one queue per CPU in the mesh. WINDOW_MIN is the lower
# bound of that limit. WINDOW_MAX is the upper bound.
WINDOW_MIN, WINDOW_MAX = 4, 64
TURN_S = 1.0


class Rank(NamedTuple):
    """A sort key that orders queues by their first task: highest priority, then deepest nesting, then oldest."""

    negated_priority: int
    negated_depth: int
    seq: int
    key: ShapeKey


@dataclass(slots=True)
class Family:
    """The waiting queues with the same resource names."""

    queues: dict[ShapeKey, TaskQueue] = field(default_factory=dict)
    by_urgency: list[Rank] = field(default_factory=list)
    by_size: list[ShapeKey] = field(default_factory=list)
    shown: dict[ShapeKey, None] = field(default_factory=dict)
    in_turn: list[ShapeKey] = field(default_factory=list)
    is_changed: bool = False  # whether a timer is set to choose again which queues are reported to the node
    turn_timer: int = 0


class WaitingShapes:
    """Selects which of a client's waiting queues are reported to the node.

    A waiting queue has tasks but no workers. `is_hidden` is set on the queues that are not selected.

    Args:
        changed: Called with (queue, now) when a queue has been hidden or revealed by a timer.
    """

    def __init__(self, timers: Timers, changed: Callable[[TaskQueue, float], None]) -> None:
        self._timers = timers
        self._changed = changed
        self._families: dict[tuple[str, ...], Family] = {}
        self.ranks: dict[ShapeKey, Rank] = {}  # the urgency of each waiting queue
        self._window = WINDOW_MIN

    def resize(self, cpus: int) -> None:
        """Scale the number of queues reported to the node with the number of CPUs in the mesh."""
        self._window = min(max(WINDOW_MIN, cpus), WINDOW_MAX)

    def add(self, queue: TaskQueue, head: Task) -> None:
        """Register a queue that waits for its first worker, or update its rank if its first task has changed."""
        rank, known = Rank(-head.spec.priority, -head.depth, head.seq, queue.key), self.ranks.get(queue.key)
        if rank == known:
            return
        family = self._families.setdefault(_names(queue), Family())
        if known is None:
            family.queues[queue.key] = queue
            bisect.insort(family.by_size, queue.key)
            queue.is_hidden = len(family.queues) > self._window and not queue.request.workers
            if not queue.is_hidden:
                family.shown[queue.key] = None
        else:
            del family.by_urgency[bisect.bisect_left(family.by_urgency, known)]
        self.ranks[queue.key] = rank
        bisect.insort(family.by_urgency, rank)
        self._choose_soon(family)

    def remove(self, queue: TaskQueue) -> None:
        """Unregister a queue that is no longer waiting for a worker. Unknown queues are ignored."""
        rank = self.ranks.pop(queue.key, None)
        if rank is None:
            return
        family, queue.is_hidden = self._families[_names(queue)], False
        del family.queues[queue.key]
        del family.by_urgency[bisect.bisect_left(family.by_urgency, rank)]
        del family.by_size[bisect.bisect_left(family.by_size, queue.key)]
        family.shown.pop(queue.key, None)
        if family.queues:
            self._choose_soon(family)
        else:
            del self._families[_names(queue)]

    def hidden_behind(self, queue: TaskQueue) -> int:
        """Return how many unreported queues this reported queue represents.

        The unreported queues with the same resource names are divided equally among the reported queues.

        The autoscaler and `zmesh status` count this number as additional tasks of the reported queue.
        """
        family = self._families[_names(queue)] if queue.key in self.ranks else None
        return (len(family.queues) - len(family.shown)) // len(family.shown) if family and family.shown else 0

    def _choose_soon(self, family: Family) -> None:
        if not family.is_changed and len(family.queues) > min(self._window, len(family.shown)):
            family.is_changed = True
            self._timers.set(0.0, lambda now: self._choose(family, now))

    def _choose(self, family: Family, now: float) -> None:
        family.is_changed = False
        urgent = [rank.key for rank in family.by_urgency[: self._window]]
        chosen = (*urgent, *family.by_size[:1], *family.by_size[-1:], *family.in_turn)
        before, family.shown = family.shown, dict.fromkeys(key for key in chosen if key in family.queues)
        for key in before | family.shown:
            if (key in before) != (key in family.shown):
                family.queues[key].is_hidden = key in before
                self._changed(family.queues[key], now)
        if len(family.shown) < len(family.queues) and not family.turn_timer:
            family.turn_timer = self._timers.set(now + TURN_S, lambda then: self._next_turn(family, then))

    def _next_turn(self, family: Family, now: float) -> None:
        family.turn_timer = 0
        # Collect the resource shapes for which no smaller shape is waiting. If more than two amounts vary, some larger
        # shapes may be included too.
        minimal: list[ShapeKey] = []
        for key in family.by_size:
            if not (
                minimal
                and all(map(tuple.__le__, minimal[-1], key, strict=False))
                and not family.queues[minimal[-1]].request.avoid
            ):
                minimal.append(key)
        start = bisect.bisect_right(minimal, family.in_turn[-1]) if family.in_turn else 0
        family.in_turn = (minimal[start:] + minimal[:start])[:WINDOW_MAX]
        self._choose(family, now)


def _names(queue: TaskQueue) -> tuple[str, ...]:
    return tuple([name for name, _ in queue.key])

"""Reports why a program has been waiting for a long time: one line per cause, and none while there is progress.

Each waiting thread or future stands in a table. A timer notes those that are still there after LOOK_S. Only for a long
wait does it look at what is waited for.
"""

from collections.abc import Callable, Iterable
from math import inf
from typing import Any, ClassVar

from zmesh._core.effects import Effect, Warn
from zmesh._core.records import Entry, Handles, Task
from zmesh._core.timers import Timers
from zmesh._core.waiting.reasons import Reason, Reasons
from zmesh._wire.messages.waiting import CIRCLE, STUCK, Notice

LOOK_S = 2.0
LOOKS = 3  # times LOOK_S: then a wait is long, and is looked at; again after twice as long, and so on
ENTRIES_MAX = 1000  # of one wait that are looked at for one that runs


class Stalls:
    """The long waits of one process.

    Args:
        unresolved: returns the tasks without an outcome, first those that run.
        others: returns what else a thread may wait for.
    """

    def __init__(
        self,
        effects: list[Effect],
        timers: Timers,
        reasons: Reasons,
        unresolved: Callable[[], list[Task]],
        others: Callable[[], Iterable[Entry]],
    ) -> None:
        self._effects = effects
        self._timers = timers
        self._reasons = reasons
        self._unresolved = unresolved
        self._others = others
        # {thread or future that waits: [] at first, then [since when, when to look at it]}. Any thread adds and removes
        # itself, without the lock.
        self.waits: dict[Any, list[float]] = {}
        self.watching = False  # a timer will note new waits
        self._timer = 0
        self._told: dict[Any, bool] = {}  # {cause: True}

    def watch(self, now: float) -> None:
        """A thread or future has begun to wait."""
        if not self.watching:
            self.watching = True
            self._timers.cancel(self._timer)
            self._timer = self._timers.set(now + LOOK_S, self._look)

    def _look(self, now: float) -> None:
        self.watching = False
        next_s = inf
        for waiter, seen in list(self.waits.items()):
            if not seen:
                seen += [now - LOOK_S, now + (LOOKS - 1) * LOOK_S]
            elif now >= seen[1]:
                seen[1] = now + (now - seen[0])
                self._look_at(waiter, now)
            next_s = min(next_s, seen[1])
        if next_s < inf:  # a process that waits for one thing for hours hardly ever wakes for that
            self._timer = self._timers.set(next_s, self._look)

    def _look_at(self, waiter: Any, now: float) -> None:
        awaited = self._awaited(waiter)
        if awaited is not None:
            self._reasons.explain(awaited, self._tell, now)

    def _awaited(self, waiter: Any) -> Entry | None:
        """Return something that this one waits for; None if any of it runs."""
        found: list[Entry] = []
        for task in self._unresolved():
            if any(_waits(waiter, entry) for entry in (task, *(task.outputs or ()))):
                if self._reasons.runs(task):
                    return None
                found.append(task)
                if len(found) >= ENTRIES_MAX:
                    break
        found += [entry for entry in self._others() if _waits(waiter, entry)]
        return found[0] if found else None

    def _tell(self, reason: Reason, now: float) -> None:
        del now
        if reason.how in (STUCK, CIRCLE) and reason.cause not in self._told:
            self._told[reason.cause] = True
            self._effects.append(Warn(f"still waiting: {reason.text}"))

    handles: ClassVar[Handles] = {Notice: lambda self, _, m, now: self._tell(Reason(m.text, STUCK, m.text), now)}


def _waits(waiter: Any, entry: Entry) -> bool:
    found = entry.waiter
    return found is waiter or (isinstance(found, list) and waiter in found)

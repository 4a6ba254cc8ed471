"""Warns the user about long waits for results. A wait whose tasks are running causes no warning.

A cause is reported again only for a later wait that lasts far longer than the reported ones. A loop of similar waits
thus gets one warning, and a wait that never ends is never silent.

Each waiting thread or future registers itself in a table. After CHECK_INTERVAL_S seconds, a timer records a start time
for each waiter that is still in the table. The awaited tasks are inspected only once a wait has become long.
"""

from collections.abc import Callable, Iterable
from math import inf
from typing import Any, ClassVar

from zmesh._core.effects import Effect, Warn
from zmesh._core.records import Entry, Handles, Task
from zmesh._core.timers import Timers
from zmesh._core.waiting.reasons import Reason, Reasons
from zmesh._wire.messages.waiting import DEADLOCK, STUCK, Notice

CHECK_INTERVAL_S = 2.0
# A wait is first diagnosed after this many check intervals, and again each time that its duration has doubled.
CHECKS_BEFORE_INSPECTION = 3
REPEAT_FACTOR = 3  # what "far longer" means; more than 2, because inspections know a duration only to that factor
ENTRIES_MAX = 1000  # how many of a waiter's tasks are checked for progress


class Stalls:
    """The long waits of one process.

    Args:
        unresolved: returns the pending tasks, with the running ones first.
        others: returns the other objects that a thread may wait for.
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
        # Maps each waiting thread or future to [start time, time of the next inspection]. The list is empty until the
        # timer first checks that waiter. Threads add and remove themselves without holding the lock.
        self.waits: dict[Any, list[float]] = {}
        self.watching = False  # whether a timer is set that will pick up new waits
        self._timer = 0
        # For each cause, the time of the last warning, and the longest duration of the waits that had begun by then.
        self._reported: dict[Any, tuple[float, float]] = {}

    def watch(self, now: float) -> None:
        """Schedule a check for long waits, because a thread or future has begun to wait."""
        if not self.watching:
            self.watching = True
            self._timers.cancel(self._timer)
            self._timer = self._timers.set(now + CHECK_INTERVAL_S, self._check_waits)

    def _check_waits(self, now: float) -> None:
        self.watching = False
        next_s = inf
        for waiter, times in list(self.waits.items()):
            if not times:
                times += [now - CHECK_INTERVAL_S, now + (CHECKS_BEFORE_INSPECTION - 1) * CHECK_INTERVAL_S]
            started_at, due_at = times
            if now >= due_at:
                due_at = now + (now - started_at)
                times[:] = started_at, due_at
                self._inspect(waiter, started_at, now)
            next_s = min(next_s, due_at)
        # A wait is next inspected when its duration has doubled, so even a wait of hours causes few wake-ups.
        if next_s < inf:
            self._timer = self._timers.set(next_s, self._check_waits)

    def _inspect(self, waiter: Any, started_at: float, now: float) -> None:
        awaited = self._awaited(waiter)
        if awaited is not None:
            self._reasons.explain(awaited, lambda reason, at: self._warn(reason, started_at, at), now)

    def _awaited(self, waiter: Any) -> Entry | None:
        """Return one of the objects that the waiter is blocked on, or None if any of them is making progress."""
        awaited: list[Entry] = []
        for task in self._unresolved():
            if any(_waits(waiter, entry) for entry in (task, *(task.outputs or ()))):
                if self._reasons.runs(task):
                    return None
                awaited.append(task)
                if len(awaited) >= ENTRIES_MAX:
                    break
        awaited += [entry for entry in self._others() if _waits(waiter, entry)]
        return awaited[0] if awaited else None

    def _warn(self, reason: Reason, started_at: float, now: float) -> None:
        if reason.how not in (STUCK, DEADLOCK):
            return
        warned_at, longest_s = self._reported.get(reason.cause, (-inf, -inf))
        if started_at <= warned_at:
            self._reported[reason.cause] = warned_at, max(longest_s, now - started_at)
        elif now - started_at > REPEAT_FACTOR * longest_s:
            self._reported[reason.cause] = now, now - started_at
            key = f"{reason.text} {max(longest_s, 0):.0f}"  # a far longer wait is a new occurrence
            if reason.how == DEADLOCK:
                self._effects.append(Warn("connect.deadlock", f"still waiting: {reason.text}", key))
            else:
                self._effects.append(Warn("connect.still_waiting", f"still waiting: {reason.text}", key))

    def _report_notice(self, text: str) -> None:
        self._effects.append(Warn("connect.still_waiting", f"still waiting: {text}"))

    handles: ClassVar[Handles] = {Notice: lambda self, _, m, now: self._report_notice(m.text)}


def _waits(waiter: Any, entry: Entry) -> bool:
    registered = entry.waiter
    return registered is waiter or (isinstance(registered, list) and waiter in registered)

"""Records tasks that failed without running, which only their owner knows: they were unschedulable or lost a node."""

from collections import deque
from typing import Any

from zmesh._core.monitoring.submission_times import SubmissionTimes
from zmesh._core.records import Task
from zmesh._core.timers import Timers
from zmesh._wire.ids import NODE_ID_BYTES, PeerID

KEPT_MAX = 200
TEXT_MAX = 1000  # characters
# Errors that a worker or its node records are excluded, so that they are not reported twice.
NOT_RUN = (
    "TaskUnschedulableError",
    "NodeDiedError",
    "ObjectLostError",
    "ActorDiedError",
    "ActorUnschedulableError",
    "TaskPlacementGroupRemovedError",
    "StreamReplayError",
)


class OwnFailures:
    """One client's most recent tasks that failed without running."""

    def __init__(self, timers: Timers, times: SubmissionTimes) -> None:
        self._timers = timers
        self._times = times
        self._kept: deque[list[object]] = deque(maxlen=KEPT_MAX)  # [seq, attempt, function, class, text, line, when]
        self._unstamped: list[list[object]] = []  # rows that have no timestamp yet

    def note(self, task: Task) -> None:
        """Record a task's error that was not raised by its own code."""
        kind, text = task.value[0], str(task.value[1])[:TEXT_MAX]
        if kind in NOT_RUN and len(self._unstamped) < KEPT_MAX:
            row: list[object] = [task.seq, task.attempt, task.spec.name, kind, text, task.spec.made_at, 0.0]
            if not self._unstamped:
                self._timers.set(0.0, self._stamp)
            self._unstamped.append(row)
            self._kept.append(row)

    def _stamp(self, now: float) -> None:
        """Timestamp the new rows. This runs from a timer, because `note` is not given the time."""
        for row in self._unstamped:
            row[6] = now
        self._unstamped.clear()

    def failures(self, me: PeerID) -> list[list[Any]]:
        """Return rows of the kind "failure"."""
        node = me[:NODE_ID_BYTES]
        return [
            ["failure", name, kind, line, 1, when, when, [node], text, me, seq]
            for seq, _, name, kind, text, line, when in self._kept
        ]

    def tasks(self, me: PeerID) -> list[list[Any]]:
        """Return rows of the kind "failed"."""
        return [
            ["failed", (me, seq), attempt, name, kind, text, line, self._times.of(seq), when]  # type: ignore[arg-type]
            for seq, attempt, name, kind, text, line, when in self._kept
        ]

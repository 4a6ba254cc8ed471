"""Tasks that failed without a run, as only their owner knows: no node could run them, or theirs is gone."""

from collections import deque
from typing import Any

from zmesh._core.monitoring.submission_times import SubmissionTimes
from zmesh._core.records import Task
from zmesh._core.timers import Timers
from zmesh._wire.ids import NODE_ID_BYTES, PeerID

KEPT_MAX = 200
TEXT_MAX = 1000  # characters
# What a worker or its node has recorded is not said twice.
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
    """The last such tasks of one client."""

    def __init__(self, timers: Timers, times: SubmissionTimes) -> None:
        self._timers = timers
        self._times = times
        self._kept: deque[list[object]] = deque(maxlen=KEPT_MAX)  # [seq, attempt, function, class, text, line, when]
        self._fresh: list[list[object]] = []  # without a time yet

    def note(self, task: Task) -> None:
        """A task has an error that did not come from its own code."""
        kind, text = task.value[0], str(task.value[1])[:TEXT_MAX]
        if kind in NOT_RUN and len(self._fresh) < KEPT_MAX:
            row: list[object] = [task.seq, task.attempt, task.spec.name, kind, text, task.spec.made_at, 0.0]
            if not self._fresh:
                self._timers.set(0.0, self._stamp)
            self._fresh.append(row)
            self._kept.append(row)

    def _stamp(self, now: float) -> None:
        """Note the time: a task is resolved without one."""
        for row in self._fresh:
            row[6] = now
        self._fresh.clear()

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

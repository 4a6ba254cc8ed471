"""Approximate submission times of a client's tasks.

Only a sample of the tasks gets a timestamp, because a million tasks may be pending.
"""

from bisect import bisect_right

STEP_S = 0.05  # tasks submitted within this interval share a timestamp
STEPS_MAX = 4096  # above this many timestamps, the older half is thinned out by dropping every other timestamp


class SubmissionTimes:
    """The submission times of one client. Sequence numbers must be recorded in increasing order."""

    def __init__(self) -> None:
        self.due_s = 0.0  # the first task submitted at or after this time should be recorded
        self._seqs: list[int] = []
        self._times: list[float] = []

    def note(self, seq: int, now: float) -> None:
        """Record that task `seq` was submitted at time `now`."""
        self._seqs.append(seq)
        self._times.append(now)
        self.due_s = now + STEP_S
        if len(self._seqs) > STEPS_MAX:
            half = STEPS_MAX // 2
            self._seqs[:half] = self._seqs[:half:2]
            self._times[:half] = self._times[:half:2]

    def of(self, seq: int) -> float:
        """Return when a task was submitted, to within STEP_S; 0.0 if that is not known."""
        at = bisect_right(self._seqs, seq)
        return self._times[at - 1] if at else 0.0

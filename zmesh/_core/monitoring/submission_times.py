"""When a client has submitted which task: a time for every few, not one for each, as a million may wait."""

from bisect import bisect_right

STEP_S = 0.05  # tasks that are submitted within this time have the same
STEPS_MAX = 4096  # beyond that the older half is thinned out


class SubmissionTimes:
    """The submissions of one client. Its numbers only rise."""

    def __init__(self) -> None:
        self.due_s = 0.0  # the next task from this time on is to be noted
        self._seqs: list[int] = []
        self._times: list[float] = []

    def note(self, seq: int, now: float) -> None:
        """Note that this task is submitted now."""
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

"""Ends trials that are worse than the median of the others. No I/O, no clock.

Source: Golovin et al., Google Vizier, KDD 2017, section 3.2.2.
"""

from bisect import bisect_left
from math import inf
from typing import TYPE_CHECKING, Any

from zmesh.runs.metrics import lookup, percentile
from zmesh.tune.schedulers.scheduler import TrialScheduler

if TYPE_CHECKING:
    from zmesh.tune.experiment import Trial
    from zmesh.tune.study import Study


class MedianStoppingRule(TrialScheduler):
    """Ends a trial whose best result is worse than the median of what the others had on average until that time.

    Args:
        time_attr: what counts as time, a key of the results that grows.
        metric, mode: what is compared; "min" or "max". By default those of the Tuner.
        grace_period: no trial ends before this time, and what was reported earlier does not count.
        min_samples_required: how many other trials must have got as far.
    """

    needs_metric = True

    def __init__(
        self,
        time_attr: str = "time_total_s",
        metric: str | None = None,
        mode: str | None = None,
        grace_period: float = 60.0,
        min_samples_required: int = 3,
    ) -> None:
        self.metric, self.mode = metric, mode
        self.time_attr, self._grace_period, self._least = time_attr, grace_period, min_samples_required
        self._seen: dict[str, _Curve] = {}  # {trial: its results so far}

    def on_trial_result(self, study: "Study", trial: "Trial", result: dict[str, Any]) -> str:
        """See TrialScheduler."""
        now = lookup(result, self.time_attr)
        mine = self._seen.setdefault(trial.trial_id, _Curve())
        mine.add(now, self.score_of(result), counts=now >= self._grace_period)
        if now < self._grace_period:
            return self.CONTINUE
        others = [one.mean_until(now) for one in self._seen.values() if one is not mine and one.latest >= now]
        if len(others) < self._least or not others:
            return self.CONTINUE
        return self.CONTINUE if mine.best >= percentile(sorted(others), 0.5) else self.STOP


class _Curve:
    """The results of a trial, with their running sums."""

    def __init__(self) -> None:
        self.best = self.latest = -inf
        self._times: list[float] = []
        self._sums = [0.0]

    def add(self, now: float, value: float, *, counts: bool) -> None:
        self.best, self.latest = max(self.best, value), now
        if counts:
            self._times.append(now)
            self._sums.append(self._sums[-1] + value)

    def mean_until(self, now: float) -> float:
        """Return the mean of the results that are not later."""
        count = bisect_left(self._times, now)
        count += count < len(self._times) and self._times[count] == now
        return self._sums[count] / count if count else -inf

"""The median stopping rule, which stops trials that perform worse than the median of the others.

Source: Golovin et al., Google Vizier, KDD 2017, section 3.2.2.
"""

from bisect import bisect_right
from math import inf
from typing import TYPE_CHECKING, Any

from zmesh._runs.metrics import lookup, percentile
from zmesh._runs.types import Mode
from zmesh.tune._execution.session import iteration_of
from zmesh.tune.schedulers.scheduler import TrialScheduler

if TYPE_CHECKING:
    from zmesh.tune._study import Study
    from zmesh.tune.experiment import Trial


class MedianStoppingRule(TrialScheduler):
    """Stops a trial if its best result is worse than the median of the other trials' running averages at that time.

    Args:
        time_attr: The result key that measures progress. Its value must increase.
        metric, mode: The metric to compare, and "min" or "max". Default: those of the Tuner.
        grace_period: No trial is stopped before this time, and earlier results are excluded from the averages.
        min_samples_required: Minimum number of other trials that must have reached the same time.
    """

    needs_metric = True

    def __init__(
        self,
        time_attr: str = "time_total_s",
        metric: str | None = None,
        mode: Mode | None = None,
        grace_period: float = 60.0,
        min_samples_required: int = 3,
    ) -> None:
        self.metric, self.mode = metric, mode
        self.time_attr, self._grace_period, self._least = time_attr, grace_period, min_samples_required
        self._seen: dict[str, _Curve] = {}  # {trial ID: its results so far}

    def on_trial_result(self, study: "Study", trial: "Trial", result: dict[str, Any]) -> str:
        """Stop the trial if it is below the median."""
        now = lookup(result, self.time_attr)
        iteration, results = result.get("training_iteration", 0), [result]
        curve = self._seen.setdefault(trial.trial_id, _Curve())
        if 0 < iteration <= curve.iteration:  # the trial has resumed from an earlier checkpoint
            curve = self._seen[trial.trial_id] = _Curve()
            results[:0] = [trial.result(index) for index, row in enumerate(trial.rows) if iteration_of(row) < iteration]
        curve.iteration = iteration
        for report in results:
            time = lookup(report, self.time_attr)
            curve.add(time, self.score_of(report), counts=time >= self._grace_period)
        if now < self._grace_period:
            return self.CONTINUE
        means = [other.mean_until(now) for other in self._seen.values() if other is not curve and other.latest >= now]
        means = [mean for mean in means if mean > -inf]
        if len(means) < self._least or not means:
            return self.CONTINUE
        return self.CONTINUE if curve.best >= percentile(sorted(means), 0.5) else self.STOP


class _Curve:
    """The results of a trial, with their running sums."""

    iteration = 0  # the training iteration of the latest result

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
        """Return the mean of the results up to and including `now`."""
        count = bisect_right(self._times, now)
        return self._sums[count] / count if count else -inf

"""The asynchronous successive halving algorithm (ASHA).

Source: Li et al., A System for Massively Parallel Hyperparameter Tuning, arXiv 1810.05934.
"""

import random
from bisect import insort
from math import inf
from typing import TYPE_CHECKING, Any

from zmesh._runs.metrics import lookup, percentile
from zmesh._runs.types import Mode
from zmesh.exceptions import ConfigError
from zmesh.tune.schedulers.scheduler import TrialScheduler

if TYPE_CHECKING:
    from zmesh.tune._study import Study
    from zmesh.tune.experiment import Trial


class AsyncHyperBandScheduler(TrialScheduler):
    """ASHA: compares trials at fixed milestones, called rungs, and lets only the best fraction continue.

    Args:
        time_attr: The result key that measures progress. Its value must increase.
        metric, mode: The metric to compare, and "min" or "max". Default: those of the Tuner.
        max_t: The time at which trials stop, in units of `time_attr`.
        grace_period: The time of the first rung. No trial is stopped earlier.
        reduction_factor: At each rung, one in `reduction_factor` trials continues. It is also the ratio between the
            times of consecutive rungs.
        brackets: Number of brackets. Each bracket starts one rung later than the previous one.
        stop_last_trials: Whether to stop trials that reach `max_t`.
    """

    needs_metric = True

    def __init__(
        self,
        time_attr: str = "training_iteration",
        metric: str | None = None,
        mode: Mode | None = None,
        max_t: float = 100,
        grace_period: float = 1,
        reduction_factor: float = 4,
        brackets: int = 1,
        stop_last_trials: bool = True,
    ) -> None:
        if not 0 < grace_period <= max_t:
            raise ConfigError(f"grace_period must be positive and at most max_t={max_t}; got {grace_period}")
        if reduction_factor <= 1 or brackets < 1:
            raise ConfigError(
                f"reduction_factor must be greater than 1 and brackets at least 1; got {reduction_factor} and "
                f"{brackets}"
            )
        self.metric, self.mode = metric, mode
        self.time_attr, self._max_t, self._stops_last = time_attr, max_t, stop_last_trials
        self._brackets = [_Bracket(grace_period, max_t, reduction_factor, skipped) for skipped in range(brackets)]
        self._of: dict[str, _Bracket] = {}  # {trial ID: its bracket}
        self._rng = random.Random(0)

    def on_trial_add(self, study: "Study", trial: "Trial") -> None:
        """Assign the trial to a random bracket, favoring brackets with more rungs."""
        if trial.number == 0:  # if this object is reused to resume its run, trials must get the same brackets again
            self._rng.seed(0)
        weights = [2.718281828 ** len(bracket.rungs) for bracket in self._brackets]
        (self._of[trial.trial_id],) = self._rng.choices(self._brackets, weights)

    def on_trial_result(self, study: "Study", trial: "Trial", result: dict[str, Any]) -> str:
        """Stop the trial if it has reached `max_t` or is below the cutoff of its rung."""
        if self.has_all(result):
            return self.STOP
        now, value = lookup(result, self.time_attr), self.score_of(result)
        continues = self._of[trial.trial_id].record(trial.trial_id, now, value, catches_up=self._stops_last)
        return self.CONTINUE if continues else self.STOP

    def has_all(self, result: dict[str, Any]) -> bool:
        """Return whether the trial has reached `max_t` and must stop."""
        return self._stops_last and bool(lookup(result, self.time_attr) >= self._max_t)

    def on_trial_complete(self, study: "Study", trial: "Trial", result: dict[str, Any]) -> None:
        """Record the final result so that later trials are compared with it."""
        bracket = self._of.pop(trial.trial_id, None)
        if bracket is not None:
            value = self.score_of(result)
            bracket.record(trial.trial_id, lookup(result, self.time_attr), value, catches_up=self._stops_last)

    def on_trial_error(self, study: "Study", trial: "Trial") -> None:
        """Remove the trial from its bracket."""
        self._of.pop(trial.trial_id, None)

    def next_report(self, trial: "Trial", iteration: int) -> float:
        """Return the next rung of any bracket if time is measured in iterations, otherwise the next iteration."""
        if self.time_attr != "training_iteration":
            return iteration + 1
        times = [time for bracket in self._brackets for time, _, _ in bracket.rungs]
        if self._stops_last:
            times.append(self._max_t)
        return min((time for time in times if time > iteration), default=inf)


ASHAScheduler = AsyncHyperBandScheduler


class _Bracket:
    """A sequence of rungs. At each rung, a trial is compared with the trials that reached it earlier."""

    def __init__(self, grace_period: float, max_t: float, factor: float, skipped: int) -> None:
        times = []
        time = grace_period * factor**skipped
        while time <= max_t * (1 + 1e-9):
            times.append(time)
            time *= factor
        # (time, sorted scores, IDs of the recorded trials) for each rung, from the highest to the lowest
        self.rungs: list[tuple[float, list[float], dict[str, None]]] = [(time, [], {}) for time in reversed(times)]
        self._kept = 1 - 1 / factor  # the quantile of a rung's scores that a trial must reach to continue

    def record(self, trial: str, now: float, value: float, *, catches_up: bool) -> bool:
        """Record a trial's score at the highest new rung it has reached, and return whether it may continue.

        With `catches_up`, that may be a rung that the trial skipped. Ray ties this to `stop_last_trials`.
        """
        for time, scores, recorded in self.rungs:
            if trial in recorded and not catches_up:
                break
            if now < time or trial in recorded:
                continue
            continues = not scores or value >= percentile(scores, self._kept)
            recorded[trial] = None
            insort(scores, value)
            return continues
        return True

"""ASHA: trials climb a ladder, and at each rung only the best part of them goes on. No I/O, no clock.

Source: Li et al., A System for Massively Parallel Hyperparameter Tuning, arXiv 1810.05934.
"""

import random
from bisect import insort
from math import inf
from typing import TYPE_CHECKING, Any

from zmesh.exceptions import ConfigError
from zmesh.runs.metrics import lookup, percentile
from zmesh.tune.schedulers.scheduler import TrialScheduler

if TYPE_CHECKING:
    from zmesh.tune.experiment import Trial
    from zmesh.tune.study import Study


class AsyncHyperBandScheduler(TrialScheduler):
    """ASHA: at certain times, the rungs, only the best part of the trials goes on.

    Args:
        time_attr: what counts as time, a key of the results that grows.
        metric, mode: what is compared; "min" or "max". By default those of the Tuner.
        max_t: trials end at this time.
        grace_period: no trial ends before this time; the first rung.
        reduction_factor: one of so many trials goes on at each rung, which is so many times later than the last.
        brackets: how many ladders there are; each begins a rung later than the one before.
        stop_last_trials: whether trials end at `max_t`.
    """

    needs_metric = True

    def __init__(
        self,
        time_attr: str = "training_iteration",
        metric: str | None = None,
        mode: str | None = None,
        max_t: float = 100,
        grace_period: float = 1,
        reduction_factor: float = 4,
        brackets: int = 1,
        stop_last_trials: bool = True,
    ) -> None:
        if not 0 < grace_period <= max_t:
            raise ConfigError(f"grace_period must be above 0 and at most max_t={max_t}, not {grace_period}")
        if reduction_factor <= 1 or brackets < 1:
            raise ConfigError(
                f"reduction_factor must be above 1 and brackets at least 1, not {reduction_factor} and {brackets}"
            )
        self.metric, self.mode = metric, mode
        self.time_attr, self._max_t, self._stops_last = time_attr, max_t, stop_last_trials
        self._brackets = [_Bracket(grace_period, max_t, reduction_factor, skipped) for skipped in range(brackets)]
        self._of: dict[str, _Bracket] = {}  # {trial: its bracket}
        self._rng = random.Random(0)

    def on_trial_add(self, study: "Study", trial: "Trial") -> None:
        """Choose a bracket: those with more rungs come more often."""
        weights = [2.718281828 ** len(bracket.rungs) for bracket in self._brackets]
        (self._of[trial.trial_id],) = self._rng.choices(self._brackets, weights)

    def on_trial_result(self, study: "Study", trial: "Trial", result: dict[str, Any]) -> str:
        """See TrialScheduler."""
        if self.has_all(result):
            return self.STOP
        now, value = lookup(result, self.time_attr), self.score_of(result)
        return self.CONTINUE if self._of[trial.trial_id].goes_on(trial.trial_id, now, value) else self.STOP

    def has_all(self, result: dict[str, Any]) -> bool:
        """See TrialScheduler."""
        return self._stops_last and bool(lookup(result, self.time_attr) >= self._max_t)

    def on_trial_complete(self, study: "Study", trial: "Trial", result: dict[str, Any]) -> None:
        """Later trials are compared with this one, too."""
        bracket = self._of.pop(trial.trial_id, None)
        if bracket is not None:
            value = self.score_of(result)
            bracket.goes_on(trial.trial_id, lookup(result, self.time_attr), value)

    def on_trial_error(self, study: "Study", trial: "Trial") -> None:
        """Forget it."""
        self._of.pop(trial.trial_id, None)

    def next_report(self, trial: "Trial", iteration: int) -> float:
        """The next rung of any bracket, if time is counted in reports."""
        if self.time_attr != "training_iteration":
            return iteration + 1
        times = [time for bracket in self._brackets for time, _, _ in bracket.rungs]
        later = [time for time in (*times, *([self._max_t] if self._stops_last else [])) if time > iteration]
        return min(later, default=inf)


ASHAScheduler = AsyncHyperBandScheduler


class _Bracket:
    """A ladder of rungs: at each, a trial is compared with those that were there before."""

    def __init__(self, grace_period: float, max_t: float, factor: float, skipped: int) -> None:
        times = []
        time = grace_period * factor**skipped
        while time <= max_t * (1 + 1e-9):
            times.append(time)
            time *= factor
        # [(time, sorted scores, {trial: None})], the latest first
        self.rungs: list[tuple[float, list[float], dict[str, None]]] = [(time, [], {}) for time in reversed(times)]
        self._kept = 1 - 1 / factor

    def goes_on(self, trial: str, now: float, value: float) -> bool:
        """Note the score of a trial at the latest rung it has reached, and return whether it is good enough."""
        for time, scores, seen in self.rungs:
            if now < time or trial in seen:
                continue
            goes_on = not scores or value >= percentile(scores, self._kept)
            seen[trial] = None
            insort(scores, value)
            return goes_on
        return True

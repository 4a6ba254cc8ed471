"""Synchronous HyperBand: the trials of a bracket pause at the same milestones, and the best fraction continues.

Source: Li et al., Hyperband: A Novel Bandit-Based Approach to Hyperparameter Optimization, arXiv 1603.06560.
"""

from math import ceil
from typing import TYPE_CHECKING, Any

from zmesh._runs.metrics import lookup
from zmesh._runs.types import Mode
from zmesh.exceptions import ConfigError
from zmesh.tune.schedulers.scheduler import TrialScheduler

if TYPE_CHECKING:
    from zmesh.tune._study import Study
    from zmesh.tune.experiment import Trial


class HyperBandScheduler(TrialScheduler):
    """Groups trials into brackets, from many trials compared early to few trials compared late.

    Trials are paused, so they must report checkpoints and resume from them. `ASHAScheduler` needs no checkpoints and
    never waits for other trials.

    Args:
        time_attr: The result key that measures progress. Its value must increase.
        metric, mode: The metric to compare, and "min" or "max". Default: those of the Tuner.
        max_t: The time at which trials stop, in units of `time_attr`.
        reduction_factor: At each milestone, one in `reduction_factor` trials of a bracket continues. It is also the
            ratio between the times of consecutive milestones.
        stop_last_trials: Whether to stop trials that reach `max_t`.
    """

    needs_metric = True
    pauses = True

    def __init__(
        self,
        time_attr: str = "training_iteration",
        metric: str | None = None,
        mode: Mode | None = None,
        max_t: float = 81,
        reduction_factor: float = 3,
        stop_last_trials: bool = True,
    ) -> None:
        if max_t < 1 or reduction_factor <= 1:
            raise ConfigError(
                f"max_t must be at least 1 and reduction_factor greater than 1; got {max_t} and {reduction_factor}"
            )
        self.metric, self.mode = metric, mode
        self.time_attr, self._max_t, self._factor, self._stops_last = (
            time_attr,
            max_t,
            reduction_factor,
            stop_last_trials,
        )
        self._halvings = 0  # of the bracket with most of them
        while reduction_factor ** (self._halvings + 1) <= max_t * (1 + 1e-9):
            self._halvings += 1
        self._brackets: list[_Bracket] = []
        self._of: dict[str, _Bracket] = {}  # {trial: its bracket}, all that have not ended

    def on_trial_add(self, study: "Study", trial: "Trial") -> None:
        """Add the trial to the newest bracket, or to a new one if that is full."""
        if not self._brackets or self._brackets[-1].room == 0:
            halvings = self._halvings - len(self._brackets) % (self._halvings + 1)
            size = ceil((self._halvings + 1) / (halvings + 1) * self._factor**halvings)
            self._brackets.append(_Bracket(size, self._max_t / self._factor**halvings))
        bracket = self._of[trial.trial_id] = self._brackets[-1]
        bracket.room -= 1
        bracket.scores[trial.trial_id] = None

    def on_trial_result(self, study: "Study", trial: "Trial", result: dict[str, Any]) -> str:
        """Pause a trial that has reached its bracket's milestone."""
        if self.has_all(result):
            return self.STOP
        bracket, now = self._of[trial.trial_id], lookup(result, self.time_attr)
        if now < bracket.until or now >= self._max_t:
            return self.CONTINUE
        bracket.scores[trial.trial_id] = self.score_of(result)
        return self.PAUSE

    def has_all(self, result: dict[str, Any]) -> bool:
        """Return whether the trial has reached `max_t` and must stop."""
        return self._stops_last and bool(lookup(result, self.time_attr) >= self._max_t)

    def on_trial_restored(self, study: "Study", trial: "Trial", result: dict[str, Any]) -> None:
        """Replay a result. A trial that already has a score must have continued after a comparison."""
        bracket = self._of[trial.trial_id]
        if bracket.scores[trial.trial_id] is not None:
            self._go_on(bracket)
        self.on_trial_result(study, trial, result)

    def was_paused(self, trial: "Trial") -> bool:
        """Return whether the trial is waiting at its bracket's milestone."""
        return self._of[trial.trial_id].scores[trial.trial_id] is not None

    def _go_on(self, bracket: "_Bracket") -> None:
        """Advance a bracket to its next milestone."""
        bracket.until = min(bracket.until * self._factor, self._max_t)
        bracket.scores = dict.fromkeys(bracket.scores)

    def choose_paused(self, study: "Study", paused: "tuple[Trial, ...]") -> "Trial | None":
        """Halve each bracket whose trials are all paused, and return a trial that may continue."""
        for bracket in dict.fromkeys(self._of[trial.trial_id] for trial in paused):
            is_full = bracket.room == 0 or study.exhausted or not study.running
            here = [trial for trial in paused if trial.trial_id in bracket.scores]
            # A trial that was told to pause may still have to stop.
            if is_full and len(here) == len(bracket.scores) and None not in bracket.scores.values():
                self._compare(study, bracket, here)
        going = (trial for trial in paused if trial.trial_id in self._of)  # the others were dropped just now
        return next((trial for trial in going if self._of[trial.trial_id].scores[trial.trial_id] is None), None)

    def _compare(self, study: "Study", bracket: "_Bracket", trials: "list[Trial]") -> None:
        scores = {key: value for key, value in bracket.scores.items() if value is not None}
        best = sorted(trials, key=lambda trial: scores[trial.trial_id], reverse=True)
        kept = max(1, int(len(best) / self._factor))
        self._go_on(bracket)
        for trial in best[kept:]:
            study.drop(trial)

    def on_trial_complete(self, study: "Study", trial: "Trial", result: dict[str, Any]) -> None:
        """Remove the trial from its bracket so that the others do not wait for it."""
        if trial.pruned and self.was_paused(trial):  # an earlier program has compared its bracket
            self._go_on(self._of[trial.trial_id])
        self.on_trial_error(study, trial)

    def on_trial_error(self, study: "Study", trial: "Trial") -> None:
        """Remove the trial from its bracket so that the others do not wait for it."""
        bracket = self._of.pop(trial.trial_id, None)
        if bracket is not None:
            del bracket.scores[trial.trial_id]

    def next_report(self, trial: "Trial", iteration: int) -> float:
        """Return the next milestone if time is measured in iterations, otherwise the next iteration."""
        if self.time_attr != "training_iteration":
            return iteration + 1
        return max(iteration + 1, self._of[trial.trial_id].until)


class _Bracket:
    """A group of trials that are compared at the same milestones.

    Args:
        room: The number of trials that can still be added.
        until: The time of the next milestone.

    Attributes:
        scores: {trial ID: score at the milestone, or None if it has not reached it} for the unfinished trials.
    """

    def __init__(self, room: int, until: float) -> None:
        self.room, self.until = room, until
        self.scores: dict[str, float | None] = {}

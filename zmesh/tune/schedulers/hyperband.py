"""HyperBand: trials that began together pause at the same times, and the best part of them goes on. No I/O, no clock.

Source: Li et al., Hyperband: A Novel Bandit-Based Approach to Hyperparameter Optimization, arXiv 1603.06560.
"""

from math import ceil
from typing import TYPE_CHECKING, Any

from zmesh.exceptions import ConfigError
from zmesh.runs.metrics import lookup
from zmesh.tune.schedulers.scheduler import TrialScheduler

if TYPE_CHECKING:
    from zmesh.tune.experiment import Trial
    from zmesh.tune.study import Study


class HyperBandScheduler(TrialScheduler):
    """Fills brackets of trials: first many that are compared early, then fewer that are compared later.

    Trials pause, so they must report checkpoints and go on from them. `ASHAScheduler` needs none, and never waits.

    Args:
        time_attr: what counts as time, a key of the results that grows.
        metric, mode: what is compared; "min" or "max". By default those of the Tuner.
        max_t: trials end at this time.
        reduction_factor: one of so many trials of a bracket goes on, until a time that is so many times later.
        stop_last_trials: whether trials end at `max_t`.
    """

    needs_metric = True
    pauses = True

    def __init__(
        self,
        time_attr: str = "training_iteration",
        metric: str | None = None,
        mode: str | None = None,
        max_t: float = 81,
        reduction_factor: float = 3,
        stop_last_trials: bool = True,
    ) -> None:
        if max_t < 1 or reduction_factor <= 1:
            raise ConfigError(
                f"max_t must be at least 1 and reduction_factor above 1, not {max_t} and {reduction_factor}"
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
        """Put it into the newest bracket, or into the next if that is full."""
        if not self._brackets or self._brackets[-1].room == 0:
            halvings = self._halvings - len(self._brackets) % (self._halvings + 1)
            size = ceil((self._halvings + 1) / (halvings + 1) * self._factor**halvings)
            self._brackets.append(_Bracket(size, self._max_t / self._factor**halvings))
        bracket = self._of[trial.trial_id] = self._brackets[-1]
        bracket.room -= 1
        bracket.scores[trial.trial_id] = None

    def on_trial_result(self, study: "Study", trial: "Trial", result: dict[str, Any]) -> str:
        """Pause a trial that has reached the time at which its bracket is compared."""
        if self.has_all(result):
            return self.STOP
        bracket, now = self._of[trial.trial_id], lookup(result, self.time_attr)
        if now < bracket.until or now >= self._max_t:
            return self.CONTINUE
        bracket.scores[trial.trial_id] = self.score_of(result)
        return self.PAUSE

    def has_all(self, result: dict[str, Any]) -> bool:
        """See TrialScheduler."""
        return self._stops_last and bool(lookup(result, self.time_attr) >= self._max_t)

    def on_trial_restored(self, study: "Study", trial: "Trial", result: dict[str, Any]) -> None:
        """Note its score. If it had one, it has gone on after a comparison."""
        bracket = self._of[trial.trial_id]
        if bracket.scores[trial.trial_id] is not None:
            self._go_on(bracket)
        self.on_trial_result(study, trial, result)

    def was_paused(self, trial: "Trial") -> bool:
        """See TrialScheduler."""
        return self._of[trial.trial_id].scores[trial.trial_id] is not None

    def _go_on(self, bracket: "_Bracket") -> None:
        """Have all trials of a bracket be on their way to the next comparison."""
        bracket.until = min(bracket.until * self._factor, self._max_t)
        bracket.scores = dict.fromkeys(bracket.scores)

    def choose_paused(self, study: "Study", paused: "tuple[Trial, ...]") -> "Trial | None":
        """Compare the brackets of which all trials are here, and return one that may go on."""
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
        """Do not wait for it."""
        if trial.pruned and self.was_paused(trial):  # an earlier program has compared its bracket
            self._go_on(self._of[trial.trial_id])
        self.on_trial_error(study, trial)

    def on_trial_error(self, study: "Study", trial: "Trial") -> None:
        """Do not wait for it."""
        bracket = self._of.pop(trial.trial_id, None)
        if bracket is not None:
            del bracket.scores[trial.trial_id]

    def next_report(self, trial: "Trial", iteration: int) -> float:
        """The time of the next comparison, if time is counted in reports."""
        if self.time_attr != "training_iteration":
            return iteration + 1
        return max(iteration + 1, self._of[trial.trial_id].until)


class _Bracket:
    """Trials that are compared at the same times.

    Args:
        room: how many more trials it takes.
        until: the time of the next comparison.

    Attributes:
        scores: {trial: its score at that time, None if it is still on its way}, all that have not ended.
    """

    def __init__(self, room: int, until: float) -> None:
        self.room, self.until = room, until
        self.scores: dict[str, float | None] = {}

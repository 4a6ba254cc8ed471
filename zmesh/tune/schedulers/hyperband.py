"""Synchronous HyperBand: the trials of a bracket pause at the same milestones, and the best fraction continues.

Source: Li et al., Hyperband: A Novel Bandit-Based Approach to Hyperparameter Optimization, arXiv 1603.06560.
"""

from math import ceil, inf, log
from typing import TYPE_CHECKING, Any

from zmesh._runs.metrics import lookup
from zmesh._runs.types import Mode
from zmesh.exceptions import ConfigError
from zmesh.tune.schedulers.scheduler import TrialScheduler

if TYPE_CHECKING:
    from zmesh.tune._study import Study
    from zmesh.tune.experiment import Trial


class HyperBandScheduler(TrialScheduler):
    """Groups trials into brackets, from few trials that are never compared to many that are compared early.

    Brackets are filled in that order, as in Ray, so a small search stops few trials.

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
        self._halvings = int(log(max_t * (1 + 1e-9), reduction_factor))  # unused, but part of the stored format
        self._brackets: list[_Bracket] = []
        self._of: dict[str, _Bracket] = {}  # {trial ID: its bracket} for the unfinished trials

    def on_trial_add(self, study: "Study", trial: "Trial") -> None:
        """Add the trial to the newest bracket, or to a new one if that is full."""
        if trial.number == 0:  # this object may have scheduled an earlier run
            self._brackets, self._of = [], {}
        if not self._brackets or self._brackets[-1].room == 0:
            self._brackets.append(self._next_bracket())
        bracket = self._of[trial.trial_id] = self._brackets[-1]
        bracket.room -= 1
        bracket.passed[trial.trial_id] = 0

    def _cycle(self) -> list[tuple[int, int]]:
        """Return the time of the first comparison and the size of each bracket. Both are rounded as in Ray."""
        bracket_count = round(log(self._max_t) / log(self._factor)) + 1
        times = [time for halvings in range(bracket_count) if (time := int(self._max_t * self._factor**-halvings))]
        return [
            (time, ceil(bracket_count / (halvings + 1) * self._factor**halvings)) for halvings, time in enumerate(times)
        ]

    def _next_bracket(self) -> "_Bracket":
        """Return the next bracket of the cycle."""
        cycle = self._cycle()
        halvings = len(self._brackets) % len(cycle)
        time, size = cycle[halvings]
        bracket = _Bracket(size)
        for _ in range(halvings):
            size = ceil(size / self._factor)
            bracket.milestones.append(_Milestone(time, size))
            time = int(time * self._factor)
        return bracket

    def on_trial_result(self, study: "Study", trial: "Trial", result: dict[str, Any]) -> str:
        """Pause a trial that has reached its next milestone."""
        if self.has_all(result):
            return self.STOP
        milestone = self._milestone(trial)
        if lookup(result, self.time_attr) < milestone.time:
            return self.CONTINUE
        milestone.scores[trial.trial_id] = self.score_of(result)
        return self.PAUSE

    def _milestone(self, trial: "Trial") -> "_Milestone":
        """Return the first milestone that a trial has not passed. After the last, it is one that is never reached."""
        bracket = self._of[trial.trial_id]
        passed = bracket.passed[trial.trial_id]
        return bracket.milestones[passed] if passed < len(bracket.milestones) else _Milestone(inf, 0)

    def has_all(self, result: dict[str, Any]) -> bool:
        """Return whether the trial has reached `max_t` and must stop."""
        return self._stops_last and bool(lookup(result, self.time_attr) >= self._max_t)

    def on_trial_restored(self, study: "Study", trial: "Trial", result: dict[str, Any]) -> None:
        """Replay a result. A trial that already has a score must have continued after a comparison."""
        if self.was_paused(trial):
            self._of[trial.trial_id].passed[trial.trial_id] += 1
        self.on_trial_result(study, trial, result)

    def was_paused(self, trial: "Trial") -> bool:
        """Return whether the trial is waiting at a milestone."""
        return trial.trial_id in self._milestone(trial).scores

    def choose_paused(self, study: "Study", paused: "tuple[Trial, ...]") -> "Trial | None":
        """Compare the trials at each milestone that their whole bracket has reached. Return one that may continue."""
        waiting: dict[_Milestone, list[Trial]] = {}
        for trial in filter(self.was_paused, paused):
            waiting.setdefault(self._milestone(trial), []).append(trial)
        for milestone in sorted(waiting, key=lambda milestone: milestone.time):
            bracket = self._of[waiting[milestone][0].trial_id]
            is_full = bracket.room == 0 or study.exhausted or not study.running
            if not is_full or bracket.passed.keys() - milestone.scores.keys():
                continue
            survivors = milestone.survivors()
            for trial in waiting[milestone]:
                if trial.trial_id in survivors:
                    bracket.passed[trial.trial_id] += 1
                else:
                    study.drop(trial)
        return next((trial for trial in paused if trial.trial_id in self._of and not self.was_paused(trial)), None)

    def on_trial_complete(self, study: "Study", trial: "Trial", result: dict[str, Any]) -> None:
        """Remove the trial from its bracket so that the others do not wait for it."""
        self.on_trial_error(study, trial)

    def on_trial_error(self, study: "Study", trial: "Trial") -> None:
        """Remove the trial from its bracket so that the others do not wait for it."""
        bracket = self._of.pop(trial.trial_id, None)
        if bracket is not None:
            del bracket.passed[trial.trial_id]

    def next_report(self, trial: "Trial", iteration: int) -> float:
        """Return the next milestone if time is measured in iterations, otherwise the next iteration."""
        if self.time_attr != "training_iteration":
            return iteration + 1
        return max(iteration + 1, min(self._milestone(trial).time, self._max_t))


class _Milestone:
    """A time at which all but the best `size` trials of a bracket stop.

    The scores of finished trials remain, so a comparison has the same outcome when it is repeated after a restore.
    """

    def __init__(self, time: float, size: int) -> None:
        self.time, self.size = time, size
        self.scores: dict[str, float] = {}  # by trial ID

    def survivors(self) -> set[str]:
        return set(sorted(self.scores, key=lambda trial_id: (self.scores[trial_id], trial_id))[-self.size :])


class _Bracket:
    """A group of trials that are compared at the same milestones.

    Attributes:
        room: The number of trials that can still be added.
        passed: {trial ID: the number of milestones that it has passed} for the unfinished trials.
    """

    def __init__(self, room: int) -> None:
        self.room = room
        self.milestones: list[_Milestone] = []
        self.passed: dict[str, int] = {}

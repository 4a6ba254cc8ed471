"""What a scheduler is: it decides which trials go on. No I/O, no clock."""

from math import inf
from typing import TYPE_CHECKING, Any

from zmesh.runs.metrics import lookup, score

if TYPE_CHECKING:
    from zmesh.tune.experiment import Trial
    from zmesh.tune.study import Study


class TrialScheduler:
    """Subclass it to decide by yourself which trials go on. The first argument of its methods is the study."""

    CONTINUE = "CONTINUE"
    PAUSE = "PAUSE"
    STOP = "STOP"

    metric: str | None = None
    mode: str | None = None
    time_attr = "training_iteration"  # what counts as time: each report must have it
    needs_metric = False
    pauses = False  # whether trials stop and go on later: then each decision needs a checkpoint

    def set_search_properties(self, metric: str | None, mode: str | None, **spec: Any) -> bool:
        """Take the metric and the mode of the Tuner. Return False if the scheduler has others already."""
        if (self.metric and metric and self.metric != metric) or (self.mode and mode and self.mode != mode):
            return False
        self.metric, self.mode = metric or self.metric, mode or self.mode
        return True

    def score_of(self, result: dict[str, Any]) -> float:
        """Return the metric of a result, so that more is better."""
        return score(lookup(result, str(self.metric)), str(self.mode))

    def on_trial_add(self, study: "Study", trial: "Trial") -> None:
        """Note a new trial."""

    def on_trial_result(self, study: "Study", trial: "Trial", result: dict[str, Any]) -> str:
        """Return CONTINUE, PAUSE or STOP for a trial that has reported."""
        return self.CONTINUE

    def choose_paused(self, study: "Study", paused: "tuple[Trial, ...]") -> "Trial | None":
        """Return the trial that goes on, of those that are paused; None: none yet.

        It is asked when there is room, and no new trial. If nothing runs, one has to go on, or `study.drop` to end all.
        """
        return paused[0]

    def has_all(self, result: dict[str, Any]) -> bool:
        """Return whether a trial has had all the time it may have."""
        return False

    def on_trial_complete(self, study: "Study", trial: "Trial", result: dict[str, Any]) -> None:
        """Note that a trial has ended, with its last result."""

    def on_trial_error(self, study: "Study", trial: "Trial") -> None:
        """Note that a trial has failed for good, or has ended without a report."""

    def on_trial_restored(self, study: "Study", trial: "Trial", result: dict[str, Any]) -> None:
        """Note a report of an earlier program, with whose trials the study goes on."""
        self.on_trial_result(study, trial, result)

    def was_paused(self, trial: "Trial") -> bool:
        """Return whether a trial of an earlier program waits for `choose_paused`, when all reports have been noted."""
        return False

    def next_report(self, trial: "Trial", iteration: int) -> float:
        """Return the number of the next report that needs a decision, after report `iteration`.

        Until then a trial reports without waiting. By default each report needs one.
        """
        return iteration + 1


class FIFOScheduler(TrialScheduler):
    """Lets each trial run to its end."""

    def next_report(self, trial: "Trial", iteration: int) -> float:
        """No report needs a decision, unless a subclass makes one."""
        return inf if type(self).on_trial_result is TrialScheduler.on_trial_result else iteration + 1

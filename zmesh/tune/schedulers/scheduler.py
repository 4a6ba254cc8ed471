"""The base class of trial schedulers, and the default scheduler."""

from math import inf
from typing import TYPE_CHECKING, Any

from zmesh._runs.metrics import lookup, score

if TYPE_CHECKING:
    from zmesh.tune._study import Study
    from zmesh.tune.experiment import Trial


class TrialScheduler:
    """Base class for schedulers, which decide whether trials continue, pause or stop. Hooks receive the study first."""

    CONTINUE = "CONTINUE"
    PAUSE = "PAUSE"
    STOP = "STOP"

    metric: str | None = None
    mode: str | None = None
    time_attr = "training_iteration"  # the result key that measures progress; every report must contain it
    needs_metric = False
    pauses = False  # whether it pauses trials, which then need a checkpoint at each decision

    def set_search_properties(self, metric: str | None, mode: str | None, **spec: Any) -> bool:
        """Adopt the Tuner's metric and mode. Return False if they conflict with the scheduler's own."""
        if (self.metric and metric and self.metric != metric) or (self.mode and mode and self.mode != mode):
            return False
        self.metric, self.mode = metric or self.metric, mode or self.mode
        return True

    def score_of(self, result: dict[str, Any]) -> float:
        """Return a result's metric as a score where higher is better."""
        return score(lookup(result, str(self.metric)), str(self.mode))

    def on_trial_add(self, study: "Study", trial: "Trial") -> None:
        """Called when a trial is created."""

    def on_trial_result(self, study: "Study", trial: "Trial", result: dict[str, Any]) -> str:
        """Return CONTINUE, PAUSE or STOP for a trial that has reported."""
        return self.CONTINUE

    def choose_paused(self, study: "Study", paused: "tuple[Trial, ...]") -> "Trial | None":
        """Return the paused trial to resume, or None to wait.

        Called when there is free capacity and no new trial to start. If no trial is running, this method must return a
        trial or terminate all paused trials with `study.drop`.
        """
        return paused[0]

    def has_all(self, result: dict[str, Any]) -> bool:
        """Return whether a trial has used its full time allowance, so that stopping it does not count as pruning."""
        return False

    def on_trial_complete(self, study: "Study", trial: "Trial", result: dict[str, Any]) -> None:
        """Called with the last result when a trial finishes."""

    def on_trial_error(self, study: "Study", trial: "Trial") -> None:
        """Called when a trial has failed and will not be retried, or has finished without reporting."""

    def on_trial_restored(self, study: "Study", trial: "Trial", result: dict[str, Any]) -> None:
        """Called with each saved result when an experiment is restored."""
        self.on_trial_result(study, trial, result)

    def was_paused(self, trial: "Trial") -> bool:
        """Return whether a restored trial must wait for `choose_paused`. Called after all results are replayed."""
        return False

    def next_report(self, trial: "Trial", iteration: int) -> float:
        """Return the first iteration after `iteration` that needs a decision.

        Until that iteration, the trial reports without blocking. By default, every report needs a decision.
        """
        return iteration + 1


class FIFOScheduler(TrialScheduler):
    """Runs every trial to completion, in order of creation."""

    def next_report(self, trial: "Trial", iteration: int) -> float:
        """Return infinity, unless a subclass overrides `on_trial_result`."""
        return inf if type(self).on_trial_result is TrialScheduler.on_trial_result else iteration + 1

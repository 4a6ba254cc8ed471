"""Callbacks that observe a running experiment. The names are Ray Tune's."""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from zmesh._runs.checkpoints import Checkpoint
    from zmesh.tune.experiment import Trial


class Callback:
    """Base class for experiment callbacks. Pass instances in `RunConfig(callbacks=[...])`.

    The methods run in the process that called `fit`, and an exception in one stops the experiment. `iteration` counts
    the steps of the control loop, and `trials` lists all trials created so far.
    """

    def setup(self, stop: Any = None, num_samples: int | None = None, **info: Any) -> None:
        """Called once before the first trial starts."""

    def on_step_begin(self, iteration: int, trials: "list[Trial]", **info: Any) -> None:
        """Called at the start of each step of the control loop."""

    def on_step_end(self, iteration: int, trials: "list[Trial]", **info: Any) -> None:
        """Called at the end of each step of the control loop."""

    def on_trial_start(self, iteration: int, trials: "list[Trial]", trial: "Trial", **info: Any) -> None:
        """Called when a trial is assigned to an actor."""

    def on_trial_restore(self, iteration: int, trials: "list[Trial]", trial: "Trial", **info: Any) -> None:
        """Called when a trial resumes from a checkpoint."""

    def on_trial_result(
        self, iteration: int, trials: "list[Trial]", trial: "Trial", result: dict[str, Any], **info: Any
    ) -> None:
        """Called when a trial reports a result."""

    def on_trial_save(self, iteration: int, trials: "list[Trial]", trial: "Trial", **info: Any) -> None:
        """Called when a trial has a new checkpoint, available as `trial.checkpoint`."""

    def on_checkpoint(
        self, iteration: int, trials: "list[Trial]", trial: "Trial", checkpoint: "Checkpoint", **info: Any
    ) -> None:
        """Called with each checkpoint that a trial reports."""

    def on_trial_complete(self, iteration: int, trials: "list[Trial]", trial: "Trial", **info: Any) -> None:
        """Called when a trial finishes without an error."""

    def on_trial_recover(self, iteration: int, trials: "list[Trial]", trial: "Trial", **info: Any) -> None:
        """Called when a trial has failed and will be retried."""

    def on_trial_error(self, iteration: int, trials: "list[Trial]", trial: "Trial", **info: Any) -> None:
        """Called when a trial has failed and will not be retried."""

    def on_experiment_end(self, trials: "list[Trial]", **info: Any) -> None:
        """Called when the experiment has finished."""

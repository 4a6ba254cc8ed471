"""What a program may hear of a search while it runs. Names are Ray Tune's."""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from zmesh.runs.checkpoints import Checkpoint
    from zmesh.tune.experiment import Trial


class Callback:
    """Subclass it. Its methods run in the process that called `fit`, and what they raise ends the search.

    `iteration` counts the rounds of the search, `trials` are all trials until now.
    """

    def setup(self, stop: Any = None, num_samples: int | None = None, **info: Any) -> None:
        """Prepare, before the first trial."""

    def on_step_begin(self, iteration: int, trials: "list[Trial]", **info: Any) -> None:
        """Note that a round of the search begins."""

    def on_step_end(self, iteration: int, trials: "list[Trial]", **info: Any) -> None:
        """Note that it has ended."""

    def on_trial_start(self, iteration: int, trials: "list[Trial]", trial: "Trial", **info: Any) -> None:
        """Note that a trial was given to a process."""

    def on_trial_restore(self, iteration: int, trials: "list[Trial]", trial: "Trial", **info: Any) -> None:
        """Note that a trial goes on from a checkpoint."""

    def on_trial_result(
        self, iteration: int, trials: "list[Trial]", trial: "Trial", result: dict[str, Any], **info: Any
    ) -> None:
        """Note a report."""

    def on_trial_save(self, iteration: int, trials: "list[Trial]", trial: "Trial", **info: Any) -> None:
        """Note that a trial has a new checkpoint, `trial.checkpoint`."""

    def on_checkpoint(
        self, iteration: int, trials: "list[Trial]", trial: "Trial", checkpoint: "Checkpoint", **info: Any
    ) -> None:
        """Note a checkpoint."""

    def on_trial_complete(self, iteration: int, trials: "list[Trial]", trial: "Trial", **info: Any) -> None:
        """Note that a trial has ended without an error."""

    def on_trial_recover(self, iteration: int, trials: "list[Trial]", trial: "Trial", **info: Any) -> None:
        """Note that a trial has failed, and is tried again."""

    def on_trial_error(self, iteration: int, trials: "list[Trial]", trial: "Trial", **info: Any) -> None:
        """Note that a trial has failed for good."""

    def on_experiment_end(self, trials: "list[Trial]", **info: Any) -> None:
        """Note that the search is over."""

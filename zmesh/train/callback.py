"""`UserCallback`: what a program hears of its training run while `fit` works."""

from dataclasses import dataclass
from typing import Any

from zmesh.runs.checkpoints import Checkpoint
from zmesh.runs.settings import RunConfig


@dataclass(frozen=True)
class TrainRunContext:
    """The run of which a callback hears.

    Attributes:
        run_config: as the trainer was given it, with the name of the run.
    """

    run_config: RunConfig

    def get_run_config(self) -> RunConfig:
        """Return it."""
        return self.run_config


class UserCallback:
    """Subclass it, and give objects of it as `RunConfig(callbacks=[...])`. They are called in the process of `fit`.

    Example:
        >>> class Printer(zmesh.train.UserCallback):
        ...     def after_report(self, run_context, metrics, checkpoint):
        ...         print(metrics[0])
        >>> run = zmesh.train.RunConfig(callbacks=[Printer()])
    """

    def after_report(
        self, run_context: TrainRunContext, metrics: list[dict[str, Any]], checkpoint: Checkpoint | None
    ) -> None:
        """Hear what all ranks have reported; `metrics` has a dict for each rank."""

    def after_exception(self, run_context: TrainRunContext, worker_exceptions: dict[int, BaseException]) -> None:
        """Hear that ranks have failed, {rank: error}, before they start anew or the run ends."""

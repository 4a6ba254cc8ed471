"""`UserCallback`, which observes a training run during `fit`."""

from dataclasses import dataclass
from typing import Any

from zmesh._runs.checkpoints import Checkpoint
from zmesh._runs.settings import RunConfig


@dataclass(frozen=True)
class TrainRunContext:
    """Information about the training run, passed to callbacks.

    Attributes:
        run_config: The trainer's RunConfig, with the name of the run filled in.
    """

    run_config: RunConfig

    def get_run_config(self) -> RunConfig:
        """Return the run's RunConfig."""
        return self.run_config


class UserCallback:
    """Base class for training callbacks. Pass instances in `RunConfig(callbacks=[...])`.

    The methods run in the process that called `fit`.

    Example:
        >>> class Printer(zmesh.train.UserCallback):
        ...     def after_report(self, run_context, metrics, checkpoint):
        ...         print(metrics[0])
        >>> run = zmesh.train.RunConfig(callbacks=[Printer()])
    """

    def after_report(
        self, run_context: TrainRunContext, metrics: list[dict[str, Any]], checkpoint: Checkpoint | None
    ) -> None:
        """Called once all ranks have reported. `metrics` holds one dict per rank."""

    def after_exception(self, run_context: TrainRunContext, worker_exceptions: dict[int, BaseException]) -> None:
        """Called with {rank: exception} when ranks have failed, before they restart or the run ends."""

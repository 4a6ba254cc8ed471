"""The base of the LightGBM and XGBoost callbacks, which report each boosting round and save checkpoints."""

import os
from collections.abc import Callable
from typing import Any

from zmesh._runs.checkpoints import Checkpoint
from zmesh.tune.integration._reporting import Metrics, report_with_file, select_metrics


class RoundCallback:
    """Reports each boosting round. Subclasses connect it to their library's callback interface.

    Args:
        metrics: The metrics to report, as names or `{reported name: library name}`. Default: all. Library names have
            the form "eval-logloss", where "eval" is the name of the dataset.
        filename: The name of the model file in the checkpoint. Default: CHECKPOINT_NAME.
        frequency: Number of rounds between checkpoints. 0 disables periodic checkpoints.
        checkpoint_at_end: Whether to save a checkpoint after the last round.
        results_postprocessing_fn: Transforms the metrics before they are reported.
    """

    CHECKPOINT_NAME: str
    _booster: Callable[..., Any]  # the class of the library's models
    _report = staticmethod(report_with_file)

    def __init__(
        self,
        metrics: Metrics = None,
        filename: str | None = None,
        frequency: int = 0,
        checkpoint_at_end: bool = True,
        results_postprocessing_fn: Callable[[dict[str, Any]], dict[str, Any]] | None = None,
    ) -> None:
        super().__init__()
        self._metrics, self._filename, self._every = metrics, filename or self.CHECKPOINT_NAME, frequency
        self._saves_last, self._change = checkpoint_at_end, results_postprocessing_fn

    @classmethod
    def get_model(cls, checkpoint: Checkpoint, filename: str | None = None) -> Any:
        """Load the library's `Booster` from a checkpoint."""
        with checkpoint.as_directory() as folder:
            return cls._booster(model_file=os.path.join(folder, filename or cls.CHECKPOINT_NAME))

    def _report_round(
        self, round_index: int, available: dict[str, Any], save: Callable[[str], Any] | None, *, is_last: bool = False
    ) -> tuple[dict[str, Any], bool]:
        """Report a round, counted from 0. Return the metrics and whether a checkpoint was due."""
        metrics = select_metrics(self._metrics, available)
        if self._change is not None:
            metrics = self._change(metrics)
        is_checkpoint_due = (is_last and self._saves_last) or (self._every > 0 and (round_index + 1) % self._every == 0)
        self._report(metrics, self._filename, save if is_checkpoint_due else None)
        return metrics, is_checkpoint_due

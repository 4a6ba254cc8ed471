"""What the callbacks for LightGBM and XGBoost share: they report each round, and save the model now and then."""

import os
from collections.abc import Callable
from typing import Any

from zmesh.runs.checkpoints import Checkpoint
from zmesh.tune.integration.reporting import Metrics, chosen, report_with_file


class RoundCallback:
    """Reports each round of boosting. A subclass says when one is over.

    Args:
        metrics: which ones: names, or `{name in the report: name in the library}`; by default all. They are called as
            "eval-logloss": that of the data which the library knows as "eval".
        filename: of the model in the directory of the checkpoint; by default CHECKPOINT_NAME.
        frequency: rounds between two checkpoints; 0: there are none.
        checkpoint_at_end: whether the last round gives one.
        results_postprocessing_fn: changes the metrics before they are reported.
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
        """Return the model of a checkpoint."""
        with checkpoint.as_directory() as folder:
            return cls._booster(model_file=os.path.join(folder, filename or cls.CHECKPOINT_NAME))

    def _tell(
        self, number: int, there: dict[str, Any], save: Callable[[str], Any] | None, *, is_last: bool = False
    ) -> tuple[dict[str, Any], bool]:
        """Report a round, the first is 0. Return the metrics, and whether the model was saved with them."""
        metrics = chosen(self._metrics, there)
        if self._change is not None:
            metrics = self._change(metrics)
        saves = (is_last and self._saves_last) or (self._every > 0 and (number + 1) % self._every == 0)
        self._report(metrics, self._filename, save if saves else None)
        return metrics, saves

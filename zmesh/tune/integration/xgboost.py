"""XGBoost integration: `xgboost.train(..., callbacks=[TuneReportCheckpointCallback()])` reports each round."""

from typing import Any

from xgboost import Booster
from xgboost.callback import TrainingCallback

from zmesh.tune.integration._boosting import RoundCallback
from zmesh.tune.integration._reporting import amend_with_file


class TuneReportCheckpointCallback(RoundCallback, TrainingCallback):  # type: ignore[misc]  # the library may be missing
    """Reports each boosting round and saves checkpoints. Metric names start with a name from `evals=`.

    See `RoundCallback` for the arguments. With `xgboost.cv` there is no model, so no checkpoints are saved.
    """

    CHECKPOINT_NAME = "model.ubj"
    _booster = Booster

    def after_iteration(self, model: Any, epoch: int, evals_log: dict[str, dict[str, Any]]) -> bool:
        """Report a round. Called by XGBoost."""
        metrics = {
            f"{dataset}-{name}": values[-1] for dataset, log in evals_log.items() for name, values in log.items()
        }
        # `xgboost.cv` gives the mean and the standard deviation over the folds.
        for name, (mean, deviation) in [(name, value) for name, value in metrics.items() if isinstance(value, tuple)]:
            metrics |= {name: mean, f"{name}-mean": mean, f"{name}-std": deviation}
        self._last = self._report_round(epoch, metrics, getattr(model, "save_model", None))
        return False

    def after_training(self, model: Any) -> Any:
        """Attach the final model to the last report if `checkpoint_at_end` is set. Called by XGBoost."""
        if self._saves_last and hasattr(model, "save_model"):
            amend_with_file(self._filename, model.save_model)
        return model

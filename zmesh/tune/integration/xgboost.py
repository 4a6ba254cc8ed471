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
        found = {f"{data}-{name}": values[-1] for data, log in evals_log.items() for name, values in log.items()}
        for name, (mean, spread) in [(name, one) for name, one in found.items() if isinstance(one, tuple)]:
            found |= {name: mean, f"{name}-mean": mean, f"{name}-std": spread}  # of `xgboost.cv`
        self._last = self._report_round(epoch, found, getattr(model, "save_model", None))
        return False

    def after_training(self, model: Any) -> Any:
        """Attach the final model to the last report if `checkpoint_at_end` is set. Called by XGBoost."""
        if self._saves_last and hasattr(model, "save_model"):
            amend_with_file(self._filename, model.save_model)
        return model

"""For XGBoost: `xgboost.train(..., callbacks=[TuneReportCheckpointCallback()])` reports each round of boosting."""

from typing import Any

from xgboost import Booster
from xgboost.callback import TrainingCallback

from zmesh.tune.integration.boosting import RoundCallback
from zmesh.tune.integration.reporting import amend_with_file


class TuneReportCheckpointCallback(RoundCallback, TrainingCallback):  # type: ignore[misc]  # the library may be missing
    """See RoundCallback. The data are called as `evals=` says. `xgboost.cv` has no model to save."""

    CHECKPOINT_NAME = "model.ubj"
    _booster = Booster

    def after_iteration(self, model: Any, epoch: int, evals_log: dict[str, dict[str, Any]]) -> bool:
        """See TrainingCallback."""
        found = {f"{data}-{name}": values[-1] for data, log in evals_log.items() for name, values in log.items()}
        for name, (mean, spread) in [(name, one) for name, one in found.items() if isinstance(one, tuple)]:
            found |= {name: mean, f"{name}-mean": mean, f"{name}-std": spread}  # of `xgboost.cv`
        self._last = self._tell(epoch, found, getattr(model, "save_model", None))
        return False

    def after_training(self, model: Any) -> Any:
        """See TrainingCallback."""
        if self._saves_last and hasattr(model, "save_model"):
            amend_with_file(self._filename, model.save_model)
        return model

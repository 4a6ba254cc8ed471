"""LightGBM integration: `lightgbm.train(..., callbacks=[TuneReportCheckpointCallback()])` reports each round."""

from typing import Any

from lightgbm import Booster

from zmesh.tune.integration._boosting import RoundCallback


class TuneReportCheckpointCallback(RoundCallback):
    """Reports each boosting round and saves checkpoints. Metric names start with a name from `valid_names=`.

    See `RoundCallback` for the arguments.
    """

    CHECKPOINT_NAME = "model.txt"
    order = 20  # LightGBM calls its callbacks in ascending `order`
    _booster = Booster

    def __call__(self, env: Any) -> None:
        """Report a round; `env` is LightGBM's CallbackEnv."""
        metrics = {}
        for dataset, name, *values in env.evaluation_result_list:
            if len(values) == 2:
                metrics[f"{dataset}-{name}"] = values[0]
            else:  # `lightgbm.cv` gives the mean and the standard deviation over the folds
                mean, _, deviation, *_ = values
                metrics |= {f"{dataset}-{name}-mean": mean, f"{dataset}-{name}-stdv": deviation}
        self._report_round(env.iteration, metrics, env.model.save_model, is_last=env.iteration == env.end_iteration - 1)

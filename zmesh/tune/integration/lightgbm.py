"""LightGBM integration: `lightgbm.train(..., callbacks=[TuneReportCheckpointCallback()])` reports each round."""

from typing import Any

from lightgbm import Booster

from zmesh.tune.integration._boosting import RoundCallback


class TuneReportCheckpointCallback(RoundCallback):
    """Reports each boosting round and saves checkpoints. Metric names start with a name from `valid_names=`.

    See `RoundCallback` for the arguments.
    """

    CHECKPOINT_NAME = "model.txt"
    order = 20  # LightGBM calls those with a lower number first
    _booster = Booster

    def __call__(self, env: Any) -> None:
        """Report a round; `env` is LightGBM's CallbackEnv."""
        found = {}
        for data, name, *values in env.evaluation_result_list:
            if len(values) == 2:
                found[f"{data}-{name}"] = values[0]
            else:  # of `lightgbm.cv`: mean, and deviation at the end
                mean, _, deviation, *_ = values
                found |= {f"{data}-{name}-mean": mean, f"{data}-{name}-stdv": deviation}
        self._report_round(env.iteration, found, env.model.save_model, is_last=env.iteration == env.end_iteration - 1)

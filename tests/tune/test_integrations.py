"""The LightGBM, XGBoost and Lightning callbacks, running inside trials."""

import os
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

import zmesh
from zmesh import tune

pytestmark = pytest.mark.slow
for library in ("lightgbm", "xgboost"):
    pytest.importorskip(library, reason=".ci/run installs it")


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    with zmesh.init("local", num_cpus=2):
        yield


X = np.random.default_rng(0).random((200, 1))
Y = (X[:, 0] > 0.5).astype(float)
ROUNDS = 5


def train_lightgbm(config: dict[str, Any]) -> None:
    import lightgbm

    from zmesh.tune.integration.lightgbm import TuneReportCheckpointCallback

    data = lightgbm.Dataset(X, Y)
    callback = TuneReportCheckpointCallback(**config["callback"])
    settings = {"objective": "binary", "metric": "binary_logloss", "num_leaves": 2, "verbose": -1, "num_threads": 1}
    lightgbm.train(settings, data, ROUNDS, valid_sets=[data], valid_names=["eval"], callbacks=[callback])


def train_xgboost(config: dict[str, Any]) -> None:
    import xgboost

    from zmesh.tune.integration.xgboost import TuneReportCheckpointCallback

    data = xgboost.DMatrix(X, Y)
    callback = TuneReportCheckpointCallback(**config["callback"])
    settings = {"objective": "binary:logistic", "max_depth": 1, "nthread": 1}
    xgboost.train(settings, data, ROUNDS, evals=[(data, "eval")], verbose_eval=False, callbacks=[callback])


@pytest.mark.parametrize(
    ("boost", "metric", "filename"),
    [(train_lightgbm, "eval-binary_logloss", "model.txt"), (train_xgboost, "eval-logloss", "model.ubj")],
)
def test_boosting_callbacks_report_each_round_and_checkpoint_the_model(boost: Any, metric: str, filename: str) -> None:
    def doubled(metrics: dict[str, Any]) -> dict[str, Any]:
        return metrics | {"double": 2 * metrics["loss"]}

    renamed = {"metrics": {"loss": metric}, "results_postprocessing_fn": doubled}
    callbacks = [{}, renamed | {"filename": "trees.json", "frequency": 2, "checkpoint_at_end": False}]
    results = tune.Tuner(boost, param_space={"callback": tune.grid_search(callbacks)}).fit()
    assert not results.errors
    default, customized = results
    assert default.metrics["training_iteration"] == customized.metrics["training_iteration"] == ROUNDS
    assert default.metrics[metric] == customized.metrics["loss"] == customized.metrics["double"] / 2 < 0.6
    assert metric not in customized.metrics
    assert [metrics["training_iteration"] for _, metrics in default.best_checkpoints] == [ROUNDS]
    assert [metrics["training_iteration"] for _, metrics in customized.best_checkpoints] == [2, 4]
    assert default.checkpoint is not None
    assert os.listdir(default.checkpoint.path) == [filename]
    assert customized.checkpoint is not None
    assert os.listdir(customized.checkpoint.path) == ["trees.json"]
    if boost is train_lightgbm:
        from zmesh.tune.integration.lightgbm import TuneReportCheckpointCallback as Callback

        assert Callback.get_model(default.checkpoint).num_trees() == ROUNDS
    else:
        from zmesh.tune.integration.xgboost import TuneReportCheckpointCallback as Callback

        assert Callback.get_model(default.checkpoint).num_boosted_rounds() == ROUNDS
    assert Callback.get_model(customized.checkpoint, "trees.json") is not None


def test_xgboost_cv_reports_means_and_deviations_without_a_checkpoint() -> None:
    def validate(config: dict[str, Any]) -> dict[str, Any]:
        import xgboost

        from zmesh.tune.integration.xgboost import TuneReportCheckpointCallback

        settings = {"objective": "binary:logistic", "max_depth": 1, "nthread": 1}
        callbacks = [TuneReportCheckpointCallback(frequency=2)]
        table = xgboost.cv(settings, xgboost.DMatrix(X, Y), ROUNDS, as_pandas=False, callbacks=callbacks)
        return {"mean": table["test-logloss-mean"][-1], "std": table["test-logloss-std"][-1]}

    (result,) = tune.Tuner(validate).fit()
    assert (result.error, result.checkpoint, len(result.reports)) == (None, None, ROUNDS + 1)
    last = result.metrics
    assert last["test-logloss"] == last["test-logloss-mean"] == pytest.approx(last["mean"])
    assert last["test-logloss-std"] == pytest.approx(last["std"])


def test_the_lightning_callback_reports_a_checkpoint_after_each_validation() -> None:
    pl = pytest.importorskip("pytorch_lightning")
    import torch

    class Line(pl.LightningModule):  # type: ignore[misc,name-defined]
        def __init__(self, rate: float) -> None:
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)
            self.rate = rate

        def training_step(self, batch: Any, index: int) -> Any:
            return (self.layer(batch) - 3 * batch).square().mean()

        def validation_step(self, batch: Any, index: int) -> None:
            self.log("off", self.training_step(batch, index))

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), lr=self.rate)

    def train(config: dict[str, Any]) -> None:
        from zmesh.tune.integration.pytorch_lightning import TuneReportCheckpointCallback

        quiet: dict[str, Any] = {"enable_progress_bar": False, "enable_model_summary": False, "logger": False}
        callback = TuneReportCheckpointCallback({"loss": "off"}, filename="line")
        trainer = pl.Trainer(max_epochs=2, accelerator="cpu", callbacks=[callback], enable_checkpointing=False, **quiet)
        loader = torch.utils.data.DataLoader(torch.linspace(-1, 1, 64).reshape(-1, 1), batch_size=8)
        torch.manual_seed(0)  # with some initial weights, the lower learning rate leads after the first epoch
        trainer.fit(Line(config["rate"]), loader, loader)

    results = tune.minimize(train, {"rate": tune.grid_search([0.001, 0.3])}, metric="loss")
    assert not results.errors
    assert results.best.config == {"rate": 0.3}
    assert results.best.metrics["training_iteration"] == 2
    assert results.best.checkpoint is not None
    assert os.listdir(results.best.checkpoint.path) == ["line"]

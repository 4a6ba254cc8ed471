"""Programs written for Ray Train with Lightning, Transformers, XGBoost and others, with the imports changed."""

import json
import os
import pathlib
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

import zmesh
from zmesh import train
from zmesh.train.tensorflow import TensorflowTrainer
from zmesh.train.torch import TorchTrainer

pytestmark = pytest.mark.slow
torch = pytest.importorskip("torch", reason=".ci/run installs it")

TWO = train.ScalingConfig(num_workers=2)


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    with zmesh.init("local", num_cpus=2, labels={"trusted-network": "true"}):
        yield


def test_a_lightning_module_trains_in_two_ranks_and_reports_each_epoch() -> None:
    pl = pytest.importorskip("pytorch_lightning")

    class Line(pl.LightningModule):  # type: ignore[misc,name-defined]
        def __init__(self) -> None:
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)

        def training_step(self, batch: Any, index: int) -> Any:
            loss = (self.layer(batch) - 3 * batch).square().mean()
            self.log("loss", loss)
            return loss

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), lr=0.3)

    def loop() -> int:
        from zmesh.train import lightning

        trainer = pl.Trainer(
            max_epochs=3,
            devices="auto",
            accelerator="cpu",
            strategy=lightning.RayDDPStrategy(),
            plugins=[lightning.RayLightningEnvironment()],
            callbacks=[lightning.RayTrainReportCallback()],
            enable_progress_bar=False,
            enable_checkpointing=False,
            logger=False,
        )
        trainer = lightning.prepare_trainer(trainer)
        loader = torch.utils.data.DataLoader(torch.linspace(-1, 1, 64).reshape(-1, 1), batch_size=8)
        trainer.fit(Line(), train_dataloaders=loader)
        return int(trainer.world_size)

    result = TorchTrainer(loop, scaling_config=TWO).fit()
    assert result.return_value == 2
    assert [metrics["epoch"] for metrics in result.reports] == [0, 1, 2]
    assert result.metrics["step"] == 3 * 4, "each rank has half of the eight batches"
    assert result.checkpoint is not None
    assert os.listdir(result.checkpoint.path) == ["checkpoint.ckpt"]


def test_a_transformers_trainer_runs_distributed_and_reports_when_it_saves(tmp_path: pathlib.Path) -> None:
    transformers = pytest.importorskip("transformers")
    pytest.importorskip("accelerate")

    class Model(torch.nn.Module):  # type: ignore[misc,name-defined]
        def __init__(self) -> None:
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)

        def forward(self, x: Any, labels: Any) -> dict[str, Any]:
            return {"loss": (self.layer(x) - labels).square().mean()}

    class Batches:
        """An iterable of batches, like the result of `iter_torch_batches`."""

        def __iter__(self) -> Iterator[dict[str, Any]]:
            x = torch.arange(4.0).reshape(-1, 1)
            return iter([{"x": x, "labels": 2 * x}] * 4)

    def loop() -> int:
        from zmesh.train.huggingface.transformers import RayTrainReportCallback, prepare_trainer

        settings = transformers.TrainingArguments(
            str(tmp_path),
            max_steps=4,
            save_strategy="steps",
            save_steps=2,
            logging_steps=2,
            report_to=[],
            disable_tqdm=True,
        )
        trainer = transformers.Trainer(Model(), settings, train_dataset=Batches(), eval_dataset={"a": Batches()})
        trainer.add_callback(RayTrainReportCallback())
        prepare_trainer(trainer).train()
        assert "eval_a_loss" in trainer.evaluate()
        return int(settings.world_size)

    for step in (4, 6):  # of an earlier run
        (tmp_path / f"checkpoint-{step}").mkdir()
        (tmp_path / f"checkpoint-{step}" / "old.bin").touch()
    result = TorchTrainer(loop, scaling_config=TWO).fit()
    assert result.return_value == 2
    assert [metrics["step"] for metrics in result.reports] == [2, 4]
    assert result.checkpoint is not None
    names = set(os.listdir(pathlib.Path(result.checkpoint.path, "checkpoint")))
    assert {"trainer_state.json", "rng_state_0.pth", "rng_state_1.pth"} <= names
    assert "old.bin" not in names


def rows(seed: int) -> "np.ndarray[Any, Any]":
    """Return rows (x, 1 if x is above 0.5 else 0)."""
    x = np.random.default_rng(seed).random((400, 1))
    return np.hstack([x, x > 0.5])


def test_xgboost_ranks_build_the_same_trees_from_their_shards() -> None:
    xgboost = pytest.importorskip("xgboost")
    from zmesh.train.xgboost import RayTrainReportCallback, XGBoostTrainer

    def loop(config: dict[str, Any]) -> str:
        train_rows, valid_rows = train.get_dataset_shard("train"), train.get_dataset_shard("valid")
        matrix, valid = (
            xgboost.DMatrix(train_rows[:, :1], train_rows[:, 1]),
            xgboost.DMatrix(valid_rows[:, :1], valid_rows[:, 1]),
        )
        assert matrix.num_row() == 200
        booster = xgboost.train(
            config, matrix, 3, evals=[(valid, "valid")], verbose_eval=False, callbacks=[RayTrainReportCallback()]
        )
        dump = "".join(booster.get_dump())
        assert train.collective.broadcast_from_rank_zero(dump) == dump
        return dump

    result = XGBoostTrainer(
        loop,
        train_loop_config={"objective": "binary:logistic", "max_depth": 1, "nthread": 1},
        datasets={"train": rows(0), "valid": rows(1)},
        scaling_config=TWO,
    ).fit()
    assert result.metrics["valid-logloss"] < 0.4
    assert len(result.reports) == 4, "three rounds, and a final report with the model"
    assert result.checkpoint is not None
    assert "".join(RayTrainReportCallback.get_model(result.checkpoint).get_dump()) == result.return_value


def test_lightgbm_ranks_build_the_same_trees_from_their_shards() -> None:
    lightgbm = pytest.importorskip("lightgbm")
    from zmesh.train.lightgbm import LightGBMTrainer, RayTrainReportCallback, get_network_params

    def loop(config: dict[str, Any]) -> None:
        train_rows, valid_rows = train.get_dataset_shard("train"), train.get_dataset_shard("valid")
        data = lightgbm.Dataset(train_rows[:, :1], train_rows[:, 1])
        valid = lightgbm.Dataset(valid_rows[:, :1], valid_rows[:, 1], reference=data)
        booster = lightgbm.train(
            config | get_network_params(), data, 3, valid_sets=[valid], callbacks=[RayTrainReportCallback()]
        )
        predicted = booster.predict([[0.1], [0.9]]).tolist()
        assert train.collective.broadcast_from_rank_zero(predicted) == predicted

    settings = {"objective": "binary", "tree_learner": "data_parallel", "pre_partition": True, "num_threads": 1}
    result = LightGBMTrainer(
        loop,
        train_loop_config=settings | {"num_leaves": 2, "verbose": -1},
        datasets={"train": rows(0), "valid": rows(1)},
        scaling_config=TWO,
    ).fit()
    assert result.metrics["valid_0-binary_logloss"] < 0.6
    assert result.checkpoint is not None
    assert RayTrainReportCallback.get_model(result.checkpoint).num_trees() == 3


def test_jax_lists_the_devices_of_all_ranks() -> None:
    pytest.importorskip("jax")
    from zmesh.train.jax import JaxTrainer

    def loop() -> tuple[int, int]:
        import jax

        return len(jax.devices()), len(jax.local_devices())

    assert JaxTrainer(loop, scaling_config=TWO).fit().return_value == (2, 1)


def test_a_jax_function_and_its_config_may_hold_arrays():
    jnp = pytest.importorskip("jax.numpy")
    from zmesh.train.jax import JaxTrainer

    weights, scratch = jnp.arange(3), np.zeros(100_000)

    def loop(config):
        scratch[0] = 1
        return int(weights @ config["x"])

    assert JaxTrainer(loop, train_loop_config={"x": jnp.ones(3)}, scaling_config=TWO).fit().return_value == 3


def test_tf_config_lists_all_ranks() -> None:
    def loop() -> None:
        tf_config = json.loads(os.environ["TF_CONFIG"])
        assert len(set(tf_config["cluster"]["worker"])) == 2
        assert tf_config["task"] == {"type": "worker", "index": train.get_context().get_world_rank()}

    TensorflowTrainer(loop, scaling_config=TWO).fit()

"""The public API of trainers, with the ranks running in the test's process."""

import copy
import os
import pathlib
import tempfile
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

import zmesh
import zmesh.testing
from zmesh import train, tune
from zmesh._runs import checkpoints
from zmesh._runs.storage import Storage
from zmesh.exceptions import ConfigError, WorkerGroupError
from zmesh.train import CheckpointConfig, DataParallelTrainer, RunConfig, ScalingConfig, context
from zmesh.train.datasets import Datasets
from zmesh.tune._storage.backups import StudyBackup
from zmesh.tune.integration.ray_train import TuneReportCallback

TWO = ScalingConfig(num_workers=2)


@pytest.fixture(autouse=True)
def mesh(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("ZMESH_RESULTS_DIR", str(tmp_path))
    with zmesh.testing.mesh():
        yield
    context._active_sessions.clear()  # the threads of ranks that were killed while waiting never leave their sessions


def save(name: str, text: str) -> train.Checkpoint:
    with tempfile.TemporaryDirectory() as path:
        pathlib.Path(path, name).write_text(text)
        return train.Checkpoint.from_directory(path).shared()


def test_a_checkpoint_survives_chunking_and_merging(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checkpoints, "PIECE_BYTES", 4)
    parts = [save("large", "0123456789"), save("empty", ""), save("same", "longer than the other")]
    merged = train.Checkpoint.merged([*parts, save("same", "short")])
    with merged.as_directory() as path:
        contents = {file.name: file.read_text() for file in pathlib.Path(path).iterdir()}
    assert contents == {"large": "0123456789", "empty": "", "same": "short"}


def test_a_backup_retains_a_checkpoint_after_the_driver_writes_it_to_disk(tmp_path: pathlib.Path) -> None:
    backup, checkpoint = StudyBackup(), save("state", "1")
    backup.write([], {0: {1: copy.copy(checkpoint)}})
    checkpoint.keep(str(tmp_path / "checkpoint"))
    checkpoint.release()
    backup.write([], {0: {1: copy.copy(checkpoint)}})
    (kept,) = backup.read()[1][0].values()
    assert kept.is_shared
    assert not checkpoint.is_shared


def epochs(config: dict[str, Any]) -> int:
    """Save one file per rank in each epoch, starting after the checkpoint's epoch. Return the first epoch."""
    rank = train.get_context().get_world_rank()
    first, checkpoint = 0, train.get_checkpoint()
    if checkpoint is not None:
        with checkpoint.as_directory() as path:
            first = int(pathlib.Path(path, f"rank-{rank}").read_text()) + 1
    for epoch in range(first, config["epochs"]):
        if epoch == config.get("fails_at") and not (first and config.get("recovers")):
            raise ValueError(f"epoch {epoch}")
        train.report({"epoch": np.int64(epoch), "rank": rank}, checkpoint=save(f"rank-{rank}", str(epoch)))
    return first


@pytest.mark.parametrize("workers", [0, 1, 2])
def test_a_result_has_what_rank_0_reported_and_the_files_of_all_ranks(workers: int) -> None:
    run = RunConfig(name="run", checkpoint_config=CheckpointConfig(num_to_keep=2))
    scaling = ScalingConfig(num_workers=workers)
    result = DataParallelTrainer(epochs, train_loop_config={"epochs": 4}, scaling_config=scaling, run_config=run).fit()
    assert result.metrics == {"epoch": 3, "rank": 0}
    assert [report["epoch"] for report in result.reports] == [0, 1, 2, 3]
    assert [metrics["epoch"] for _, metrics in result.best_checkpoints] == [2, 3]
    assert result.checkpoint is not None
    assert pathlib.Path(result.checkpoint.path) == pathlib.Path(result.path, "checkpoints", "checkpoint_000004")
    loaded = train.Result.from_path(result.path)
    assert (loaded.metrics, loaded.reports, len(loaded.best_checkpoints)) == (result.metrics, result.reports, 2)
    names = sorted(file.name for file in pathlib.Path(result.checkpoint.path).iterdir())
    assert names == [f"rank-{rank}" for rank in range(max(workers, 1))]
    assert result.return_value == 0


def test_the_ray_air_aliases_work_with_a_trainer() -> None:
    from zmesh import air, cloudpickle
    from zmesh.air import session

    def loop() -> None:
        data = cloudpickle.loads(cloudpickle.dumps(session.get_dataset_shard("train")))
        session.report({"rows": len(data), "place": [session.get_world_rank(), session.get_world_size()]})

    scaling = air.config.ScalingConfig(num_workers=2)
    trainer = DataParallelTrainer(loop, scaling_config=scaling, run_config=air.RunConfig(), datasets={"train": [1, 2]})
    assert trainer.fit().metrics["rows"] == 1
    assert trainer.fit().metrics["place"] == [0, 2]


def test_reusing_a_name_resumes_a_failed_run_and_restarts_a_finished_one() -> None:
    def fit(**config: int) -> train.Result:
        settings: dict[str, Any] = {"scaling_config": TWO, "run_config": RunConfig(name="run")}
        return DataParallelTrainer(epochs, train_loop_config={"epochs": 4} | config, **settings).fit()

    with pytest.raises(WorkerGroupError, match=r"rank . of 2: ValueError: epoch 2. To resume .* name 'run'") as caught:
        fit(fails_at=2, recovers=True)
    assert isinstance(caught.value.worker_failures[0], ValueError)
    assert isinstance(caught.value.__cause__, ValueError)
    result = fit(fails_at=2, recovers=True)
    assert result.return_value == 2
    assert [metrics["epoch"] for metrics in result.reports] == [0, 1, 2, 3]
    assert fit().return_value == 0


def test_barrier_and_broadcast_reach_all_ranks() -> None:
    def loop() -> Any:
        context = train.get_context()
        train.collective.barrier()
        received = train.collective.broadcast_from_rank_zero({"from": context.get_world_rank()})
        train.report(received | {"size": context.get_world_size(), "name": context.get_experiment_name()})

    calls = []

    class Listener(train.UserCallback):
        def after_report(self, run_context: Any, metrics: Any, checkpoint: Any) -> None:
            calls.append((run_context.run_config.name, metrics, checkpoint))

    run = RunConfig(name="run", callbacks=[Listener()])
    DataParallelTrainer(loop, scaling_config=ScalingConfig(num_workers=3), run_config=run).fit()
    assert calls == [("run", [{"from": 0, "size": 3, "name": "run"}] * 3, None)]


class Numbers:
    """A dataset that splits itself."""

    def streaming_split(self, n: int, *, equal: bool) -> list[list[int]]:
        assert equal
        return [list(range(10))[rank::n] for rank in range(n)]


def test_each_rank_gets_its_shard_of_a_dataset() -> None:
    def loop() -> None:
        train.report({name: list(train.get_dataset_shard(name)) for name in ("train", "valid", "made")})

    datasets = {"train": Numbers(), "valid": Numbers(), "made": lambda: range(5)}
    config = train.DataConfig(datasets_to_split=["train", "made"])
    result = DataParallelTrainer(loop, scaling_config=TWO, datasets=datasets, dataset_config=config).fit()
    assert result.metrics == {"train": [0, 2, 4, 6, 8], "valid": list(range(10)), "made": [0, 2]}


class Lines:
    """A dataset that supports only iteration, like a file that is reopened for each pass."""

    def __iter__(self) -> Iterator[str]:
        return iter("abcde")


class Squares:
    """A map-style dataset as in PyTorch, which supports indexing but not slicing."""

    def __len__(self) -> int:
        return 5

    def __getitem__(self, index: int) -> int:
        return [0, 1, 4, 9, 16][index]


@pytest.mark.parametrize(
    ("dataset", "first", "second"),
    [
        ([1, 2, 3, 4, 5], [1, 3], [2, 4]),
        (np.arange(10).reshape(5, 2), [[0, 1], [4, 5]], [[2, 3], [6, 7]]),
        (Lines(), ["a", "c"], ["b", "d"]),
        (Squares(), [0, 4], [1, 9]),
    ],
)
def test_shards_of_plain_data_have_equal_length_and_keep_their_type(dataset: Any, first: Any, second: Any) -> None:
    parts = [shards["a"] for shards in Datasets({"a": dataset}, train.DataConfig()).shards(2)]
    assert [[np.asarray(item).tolist() for item in part] for part in parts] == [first, second]
    if not isinstance(dataset, Lines):
        assert [len(part) for part in parts] == [2, 2]
        assert np.array_equal(parts[1][1], dataset[3])
    if isinstance(dataset, list | np.ndarray):
        assert type(parts[0]) is type(dataset)


@pytest.mark.parametrize(
    ("datasets", "names", "text"),
    [
        ([1, 2], "all", 'must be a dict such as {"train":'),
        ({"train": "data.csv"}, "all", "'train' must be a list, an array.* got str"),
        ({"train": {"x": [1]}}, "all", "got dict"),
        ({"train": {1, 2}}, "all", "got set"),
        ({"train": (np.ones(3), np.ones(3))}, "all", "is a tuple of arrays"),
        ({"train": iter([1])}, "all", "is a list_iterator, which can be read only once. Pass a list"),
        ({"train": [1]}, ["valid"], "unknown names: valid; the trainer's datasets are: train"),
        ({"train": [1]}, "train", 'must be "all" or a list of names'),
    ],
)
def test_invalid_datasets_are_rejected_with_advice(datasets: Any, names: Any, text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        DataParallelTrainer(epochs, datasets=datasets, dataset_config=train.DataConfig(datasets_to_split=names))


def test_only_the_first_dict_checkpoint_is_kept() -> None:
    def shard() -> None:
        train.report({}, train.Checkpoint.from_dict({"rank": train.get_context().get_world_rank()}))

    result = DataParallelTrainer(shard, scaling_config=train.ScalingConfig(num_workers=2)).fit()
    assert result.checkpoint is not None
    assert result.checkpoint.to_dict() == {"rank": 0}


def test_a_result_keeps_its_checkpoint_when_its_name_is_used_again() -> None:
    def save(config: dict[str, int]) -> None:
        train.report({}, train.Checkpoint.from_dict(config))

    run = train.RunConfig(name="twice")
    results = [DataParallelTrainer(save, train_loop_config={"x": x}, run_config=run).fit() for x in (1, 2)]
    assert [result.checkpoint and result.checkpoint.to_dict() for result in results] == [{"x": 1}, {"x": 2}]


def test_the_train_api_works_outside_a_trainer_and_in_a_tune_trial() -> None:
    train.report({"loss": 1})
    assert train.get_checkpoint() is None
    assert train.get_context().get_world_size() == 1
    with pytest.raises(ConfigError, match="unknown dataset 'train'"):
        train.get_dataset_shard()

    def trial(config: dict[str, Any]) -> None:
        train.report({"loss": config["x"]})  # older Ray programs call this in a Tune trial

    assert tune.minimize(trial, {"x": tune.grid_search([2, 1])}).best.metrics["loss"] == 1


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"num_workers": -1}, "num_workers must be a positive integer"),
        ({"num_workers": 1.5}, "got 1.5"),
        ({"num_workers": (0, 2)}, r"\(min, max\) pair"),
        ({"num_workers": (3, 2)}, r"\(min, max\) pair"),
        ({"placement_strategy": "TIGHT"}, "placement_strategy must be one of PACK"),
        ({"resources_per_worker": {"CPU": -1}}, "CPU in resources_per_worker"),
        ({"resources_per_worker": {"GPU": 1}}, "requires use_gpu=True"),
        ({"resources_per_worker": {"CPU": 0}}, "must reserve some resource"),
        ({"resources_per_worker": 2}, "must be a dict"),
    ],
)
def test_an_invalid_scaling_config_is_rejected_with_advice(settings: dict[str, Any], text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        ScalingConfig(**settings)


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"run_config": "night"}, r"run_config must be a RunConfig, such as RunConfig\(name"),
        ({"scaling_config": 2}, r"such as ScalingConfig\(num_workers=2\); got 2"),
        ({"resume_from_checkpoint": "/tmp"}, r"such as Checkpoint\(path\); got '/tmp'"),
        ({"run_config": RunConfig(stop={"epoch": 3})}, "stop= apply only to Tune"),
        ({"run_config": RunConfig(checkpoint_config=CheckpointConfig(checkpoint_frequency=2))}, "checkpoint_frequency"),
        ({"run_config": RunConfig(callbacks=[3])}, "must be instances of train.UserCallback"),
    ],
)
def test_invalid_settings_are_rejected_before_a_rank_starts(settings: dict[str, Any], text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        DataParallelTrainer(epochs, **settings)


def test_invalid_training_functions_are_rejected_before_a_rank_starts() -> None:
    with pytest.raises(TypeError, match="takes a, b"):
        DataParallelTrainer(lambda a, b: None)
    with pytest.raises(TypeError, match="must not be a generator"):
        DataParallelTrainer(lambda: (yield))
    with pytest.raises(TypeError, match="must be a function"):
        DataParallelTrainer(3)  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="must be a dict"):
        DataParallelTrainer(epochs, train_loop_config=3)  # type: ignore[arg-type]


def test_a_tune_experiment_is_not_loaded_as_a_training_run() -> None:
    path = tune.minimize(lambda config: 1, {}, name="same").experiment_path
    for folder in (path, f"{path}-none"):
        with pytest.raises(ConfigError, match=r"no training run found in .*same"):
            train.Result.from_path(folder)
    trainer = DataParallelTrainer(epochs, train_loop_config={"epochs": 1}, run_config=RunConfig(name="same"))
    assert trainer.fit().return_value == 0  # the finished experiment's directory is renamed to make way


def test_tune_stops_a_nested_trainer_early_and_gets_its_checkpoints() -> None:
    def trial(config: dict[str, Any]) -> None:
        run = RunConfig(callbacks=[TuneReportCallback()])
        settings: dict[str, Any] = {"scaling_config": TWO, "run_config": run}
        DataParallelTrainer(epochs, train_loop_config=config | {"epochs": 8}, **settings).fit()

    results = tune.maximize(trial, {"x": tune.grid_search([1, 2])}, metric="epoch", stop={"epoch": 3})
    for result in results:
        assert [metrics["epoch"] for metrics in result.reports] == [0, 1, 2, 3]
        assert result.checkpoint is not None
        assert pathlib.Path(result.checkpoint.path, "rank-1").read_text() == "3"


def test_a_tuner_accepts_a_trainer_and_overrides_its_config() -> None:
    retention = CheckpointConfig(num_to_keep=2)
    trainer = DataParallelTrainer(
        epochs,
        train_loop_config={"epochs": 1},
        scaling_config=TWO,
        run_config=RunConfig("search", checkpoint_config=retention),
    )
    space = {"train_loop_config": {"epochs": tune.grid_search([2, 4])}}
    results = tune.Tuner(trainer, param_space=space).fit()
    assert not results.errors
    assert results.experiment_path.endswith("/search")
    assert [result.metrics["epoch"] for result in results] == [1, 3]
    assert [[metrics["epoch"] for _, metrics in result.best_checkpoints] for result in results] == [[0, 1], [2, 3]]
    assert {file.name for file in pathlib.Path(results[1].path).iterdir()} == {"checkpoint_000003", "checkpoint_000004"}
    (best,) = tune.minimize(trainer, {}, metric="epoch", name="other", num_samples=1)
    assert best.path.rpartition("/")[0].endswith("other")
    assert trainer.fit().metrics["epoch"] == 0
    (result,) = tune.Tuner(trainer, param_space={"scaling_config": {"num_workers": tune.choice([1])}}).fit()
    assert not pathlib.Path(result.checkpoint.path, "rank-1").exists()
    assert trainer.as_trainable().needs == {"CPU": 2 * TWO.bundle["CPU"]}
    with pytest.raises(ConfigError, match=r'got \'epochs\'\. Use {"train_loop_config": {"epochs": ...}}'):
        tune.Tuner(trainer, param_space={"epochs": 2})


def test_sys_exit_0_finishes_a_rank_successfully() -> None:
    def loop() -> None:
        train.report({"loss": 1})
        raise SystemExit(0)

    assert DataParallelTrainer(loop, scaling_config=TWO).fit().metrics == {"loss": 1}


def test_result_from_path_has_the_same_best_checkpoints_as_fit() -> None:
    run = RunConfig(checkpoint_config=CheckpointConfig(2, "epoch", "min"))
    result = DataParallelTrainer(epochs, train_loop_config={"epochs": 4}, run_config=run).fit()
    for loaded in (result, train.Result.from_path(result.path)):
        assert [metrics["epoch"] for _, metrics in loaded.best_checkpoints] == [1, 0]


def test_ranks_other_than_0_may_report_an_empty_directory() -> None:
    def loop() -> None:
        with tempfile.TemporaryDirectory() as folder:
            if train.get_context().get_world_rank() == 0:
                pathlib.Path(folder, "model").write_text("weights")
            train.report({}, checkpoint=train.Checkpoint.from_directory(folder))

    checkpoint = DataParallelTrainer(loop, scaling_config=TWO).fit().checkpoint
    assert checkpoint is not None
    assert pathlib.Path(checkpoint.path, "model").read_text() == "weights"


@pytest.mark.parametrize("workers", [0, 2])
def test_a_rank_may_hold_a_checkpoint_while_it_reports_others(workers: int) -> None:
    def loop() -> list[list[str]]:
        held = []
        for epoch in range(3):
            with tempfile.TemporaryDirectory() as path:
                pathlib.Path(path, str(train.get_context().get_world_rank())).write_text(str(epoch))
                train.report({}, train.Checkpoint.from_directory(path))
            held.append(train.get_checkpoint())
        return [
            [file.read_text() for file in pathlib.Path(checkpoint.path).iterdir()] for checkpoint in held if checkpoint
        ]

    result = DataParallelTrainer(loop, scaling_config=ScalingConfig(num_workers=workers)).fit()
    assert result.return_value == [max(1, workers) * [epoch] for epoch in "012"]


def test_a_missing_checkpoint_score_attribute_is_an_error() -> None:
    run = RunConfig(checkpoint_config=CheckpointConfig(num_to_keep=1, checkpoint_score_attribute="los"))
    with pytest.raises(ConfigError, match="'los' is missing from a report with a checkpoint, which contains 'loss'"):
        DataParallelTrainer(lambda: train.report({"loss": 1}, save("a", "b")), run_config=run).fit()


@pytest.mark.slow  # CI installs the extras for slow tests
def test_remote_storage_receives_each_checkpoint_once_and_holds_the_result(monkeypatch: pytest.MonkeyPatch) -> None:
    files = pytest.importorskip("fsspec", reason="in the extra `libraries`").filesystem("memory")
    written, write = [], Storage.write
    monkeypatch.setattr(Storage, "write", lambda *args: (written.append(args[1]), write(*args)))
    run = RunConfig(name="far", storage_path="memory://runs", checkpoint_config=CheckpointConfig(num_to_keep=2))
    result = DataParallelTrainer(epochs, train_loop_config={"epochs": 5}, run_config=run).fit()
    assert result.path == "memory://runs/far"
    assert files.find("/runs/far/checkpoints") == [f"/runs/far/checkpoints/checkpoint_00000{n}/rank-0" for n in (4, 5)]
    assert all(written.count(name) == 1 for name in written if name.endswith("rank-0"))
    checkpoint = train.Result.from_path(result.path).checkpoint
    assert checkpoint is not None
    assert pathlib.Path(checkpoint.path, "rank-0").read_text() == "4"


def test_tune_report_in_a_rank_raises_an_error_that_recommends_train_report() -> None:
    with pytest.raises(WorkerGroupError, match=r"Call train\.report\(\) on every rank"):
        DataParallelTrainer(lambda: tune.report({"loss": 1})).fit()


def report_named(config):
    for step, name in enumerate(config["names"]):
        saved = None if train.get_context().get_world_rank() else train.Checkpoint.from_dict({"step": step})
        train.report({"step": step}, saved, checkpoint_dir_name=name)
    assert train.get_preemption_info() is None


@pytest.mark.parametrize("workers", [0, 2])
def test_named_checkpoints_are_links_that_follow_retention_and_reuse(tmp_path, workers):
    result = DataParallelTrainer(
        report_named,
        train_loop_config={"names": ["dropped", "last", "best", None, "last"]},
        scaling_config=ScalingConfig(workers),
        run_config=RunConfig("run", tmp_path, checkpoint_config=CheckpointConfig(4)),
    ).fit()
    assert {path.name for path in (tmp_path / "run").iterdir() if path.is_symlink()} == {"best", "last"}
    for loaded in result, train.Result.from_path(result.path):
        assert loaded.checkpoint.path == str(tmp_path / "run/last")
        steps = {pathlib.Path(saved.path).name: saved.to_dict()["step"] for saved, _ in loaded.best_checkpoints}
        assert steps == {"checkpoint_000002": 1, "best": 2, "checkpoint_000004": 3, "last": 4}


@pytest.mark.parametrize("name", ["", "..", "a/b", "study.db-wal", "checkpoints", 1])
def test_invalid_checkpoint_names_are_rejected(name):
    with pytest.raises(ConfigError, match="checkpoint_dir_name"):
        report_named({"names": [name]})


@pytest.mark.parametrize("scheme", ["", "memory://"])
@pytest.mark.expects_warnings("train.ignored_option")
def test_a_checkpoint_name_that_cannot_be_used_warns(tmp_path, scheme, caplog):
    (tmp_path / "named/taken").mkdir(parents=True)
    run = RunConfig("named", f"{scheme}{tmp_path}")
    result = DataParallelTrainer(report_named, train_loop_config={"names": ["taken"]}, run_config=run).fit()
    assert result.checkpoint.to_dict() == {"step": 0}
    assert "checkpoint_dir_name has no effect" in caplog.text


def test_a_run_resumes_only_with_the_same_config(tmp_path):
    for lr in (1, 1, 2, 2, 1):
        config = {"names": [None, "in/valid"], "lr": lr}
        with pytest.raises(WorkerGroupError) if lr == 1 else pytest.raises(ConfigError, match="differs in lr "):
            DataParallelTrainer(report_named, train_loop_config=config, run_config=RunConfig("run", tmp_path)).fit()


def test_a_checkpoint_reaches_the_disk_before_an_older_one_is_deleted(tmp_path, monkeypatch):
    def names():
        return sorted(path.name[-1] for path in (tmp_path / "run/checkpoints").glob("checkpoint_*"))

    synced = {}
    monkeypatch.setattr(os, "fsync", lambda fd: synced.update({os.fstat(fd).st_ino: names()}))
    run = RunConfig("run", tmp_path, checkpoint_config=CheckpointConfig(num_to_keep=1))
    result = DataParallelTrainer(epochs, train_loop_config={"epochs": 2}, run_config=run).fit()
    assert synced[os.stat(os.path.join(result.checkpoint.path, "rank-0")).st_ino] == ["1", "2"]
    assert names() == ["2"]

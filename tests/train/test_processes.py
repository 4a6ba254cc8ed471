"""Training with real processes: placement, and the failure of ranks, hosts and drivers."""

import contextlib
import itertools
import os
import pathlib
import signal
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest

import zmesh
from tests.mesh.nodes import Nodes, nodes  # noqa: F401  # a fixture
from tests.train.loops import count
from tests.until import until
from zmesh import train, tune
from zmesh.exceptions import ActorDiedError, PlacementGroupUnschedulableError, SerializationError, WorkerGroupError
from zmesh.train import DataParallelTrainer, FailureConfig, RunConfig, ScalingConfig
from zmesh.train._execution import controller

TWO = ScalingConfig(num_workers=2)


@pytest.fixture
def mesh() -> Iterator[None]:
    with zmesh.init("local", num_cpus=2):
        yield


@pytest.mark.slow
@pytest.mark.expects_warnings("train.restart")
def test_all_ranks_restart_from_the_last_checkpoint_when_one_is_killed(
    mesh: None, tmp_path: pathlib.Path, caplog: pytest.LogCaptureFixture
) -> None:
    failures = []

    class Listener(train.UserCallback):
        def after_exception(self, run_context: Any, worker_exceptions: Any) -> None:
            failures.append(worker_exceptions)

    config = {"steps": 4, "log": str(tmp_path), "kill": (1, 2)}
    run = RunConfig(failure_config=FailureConfig(max_failures=1), callbacks=[Listener()])
    result = DataParallelTrainer(count, train_loop_config=config, scaling_config=TWO, run_config=run).fit()
    assert result.return_value == [2, 2]
    assert [metrics["step"] for metrics in result.reports] == [0, 1, 2, 3]
    assert list(failures[0]) == [1]
    assert failures[0][1].signal_name == "SIGKILL"
    assert "restarting all ranks from the checkpoint of report 2 because rank 1 of 2 failed" in caplog.text
    with pytest.raises(WorkerGroupError, match=r"rank 1 of 2: ActorDiedError.*SIGKILL") as caught:
        DataParallelTrainer(count, train_loop_config=config, scaling_config=TWO).fit()
    assert isinstance(caught.value.worker_failures[1], ActorDiedError)


def test_ranks_run_their_finally_blocks_when_the_run_is_aborted(mesh: None, tmp_path: pathlib.Path) -> None:
    """A callback error aborts the run as Ctrl-C does. Rank 0 is busy, and rank 1 is blocked in `report`."""

    class FailingCallback(train.UserCallback):
        def after_report(self, **kwargs: Any) -> None:
            raise ValueError("enough")

    def loop() -> None:
        marker = tmp_path / str(train.get_context().get_world_rank())
        marker.touch()
        try:
            train.report({})
            if marker.name == "1":
                train.report({})
            while True:
                time.sleep(0.01)
        finally:
            marker.unlink()

    with pytest.raises(ValueError, match="enough"):
        DataParallelTrainer(loop, scaling_config=TWO, run_config=RunConfig(callbacks=[FailingCallback()])).fit()
    assert not list(tmp_path.iterdir())


def test_ranks_find_each_other_as_under_torchrun(mesh: None) -> None:
    def loop() -> list[str]:
        names = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "NODE_RANK", "MASTER_ADDR")
        assert int(os.environ["MASTER_PORT"]) > 0
        return [os.environ[name] for name in names]

    result = DataParallelTrainer(loop, scaling_config=TWO).fit()
    assert result.return_value == ["0", "2", "0", "2", "0", "127.0.0.1"]


@pytest.mark.slow
def test_ranks_can_read_a_dataset_while_they_hold_all_cpus(mesh: None) -> None:
    pytest.importorskip("pyarrow")
    from zmesh import data

    def loop() -> dict[str, list[int]]:
        def count(name: str) -> int:
            return sum(len(batch["id"]) for batch in train.get_dataset_shard(name).iter_batches(batch_size=8))

        return {name: [count(name) for _ in range(2)] for name in ("train", "valid")}

    datasets = {"train": data.range(101).map(lambda row: row, num_cpus=1), "valid": data.range(7).map(dict)}
    config = train.DataConfig(datasets_to_split=["train"])
    result = DataParallelTrainer(loop, datasets=datasets, dataset_config=config, scaling_config=TWO).fit()
    assert result.return_value == {"train": [50, 50], "valid": [7, 7]}


@pytest.mark.slow
def test_a_checkpoint_may_be_larger_than_shared_memory(tmp_path: pathlib.Path) -> None:
    def save() -> None:
        with tempfile.TemporaryDirectory() as path:
            with open(f"{path}/weights", "wb") as file:
                file.truncate(200_000_000)
            train.report({}, checkpoint=train.Checkpoint.from_directory(path))

    with zmesh.init("local", num_cpus=1, object_store_memory=100_000_000):
        result = DataParallelTrainer(save, run_config=RunConfig(storage_path=tmp_path)).fit()
    assert result.checkpoint is not None
    assert os.path.getsize(f"{result.checkpoint.path}/weights") == 200_000_000


@pytest.mark.expects_warnings("tune.failed_trials")
def test_more_ranks_than_the_cluster_can_fit_raise_an_error(mesh: None) -> None:
    trainer = DataParallelTrainer(lambda: None, scaling_config=ScalingConfig(num_workers=5))
    with pytest.raises(
        PlacementGroupUnschedulableError, match=r"can fit 2 ranks .*, but the run needs 5.*num_workers=2"
    ):
        trainer.fit()
    with pytest.raises(PlacementGroupUnschedulableError, match=r"needs 5.*num_workers=2"):  # before any trial
        tune.minimize(trainer, {"train_loop_config": tune.grid_search([{}] * 9)}, metric="loss")
    results = tune.minimize(trainer, {"scaling_config": {"num_workers": tune.grid_search([5, 1])}})
    assert [type(result.error) for result in results] == [PlacementGroupUnschedulableError, type(None)]


@pytest.mark.slow
@pytest.mark.expects_warnings("train.restart")
def test_an_elastic_run_shrinks_after_a_host_loss_and_grows_with_a_new_host(
    nodes: Nodes,  # noqa: F811
    tmp_path: pathlib.Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Three hosts; one that does not run the program is killed, and later another one joins."""
    monkeypatch.setattr(controller, "CAPACITY_CHECK_INTERVAL_S", 1.0)
    for _ in range(3):
        nodes.start()
    nodes.await_members(nodes.all[0], 3)
    zmesh.init(nodes.all[0].name)

    def loop() -> None:
        context, checkpoint = train.get_context(), train.get_checkpoint()
        step = checkpoint.to_dict()["step"] + 1 if checkpoint is not None else 0
        (tmp_path / f"start-{step}").touch()
        while context.get_world_size() < 3 or not (tmp_path / "joined").exists():
            saved = train.Checkpoint.from_dict({"step": step}) if context.get_world_rank() == 0 else None
            train.report({"step": step, "size": context.get_world_size()}, checkpoint=saved)
            step += 1
            time.sleep(0.05)

    class Killer(train.UserCallback):
        def after_report(self, run_context: Any, metrics: Any, checkpoint: Any) -> None:
            if metrics[0]["step"] == 1:
                os.kill(nodes.all[2].pid, signal.SIGKILL)
            elif metrics[0]["size"] == 2 and len(nodes.all) == 3:
                nodes.start()
                (tmp_path / "joined").touch()

    run = RunConfig(callbacks=[Killer()])
    result = DataParallelTrainer(loop, scaling_config=ScalingConfig(num_workers=(1, 3)), run_config=run).fit()
    steps = [report["step"] for report in result.reports]
    assert steps == list(range(len(steps)))
    assert [size for size, _ in itertools.groupby(report["size"] for report in result.reports)] == [3, 2]
    assert len(list(tmp_path.glob("start-*"))) == 3


@pytest.mark.slow
def test_an_elastic_run_grows_even_if_queued_tasks_occupy_the_new_host(
    nodes: Nodes,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(controller, "CAPACITY_CHECK_INTERVAL_S", 1.0)
    zmesh.init(nodes.start().name)
    busy = []

    def loop() -> None:
        for _ in range(600):
            size = train.get_context().get_world_size()
            train.report({"size": size}, checkpoint=train.Checkpoint.from_dict({}))
            if size == 2:
                return
            time.sleep(0.05)

    class Grower(train.UserCallback):
        def after_report(self, run_context: Any, metrics: Any, checkpoint: Any) -> None:
            if len(nodes.all) == 1:
                busy.extend(zmesh.remote(lambda: time.sleep(0.1)).remote() for _ in range(600))
                nodes.start()

    run = RunConfig(callbacks=[Grower()])
    result = DataParallelTrainer(loop, scaling_config=ScalingConfig(num_workers=(1, 2)), run_config=run).fit()
    assert result.metrics["size"] == 2


PROGRAM = """
import sys, time
import zmesh
from tests.train.loops import count
from zmesh.train import DataParallelTrainer, RunConfig, ScalingConfig

zmesh.init("local", num_cpus=2)
config = {"steps": 6, "log": sys.argv[1]}
run = RunConfig(name="run", storage_path=sys.argv[1])
result = DataParallelTrainer(
    count, train_loop_config=config, scaling_config=ScalingConfig(num_workers=2), run_config=run
).fit()
print(result.return_value[0], [metrics["step"] for metrics in result.reports])
"""


def saved_reports(database: pathlib.Path) -> int:
    with contextlib.closing(sqlite3.connect(database)) as connection:
        try:
            saved: int = connection.execute("select count(checkpoint) from report").fetchone()[0]
        except sqlite3.OperationalError:  # the table does not exist yet
            return 0
        return saved


@pytest.mark.slow
def test_a_killed_driver_resumes_from_its_last_checkpoint(tmp_path: pathlib.Path) -> None:
    (tmp_path / "program.py").write_text(PROGRAM)
    (tmp_path / "wait-3").touch()
    command = [sys.executable, str(tmp_path / "program.py"), str(tmp_path)]
    environment = os.environ | {"PYTHONPATH": str(pathlib.Path(__file__).resolve().parents[2])}
    program = subprocess.Popen(command, env=environment)
    database = tmp_path / "run" / "study.db"
    until(lambda: database.exists() and saved_reports(database) == 4)
    program.kill()
    program.wait()
    (tmp_path / "wait-3").unlink()
    resumed = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert resumed.stdout == "4 [0, 1, 2, 3, 4, 5]\n", resumed.stderr


def test_ranks_that_cannot_be_spread_are_an_error_that_names_the_strategy(mesh: None) -> None:
    scaling = ScalingConfig(num_workers=2, placement_strategy="STRICT_SPREAD")
    with pytest.raises(PlacementGroupUnschedulableError, match=r"with STRICT_SPREAD.*different placement_strategy"):
        DataParallelTrainer(lambda: None, scaling_config=scaling).fit()


class FailsToUnpickle:
    """Can be pickled but not unpickled, like a DistributedDataParallel outside its process group."""

    def __reduce__(self) -> tuple[Any, ...]:
        return int, ("no number",)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loop", "cause"),
    [
        (lambda: train.report({"lock": threading.Lock()}), SerializationError),
        (lambda: threading.Lock(), SerializationError),
        (lambda: FailsToUnpickle(), ValueError),
    ],
    ids=["report", "return", "unreadable"],
)
def test_an_unserializable_report_or_return_value_fails_the_run(mesh: None, loop: Any, cause: type) -> None:
    with pytest.raises(WorkerGroupError, match=cause.__name__) as caught:
        DataParallelTrainer(loop, scaling_config=TWO).fit()
    assert isinstance(caught.value.__cause__, cause)

"""A training run that is interrupted at random points ends as an uninterrupted one does, with each trainer."""

import contextlib
import os
import pathlib
import random
import tempfile

import pytest

import zmesh
from zmesh import train

EPOCHS = 7


@pytest.fixture(scope="module", autouse=True)
def mesh():
    with zmesh.init("local", num_cpus=2, labels={"trusted-network": "true"}):
        yield


def loop(config):
    rank, checkpoint = train.get_context().get_world_rank(), train.get_checkpoint()
    first, state = map(int, pathlib.Path(checkpoint.path, str(rank)).read_text().split()) if checkpoint else (0, 1)
    for epoch in range(first + 1, EPOCHS + 1):
        state = (31 * state + sum(train.get_dataset_shard("rows"))) % 1009
        state += train.collective.broadcast_from_rank_zero(state)
        if take_fault(config["faults"], f"raise-{epoch}"):
            raise ValueError("a planned failure")
        if take_fault(config["faults"], f"exit-{epoch}"):
            os._exit(1)
        with tempfile.TemporaryDirectory() as folder:
            pathlib.Path(folder, str(rank)).write_text(f"{epoch} {state}")
            saved = None if epoch % config["period"] else train.Checkpoint(folder)
            train.report({"epoch": epoch, "state": state}, checkpoint=saved)
    return state


def take_fault(folder, name):
    with contextlib.suppress(FileNotFoundError):
        (folder / name).unlink()
        return True
    return False


def outcome(trainer, folder, seed, fault_count):
    class Interrupt(train.UserCallback):
        def after_report(self, run_context, metrics, checkpoint):
            if take_fault(faults, f"interrupt-{metrics[0]['epoch']}"):
                raise KeyboardInterrupt

    rng, faults, initial = random.Random(f"{trainer.__name__} {seed}"), folder / "faults", folder / "initial"
    faults.mkdir(parents=True)
    initial.mkdir()
    for rank in "01":
        (initial / rank).write_text("1 5")
    start = rng.choice([None, train.Checkpoint(initial)])
    retention = train.CheckpointConfig(
        rng.choice([None, 1, 2]), rng.choice([None, "state"]), rng.choice(["min", "max"])
    )
    instance = trainer(
        loop,
        train_loop_config={"faults": faults, "period": rng.randint(1, 3)},
        scaling_config=train.ScalingConfig(num_workers=rng.randint(1, 2)),
        run_config=train.RunConfig(
            "run", folder, train.FailureConfig(rng.randint(0, 2)), retention, callbacks=[Interrupt()]
        ),
        datasets={"rows": list(range(rng.randint(2, 9)))},
        resume_from_checkpoint=start,
    )
    for _ in range(fault_count):
        (faults / f"{rng.choice(['raise', 'exit', 'interrupt'])}-{rng.randint(2, EPOCHS)}").touch()
    for remaining in range(fault_count, -1, -1):
        with contextlib.suppress(*(KeyboardInterrupt, train.TrainingFailedError) if remaining else ()):
            result = instance.fit()
            break
    assert not list(faults.iterdir())
    assert result.reports[0]["epoch"] == (2 if start else 1)
    assert train.Result.from_path(result.path).reports == result.reports
    checkpoints = [result.checkpoint, *(checkpoint for checkpoint, _ in result.best_checkpoints)]
    files = [{file.name: file.read_text() for file in pathlib.Path(kept.path).iterdir()} for kept in checkpoints]
    return result.return_value, result.reports, files


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.expects_warnings("train.interrupted", "train.restart")
def test_an_interrupted_run_matches_an_uninterrupted_one(tmp_path, seed):
    trainer = train.DataParallelTrainer
    assert outcome(trainer, tmp_path / "resumed", seed, 3) == outcome(trainer, tmp_path / "whole", seed, 0)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("framework", ["Torch", "XGBoost", "LightGBM", "Jax", "Tensorflow"])
@pytest.mark.expects_warnings("train.interrupted", "train.restart")
def test_the_trainer_of_each_framework_resumes(tmp_path, framework, seed):
    trainer = getattr(pytest.importorskip(f"zmesh.train.{framework.lower()}"), f"{framework}Trainer")
    assert outcome(trainer, tmp_path / "resumed", seed, 3) == outcome(trainer, tmp_path / "whole", seed, 0)

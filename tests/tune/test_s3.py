"""Searches and training runs whose results are in an S3 server on loopback."""

import shutil

import pytest

import zmesh
from tests import s3
from zmesh import train, tune
from zmesh._base.urls import join
from zmesh.exceptions import ConfigError
from zmesh.train.data_parallel_trainer import DataParallelTrainer

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def server():
    with s3.serving() as running, zmesh.testing.mesh(num_cpus=2):
        yield running


@pytest.fixture
def local_copies(tmp_path, monkeypatch):
    monkeypatch.setenv("ZMESH_RESULTS_DIR", str(tmp_path / "results"))
    return tmp_path / "results"


def test_a_search_is_restored_from_s3_without_a_local_copy(server, local_copies, caplog, capsys):
    def trial(config):
        tune.report({"score": config["x"]}, checkpoint=tune.Checkpoint.from_dict(config))

    run = tune.RunConfig(name="night", storage_path=server.url())
    results = tune.Tuner(trial, param_space={"x": tune.grid_search([1, 2])}, run_config=run).fit()
    shutil.rmtree(local_copies)
    best = tune.Result.from_path(results.get_best_result("score", "max").path)
    assert best.checkpoint.to_dict() == {"x": 2}
    restored = tune.Tuner.restore(results.experiment_path, trial).fit()
    assert sorted(result.checkpoint.to_dict()["x"] for result in restored) == [1, 2]
    assert s3.SECRET not in f"{run} {results} {best} {caplog.text} {capsys.readouterr()}"
    same_name_at_other_url = tune.RunConfig(name="night", storage_path=server.url())
    for fail in (
        lambda: tune.Tuner.restore(server.url(), trial),
        lambda: tune.Result.from_path(server.url("no/trial")),
        lambda: tune.ExperimentAnalysis(server.url()),
        tune.Tuner(trial, run_config=same_name_at_other_url).fit,
    ):
        with pytest.raises(ConfigError) as caught:
            fail()
        assert s3.SECRET not in s3.all_said(caught.value)


def test_a_finished_search_is_archived_when_its_name_is_reused(server, local_copies):
    def trial(config):
        tune.report({"score": config["x"]}, checkpoint=tune.Checkpoint.from_dict(config))

    run = tune.RunConfig(name="twice", storage_path=server.url())
    for x in (1, 2):
        results = tune.Tuner(trial, param_space={"x": x}, run_config=run).fit()
    assert [stored_trial.config for stored_trial in tune.ExperimentAnalysis(results.experiment_path).trials] == [
        {"x": 2}
    ]
    (archived,) = local_copies.glob("twice_until_*")
    (first,) = tune.ExperimentAnalysis(join(run.storage_path, archived.name)).trials
    assert first.checkpoint.to_dict() == {"x": 1}


def test_a_training_result_is_loaded_from_s3_without_a_local_copy(server, local_copies, caplog):
    def loop():
        for epoch in range(2):
            train.report({"epoch": epoch}, checkpoint=train.Checkpoint.from_dict({"epoch": epoch}))

    run = train.RunConfig(name="model", storage_path=server.url())
    result = DataParallelTrainer(loop, scaling_config=train.ScalingConfig(num_workers=1), run_config=run).fit()
    shutil.rmtree(local_copies)
    read = train.Result.from_path(result.path)
    assert (read.metrics["epoch"], read.checkpoint.to_dict()) == (1, {"epoch": 1})
    with pytest.raises(ConfigError) as caught:
        train.Result.from_path(server.url())
    assert s3.SECRET not in f"{result} {read} {caplog.text} {s3.all_said(caught.value)}"

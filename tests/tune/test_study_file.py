"""`study.db` in unusual folders, with unusual numbers, and on network disks."""

import contextlib
import datetime
import fractions
import math
import os
import random
import sqlite3

import numpy as np
import pytest

import zmesh.testing
from zmesh import tune
from zmesh._system import linux
from zmesh.tune._storage import exact_metrics, schema


def search(folder, space):
    with zmesh.testing.mesh():
        options = {"tune_config": tune.TuneConfig(metric="loss", mode="max")}
        run = tune.RunConfig(name="search", storage_path=str(folder))
        return tune.Tuner(lambda config: {"loss": config["x"]}, param_space=space, run_config=run, **options).fit()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["with space", "100%25?#ä"])
@pytest.mark.expects_warnings("tune.non_finite_metric")
def test_to_optuna_handles_special_characters_in_paths_and_infinite_values(tmp_path, name):
    pytest.importorskip("optuna")
    space = {"x": tune.grid_search([1.0, math.inf]), "clip": -math.inf, "fill": math.nan}
    trials = search(tmp_path / name, space | {"text": tune.choice(['"NaN\\', '"NaN\\'])}).to_optuna().trials
    assert [trial.params for trial in trials] == [{"x": x, "text": '"NaN\\'} for x in (1.0, math.inf)]
    assert trials[0].value == 1.0


@pytest.mark.parametrize(("kind", "mode"), [("ext4", "wal"), ("nfs4", "delete"), ("fuse.sshfs", "delete")])
def test_there_is_no_write_ahead_log_on_a_network_disk(tmp_path, monkeypatch, kind, mode):
    device = tmp_path.stat().st_dev
    mounts = f"9 1 999:1 / /other rw - nfs a:/ rw\n30 1 {os.major(device)}:{os.minor(device)} / / rw - {kind} b:/ rw\n"
    (tmp_path / "mountinfo").write_text(mounts)
    monkeypatch.setattr(linux, "_MOUNTS", str(tmp_path / "mountinfo"))
    results = search(tmp_path, {"x": 1})
    with contextlib.closing(sqlite3.connect(f"{results.experiment_path}/study.db")) as connection:
        assert connection.execute("pragma journal_mode").fetchone() == ("delete",)
    with contextlib.closing(schema.connect(f"{results.experiment_path}/study.db")) as connection:
        assert connection.execute("pragma journal_mode").fetchone() == (mode,)
        assert connection.execute("select count(*) from report").fetchone() == (1,)


def random_value(rng, depth):
    if not depth:
        return rng.choice([1, math.nan, "a", None, b"b", 1j, {3}, np.eye(2, dtype="f4"), datetime.date(2020, 1, 2)])
    items = [random_value(rng, rng.randrange(depth)) for _ in range(2)]
    return rng.choice([items, tuple(items), dict(zip(rng.sample(["1", "x", 1, None, (1, 2)], 2), items, strict=True))])


def report_all(folder, reports):
    def trainable(config):
        yield from reports

    with zmesh.testing.mesh():
        return tune.Tuner(trainable, run_config=tune.RunConfig("run", folder)).fit().experiment_path, trainable


def stored_reports(path, trial=0):
    return [row[3] for row in tune.ExperimentAnalysis(path).trials[trial].rows]


def test_stored_metrics_keep_their_types(tmp_path):
    rng = random.Random(0)
    reports = [{"loss": 1, "value": random_value(rng, rng.randrange(4))} for _ in range(200)]
    assert repr(stored_reports(report_all(tmp_path, reports)[0])) == repr(reports)


@pytest.mark.expects_warnings("tune.unreadable_metric")
def test_a_metric_that_cannot_be_unpickled_falls_back_to_json_with_a_warning(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(exact_metrics, "REPORT_BYTES_MAX", 500)
    path, _ = report_all(tmp_path, [{"large": (0,) * 500, "gone": fractions.Fraction(1, 2), "pair": (1, 2)}])
    monkeypatch.delattr(fractions, "Fraction")
    assert stored_reports(path) == [{"large": [0] * 500, "gone": "1/2", "pair": (1, 2)}]
    assert "'large' is available only as JSON" in caplog.text
    assert "'gone' is available only as JSON" in caplog.text


@pytest.mark.parametrize("change", ["drop table exact_metrics", "update report set timestamp = 1"])
def test_a_database_written_without_exact_metrics_can_be_resumed(tmp_path, change):
    path, trainable = report_all(tmp_path, [{"pair": (1, 2)}])
    with contextlib.closing(sqlite3.connect(f"{path}/study.db", isolation_level=None)) as connection:
        connection.execute(change)
    with zmesh.testing.mesh():
        tune.Tuner.restore(path, trainable, num_samples=2).fit()
    assert stored_reports(path, 0) + stored_reports(path, 1) == [{"pair": [1, 2]}, {"pair": (1, 2)}]

"""`study.db` in unusual folders, with unusual numbers, and on network disks."""

import contextlib
import math
import os
import sqlite3

import pytest

import zmesh.testing
from zmesh import tune
from zmesh._system import linux
from zmesh.tune._storage import schema


def search(folder, space):
    with zmesh.testing.mesh():
        options = {"tune_config": tune.TuneConfig(metric="loss", mode="max")}
        run = tune.RunConfig(name="search", storage_path=str(folder))
        return tune.Tuner(lambda config: {"loss": config["x"]}, param_space=space, run_config=run, **options).fit()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["with space", "100%25?#ä"])
def test_optuna_reads_any_folder_and_infinite_values(tmp_path, name):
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
    with contextlib.closing(sqlite3.connect(f"{results.experiment_path}/study.db")) as base:
        assert base.execute("pragma journal_mode").fetchone() == ("delete",)
    with contextlib.closing(schema.connect(f"{results.experiment_path}/study.db")) as base:
        assert base.execute("pragma journal_mode").fetchone() == (mode,)
        assert base.execute("select count(*) from report").fetchone() == (1,)

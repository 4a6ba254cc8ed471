"""Data in a newer format is refused with a clear error, and left as it was."""

import contextlib
import json
import sqlite3
from pathlib import Path

import pytest

import zmesh
from zmesh import keys, stored, train, tune
from zmesh._jobs.client import Jobs
from zmesh._jobs.record import Order, Record
from zmesh._jobs.record_files import RecordFiles
from zmesh.exceptions import ConfigError
from zmesh.lifecycle import JOBS_FOLDER
from zmesh.util.checkpoint import Store


@pytest.fixture
def mesh():
    with zmesh.testing.mesh():
        yield


def contents(folder):
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def make_newer(folder):
    for file, content in contents(folder).items():
        if content.startswith(stored.HEADER):
            file.write_bytes(stored.HEADER.replace(b"%04d" % stored.FORMAT, b"0099") + b"another layout")


@contextlib.contextmanager
def refused(folder):
    before = contents(folder)
    with pytest.raises(ConfigError, match=r"newer release of zmesh: it has format 99,.*Upgrade zmesh"):
        yield
    assert contents(folder) == before


@pytest.mark.parametrize("prefix", ["", pytest.param("file://", marks=pytest.mark.slow)])
def test_store(prefix, tmp_path):
    pytest.importorskip("fsspec" if prefix else "zmesh")
    store = Store(f"{prefix}{tmp_path}", keep=2)
    store.save("state", 1)
    make_newer(tmp_path)
    with refused(tmp_path):
        store.load("state")
    for step in (None, 0):
        with refused(tmp_path):
            store.save("state", 2, step)


@pytest.mark.slow
@pytest.mark.usefixtures("mesh")
def test_memo(tmp_path):
    pytest.importorskip("joblib")
    square = zmesh.remote(memo=str(tmp_path))(lambda x: x * x)
    assert zmesh.get(square.remote(3)) == 9
    make_newer(tmp_path)
    with refused(tmp_path):
        zmesh.get(square.remote(3))
    with refused(tmp_path):
        list(zmesh.map(square, [3]))


def test_checkpoint_and_searcher(tmp_path):
    tune.Checkpoint.from_dict({"a": 1}).to_directory(str(tmp_path / "checkpoint"))
    tune.search.BasicVariantGenerator().save(tmp_path / "searcher")
    make_newer(tmp_path)
    with refused(tmp_path):
        tune.Checkpoint.from_directory(tmp_path / "checkpoint").to_dict()
    with refused(tmp_path):
        tune.search.BasicVariantGenerator().restore(tmp_path / "searcher")
    with refused(tmp_path):
        tune.search.BasicVariantGenerator().save(tmp_path / "searcher")


def test_job_records(tmp_path):
    RecordFiles(str(tmp_path / "node")).save({"job": Record(Order("job", "", "true"))})
    make_newer(tmp_path)
    with refused(tmp_path):
        list(RecordFiles(str(tmp_path / "node")).load())


@pytest.mark.slow
def test_job_commands():
    with zmesh.init("local", num_cpus=1) as context:
        run_dir = context.address_info["run_dir"]
        RecordFiles(run_dir).save({"job": Record(Order("job", "", "true"))})
        folder = Path(run_dir).parent / JOBS_FOLDER / Path(run_dir).name
        make_newer(folder)
        for use in (Jobs().all, lambda: Jobs().find("another")):
            with refused(folder):
                use()


@pytest.mark.parametrize("value", [lambda: 1, {"in a list": [type("Model", (), {"fit": lambda self: 2})()]}])
def test_bytecode_of_another_python(value, tmp_path, monkeypatch):
    store = Store(tmp_path)
    store.save("state", value)
    pickled = stored.cloud_dumps(value)
    assert type(store.load("state")) is type(stored.loads(pickled)) is type(value)
    monkeypatch.setattr(stored, "_PYTHON", "3.99")
    for load in (lambda: store.load("state"), lambda: stored.loads(pickled)):
        with pytest.raises(ConfigError, match=r"Python 3\.\d+ compiled, which Python 3\.99 cannot run"):
            load()


def loss(config):
    return {"loss": 1.0}


@pytest.mark.usefixtures("mesh")
@pytest.mark.parametrize("prefix", ["", pytest.param("file://", marks=pytest.mark.slow)])
def test_study(prefix, tmp_path):
    pytest.importorskip("fsspec" if prefix else "zmesh")
    run = tune.RunConfig(name="run", storage_path=f"{prefix}{tmp_path}", verbose=0)
    tune.Tuner(loss, run_config=run).fit()
    with contextlib.closing(sqlite3.connect(tmp_path / "run/study.db", isolation_level=None)) as base:
        base.execute("update zmesh_format set version = 99")
    path = f"{prefix}{tmp_path}/run"
    for use in (
        tune.Tuner(loss, run_config=run).fit,
        lambda: tune.Tuner.restore(path, loss),
        lambda: tune.ExperimentAnalysis(path),
        lambda: train.Result.from_path(path),
        train.DataParallelTrainer(lambda: None, run_config=run).fit,
    ):
        with refused(tmp_path):
            use()


def test_rl_checkpoint(tmp_path):
    pytest.importorskip("gymnasium")
    (tmp_path / "state.json").write_text('{"format": 99}')
    with refused(tmp_path):
        zmesh.rl.Algorithm.from_checkpoint(str(tmp_path))
    from zmesh.rl import _checkpoint

    with refused(tmp_path):
        _checkpoint.write(str(tmp_path), {}, {})


def test_key(tmp_path):
    file = tmp_path / "key.json"
    keys.create(str(file))
    text = keys.export(str(file))
    with refused(tmp_path):
        keys.import_text(text.replace("zmesh-key-1:", "zmesh-key-99:"), str(file))
    file.write_text(json.dumps({"version": 99}))
    for use in (keys.export, keys.rotate, lambda path: keys.import_text(text, path)):
        with refused(tmp_path):
            use(str(file))

"""Writes that fail, or whose worker or driver is killed: which files remain, and what the error says."""

import contextlib
import functools
import json
import os
import pathlib
import signal
import sqlite3
import subprocess
import sys
import traceback
import types
from collections.abc import Iterator
from typing import Any

import pytest

import zmesh
from zmesh.exceptions import WorkerDiedError

pytestmark = pytest.mark.slow  # pyarrow and polars are in the extra `libraries`, which CI installs for slow tests
pytest.importorskip("polars", reason="in the extra `data`")

from pyarrow import fs  # noqa: E402

from zmesh import data  # noqa: E402
from zmesh.data._engine.formats.output_directory import OutputDirectory  # noqa: E402

KILLED_OVERWRITE = """
import os, signal, sys
import zmesh
from zmesh.data._engine.formats.output_directory import OutputDirectory

def die(*_):
    os.kill(os.getpid(), signal.SIGKILL)

def after(method):
    return lambda *args: die(method(*args))

setattr(OutputDirectory, sys.argv[2], after(getattr(OutputDirectory, sys.argv[2])))
with zmesh.testing.mesh(num_cpus=2):
    rows = zmesh.data.from_items([{"id": 10 + n, "part": n} for n in range(3)])
    rows.write_parquet(sys.argv[1], partition_cols=["part"], mode="overwrite")
"""


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    with zmesh.init("local", num_cpus=2):
        yield


def ids(path: Any, **options: Any) -> list[int]:
    return sorted(row["id"] for row in data.read_parquet(path, **options).take_all())


@pytest.mark.parametrize(("after", "expected"), [("remove", [0, 1]), ("commit", [10, 11, 12]), ("_move", [10, 11, 12])])
@pytest.mark.expects_warnings("data.interrupted_write")
def test_an_overwrite_whose_driver_is_killed_leaves_the_old_rows_or_the_new(
    tmp_path: pathlib.Path, after: str, expected: list[int]
) -> None:
    """`remove` is first called when all new files are complete, just before the commit."""
    data.range(2).write_parquet(tmp_path)
    assert (
        subprocess.run([sys.executable, "-c", KILLED_OVERWRITE, tmp_path, after], check=False).returncode
        == -signal.SIGKILL
    )
    assert ids(tmp_path) == expected
    data.range(1).write_parquet(tmp_path, mode="overwrite")
    assert len([*tmp_path.rglob("*")]) == 1


@pytest.mark.expects_warnings("data.interrupted_write")
def test_a_manifest_removes_nothing_outside_its_directory(tmp_path: pathlib.Path) -> None:
    data.range(1).write_parquet(tmp_path / "in")
    (tmp_path / "outside").touch()
    (tmp_path / "in" / "link").symlink_to(tmp_path / "outside")
    (tmp_path / "in" / f".zmesh-{'0' * 32}.json").write_text(json.dumps(["/../outside", "/link"]))
    assert ids(tmp_path / "in") == [0]
    assert (tmp_path / "outside").exists()


@pytest.mark.expects_warnings("data.interrupted_write")
def test_a_manifest_moves_nothing_out_of_its_directory(tmp_path: pathlib.Path) -> None:
    staging_dir = tmp_path / "in" / f".zmesh-{'0' * 32}"
    (staging_dir / "link").mkdir(parents=True)
    (staging_dir / "link" / "evil").touch()
    (tmp_path / "in" / "link").symlink_to(tmp_path / "in" / ".." / "home")
    (tmp_path / "home").mkdir()
    staging_dir.with_name(f"{staging_dir.name}.json").write_text("[]")
    with pytest.raises(OSError, match="behind a symbolic link"):
        data.read_parquet(tmp_path / "in")
    assert not os.listdir(tmp_path / "home")


def test_overwrite_works_on_a_custom_filesystem(tmp_path: pathlib.Path) -> None:
    filesystem = fs.SubTreeFileSystem(str(tmp_path), fs.LocalFileSystem())
    for rows in (3, 2):
        data.range(rows).write_parquet("bucket/out/", filesystem=filesystem, mode="overwrite")
    assert ids("bucket/out", filesystem=filesystem) == ids(tmp_path / "bucket/out") == [0, 1]


@pytest.mark.parametrize("is_named", [False, True])
def test_a_failed_write_lists_the_remaining_files(tmp_path: pathlib.Path, is_named: bool) -> None:
    names = types.SimpleNamespace(get_filename_for_task=lambda run, number: f"{number}.csv") if is_named else None
    (tmp_path / "0.csv").write_text("old")
    source = data.range(20, override_num_blocks=20).map(lambda row: {"n": 1 // (19 - row["id"])})
    with pytest.raises(ZeroDivisionError) as raised:
        source.write_csv(tmp_path, filename_provider=names)
    note = f"no file of this write is left in {tmp_path}; earlier files are unchanged: 0.csv"
    assert note in "".join(traceback.format_exception(raised.value))
    assert [path.read_text() for path in tmp_path.iterdir()] == ["old"]


def test_write_sql_inserts_no_row_twice_if_its_worker_dies_after_the_commit(tmp_path: pathlib.Path) -> None:
    def die_once(name: str) -> None:
        if not (tmp_path / name).exists():
            (tmp_path / name).touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def connect() -> Any:
        real = sqlite3.connect(tmp_path / "base")
        return types.SimpleNamespace(cursor=real.cursor, commit=real.commit, close=lambda: die_once("close"))

    with contextlib.closing(sqlite3.connect(tmp_path / "base")) as database:
        database.execute("create table t (id)")
        source = data.range(3, override_num_blocks=1).map(lambda row: die_once("map") or row)  # type: ignore[func-returns-value]
        with pytest.raises(WorkerDiedError) as raised:
            source.write_sql("insert into t values (?)", connect)
        assert "remain in the database" in raised.value.__notes__[-1]
        assert database.execute("select id from t").fetchall() == [(0,), (1,), (2,)]


def test_a_write_after_a_map_keeps_its_own_task_options(tmp_path: pathlib.Path) -> None:
    def name(run: str, number: int) -> str:
        return f"{zmesh.get_runtime_context().get_assigned_resources()['CPU']}.csv"

    names = types.SimpleNamespace(get_filename_for_task=name)
    data.range(1).map(dict).write_csv(tmp_path, filename_provider=names, ray_remote_args={"num_cpus": 0.5})
    assert os.listdir(tmp_path) == ["0.5.csv"]


def test_the_last_of_two_concurrent_overwrites_wins(tmp_path: pathlib.Path) -> None:
    def overwrite_meanwhile(batch: Any) -> Any:
        data.range(5).write_parquet(tmp_path, mode="overwrite")
        return batch

    data.range(2, override_num_blocks=1).map_batches(overwrite_meanwhile).write_parquet(tmp_path, mode="overwrite")
    assert ids(tmp_path) == [0, 1]


def meanwhile(monkeypatch: pytest.MonkeyPatch, method: str, action: Any) -> None:
    """Run `action` just before the next call of a method of `OutputDirectory`."""
    original = getattr(OutputDirectory, method)

    def delayed(*args: Any) -> Any:
        monkeypatch.setattr(OutputDirectory, method, original)
        action()
        return original(*args)

    monkeypatch.setattr(OutputDirectory, method, delayed)


@pytest.mark.parametrize("method", ["remove", "commit", "apply_manifest", "_move"])
@pytest.mark.expects_warnings("data.interrupted_write")
def test_an_overwrite_that_another_overtakes_raises_and_leaves_the_others_rows(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    meanwhile(monkeypatch, method, lambda: data.range(5).write_parquet(tmp_path, mode="overwrite"))
    with pytest.raises(OSError, match="another write has changed"):
        data.range(2, override_num_blocks=1).write_parquet(tmp_path, mode="overwrite")
    assert ids(tmp_path) == [0, 1, 2, 3, 4]


@pytest.mark.parametrize("is_overwrite", [False, True])
@pytest.mark.expects_warnings("data.concurrent_write")
def test_files_that_appear_during_a_commit_are_an_error_only_if_they_were_staged(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, is_overwrite: bool
) -> None:
    out = tmp_path / "out"
    other = (out / f".zmesh-{'0' * 32}" if is_overwrite else tmp_path) / "other.parquet"

    def start_other(batch: Any) -> Any:
        other.parent.mkdir(exist_ok=True)
        other.touch()
        return batch

    meanwhile(monkeypatch, "commit", lambda: other.rename(out / other.name))
    with pytest.raises(OSError, match="parquet is not its own") if is_overwrite else contextlib.nullcontext():
        data.range(1).map_batches(start_other).write_parquet(out, mode="overwrite")
    assert ("another write has added files" in caplog.text) != is_overwrite


@pytest.mark.parametrize("consumer", ["deletes", "renames", "deletes after a read", "deletes beside an append"])
@pytest.mark.expects_warnings("data.interrupted_write", "data.missing_output")
def test_an_overwrite_whose_files_are_consumed_only_warns(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, consumer: str
) -> None:
    consumed = []

    def consume() -> None:
        consumed.extend(ids(tmp_path))  # this applies the manifest, if it is still there
        for path in list(tmp_path.glob("*.parquet")):
            path.rename(f"{path}.done") if consumer == "renames" else path.unlink()
        if consumer == "deletes beside an append":
            data.range(1).write_parquet(tmp_path)

    meanwhile(monkeypatch, "apply_manifest" if consumer == "deletes after a read" else "check_overwritten", consume)
    data.range(2, override_num_blocks=2).write_parquet(tmp_path, mode="overwrite")
    assert consumed == [0, 1]
    assert "2 of the 2 files that were written" in caplog.text


@pytest.mark.expects_warnings("data.missing_output")
def test_an_append_warns_if_an_overwrite_has_removed_its_files(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "part=1").symlink_to(tmp_path / "elsewhere")  # listings do not follow it
    data.from_items([{"id": 0, "part": 1}]).write_parquet(tmp_path / "out", partition_cols=["part"])
    assert "are missing" not in caplog.text
    overwrite = functools.partial(data.range(5).write_parquet, tmp_path / "new", mode="overwrite")
    meanwhile(monkeypatch, "files", lambda: meanwhile(monkeypatch, "files", overwrite))
    data.range(1).write_parquet(tmp_path / "new")
    assert "1 of the 1 files that were appended" in caplog.text

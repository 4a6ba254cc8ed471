"""Values in files: whole or missing, whatever happens to them."""

import os
import pathlib
import time

import numpy
import pytest

import zmesh
from zmesh._memo import usage
from zmesh._memo.calls import MARKER_FILE
from zmesh._memo.folder import ABANDONED_S, Folder
from zmesh.exceptions import ConfigError, SerializationError
from zmesh.util.checkpoint import Store


@pytest.mark.parametrize("value", [None, {"a": [1]}, numpy.arange(1000.0), [numpy.ones(3), b"x" * 100]])
def test_a_value_is_read_as_it_was_written(tmp_path: pathlib.Path, value: object) -> None:
    folder = Folder(tmp_path / "new")
    folder.write("a/b", value)
    found = folder.read("a/b")
    assert found is not None
    assert repr(found[0]) == repr(value)


@pytest.mark.parametrize("damage", [lambda b: b[:-1], lambda b: b[:3], lambda b: b"", lambda b: b[:9] + b"?" + b[10:]])
def test_a_damaged_file_counts_as_missing(tmp_path: pathlib.Path, damage: object) -> None:
    folder = Folder(tmp_path)
    folder.write("one", list(range(50)))
    content = (tmp_path / "one").read_bytes()
    (tmp_path / "one").write_bytes(damage(content))  # type: ignore[operator]
    assert folder.read("one") is None


def test_what_cannot_be_kept_leaves_the_old_file_and_nothing_else(tmp_path: pathlib.Path) -> None:
    folder = Folder(tmp_path)
    folder.write("one", 1)
    with zmesh.testing.mesh(), pytest.raises(SerializationError, match="ObjectRef"):
        folder.write("one", [zmesh.put(1)])
    assert folder.read("one") == (1,)
    assert os.listdir(tmp_path) == ["one"]


def test_trim_removes_what_was_not_used_for_longest_and_the_remains_of_dead_processes(tmp_path: pathlib.Path) -> None:
    folder = Folder(tmp_path)
    folder.write_bytes(MARKER_FILE, [b"mark"])
    for age, name in enumerate(("new", "old", "older")):
        folder.write(f"f/{name}", b"x" * 1000)
        os.utime(tmp_path / "f" / name, (0, time.time() - age * 100))
    for name, age in (("dead.partial", ABANDONED_S + 100), ("alive.partial", 0)):
        (tmp_path / name).touch()
        os.utime(tmp_path / name, (0, time.time() - age))
    (row,) = usage.summarize(folder)
    assert (row.function, row.results) == ("f", 3)
    assert usage.trim(folder, 2500)[0] == 1
    assert sorted(file.name for file in folder.files()) == [MARKER_FILE, "f/new", "f/old"]
    assert [name for name in os.listdir(tmp_path) if "partial" in name] == ["alive.partial"]


def test_a_folder_of_others_is_not_cleared(tmp_path: pathlib.Path) -> None:
    with pytest.raises(ConfigError, match="is not a memo= cache folder"):
        usage.open_folder(str(tmp_path))


@pytest.mark.expects_warnings("checkpoint.damaged")
def test_a_store_has_the_last_states_and_passes_over_a_damaged_one(
    tmp_path: pathlib.Path, caplog: pytest.LogCaptureFixture
) -> None:
    store = Store(tmp_path, keep=2)
    assert store.load("../a.b", default="none") == "none"
    assert [store.save("../a.b", value) for value in "xyz"] == [0, 1, 2]
    assert (store.steps("../a.b"), store.load("../a.b")) == ([1, 2], "z")
    (last,) = tmp_path.glob("*/*2")
    last.write_bytes(b"torn")
    assert store.load("../a.b") == "y"
    assert "is damaged" in caplog.text
    store.save("../a.b", "back", step=1)
    assert (store.steps("../a.b"), store.load("../a.b")) == ([1], "back")
    store.delete("../a.b")
    assert os.listdir(tmp_path) == []


def test_a_checkpoint_reaches_the_disk_before_an_older_one_is_removed(tmp_path, monkeypatch):
    from zmesh.util.checkpoint import Store

    store, synced = Store(tmp_path, keep=1), []
    store.save("state", 0)
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append((os.fstat(fd).st_ino, store.steps("state"))))
    store.save("state", 1)
    (file,) = (tmp_path / "state").iterdir()
    assert synced == [(file.stat().st_ino, [0]), (file.parent.stat().st_ino, [0, 1])]

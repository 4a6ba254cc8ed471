"""Disks that are read-only, shared between hosts, or lack a feature."""

import contextlib
import errno
import fcntl
import os
import socket
import sqlite3
import subprocess
import sys
import uuid

import pytest

import zmesh
from zmesh import tune
from zmesh._jobs.log_directory import create_log_directory
from zmesh._runs import scratch
from zmesh.util.checkpoint import Store

READ = """
import sys
from zmesh import tune
def trial(config): ...
print(len(tune.ExperimentAnalysis(sys.argv[1]).trials), len(tune.Tuner.restore(sys.argv[1], trial).get_results()))
"""
SEARCH = """
print(len(tune.minimize(lambda config: 1, {}, num_samples=2, storage_path=sys.argv[1] + "/..", verbose=0)))
"""


def failing(code):
    def fail(*args, **options):
        raise OSError(code, os.strerror(code))

    return fail


def trial(config):
    tune.report({"score": 1}, tune.Checkpoint.from_dict({}))


@pytest.mark.parametrize(("call", "code"), [("utime", errno.EROFS), ("link", errno.EPERM)])
def test_memo_needs_neither_timestamps_nor_hard_links(root, monkeypatch, call, code):
    monkeypatch.setattr(os, call, failing(code))
    draw = zmesh.remote(memo=root / "cache")(lambda number: uuid.uuid4().hex)
    first, other, again = (zmesh.get(draw.remote(number)) for number in (1, 2, 1))
    assert first == again != other


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="mounting needs root on Linux")
@pytest.mark.parametrize("journal_mode", ["delete", "wal"])  # earlier releases and killed drivers leave the latter
def test_a_search_opens_on_a_read_only_mount(root, journal_mode):
    path = tune.Tuner(trial).fit().experiment_path
    with contextlib.closing(sqlite3.connect(f"{path}/study.db")) as connection:
        connection.execute(f"pragma journal_mode={journal_mode}")
    script = 'mount -o bind,ro "$0" "$0" && exec "$@"'
    command = ["unshare", "-m", "sh", "-c", script, root, sys.executable, "-c", READ, path]
    assert subprocess.check_output(command, text=True).split() == ["1", "1"]


def test_a_search_is_stored_and_resumed_where_sqlite_cannot_lock(root, monkeypatch):
    class Unlockable(sqlite3.Connection):
        def execute(self, *args):
            error = sqlite3.OperationalError("disk I/O error")
            error.sqlite_errorname = "SQLITE_IOERR_LOCK"
            raise error

    def connect(path, real=sqlite3.connect, **options):
        needs_locks = str(root) in path and not path.endswith("?nolock=1")
        return real(path, factory=Unlockable if needs_locks else sqlite3.Connection, **options)

    monkeypatch.setattr(sqlite3, "connect", connect)
    path = tune.Tuner(trial).fit().experiment_path
    tune.Tuner.restore(path, trial, num_samples=2).fit()
    assert len(tune.ExperimentAnalysis(path).trials) == 2


def test_a_store_deletes_where_unlinking_a_directory_is_a_permission_error(tmp_path, monkeypatch):
    def unlink(path, real=os.unlink, **options):
        (failing(errno.EPERM) if os.path.isdir(path) else real)(path, **options)

    monkeypatch.setattr(os, "unlink", unlink)
    Store(tmp_path).save("model", 1)
    Store(tmp_path).delete("model")
    assert not os.listdir(tmp_path)


@pytest.mark.parametrize("create", [create_log_directory, scratch._create])
def test_a_host_removes_only_its_own_abandoned_directories(tmp_path, monkeypatch, create):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    folders = []
    for host in ("node-1", "node", "node"):
        monkeypatch.setattr(socket, "gethostname", lambda host=host: host)
        scratch.remove_orphans.cache_clear()
        folder, lock = create()
        os.close(lock)  # over NFS, the lock of another host is invisible
        os.utime(folder, (0, 0))
        folders.append(folder)
    assert [*map(os.path.exists, folders)] == [True, False, True]


@pytest.mark.parametrize("create", [create_log_directory, scratch._create])
def test_temporary_directories_need_no_locks(tmp_path, monkeypatch, create):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr(fcntl, "flock", failing(errno.ENOSYS))
    for _ in range(2):
        scratch.remove_orphans.cache_clear()
        folder, lock = create()
        os.close(lock)
        os.utime(folder, (0, 0))
    assert len(os.listdir(tmp_path)) == 2


@pytest.mark.parametrize("name", ["b.csv", "year=2026", "deep/b.csv"])
def test_a_broken_link_in_a_dataset_is_reported(root, caplog, name):
    (root / "deep").mkdir()
    (root / "a.csv").write_text("n\n1\n")
    for harmless in (".#a.csv", "notes.md"):
        (root / harmless).symlink_to("gone")
    assert zmesh.data.read_csv(root).count() == 1
    (root / name).symlink_to("gone")
    with pytest.raises(FileNotFoundError, match=f"{name} is a broken symbolic link"):
        zmesh.data.read_csv(root).count()
    assert zmesh.data.read_csv(root, ignore_missing_paths=True).count() == 1
    assert f"{name} is a broken symbolic link" not in caplog.text


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="mounting needs root on Linux")
@pytest.mark.expects_warnings("tune.not_saved")
def test_a_search_opens_and_another_runs_on_a_full_disk(root):
    path, disk = tune.Tuner(trial).fit().experiment_path, root / "disk"
    disk.mkdir()
    script = 'mount -t tmpfs -o size=1m none "$0" && cp -r "$1" "$0/run" && shift && ! yes > "$0/fill" && exec "$@"'
    command = ["unshare", "-m", "sh", "-c", script, disk, path, sys.executable, "-c", READ + SEARCH, disk / "run"]
    assert subprocess.check_output(command, text=True).split() == ["1", "1", "2"]

"""Run directories: each name has one node despite races, and foreign files are neither trusted nor deleted."""

import fcntl
import os
import pathlib
import threading
import time
from typing import Any

import pytest

from zmesh._runtime.host import rundir
from zmesh._runtime.host.rundir import RunDir
from zmesh.exceptions import ConfigError


@pytest.fixture(autouse=True)
def home(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> pathlib.Path:
    """Return the XDG_RUNTIME_DIR of this test. Short: pytest's own directories leave no room for sockets."""
    short = pathlib.Path(f"/tmp/zt-{os.getpid()}-{os.urandom(3).hex()}")
    short.mkdir(mode=0o700)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(short))
    yield short
    import shutil

    shutil.rmtree(short)


def record(**fields: Any) -> dict[str, Any]:
    """Return a node record."""
    return {"pid": os.getpid(), "node": "00" * 8, "private": False, **fields}


def killed(run_dir: RunDir) -> None:
    """Release the locks and leave all files, as `kill -9` does."""
    for fd in run_dir.locks:
        os.close(fd)


def test_a_node_is_found_while_it_holds_its_lock() -> None:
    run_dir = RunDir.create("default")
    assert rundir.find("default") is None
    run_dir.write_record(record())
    node = rundir.find("default")
    assert node is not None
    assert (node["pid"], node["path"], node["name"]) == (os.getpid(), run_dir.path, "default")
    run_dir.remove()
    assert rundir.find("default") is None
    assert not os.path.exists(run_dir.path)


def test_a_killed_node_is_not_found_and_its_name_can_be_taken() -> None:
    first = RunDir.create("default")
    first.write_record(record())
    killed(first)
    assert rundir.find("default") is None
    second = RunDir.create("default")
    assert os.listdir(second.path) in ([], ["lock"])
    second.remove()


def test_the_error_for_a_duplicate_name_has_the_pid_of_the_running_node() -> None:
    run_dir = RunDir.create("twice")
    run_dir.write_record(record())
    with pytest.raises(ConfigError, match=f"twice.*pid {os.getpid()}"):
        RunDir.create("twice")
    run_dir.remove()


def test_exactly_one_concurrent_creation_of_a_run_directory_succeeds() -> None:
    created: list[RunDir] = []
    refused: list[ConfigError] = []
    barrier = threading.Barrier(8)

    def create() -> None:
        barrier.wait()
        try:
            created.append(RunDir.create("race"))
        except ConfigError as error:
            refused.append(error)

    threads = [threading.Thread(target=create) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert (len(created), len(refused)) == (1, 7)
    created[0].remove()


def test_driver_owned_nodes_that_start_together_do_not_delete_each_others_directories() -> None:
    """Each start sweeps; the directory of another start may be made but not yet locked."""
    errors: list[BaseException] = []

    def create() -> None:
        try:
            for _ in range(40):
                RunDir.create(None).remove()
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=create) for _ in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert errors == []


def test_concurrent_probes_never_make_a_dead_node_appear_alive() -> None:
    """A probe must not take a lock that another probe, or the next node of that name, mistakes for a living node's."""
    dead = RunDir.create("dead")
    dead.write_record(record())
    killed(dead)
    results: list[Any] = []
    deadline = time.monotonic() + 0.15

    def probe() -> None:
        while time.monotonic() < deadline:
            results.append(rundir.find("dead"))

    threads = [threading.Thread(target=probe) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert [result for result in results if result is not None] == []


def test_node_name_can_be_taken_during_a_liveness_probe() -> None:
    deadline = time.monotonic() + 0.15
    stop = threading.Event()

    def probe() -> None:
        while not stop.is_set():
            rundir.find("busy")

    threads = [threading.Thread(target=probe) for _ in range(3)]
    for thread in threads:
        thread.start()
    try:
        while time.monotonic() < deadline:
            taken = RunDir.create("busy")
            taken.write_record(record())
            killed(taken)
    finally:
        stop.set()
        for thread in threads:
            thread.join()


def test_run_directory_creation_fails_if_another_node_recreates_the_directory_before_it_is_locked(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The last owner removes the directory and the next one makes it again, between our open and our flock."""
    path = pathlib.Path(rundir.base()) / "swap"
    path.mkdir(mode=0o700)
    (path / "lock").touch(mode=0o600)
    real = fcntl.flock
    others: list[RunDir] = []

    def flock(fd: int, kind: int) -> None:
        if not others:
            (path / "lock").unlink()
            path.rmdir()
            others.append(RunDir(str(path)))
            others[0] = RunDir.create("swap")
        real(fd, kind)

    monkeypatch.setattr(rundir.fcntl, "flock", flock)
    with pytest.raises(ConfigError, match="swap"):
        RunDir.create("swap")
    others[0].remove()


def test_cleanup_removes_only_the_directories_of_dead_driver_owned_nodes() -> None:
    dead, living = RunDir.create(None), RunDir.create(None)
    dead.write_record(record(private=True))
    killed(dead)
    new = RunDir.create("default")
    assert not os.path.exists(dead.path)
    assert os.path.exists(living.path)
    living.remove()
    new.remove()


def test_listing_running_nodes_excludes_dead_nodes() -> None:
    nodes = [RunDir.create("a"), RunDir.create("b"), RunDir.create(None)]
    for node in nodes:
        node.write_record(record())
    killed(nodes[0])
    assert {entry["path"] for entry in rundir.list_running()} == {nodes[1].path, nodes[2].path}
    nodes[1].remove()
    nodes[2].remove()


def test_files_that_zmesh_did_not_create_are_not_deleted() -> None:
    run_dir = RunDir.create("mine")
    precious = pathlib.Path(run_dir.path) / "thesis.tex"
    precious.write_text("x")
    run_dir.remove()
    assert precious.exists()


@pytest.mark.parametrize("name", ["", ".", "..", "a/b", "x" * 33, "a b", "../x"])
def test_an_invalid_name_is_rejected(name: str) -> None:
    with pytest.raises(ConfigError, match="name"):
        RunDir.create(name)


def test_a_base_directory_that_other_users_can_access_is_rejected(home: pathlib.Path) -> None:
    (home / "zmesh").mkdir()
    (home / "zmesh").chmod(0o755)
    with pytest.raises(ConfigError, match="0700"):
        RunDir.create("default")


def test_driver_owned_nodes_work_if_the_base_directory_is_unusable(
    home: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Any user can create another user's /tmp/zmesh-<uid> first."""
    monkeypatch.delenv("XDG_RUNTIME_DIR")
    monkeypatch.setattr(rundir, "_TMP", str(home))
    taken = home / f"zmesh-{os.getuid()}"
    taken.mkdir()
    taken.chmod(0o755)
    dead, living = RunDir.create(None), RunDir.create(None)
    dead.write_record(record(private=True))
    killed(dead)
    new = RunDir.create(None)
    assert [os.path.exists(entry.path) for entry in (dead, living, new)] == [False, True, True]
    assert rundir.find("default") is None
    with pytest.raises(ConfigError, match="remove it"):
        RunDir.create("default")
    lstat = os.lstat
    other = os.stat_result((0o40700, 0, 0, 0, os.getuid() + 1, *range(5)))
    monkeypatch.setattr(rundir.os, "lstat", lambda path, **how: other if path == str(taken) else lstat(path, **how))
    with pytest.raises(ConfigError, match=f"belongs to the user with ID {os.getuid() + 1}: set XDG_RUNTIME_DIR to"):
        RunDir.create("default")
    living.remove()
    new.remove()


def test_run_directory_of_a_live_node_is_locked_against_systemd_tmpfiles_cleanup() -> None:
    """systemd-tmpfiles skips a directory on which it cannot get an exclusive lock."""
    node = RunDir.create("default")
    fd = os.open(node.path, os.O_RDONLY)
    with pytest.raises(BlockingIOError):
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    killed(node)
    fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    os.close(fd)


def test_base_directory_that_is_a_symbolic_link_is_rejected(home: pathlib.Path) -> None:
    (home / "real").mkdir(mode=0o700)
    (home / "zmesh").symlink_to(home / "real")
    with pytest.raises(ConfigError, match="symlink"):
        RunDir.create("default")


def test_a_runtime_directory_that_other_users_can_access_is_skipped(
    home: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home.chmod(0o755)
    assert rundir.base() == f"/tmp/zmesh-{os.getuid()}"
    home.chmod(0o700)


def test_a_path_too_long_for_a_socket_is_refused(home: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    deep = home / ("d" * 80)
    deep.mkdir(mode=0o700)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(deep))
    with pytest.raises(ConfigError, match="XDG_RUNTIME_DIR"):
        RunDir.create("default")


def test_socket_paths_are_derived_from_peer_ids() -> None:
    run_dir = RunDir("/run/x")
    assert run_dir.socket_of(bytes(8) + b"\x01" * 8) == "/run/x/" + "01" * 8
    assert run_dir.socket_of(bytes(16)) == "/run/x/" + "00" * 8


def test_shutdown_report_is_readable_after_the_run_directory_is_removed() -> None:
    run_dir = RunDir.create("a")
    run_dir.write_leave_report({})
    fd = rundir.open_leave_report(run_dir.path)
    run_dir.write_leave_report({"moved": 3})
    run_dir.remove()
    assert fd is not None
    assert rundir.read_leave_report(fd) == {"moved": 3}
    assert rundir.open_leave_report(run_dir.path) is None


def test_killed_node_is_recognized_by_its_leftover_record_file() -> None:
    run_dir = RunDir.create("a")
    run_dir.write_record({"pid": os.getpid(), "node": "01"})
    assert rundir.was_killed("a", "01")
    assert not rundir.was_killed("a", "02"), "another one runs there now"
    run_dir.remove()
    assert not rundir.was_killed("a", "01")


def test_log_tail_returns_the_last_lines_of_the_log() -> None:
    run_dir = RunDir.create("a")
    assert run_dir.log_tail() == "", "it has no log"
    log = pathlib.Path(run_dir.log_path())
    log.write_text("")
    assert run_dir.log_tail() == "", "the log is empty"
    log.write_text("".join(f"line {i}\n" for i in range(10_000)))
    lines = run_dir.log_tail().splitlines()
    assert lines == [f". The end of its log, {log}:", *(f"    line {i}" for i in range(9988, 10_000))]
    run_dir.remove()

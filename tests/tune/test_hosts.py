"""Host failures and backups during a search. Three real nodes on one machine stand in for the hosts."""

import contextlib
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import time
from typing import Any

import pytest

import zmesh
from tests.mesh.nodes import Nodes, nodes  # noqa: F401  # a fixture
from tests.tune.backups import kept_by_others
from tests.until import until
from zmesh.exceptions import ConfigError
from zmesh.tune._storage import backups
from zmesh.tune._storage.backups import BackupManager
from zmesh.tune._storage.study_db import StudyDB
from zmesh.util.placement_group import placement_group

pytestmark = pytest.mark.slow

PROGRAM = """
import os, pathlib, sys, tempfile, time
import zmesh
from zmesh import tune
from zmesh.tune._storage import backups

node, log, results = sys.argv[1:]
backups.DISCOVERY_INTERVAL_S = 0.1

def train(config):
    checkpoint = tune.get_checkpoint()
    first = int(pathlib.Path(checkpoint.path, "step").read_text()) + 1 if checkpoint else 0
    with open(log, "a") as file:
        file.write(f"{config['x']} {first}\\n")
    for step in range(first, 6):
        while step == 4 and config["x"] > 3 and not os.path.exists(log + ".go"):
            time.sleep(0.01)
        with tempfile.TemporaryDirectory() as folder:
            pathlib.Path(folder, "step").write_text(str(step))
            tune.report({"loss": config["x"] / (step + 1)}, checkpoint=tune.Checkpoint.from_directory(folder))

zmesh.init(node)
print(zmesh.get_runtime_context().get_node_id(), flush=True)
results = tune.minimize(
    train, {"x": tune.grid_search(list(range(1, 13)))}, metric="loss", scheduler=tune.schedulers.FIFOScheduler(),
    name="study", storage_path=results, verbose=0,
)
steps = [result.metrics["training_iteration"] for result in results]
print(len(results), results.num_terminated, results.best.config["x"], steps)
"""


@pytest.fixture
def mesh(nodes: Nodes, tmp_path: pathlib.Path) -> Nodes:  # noqa: F811
    for _ in range(3):
        nodes.start()
    for node in nodes.all:
        nodes.await_members(node, 3)
    (tmp_path / "program.py").write_text(PROGRAM)
    return nodes


def program(folder: pathlib.Path, node: str) -> "subprocess.Popen[str]":
    """Start a search. Three trials finish, and the next three, one per host, block after four steps until `log.go`."""
    command = [sys.executable, str(folder / "program.py"), node, str(folder / "log"), str(folder / "results")]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)


def trial_starts(folder: pathlib.Path) -> list[list[str]]:
    """Return [x, first step] for each start of a trial."""
    return [line.split() for line in (folder / "log").read_text().splitlines()]


def is_backed_up(folder: pathlib.Path) -> bool:
    """Return whether both backups have the latest checkpoints of the blocked trials."""
    contents = kept_by_others(folder / "results" / "study")
    return all(max(checkpoints.get(trial, [0])) == 4 for checkpoints in contents for trial in (3, 4, 5))


@pytest.mark.expects_warnings("connect.few_replicas", "tune.not_saved")
def test_trials_restart_if_both_hosts_with_their_checkpoints_die(mesh: Nodes, tmp_path: pathlib.Path) -> None:
    search = program(tmp_path, mesh.all[0].name)
    with zmesh.init(mesh.all[0].name):
        until(lambda: is_backed_up(tmp_path))
    for node in mesh.all[1:]:
        os.kill(node.pid, signal.SIGKILL)
    mesh.await_members(mesh.all[0], 1)
    (tmp_path / "log.go").touch()
    assert search.communicate()[0].splitlines()[1] == f"12 12 1 {[6] * 12}"


@pytest.mark.parametrize("driver_notices", [False, True])
@pytest.mark.expects_warnings("tune.not_saved")
def test_another_host_resumes_the_search_after_the_driver_host_and_its_disk_are_lost(
    mesh: Nodes, tmp_path: pathlib.Path, driver_notices: bool
) -> None:
    """The driver is either killed with its node, or notices the node's death and exits with an error."""
    first = program(tmp_path, mesh.all[0].name)
    with zmesh.init(mesh.all[1].name):
        until(lambda: is_backed_up(tmp_path))
    os.kill(mesh.all[0].pid, signal.SIGKILL)
    if not driver_notices:
        first.kill()
    first.communicate()
    mesh.await_members(mesh.all[1], 2)
    shutil.rmtree(tmp_path / "results")
    before = trial_starts(tmp_path)
    (tmp_path / "log.go").touch()
    output, _ = program(tmp_path, mesh.all[1].name).communicate()
    assert output.splitlines()[1] == f"12 12 1 {[6] * 12}"
    repeated = [start for start in trial_starts(tmp_path)[len(before) :] if start[0] in {trial for trial, _ in before}]
    assert sorted(repeated) == [["4", "4"], ["5", "4"], ["6", "4"]], "they resume from their checkpoints"
    last = sorted((tmp_path / "results" / "study").glob("*/checkpoint_000006/step"))
    assert [file.read_text() for file in last] == ["5"] * 12, "the checkpoints of finished trials are recovered too"


def test_the_trials_of_a_dead_host_resume_on_another(mesh: Nodes, tmp_path: pathlib.Path) -> None:
    running = program(tmp_path, mesh.all[0].name)
    with zmesh.init(mesh.all[1].name):
        until(lambda: is_backed_up(tmp_path))
        with pytest.raises(ConfigError, match="already running on host 127"):
            # This is what a driver on another host does, since it cannot see the lock file.
            BackupManager(str(tmp_path / "results" / "study"))
    os.kill(mesh.all[2].pid, signal.SIGKILL)
    (tmp_path / "log.go").touch()
    output, _ = running.communicate()
    assert output.splitlines()[1] == f"12 12 1 {[6] * 12}"
    assert len(trial_starts(tmp_path)) == 13, "only the trial on the dead host restarts"
    assert [step for _, step in trial_starts(tmp_path) if step != "0"] == ["4"], "it resumes from its checkpoint"


def test_a_backup_is_initialized_without_waiting_for_the_next_host_discovery(
    mesh: Nodes, tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with zmesh.init(mesh.all[0].name), contextlib.closing(StudyDB(str(tmp_path), is_shared=True)) as db:
        monkeypatch.setattr(backups, "DISCOVERY_INTERVAL_S", 0.0)
        db.maintain()
        monkeypatch.setattr(backups, "DISCOVERY_INTERVAL_S", 3600.0)

        def is_initialized() -> bool:
            db.maintain()
            with contextlib.suppress(zmesh.exceptions.ActorNotFoundError, zmesh.exceptions.ActorError):
                return bool(zmesh.get(zmesh.get_actor(f"tune:{tmp_path}:0").read.remote())[0])
            return False

        until(is_initialized)


@pytest.mark.parametrize(("is_new", "expected"), [(False, 1), (True, None)])
def test_a_new_search_ignores_the_backup_of_a_finished_one(
    mesh: Nodes, tmp_path: pathlib.Path, is_new: bool, expected: int | None
) -> None:
    folder = tmp_path / "study"
    with zmesh.init(mesh.all[0].name):
        with contextlib.closing(StudyDB(str(folder))) as db:
            db.set_metadata(mark=1)
            content = backups.snapshot(db._connection)
        shutil.rmtree(folder)
        stale = zmesh.remote(backups.StudyBackup).options(name=f"tune:{folder}:0", num_cpus=0).remote()
        zmesh.get(stale.initialize.remote(content, {}))
        with contextlib.closing(StudyDB(str(folder), is_shared=True, is_new=is_new)) as db:
            assert db.metadata().get("mark") == expected


@pytest.mark.parametrize(
    ("change", "expected"),
    [("nothing", None), ("node restarted", None), ("another machine", 1), ("node lost", 1), ("directory kept", 1)],
)
def test_a_deleted_directory_is_restored_only_if_its_host_was_lost(mesh, tmp_path, change, expected):
    folder = tmp_path / "study"
    with zmesh.init(mesh.all[0].name):
        with contextlib.closing(StudyDB(str(folder), is_shared=True)) as db:
            db.increment_version()
            files, node, name = db.metadata()["driver"]
            changes = {
                "node restarted": (files, "gone", name),
                "another machine": ("other", node, name),
                "node lost": (files, "gone", "other"),
            }
            db.set_metadata(mark=1, driver=changes.get(change, (files, node, name)))
            content = backups.snapshot(db._connection)
        if change != "directory kept":
            shutil.rmtree(folder)
        stale = zmesh.remote(backups.StudyBackup).options(name=f"tune:{folder}:0", num_cpus=0).remote()
        zmesh.get(stale.initialize.remote(content, {}))
        assert zmesh.tune.Tuner.can_restore(folder) == bool(expected)
        with contextlib.closing(StudyDB(str(folder), is_shared=True)) as db:
            assert db.metadata().get("mark") == expected


def test_a_restarted_container_counts_as_a_different_host(mesh, monkeypatch):
    with zmesh.init(mesh.all[0].name):
        before = backups.describe_driver()
        monkeypatch.setattr(backups._system, "start_ticks", lambda pid: -1)
        assert backups.describe_driver() != before


def test_the_backup_of_an_older_search_does_not_replace_the_local_database(
    mesh: Nodes, tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The stale backup, left on a host that was disconnected, has been started more often than the local database."""
    folder = tmp_path / "study"
    with zmesh.init(mesh.all[0].name):
        with monkeypatch.context() as patch:
            yesterday = time.time() - 86_400
            patch.setattr(time, "time", lambda: yesterday)
            earlier = StudyDB(str(folder))
        with contextlib.closing(earlier):
            earlier.set_metadata(mark="earlier")
            earlier.increment_version()
            content = backups.snapshot(earlier._connection)
        shutil.rmtree(folder)
        with contextlib.closing(StudyDB(str(folder))) as db:
            db.set_metadata(mark="later")
        stale = zmesh.remote(backups.StudyBackup).options(name=f"tune:{folder}:0", num_cpus=0).remote()
        zmesh.get(stale.initialize.remote(content, {}))
        with contextlib.closing(StudyDB(str(folder), is_shared=True)) as db:
            assert db.metadata()["mark"] == "later"


@pytest.mark.parametrize("keeps_running", [False, True])
def test_a_stale_backup_that_reconnects_is_replaced_or_killed(
    mesh: Nodes, tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch, keeps_running: bool
) -> None:
    with zmesh.init(mesh.all[0].name):
        with contextlib.closing(StudyDB(str(tmp_path), is_shared=True)) as db:
            stale = zmesh.remote(backups.StudyBackup).options(name=f"tune:{tmp_path}:0", num_cpus=0).remote()
            zmesh.get(stale.read.remote())
            monkeypatch.setattr(backups, "DISCOVERY_INTERVAL_S", 0.2)

            def is_initialized() -> bool:
                db.maintain()
                with contextlib.suppress(zmesh.exceptions.MeshError):
                    return bool(zmesh.get(zmesh.get_actor(f"tune:{tmp_path}:0").read.remote())[0])
                return False

            until(lambda: not keeps_running or is_initialized())
        until(lambda: not backups.has_backups(str(tmp_path)))


def test_acquiring_the_lease_is_retried_after_a_timeout(
    mesh: Nodes, tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def time_out_once(*arguments: Any, **options: Any) -> None:
        monkeypatch.setattr(backups, "placement_group", placement_group)
        raise zmesh.exceptions.GetTimeoutError("no answer")

    monkeypatch.setattr(backups, "placement_group", time_out_once)
    with (
        zmesh.init(mesh.all[0].name),
        contextlib.closing(StudyDB(str(tmp_path), is_shared=True)),
        pytest.raises(ConfigError, match="is already running on host"),
    ):
        BackupManager(str(tmp_path))

"""A search on three hosts without a common disk, of which one is killed: real processes, nodes on one machine."""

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
    """Start a search of which three trials have ended when three others wait, one on each host, with four steps."""
    command = [sys.executable, str(folder / "program.py"), node, str(folder / "log"), str(folder / "results")]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)


def begun(folder: pathlib.Path) -> list[list[str]]:
    """Return [trial, first step] of each trial that began."""
    return [line.split() for line in (folder / "log").read_text().splitlines()]


def is_kept(folder: pathlib.Path) -> bool:
    """Return whether the other hosts have the last checkpoints of the trials that wait."""
    found = kept_by_others(folder / "results" / "study")
    return all(max(one.get(trial, [0])) == 4 for one in found for trial in (3, 4, 5))


def test_trials_begin_anew_if_both_hosts_with_their_checkpoints_die(mesh: Nodes, tmp_path: pathlib.Path) -> None:
    search = program(tmp_path, mesh.all[0].name)
    with zmesh.init(mesh.all[0].name):
        until(lambda: is_kept(tmp_path))
    for node in mesh.all[1:]:
        os.kill(node.pid, signal.SIGKILL)
    mesh.await_members(mesh.all[0], 1)
    (tmp_path / "log.go").touch()
    assert search.communicate()[0].splitlines()[1] == f"12 12 1 {[6] * 12}"


@pytest.mark.parametrize("hears", [False, True])
def test_the_host_of_the_program_dies_with_its_disk_and_another_goes_on(
    mesh: Nodes, tmp_path: pathlib.Path, hears: bool
) -> None:
    """The program may hear of the death of its node, and end by that error."""
    first = program(tmp_path, mesh.all[0].name)
    with zmesh.init(mesh.all[1].name):
        until(lambda: is_kept(tmp_path))
    os.kill(mesh.all[0].pid, signal.SIGKILL)
    if not hears:
        first.kill()
    first.communicate()
    mesh.await_members(mesh.all[1], 2)
    shutil.rmtree(tmp_path / "results")
    before = begun(tmp_path)
    (tmp_path / "log.go").touch()
    output, _ = program(tmp_path, mesh.all[1].name).communicate()
    assert output.splitlines()[1] == f"12 12 1 {[6] * 12}"
    repeated = [one for one in begun(tmp_path)[len(before) :] if one[0] in {trial for trial, _ in before}]
    assert sorted(repeated) == [["4", "4"], ["5", "4"], ["6", "4"]], "they go on from their checkpoints"
    last = sorted((tmp_path / "results" / "study").glob("*/checkpoint_000006/step"))
    assert [file.read_text() for file in last] == ["5"] * 12, "also those that had ended have their last checkpoint"


def test_a_host_of_trials_dies_and_they_go_on_elsewhere(mesh: Nodes, tmp_path: pathlib.Path) -> None:
    running = program(tmp_path, mesh.all[0].name)
    with zmesh.init(mesh.all[1].name):
        until(lambda: is_kept(tmp_path))
        with pytest.raises(ConfigError, match="already running on host 127"):
            # As a second program does, which does not see the first one's lock.
            BackupManager(str(tmp_path / "results" / "study"))
    os.kill(mesh.all[2].pid, signal.SIGKILL)
    (tmp_path / "log.go").touch()
    output, _ = running.communicate()
    assert output.splitlines()[1] == f"12 12 1 {[6] * 12}"
    assert len(begun(tmp_path)) == 13, "one trial ran there"
    assert [step for _, step in begun(tmp_path) if step != "0"] == ["4"], "it went on from its checkpoint"


def test_backups_get_the_rows_without_waiting_for_the_next_look_for_hosts(
    mesh: Nodes, tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with zmesh.init(mesh.all[0].name), contextlib.closing(StudyDB(str(tmp_path), is_shared=True)) as record:
        monkeypatch.setattr(backups, "DISCOVERY_INTERVAL_S", 0.0)
        record.maintain()
        monkeypatch.setattr(backups, "DISCOVERY_INTERVAL_S", 3600.0)

        def has_rows() -> bool:
            record.maintain()
            with contextlib.suppress(
                zmesh.exceptions.ActorNotFoundError, zmesh.exceptions.ActorError
            ):  # it is replaced
                return bool(zmesh.get(zmesh.get_actor(f"tune:{tmp_path}:0").read.remote())[0])
            return False

        until(has_rows)


@pytest.mark.parametrize(("is_new", "found"), [(False, 1), (True, None)])
def test_a_new_search_ignores_a_copy_of_one_that_has_ended(
    mesh: Nodes, tmp_path: pathlib.Path, is_new: bool, found: int | None
) -> None:
    folder = tmp_path / "study"
    with zmesh.init(mesh.all[0].name):
        with contextlib.closing(StudyDB(str(folder))) as record:
            record.set_metadata(mark=1)
            content = backups.snapshot(record._connection)
        shutil.rmtree(folder)
        stale = zmesh.remote(backups.StudyBackup).options(name=f"tune:{folder}:0", num_cpus=0).remote()
        zmesh.get(stale.initialize.remote(content, {}))
        with contextlib.closing(StudyDB(str(folder), is_shared=True, is_new=is_new)) as record:
            assert record.metadata().get("mark") == found


@pytest.mark.parametrize(
    ("change", "found"),
    [("nothing", None), ("node restarted", None), ("another machine", 1), ("node lost", 1), ("directory kept", 1)],
)
def test_a_deleted_directory_is_restored_only_if_its_host_was_lost(mesh, tmp_path, change, found):
    folder = tmp_path / "study"
    with zmesh.init(mesh.all[0].name):
        with contextlib.closing(StudyDB(str(folder), is_shared=True)) as record:
            record.increment_version()
            files, node, name = record.metadata()["driver"]
            changes = {
                "node restarted": (files, "gone", name),
                "another machine": ("other", node, name),
                "node lost": (files, "gone", "other"),
            }
            record.set_metadata(mark=1, driver=changes.get(change, (files, node, name)))
            content = backups.snapshot(record._connection)
        if change != "directory kept":
            shutil.rmtree(folder)
        stale = zmesh.remote(backups.StudyBackup).options(name=f"tune:{folder}:0", num_cpus=0).remote()
        zmesh.get(stale.initialize.remote(content, {}))
        assert zmesh.tune.Tuner.can_restore(folder) == bool(found)
        with contextlib.closing(StudyDB(str(folder), is_shared=True)) as record:
            assert record.metadata().get("mark") == found


def test_a_restarted_container_is_another_host(mesh, monkeypatch):
    with zmesh.init(mesh.all[0].name):
        before = backups.describe_driver()
        monkeypatch.setattr(backups._system, "start_ticks", lambda pid: -1)
        assert backups.describe_driver() != before


def test_a_copy_of_an_earlier_search_does_not_replace_the_one_that_is_there(
    mesh: Nodes, tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also if the earlier one went on more often. Its backup was cut off when it ended."""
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
        with contextlib.closing(StudyDB(str(folder))) as record:
            record.set_metadata(mark="later")
        stale = zmesh.remote(backups.StudyBackup).options(name=f"tune:{folder}:0", num_cpus=0).remote()
        zmesh.get(stale.initialize.remote(content, {}))
        with contextlib.closing(StudyDB(str(folder), is_shared=True)) as record:
            assert record.metadata()["mark"] == "later"


@pytest.mark.parametrize("goes_on", [False, True])
def test_a_backup_that_comes_back_during_a_search_is_replaced_or_ended(
    mesh: Nodes, tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch, goes_on: bool
) -> None:
    with zmesh.init(mesh.all[0].name):
        with contextlib.closing(StudyDB(str(tmp_path), is_shared=True)) as record:
            stale = zmesh.remote(backups.StudyBackup).options(name=f"tune:{tmp_path}:0", num_cpus=0).remote()
            zmesh.get(stale.read.remote())
            monkeypatch.setattr(backups, "DISCOVERY_INTERVAL_S", 0.2)

            def has_rows() -> bool:
                record.maintain()
                with contextlib.suppress(zmesh.exceptions.MeshError):
                    return bool(zmesh.get(zmesh.get_actor(f"tune:{tmp_path}:0").read.remote())[0])
                return False

            until(lambda: not goes_on or has_rows())
        until(lambda: not backups.has_backups(str(tmp_path)))


def test_the_name_of_a_search_is_asked_for_again_if_the_host_that_had_it_does_not_answer(
    mesh: Nodes, tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def silent(*arguments: Any, **options: Any) -> None:
        monkeypatch.setattr(backups, "placement_group", placement_group)
        raise zmesh.exceptions.GetTimeoutError("no answer")

    monkeypatch.setattr(backups, "placement_group", silent)
    with (
        zmesh.init(mesh.all[0].name),
        contextlib.closing(StudyDB(str(tmp_path), is_shared=True)),
        pytest.raises(ConfigError, match="is already running on host"),
    ):
        BackupManager(str(tmp_path))

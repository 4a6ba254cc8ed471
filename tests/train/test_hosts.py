"""Training runs survive the loss of the driver's host and its disk, and the draining of a rank's host."""

import os
import pathlib
import shutil
import signal
import subprocess
import sys
import time

import pytest

import zmesh
from tests.mesh.nodes import Nodes, nodes  # noqa: F401  # a fixture
from tests.tune.backups import kept_by_others
from tests.until import until
from zmesh import lifecycle, train

pytestmark = pytest.mark.slow

PROGRAM = """
import os, sys, time
import zmesh
from zmesh import train
from zmesh.tune._storage import backups

node, go, results = sys.argv[1:]
backups.DISCOVERY_INTERVAL_S = float("inf")

class BackUpFromStep4:
    def after_report(self, run_context, metrics, checkpoint):
        if metrics[0]["step"] == 4:
            backups.DISCOVERY_INTERVAL_S = 0.1

def loop():
    checkpoint = train.get_checkpoint()
    first = checkpoint.to_dict()["step"] + 1 if checkpoint else 0
    for step in range(first, 20):
        while step in (5, 10) and not os.path.exists(f"{go}-{step}"):
            time.sleep(0.01)
        saved = train.Checkpoint.from_dict({"step": step}) if train.get_context().get_world_rank() == 0 else None
        train.report({"step": step}, checkpoint=saved)
    return first

zmesh.init(node)
scaling = train.ScalingConfig(num_workers=(1, 3))
run = train.RunConfig(name="run", storage_path=results, callbacks=[BackUpFromStep4()])
result = train.DataParallelTrainer(loop, scaling_config=scaling, run_config=run).fit()
print(result.return_value, [metrics["step"] for metrics in result.reports] == list(range(20)))
"""


def start_driver(folder: pathlib.Path, node: str) -> "subprocess.Popen[str]":
    command = [sys.executable, str(folder / "program.py"), node, str(folder / "go"), str(folder / "results")]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)


def is_backed_up(folder: pathlib.Path, count: int) -> bool:
    """Return whether each backup holds `count` checkpoints, and assert that it has their files."""
    backups = [backup.get(0, {}) for backup in kept_by_others(folder / "results" / "run")]
    assert all(checkpoint.is_shared for backup in backups for checkpoint in backup.values())
    return all(len(backup) == count for backup in backups)


def test_a_run_resumes_on_another_host_after_losing_the_driver_and_its_disk(
    nodes: Nodes,  # noqa: F811
    tmp_path: pathlib.Path,
) -> None:
    for _ in range(3):
        nodes.start()
    for node in nodes.all:
        nodes.await_members(node, 3)
    (tmp_path / "program.py").write_text(PROGRAM)

    first = start_driver(tmp_path, nodes.all[0].name)
    with zmesh.init(nodes.all[1].name):
        # Backups start only after the first five checkpoints have been written to the disk that will be lost.
        until(lambda: is_backed_up(tmp_path, 5))
        (tmp_path / "go-5").touch()
        until(lambda: is_backed_up(tmp_path, 10))  # the next five are backed up while they are still objects
    os.kill(nodes.all[0].pid, signal.SIGKILL)
    first.kill()
    first.communicate()
    nodes.await_members(nodes.all[1], 2)
    shutil.rmtree(tmp_path / "results")
    (tmp_path / "go-10").touch()
    output, _ = start_driver(tmp_path, nodes.all[1].name).communicate()
    assert output == "10 True\n"


def test_older_checkpoints_survive_the_loss_of_two_successive_driver_hosts(
    nodes: Nodes,  # noqa: F811
    tmp_path: pathlib.Path,
) -> None:
    for _ in range(3):
        nodes.start()
    for node in nodes.all:
        nodes.await_members(node, 3)
    text = PROGRAM.replace('float("inf")', "0.1").replace("print(result.return_value,", "print(READ,")
    read = '[saved.to_dict()["step"] for saved, _ in result.best_checkpoints] == list(range(20))'
    (tmp_path / "program.py").write_text(text.replace("READ", read))

    for node, count in zip(nodes.all[:2], (5, 10), strict=True):
        running = start_driver(tmp_path, node.name)
        with zmesh.init(nodes.all[2].name):
            until(lambda count=count: is_backed_up(tmp_path, count))
        os.kill(node.pid, signal.SIGKILL)
        running.kill()
        running.communicate()
        nodes.await_members(nodes.all[2], 2)
        shutil.rmtree(tmp_path / "results")
        (tmp_path / f"go-{count}").touch()
        nodes.start(join=[lifecycle.parse_address(nodes.all[2].address)])
        nodes.await_members(nodes.all[2], 3)
    assert start_driver(tmp_path, nodes.all[2].name).communicate()[0] == "True True\n"


@pytest.mark.parametrize("limit", [0, 1])
@pytest.mark.expects_warnings("train.restart")
def test_ranks_save_a_checkpoint_when_a_host_drains(nodes, tmp_path, limit):  # noqa: F811
    first, second = nodes.start(), nodes.start()
    nodes.await_members(first, 2)
    zmesh.init(first.name)
    pid = second.pid

    def loop():
        if checkpoint := train.get_checkpoint():
            return checkpoint.to_dict()["info"]
        assert train.get_preemption_info() is None
        is_leaving = zmesh.nodes()[0]["NodePid"] == pid
        if is_leaving:
            os.kill(pid, signal.SIGTERM)
        while (info := train.get_preemption_info()) is None:
            time.sleep(0.05)
        assert (train.get_context().get_world_rank() in info.preempted_ranks) == is_leaving
        assert 0 < info.deadline_ms / 1000 - time.time() < 100
        time.sleep(3)  # a node that does not wait for its ranks has left by then
        train.report({}, train.Checkpoint.from_dict({"info": info}) if is_leaving else None)
        if is_leaving and not limit:
            os.kill(pid, signal.SIGKILL)
        return time.sleep(200)

    leaving = [node["NodeID"] for node in zmesh.nodes() if node["NodePid"] == pid]
    run = train.RunConfig("run", tmp_path, train.FailureConfig(max_preemption_failures=limit))
    trainer = train.DataParallelTrainer(loop, scaling_config=train.ScalingConfig((1, 2)), run_config=run)
    if not limit:
        with pytest.raises(train.WorkerGroupError, match=r"Died|Removed"):
            trainer.fit()
    assert trainer.fit().return_value.preempted_node_ids == leaving

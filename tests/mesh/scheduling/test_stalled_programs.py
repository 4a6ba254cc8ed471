"""Programs and workers that are alive but not working."""

import os
import signal
import subprocess
import sys

import pytest

import zmesh
from tests.until import until
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

pytestmark = pytest.mark.slow

SWEEP = """
import os, pathlib, sys, time, zmesh

@zmesh.remote(num_gpus=int(sys.argv[1] == "suspended with GPUs"))
def step(number):
    if not os.path.exists("hurry"):
        pathlib.Path(zmesh.get_runtime_context().get_node_id()).touch()
        time.sleep(0.1)
        for line in range(500 if sys.argv[1] == "unread" else 0):
            print(number, line, "x" * 1000)
    return number

zmesh.init("n0")
assert zmesh.get([step.remote(number) for number in range(3000)]) == list(range(3000))
"""


@pytest.mark.parametrize("how", ["suspended", "suspended with GPUs", "unread"])
def test_a_stalled_driver_releases_all_resources_and_finishes_later(nodes, how, tmp_path):
    hosts = [nodes.start(num_cpus=2, num_gpus=1) for _ in range(2)]
    (folder := tmp_path / "work").mkdir()
    with subprocess.Popen([sys.executable, "-c", SWEEP, how], cwd=folder, stdout=subprocess.PIPE) as sweep:
        try:
            until(lambda: all((folder / host.id).exists() for host in hosts))
            if how != "unread":
                sweep.send_signal(signal.SIGSTOP)
            zmesh.init("n0")
            whole_host = zmesh.remote(abs).options(num_cpus=2, num_gpus=1)
            places = [NodeAffinitySchedulingStrategy(host.id, soft=False) for host in hosts]
            refs = [whole_host.options(scheduling_strategy=place).remote(-1) for place in places]
            assert zmesh.get(refs, timeout=60) == [1, 1]
            (folder / "hurry").touch()
            sweep.send_signal(signal.SIGCONT)
            sweep.communicate(timeout=120)
        finally:
            sweep.kill()
    assert sweep.returncode == 0


def suspend_itself(file):
    file.write_text(str(os.getpid()))
    os.kill(os.getpid(), signal.SIGSTOP)
    return "resumed"


@zmesh.remote
class Sleeper:
    def suspend_itself(self, file):
        return suspend_itself(file)


@pytest.mark.parametrize("kind", ["task", "actor"])
def test_waiting_for_a_suspended_worker_logs_its_pid(kind, tmp_path, caplog):
    file = tmp_path / "pid"
    with zmesh.init("local", num_cpus=1):
        call = zmesh.remote(suspend_itself) if kind == "task" else Sleeper.remote().suspend_itself
        future = call.remote(file).future()
        until(lambda: "is suspended" in caplog.text)
        assert f"kill -CONT {file.read_text()}" in caplog.text
        os.kill(int(file.read_text()), signal.SIGCONT)
        assert future.result(60) == "resumed"


def test_explain_reports_the_suspended_worker_of_a_nested_task(tmp_path):
    file = tmp_path / "pid"
    with zmesh.init("local", num_cpus=2):
        ref = zmesh.remote(lambda: zmesh.get(zmesh.remote(suspend_itself).remote(file))).remote()
        until(lambda: file.exists() and f"kill -CONT {file.read_text()}`" in zmesh.explain(ref))
        os.kill(int(file.read_text()), signal.SIGCONT)
        assert zmesh.get(ref) == "resumed"

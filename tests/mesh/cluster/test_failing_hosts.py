"""A host on which tasks cannot load or run, beside a healthy one."""

import errno
import os
import socket
import subprocess
import time

import pytest

import zmesh
from tests.mesh.nodes import ZMESH, nodes_in
from tests.until import until
from zmesh import lifecycle
from zmesh.watch.watch import Watch

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def broken(tmp_path_factory):
    with nodes_in(tmp_path_factory.mktemp("two")) as nodes:
        healthy, broken = nodes.start(), nodes.start()
        zmesh.init(healthy.name)
        yield broken.id


def fail_on(nodes, error):
    if zmesh.get_runtime_context().get_node_id() in nodes:
        if error is None:
            os._exit(132)
        raise error


class Unloadable:
    def __init__(self, *nodes):
        self.nodes = nodes

    def __reduce__(self):
        return fail_on, (self.nodes, ModuleNotFoundError("No module named 'absent'"))


@pytest.mark.parametrize("defect", ["function", "argument", "crash", "disk"])
@pytest.mark.expects_warnings("connect.failing_host")
def test_tasks_move_away_from_a_broken_host_and_its_reason_is_shown(broken, defect, caplog):
    unloadable, full = Unloadable(broken), OSError(errno.ENOSPC, "No space left")
    step, options, reason = {
        "function": (lambda: unloadable, {"max_retries": 0}, "No module named 'absent'"),
        "argument": (lambda: None, {"retry_exceptions": [KeyError]}, "No module named 'absent'"),
        "crash": (lambda: fail_on([broken], None), {}, "exited with code 132"),
        "disk": (lambda: fail_on([broken], full), {"retry_exceptions": True}, "No space left"),
    }[defect]
    task = zmesh.remote(lambda _: step() or time.sleep(0.1) or 1).options(name=defect, **options)

    def run_some():
        assert zmesh.get([task.remote(unloadable if defect == "argument" else 0) for _ in range(20)]) == [1] * 20
        return f"{defect} keeps failing on {socket.gethostname()} (node {broken})" in caplog.text

    until(run_some)
    assert reason in caplog.text
    until(lambda: any(defect in member["problem"] for member in lifecycle.status("n0")["members"]))
    for command in "status", "doctor":
        assert reason in subprocess.run([*ZMESH, command, "--node", "n0"], capture_output=True, text=True).stdout
    with Watch("n0") as watch:
        assert [row["node"] for row in watch.hosts()["rows"] if reason in row["problem"]] == [broken]


def test_an_actor_starts_on_the_host_that_can_load_it(broken):
    @zmesh.remote
    class Where:
        def __init__(self, _):
            self.node = zmesh.get_runtime_context().get_node_id()

        def get(self):
            return self.node

    actor = Where.remote(Unloadable(zmesh.get_runtime_context().get_node_id()))
    assert zmesh.get(actor.get.remote(), timeout=60) == broken


def test_a_task_that_no_host_can_load_raises_the_load_error(broken):
    nowhere = Unloadable(broken, zmesh.get_runtime_context().get_node_id())
    with pytest.raises(ModuleNotFoundError, match="absent"):
        zmesh.get(zmesh.remote(lambda: nowhere).options(retry_exceptions=True).remote(), timeout=60)

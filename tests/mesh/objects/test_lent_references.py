"""Refs passed to an actor outlive the driver that passed them, on one node and on two."""

import pathlib
import signal
from typing import Any

import pytest

import zmesh
from tests.mesh.nodes import Nodes
from tests.mesh.programs import Programs
from tests.until import until
from zmesh import lifecycle

CALLER = """
array = numpy.ones(200_000)
kept = zmesh.get_actor("kept", "both")
boxed = [zmesh.put(array), zmesh.put([zmesh.put(array)])]
call = kept.keep.remote([boxed[0], zmesh.get(boxed[1])[0]], {path!r}, {go_on!r})
{wait}
os.kill(os.getpid(), 9)
"""
RUNNING = "while not os.path.exists({path!r}):\n    time.sleep(0.001)"
ANSWERED = "open({go_on!r}, 'w').close()\nzmesh.get(call)"


def drivers(node: lifecycle.RunningNode) -> int:
    return [client["kind"] for client in lifecycle.status(node.name)["clients"]].count("driver")


@pytest.mark.parametrize(
    ("hosts", "wait"),
    [
        pytest.param(1, RUNNING, id="while it runs"),
        pytest.param(1, ANSWERED, id="as it is answered", marks=pytest.mark.slow),
        pytest.param(2, RUNNING, id="on another host, while it runs", marks=pytest.mark.slow),
        pytest.param(2, ANSWERED, id="on another host, as it is answered", marks=pytest.mark.slow),
    ],
)
def test_an_actor_keeps_the_refs_passed_by_a_killed_driver(
    nodes: Nodes, programs: Programs, tmp_path: pathlib.Path, hosts: int, wait: str
) -> None:
    @zmesh.remote
    class Keeper:
        def keep(self, inside: list[Any], path: str, go_on: str) -> int:
            self.inside = inside
            pathlib.Path(path).touch()
            until(lambda: pathlib.Path(go_on).exists())
            return len(inside)

        def read(self) -> list[float]:
            return [float(zmesh.get(ref).sum()) for ref in self.inside]

    all_nodes: list[lifecycle.RunningNode] = [nodes.start(num_cpus=2) for _ in range(hosts)]
    nodes.await_members(all_nodes[0], hosts)
    zmesh.init(all_nodes[0].name, namespace="both")
    kept = Keeper.options(name="kept").remote()
    zmesh.get(kept.__ray_ready__.remote())
    fill = {"path": str(tmp_path / "called"), "go_on": str(tmp_path / "go on")}
    caller = programs.start(all_nodes[-1], CALLER.format(wait=wait.format(**fill), **fill))
    assert caller.wait(60) == -signal.SIGKILL, caller.communicate()
    (tmp_path / "go on").touch()
    until(lambda: drivers(all_nodes[-1]) == (1 if hosts == 1 else 0))
    assert zmesh.get(kept.read.remote(), timeout=60) == [200_000.0] * 2
    del kept
    until(lambda: all(lifecycle.status(node.name)["objects"] == 0 for node in all_nodes), 30.0)

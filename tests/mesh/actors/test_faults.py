"""Actors, names and streams when nodes and drivers are killed, with several real nodes on one machine."""

import os
import pathlib
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import Any

import numpy
import pytest

import zmesh
from tests.mesh.actor_classes import StreamingCounter
from tests.mesh.nodes import Nodes
from tests.until import until
from zmesh import lifecycle
from zmesh._runtime.session.session import current
from zmesh.exceptions import ActorNotFoundError
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

pytestmark = pytest.mark.slow


@pytest.fixture
def hosts(nodes: Nodes) -> list[lifecycle.RunningNode]:
    """A mesh of three nodes, with this process connected to the first."""
    for _ in range(3):
        nodes.start()
    for node in nodes.all:
        nodes.await_members(node, 3)
    zmesh.init(nodes.all[0].name)
    return nodes.all


def at(node: lifecycle.RunningNode, **options: Any) -> dict[str, Any]:
    """Return options for soft affinity to a node."""
    return {"scheduling_strategy": NodeAffinitySchedulingStrategy(node.id, soft=True), **options}


def program(node: lifecycle.RunningNode, code: str, *args: str) -> "subprocess.Popen[str]":
    """Start a driver on a node and wait until it prints `ready`."""
    head = "import os, sys, time, zmesh\nzmesh.init(sys.argv[1])\n"
    started = subprocess.Popen([sys.executable, "-c", head + code, node.name, *args], stdout=subprocess.PIPE, text=True)
    assert started.stdout is not None
    assert started.stdout.readline() == "ready\n"
    return started


def kill_program(started: "subprocess.Popen[str]") -> None:
    started.kill()
    started.wait()
    assert started.stdout is not None
    started.stdout.close()


def workers(node: lifecycle.RunningNode) -> list[str]:
    return [worker["state"] for worker in lifecycle.status(node.name)["workers"]]


@zmesh.remote(num_cpus=0)
class Log:
    """Records its calls in a file that outlives it."""

    def __init__(self, path: str, pause: float = 0.0) -> None:
        self.path = path
        time.sleep(pause)

    def note(self, number: int) -> int:
        with open(self.path, "a") as file:
            file.write(f"{number}\n")
        return number


def logged_calls(path: pathlib.Path) -> list[int]:
    return [int(line) for line in path.read_text().split()] if path.exists() else []


def test_an_actor_name_survives_the_death_of_the_node_that_stores_it_and_can_be_reused_later(
    hosts: list[lifecycle.RunningNode], tmp_path: pathlib.Path
) -> None:
    names = [f"n{i}" for i in range(12)]
    logs = {name: Log.options(name=name).remote(str(tmp_path / name)) for name in names}
    zmesh.get([log.note.remote(0) for log in logs.values()])
    home = next(node for node in hosts[1:] if lifecycle.status(node.name)["names"])
    theirs = [name for _, name in lifecycle.status(home.name)["names"]]
    os.kill(home.pid, signal.SIGKILL)
    assert [zmesh.get(zmesh.get_actor(name).note.remote(1), timeout=60) for name in names] == [1] * len(names)
    for name in theirs:  # some nodes may not have detected the death yet
        zmesh.kill(logs.pop(name))
    for name in theirs:
        until(lambda name=name: _is_free(name))
        again = Log.options(name=name).remote(str(tmp_path / name))
        assert zmesh.get(again.note.remote(2), timeout=60) == 2
        assert zmesh.get(zmesh.get_actor(name).note.remote(3), timeout=60) == 3


def _is_free(name: str) -> bool:
    try:
        zmesh.get_actor(name)
    except ActorNotFoundError:
        return True
    return False


def test_calls_are_retried_in_order_after_the_actors_node_is_killed(
    hosts: list[lifecycle.RunningNode], tmp_path: pathlib.Path
) -> None:
    path = tmp_path / "log"
    log = Log.options(**at(hosts[1], max_restarts=2, max_task_retries=-1)).remote(str(path))
    refs = [log.note.remote(i) for i in range(300)]
    zmesh.get(refs[50])
    os.kill(hosts[1].pid, signal.SIGKILL)
    refs += [log.note.remote(i) for i in range(300, 320)]
    assert zmesh.get(refs, timeout=60) == list(range(320))
    lines = logged_calls(path)
    first = list(dict.fromkeys(lines))
    assert first == list(range(320)), "in order, apart from retries"
    assert len(lines) < 320 + 600


def test_a_driver_killed_during_actor_creation_leaves_no_worker(
    hosts: list[lifecycle.RunningNode], tmp_path: pathlib.Path
) -> None:
    code = """
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

@zmesh.remote
class Slow:
    def __init__(self, path):
        open(path, "w").close()
        time.sleep(60)

options = dict(name="slow", scheduling_strategy=NodeAffinitySchedulingStrategy(sys.argv[2], soft=False))
slow = Slow.options(**options).remote(sys.argv[3])
print("ready", flush=True)
time.sleep(60)
"""
    for node in hosts[1:]:
        path = tmp_path / node.id
        started = program(hosts[1], code, node.id, str(path))
        until(path.exists)
        kill_program(started)
        until(lambda node=node: not workers(node))
        until(lambda: _is_free("slow"))


def test_a_caller_killed_with_calls_in_flight_does_not_block_others(
    hosts: list[lifecycle.RunningNode], tmp_path: pathlib.Path
) -> None:
    path = tmp_path / "log"
    log = Log.options(**at(hosts[1], name="log")).remote(str(path))
    zmesh.get(log.note.remote(-1))
    code = f"""
log = zmesh.get_actor("log", {zmesh.get_runtime_context().namespace!r})
refs = [log.note.remote(i) for i in range(100000)]
zmesh.get(refs[10])
print("ready", flush=True)
time.sleep(60)
"""
    kill_program(program(hosts[2], code))
    assert zmesh.get(log.note.remote(-2), timeout=60) == -2
    theirs = [number for number in logged_calls(path) if number >= 0]
    assert theirs == list(range(len(theirs))), "each once, and in order"
    del log
    until(lambda: "serving" not in workers(hosts[1]))
    until(lambda: not current().core.actors.known)


def test_a_stream_resumes_elsewhere_when_the_generators_node_is_killed(
    hosts: list[lifecycle.RunningNode], tmp_path: pathlib.Path
) -> None:
    log = tmp_path / "log"
    log.touch()
    there, reader = at(hosts[1]), at(hosts[2])

    @zmesh.remote
    def arrays(n: int) -> Iterator[Any]:
        for i in range(n):
            yield numpy.full(200_000, float(i))

    @zmesh.remote
    def read(n: int, kill: int) -> list[float]:
        """Read two streams from another host, and kill its node partway through."""
        counter = StreamingCounter.options(**there, max_restarts=1, max_task_retries=1, num_cpus=0).remote()
        numbers = counter.count.options(generator_backpressure=2).remote(str(log), n)
        stream = arrays.options(**there, generator_backpressure=2).remote(n)
        seen = []
        for i in range(n):
            seen.append(float(zmesh.get(next(stream))[0]) + zmesh.get(next(numbers)))
            if i == 3:
                time.sleep(0.2)  # let the streams get ahead: those items are lost
                os.kill(kill, signal.SIGKILL)
        return seen

    task = read.options(**reader).remote(10, hosts[1].pid)
    assert zmesh.get(task, timeout=60) == [2.0 * i for i in range(10)]

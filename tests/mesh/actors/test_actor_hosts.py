"""Actors on other hosts: several nodes on one machine, with real processes, TCP and CURVE on loopback."""

import gc
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import Any

import numpy
import pytest

import zmesh
from tests.mesh.nodes import Nodes
from tests.until import HANGS_S, until
from zmesh import lifecycle
from zmesh.exceptions import ActorDiedError, ActorNotFoundError
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy


@zmesh.remote
class Counter:
    """A counter that can report its node."""

    def __init__(self, start: int = 0) -> None:
        self.count = start

    def add(self, n: int = 1) -> int:
        self.count += n
        return self.count

    def nap(self, seconds: float) -> None:
        time.sleep(seconds)

    def where(self) -> str:
        return zmesh.get_runtime_context().get_node_id()

    def total(self, array: Any) -> float:
        return float(array.sum())

    def make(self, n: int) -> Any:
        return numpy.ones(n)

    def items(self, n: int) -> Iterator[int]:
        yield from range(n)

    def call(self, other: list[Any]) -> int:
        return zmesh.get(other[0].add.remote())


@pytest.fixture
def mesh(nodes: Nodes) -> Iterator[Nodes]:
    for _ in range(3):
        nodes.start()
    for node in nodes.all:
        nodes.await_members(node, 3)
    zmesh.init(nodes.all[0].name, namespace="both")
    yield nodes
    zmesh.shutdown()


def on(node: lifecycle.RunningNode, *, soft: bool = False, **options: Any) -> Any:
    """Return the class with options that place its actors on a node."""
    return Counter.options(scheduling_strategy=NodeAffinitySchedulingStrategy(node.id, soft=soft), **options)


def serving(node: lifecycle.RunningNode) -> int:
    return [worker["state"] for worker in lifecycle.status(node.name)["workers"]].count("serving")


@pytest.mark.slow
def test_a_remote_actor_behaves_like_a_local_one(three: list[lifecycle.RunningNode]) -> None:
    remote_actor = on(three[1]).remote(5)
    assert zmesh.get(remote_actor.where.remote()) == three[1].id
    assert zmesh.get([remote_actor.add.remote() for _ in range(300)]) == list(range(6, 306))
    assert zmesh.get(remote_actor.total.remote(zmesh.put(numpy.ones(300_000)))) == 300_000
    assert zmesh.get(remote_actor.make.remote(300_000)).sum() == 300_000
    assert zmesh.get(list(remote_actor.items.remote(5))) == [0, 1, 2, 3, 4]
    third = on(three[2]).remote()
    assert zmesh.get(third.call.remote([remote_actor])) == 306
    assert zmesh.get(remote_actor.call.remote([third])) == 1
    del remote_actor, third
    gc.collect()
    assert until(lambda: sum(serving(node) for node in three) == 0)


@pytest.mark.slow
def test_actors_on_a_dead_host_die_or_restart_elsewhere(mesh: Nodes) -> None:
    stays = on(mesh.all[1]).remote()
    moves = on(mesh.all[1], soft=True, max_restarts=1, max_task_retries=1).remote(7)
    borrower = on(mesh.all[2]).remote()
    assert zmesh.get([stays.where.remote(), moves.where.remote()]) == [mesh.all[1].id] * 2
    assert zmesh.get(borrower.call.remote([moves])) == 8
    os.kill(mesh.all[1].pid, signal.SIGKILL)
    with pytest.raises(ActorDiedError, match="gone"):
        zmesh.get([stays.add.remote(), stays.add.remote()], timeout=60)
    assert zmesh.get(moves.where.remote(), timeout=60) != mesh.all[1].id
    assert zmesh.get(borrower.call.remote([moves]), timeout=60) == 8


@pytest.mark.slow
def test_named_actors_resolve_from_every_host_and_survive_a_host_failure(mesh: Nodes) -> None:
    code = """
import sys, zmesh
zmesh.init(sys.argv[1], namespace="both")
print(zmesh.get(zmesh.get_actor(sys.argv[2]).add.remote()))
"""

    def call_from(node: lifecycle.RunningNode, name: str) -> str:
        done = subprocess.run(
            [sys.executable, "-c", code, node.name, name], capture_output=True, text=True, timeout=60, check=False
        )
        return done.stdout.strip() or done.stderr.strip().splitlines()[-1]

    counters = [on(mesh.all[i % 2]).options(name=f"counter{i}").remote() for i in range(4)]
    assert [call_from(mesh.all[1], "counter0"), call_from(mesh.all[2], "counter0")] == ["1", "2"]
    assert zmesh.util.list_named_actors() == [f"counter{i}" for i in range(4)]
    os.kill(mesh.all[2].pid, signal.SIGKILL)
    mesh.await_members(mesh.all[0], 2)
    assert [zmesh.get(zmesh.get_actor(f"counter{i}").add.remote()) for i in range(4)] == [3, 1, 1, 1]
    zmesh.kill(counters[3])
    with pytest.raises(ActorNotFoundError):
        zmesh.get_actor("counter3")
    assert "no actor named 'counter3'" in call_from(mesh.all[1], "counter3")


def test_a_remote_actor_exits_with_its_driver(three: list[lifecycle.RunningNode]) -> None:
    remote_actor = on(three[1]).remote()
    assert zmesh.get(remote_actor.add.remote()) == 1
    assert serving(three[1]) == 1
    zmesh.shutdown()
    assert until(lambda: serving(three[1]) == 0)


@pytest.mark.slow
def test_a_remote_client_creates_actors_and_finds_named_actors(three: list[lifecycle.RunningNode]) -> None:
    counter = on(three[1], name="shared", namespace="both").remote()
    assert zmesh.get(counter.add.remote()) == 1
    code = """
import sys, zmesh

@zmesh.remote
class Mine:
    def double(self, x): return 2 * x

zmesh.init(sys.argv[1], namespace="both")
mine = Mine.remote()
print(*zmesh.get([mine.double.remote(i) for i in range(50)])[-2:], zmesh.get(zmesh.get_actor("shared").add.remote()))
"""
    done = subprocess.run(
        [sys.executable, "-c", code, three[2].address], capture_output=True, text=True, timeout=60, check=False
    )
    assert done.stdout.split() == ["96", "98", "2"], done.stderr


@pytest.mark.slow
def test_actors_of_a_remote_client_survive_the_loss_of_its_relay_node(mesh: Nodes) -> None:
    code = """
import os, sys, time, zmesh
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

@zmesh.remote
class Mine:
    def double(self, x, seconds=0):
        time.sleep(seconds)
        return 2 * x

zmesh.init(sys.argv[1], namespace="both")
there, here = (Mine.options(scheduling_strategy=NodeAffinitySchedulingStrategy(node)) for node in sys.argv[3:])
mine, lost = there.remote(), here.remote()
theirs = zmesh.get_actor("shared")
print(*zmesh.get([mine.double.remote(1), lost.double.remote(2), theirs.add.remote()]), flush=True)
calls = [mine.double.remote(3, 1), theirs.nap.remote(1), lost.double.remote(1, 60)]
os.kill(int(sys.argv[2]), 9)
for ref in calls:
    try:
        print(zmesh.get(ref), flush=True)
    except zmesh.exceptions.ActorDiedError:
        print("dead", flush=True)
print(*zmesh.get([mine.double.remote(4), theirs.add.remote()]), flush=True)
"""
    shared = on(mesh.all[1], name="shared", max_concurrency=2).remote()
    assert zmesh.get(shared.add.remote()) == 1
    _, b, c = mesh.all
    done = subprocess.run(
        [sys.executable, "-c", code, c.address, str(c.pid), b.id, c.id],
        capture_output=True,
        text=True,
        timeout=2 * HANGS_S,
        check=False,
    )
    assert done.stdout.split() == ["2", "4", "2", "6", "None", "dead", "8", "3"], done.stderr

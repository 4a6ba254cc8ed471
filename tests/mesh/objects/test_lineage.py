"""Lineage reconstruction of results whose only copy was on a killed node, with several real nodes on one machine."""

import gc
import os
import pathlib
import signal
import time
from typing import Any

import numpy
import pytest

import zmesh
from tests.mesh.nodes import Nodes
from zmesh import lifecycle
from zmesh.exceptions import ObjectLostError
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

pytestmark = pytest.mark.slow

SIZE = 200_000  # array elements: far too many to send inline


@zmesh.remote
def ramp(log: str, start: float) -> Any:
    _note(log, "ramp")
    return numpy.arange(SIZE, dtype=float) + start


@zmesh.remote
def double(log: str, array: Any) -> Any:
    _note(log, "double")
    return array * 2


@zmesh.remote(num_cpus=0)
class Keeper:
    def large(self) -> Any:
        return numpy.zeros(SIZE)

    def total(self, array: Any) -> float:
        return float(array.sum())


@zmesh.remote
def total(array: Any) -> float:
    return float(array.sum())


def _note(log: str, what: str) -> None:
    with open(log, "a") as file:
        file.write(what + "\n")


def on(node: lifecycle.RunningNode, **options: Any) -> dict[str, Any]:
    """Return options for soft affinity to a node."""
    return {"scheduling_strategy": NodeAffinitySchedulingStrategy(node.id, soft=True), **options}


def kill(mesh: Nodes, node: lifecycle.RunningNode, left: int) -> None:
    os.kill(node.pid, signal.SIGKILL)
    mesh.await_members(mesh.all[0], left)


@pytest.fixture
def log(tmp_path: pathlib.Path) -> str:
    return str(tmp_path / "log")


def runs(log: str) -> list[str]:
    return pathlib.Path(log).read_text().split()


def test_a_chain_of_results_on_a_killed_node_is_reconstructed(nodes: Nodes, log: str) -> None:
    hosts = [nodes.start() for _ in range(3)]
    nodes.await_members(hosts[0], 3)
    zmesh.init(hosts[0].name)
    first = ramp.options(**on(hosts[1])).remote(log, 1.0)
    second = double.options(**on(hosts[1])).remote(log, first)
    third = double.options(**on(hosts[1])).remote(log, second)
    zmesh.wait([third])
    del first, second
    gc.collect()
    kill(nodes, hosts[1], 2)
    assert zmesh.get(third).tolist() == ((numpy.arange(SIZE) + 1.0) * 4).tolist()
    assert runs(log) == ["ramp", "double", "double"] * 2
    assert zmesh.get(total.remote(third)) == float(((numpy.arange(SIZE) + 1.0) * 4).sum())
    assert len(runs(log)) == 6


def test_remote_tasks_and_borrowers_get_reconstructed_results(nodes: Nodes, log: str) -> None:
    hosts = [nodes.start() for _ in range(3)]
    nodes.await_members(hosts[0], 3)
    zmesh.init(hosts[0].name)
    refs = [ramp.options(**on(hosts[1])).remote(log, float(index)) for index in range(3)]
    zmesh.wait(refs, num_returns=3)
    kill(nodes, hosts[1], 2)

    @zmesh.remote
    def borrow(inside: list[Any]) -> list[float]:
        return [float(array[0]) for array in zmesh.get(inside)]

    used = total.options(**on(hosts[2])).remote(refs[0])
    borrowed = borrow.options(**on(hosts[2])).remote([refs[1], refs[2]])
    assert zmesh.get(used, timeout=60) == float(numpy.arange(SIZE).sum())
    assert zmesh.get(borrowed, timeout=60) == [1.0, 2.0]
    assert len(runs(log)) == 6


def test_a_task_in_flight_survives_the_loss_of_its_argument(nodes: Nodes, log: str) -> None:
    hosts = [nodes.start() for _ in range(3)]
    nodes.await_members(hosts[0], 3)
    zmesh.init(hosts[0].name)
    ref = ramp.options(**on(hosts[1])).remote(log, 0.0)
    zmesh.wait([ref])
    os.kill(hosts[1].pid, signal.SIGKILL)  # the death has not been detected yet
    results = [total.options(**on(node)).remote(ref) for node in (hosts[0], hosts[2])]
    assert zmesh.get(results, timeout=60) == [float(numpy.arange(SIZE).sum())] * 2


def test_actor_call_arguments_are_reconstructed_but_actor_results_are_not(nodes: Nodes, log: str) -> None:
    hosts = [nodes.start() for _ in range(2)]
    nodes.await_members(hosts[0], 2)
    zmesh.init(hosts[0].name)
    here, there = (Keeper.options(**on(node)).remote() for node in hosts)
    actor_result = there.large.remote()
    argument = ramp.options(**on(hosts[1])).remote(log, 0.0)
    zmesh.wait([actor_result, argument], num_returns=2)
    kill(nodes, hosts[1], 1)
    with pytest.raises(ObjectLostError, match="came from an actor"):
        zmesh.get(actor_result, timeout=60)
    calls = [here.total.remote(argument), *(here.total.remote(numpy.full(1, float(i))) for i in range(5))]
    assert zmesh.get(calls, timeout=60) == [float(numpy.arange(SIZE).sum()), 0.0, 1.0, 2.0, 3.0, 4.0]
    assert zmesh.get(argument, timeout=60)[5] == 5.0
    with pytest.raises(ObjectLostError, match="came from an actor"):
        zmesh.get(here.total.remote(actor_result), timeout=60)
    assert zmesh.get(here.total.remote(argument), timeout=60) == float(numpy.arange(SIZE).sum())
    assert runs(log) == ["ramp"] * 2


def test_an_actor_restarts_with_a_reconstructed_argument(nodes: Nodes, log: str) -> None:
    hosts = [nodes.start() for _ in range(2)]
    nodes.await_members(hosts[0], 2)
    zmesh.init(hosts[0].name)

    @zmesh.remote(max_restarts=1, max_task_retries=1, num_cpus=0)
    class Summer:
        def __init__(self, array: Any) -> None:
            self.sum = float(array.sum())

        def tell(self) -> float:
            return self.sum

    argument = ramp.options(**on(hosts[1])).remote(log, 0.0)
    actor = Summer.options(**on(hosts[1])).remote(argument)
    assert zmesh.get(actor.tell.remote()) == float(numpy.arange(SIZE).sum())
    kill(nodes, hosts[1], 1)
    assert zmesh.get(actor.tell.remote(), timeout=60) == float(numpy.arange(SIZE).sum())
    assert runs(log) == ["ramp"] * 2


def test_a_surviving_copy_avoids_reconstruction(nodes: Nodes, log: str) -> None:
    hosts = [nodes.start() for _ in range(2)]
    nodes.await_members(hosts[0], 2)
    zmesh.init(hosts[0].name)
    ref = ramp.options(**on(hosts[1])).remote(log, 0.0)
    assert zmesh.get(total.options(**on(hosts[0])).remote(ref)) == float(numpy.arange(SIZE).sum())
    kill(nodes, hosts[1], 1)
    assert zmesh.get(ref)[5] == 5.0
    assert runs(log) == ["ramp"]


def test_a_failed_reconstruction_reports_the_dependency_chain(nodes: Nodes, log: str) -> None:
    hosts = [nodes.start() for _ in range(2)]
    nodes.await_members(hosts[0], 2)
    zmesh.init(hosts[0].name)

    @zmesh.remote
    def keep() -> Any:
        return [zmesh.put(numpy.ones(SIZE))]

    once = ramp.options(**on(hosts[1], max_retries=0)).remote(log, 0.0)
    after = double.options(**on(hosts[1])).remote(log, once)
    [put] = zmesh.get(keep.options(**on(hosts[1])).remote())
    zmesh.wait([after])
    kill(nodes, hosts[1], 1)
    with pytest.raises(ObjectLostError, match="ramp has max_retries=0") as caught:
        zmesh.get(after)
    for ref in (once, after):
        assert ref.hex() in str(caught.value)
    with pytest.raises(zmesh.exceptions.OwnerDiedError):
        zmesh.get(put)
    with pytest.raises(ObjectLostError, match="max_retries=0"):
        zmesh.get(total.remote(once))
    assert len(runs(log)) == 2


def test_reconstruction_is_limited_by_max_retries(nodes: Nodes, log: str) -> None:
    a = nodes.start(num_cpus=0)
    zmesh.init(a.name)
    ref: Any = None
    for attempt in range(3):
        b = nodes.start(name=f"b{attempt}")
        nodes.await_members(a, 2)
        if ref is None:
            ref = ramp.options(max_retries=1).remote(log, 0.0)
        if attempt < 2:
            used = total.remote(ref)
            assert zmesh.get(used, timeout=60) == float(numpy.arange(SIZE).sum())
            kill(nodes, b, 1)
    with pytest.raises(ObjectLostError, match="started 2 times"):
        zmesh.get(ref)


def test_results_of_a_remote_client_are_reconstructed_after_its_relay_node_is_killed(nodes: Nodes, log: str) -> None:
    hosts = [nodes.start() for _ in range(3)]
    for node in hosts:
        nodes.await_members(node, 3)
    zmesh.init(hosts[1].address)
    first = ramp.options(**on(hosts[1])).remote(log, 1.0)
    second = double.options(**on(hosts[1])).remote(log, first)
    zmesh.wait([second])
    kill(nodes, hosts[1], 2)
    assert zmesh.get(second, timeout=60).tolist() == ((numpy.arange(SIZE) + 1.0) * 2).tolist()
    assert zmesh.get(total.remote(first), timeout=60) == float((numpy.arange(SIZE) + 1.0).sum())
    assert sorted(runs(log)) == ["double", "double", "ramp", "ramp"]


def test_reconstruction_survives_a_second_host_failure(nodes: Nodes, log: str) -> None:
    hosts = [nodes.start() for _ in range(3)]
    nodes.await_members(hosts[0], 3)
    zmesh.init(hosts[0].name)
    refs = [ramp.options(**on(hosts[1])).remote(log, float(index)) for index in range(4)]
    ends = [double.options(**on(hosts[1])).remote(log, ref) for ref in refs]
    zmesh.wait(ends, num_returns=4)
    del refs
    gc.collect()
    kill(nodes, hosts[1], 2)
    sums = [total.options(**on(hosts[2])).remote(end) for end in ends]
    deadline = time.monotonic() + 60
    while len(runs(log)) < 10:
        assert time.monotonic() < deadline, runs(log)
        time.sleep(0.01)
    kill(nodes, hosts[2], 1)
    expected = [2 * float((numpy.arange(SIZE) + index).sum()) for index in range(4)]
    assert zmesh.get(sums, timeout=60) == expected
    assert [float(array.sum()) for array in zmesh.get(ends, timeout=60)] == expected


def test_replica_keeps_an_object_readable_after_the_host_of_its_owner_dies(nodes: Nodes) -> None:
    hosts = [nodes.start() for _ in range(3)]
    for node in hosts:
        nodes.await_members(node, 3)
    zmesh.init(hosts[0].name)

    @zmesh.remote
    def keep() -> Any:
        return [zmesh.put(numpy.arange(SIZE), replicas=2), zmesh.put("small", replicas=3), zmesh.put("alone")]

    array, small, alone = zmesh.get(keep.options(**on(hosts[1])).remote())
    kill(nodes, hosts[1], 2)
    assert zmesh.get(array, timeout=60).sum() == numpy.arange(SIZE).sum()
    assert zmesh.get(small, timeout=60) == "small"
    assert zmesh.get([total.options(**on(node)).remote(array) for node in (hosts[0], hosts[2])], timeout=60)
    with pytest.raises(zmesh.exceptions.OwnerDiedError, match="no host has a replica"):
        zmesh.get(alone, timeout=60)


@pytest.mark.expects_warnings("connect.few_replicas")
def test_put_warns_about_too_few_replicas_and_replicas_are_freed_with_the_object(
    nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    hosts = [nodes.start() for _ in range(2)]
    nodes.await_members(hosts[0], 2)
    zmesh.init(hosts[0].name)
    ref = zmesh.put(numpy.arange(SIZE), replicas=3)
    assert "put(replicas=3): only 2 hosts keep object" in caplog.text
    assert lifecycle.status(hosts[1].name)["copies"] == 1
    zmesh.put("another", replicas=3)
    assert caplog.text.count("put(replicas=3)") == 1, "the warning is logged once"
    del ref
    gc.collect()
    deadline = time.monotonic() + 60
    while lifecycle.status(hosts[1].name)["copies"]:
        assert time.monotonic() < deadline
        zmesh.get(zmesh.put(1))
        time.sleep(0.02)
    with pytest.raises(zmesh.exceptions.ConfigError):
        zmesh.put(1, replicas=0)


def test_small_results_keep_their_values_when_their_host_dies(nodes):
    hosts = [nodes.start(num_cpus=cpus) for cpus in (0, 1, 1)]
    for node in hosts:
        nodes.await_members(node, 3)
    zmesh.init(hosts[0].name)
    draw = zmesh.remote(lambda: numpy.random.default_rng().bytes(60_000))
    describe = zmesh.remote(lambda data: (data[:9], zmesh.get_runtime_context().get_node_id()))
    samples = [draw.remote() for _ in range(100)]
    starts, used = zip(*zmesh.get([describe.remote(sample) for sample in samples]), strict=True)
    kill(nodes, max(hosts[1:], key=lambda node: used.count(node.id)), 2)
    assert tuple(data[:9] for data in zmesh.get(samples, timeout=60)) == starts

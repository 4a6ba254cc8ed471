"""Direct links: connections from a driver to the remote nodes that run its tasks."""

import gc
import os
import time
from typing import Any

import numpy
import pytest

import zmesh
from tests.mesh.nodes import Nodes, on, total, where
from tests.processes import listening
from tests.until import until
from zmesh import keys
from zmesh._runtime.session.session import current


def opened() -> int:
    session: Any = current()
    with session.reactor.lock:
        return len(session.core.direct_links.open)


@pytest.fixture
def two(nodes: Nodes) -> Nodes:
    nodes.start()
    nodes.start()
    nodes.await_members(nodes.all[0], 2)
    zmesh.init(nodes.all[0].name)
    return nodes


def test_a_driver_connects_to_a_remote_node_without_listening_on_a_port(two: Nodes) -> None:
    there = where.options(**on(two.all[1]))
    assert zmesh.get(there.remote()) == two.all[1].id
    until(opened)
    assert [zmesh.get(there.remote()) for _ in range(50)] == [two.all[1].id] * 50
    array = numpy.arange(200_000.0)
    assert zmesh.get(total.options(**on(two.all[1])).remote(zmesh.put(array))) == (array.sum(), two.all[1].id)
    assert listening(os.getpid()) == []


def test_a_driver_without_the_mesh_key_routes_through_its_node(two: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    session: Any = current()
    monkeypatch.setattr(session, "_keyring", "/nowhere/keyring.json")
    there = where.options(**on(two.all[1]))
    assert [zmesh.get(there.remote()) for _ in range(50)] == [two.all[1].id] * 50
    assert not opened()


@pytest.mark.slow
def test_a_direct_link_closes_when_the_remote_node_dies(two: Nodes) -> None:
    there = where.options(
        scheduling_strategy=zmesh.util.scheduling_strategies.NodeAffinitySchedulingStrategy(two.all[1].id, soft=True)
    )
    assert zmesh.get(there.remote()) == two.all[1].id
    until(opened)
    os.kill(two.all[1].pid, 9)
    assert zmesh.get(there.remote(), timeout=60) == two.all[0].id
    until(lambda: not opened())


@pytest.mark.slow
def test_a_direct_link_survives_key_rotation(two: Nodes) -> None:
    there = where.options(**on(two.all[1]))
    assert zmesh.get(there.remote()) == two.all[1].id
    until(opened)
    keys.rotate()
    end = time.monotonic() + 6.0  # nodes reload their keyring every 2 s
    count = 0
    while time.monotonic() < end:
        assert zmesh.get(there.remote(), timeout=60) == two.all[1].id
        count += 1
    assert count > 50
    until(opened)


def descriptors() -> int:
    return len(os.listdir("/proc/self/fd"))


@pytest.mark.slow
def test_repeated_node_failures_do_not_leak_descriptors_or_links(nodes: Nodes) -> None:
    here = nodes.start()
    zmesh.init(here.name)
    counts = []
    for _ in range(10):
        there = nodes.start()
        nodes.await_members(here, 2)
        assert zmesh.get(where.options(**on(there)).remote(), timeout=60) == there.id
        until(opened)
        os.kill(there.pid, 9)
        until(lambda: not opened())
        nodes.all.remove(there)
        nodes.await_members(here, 1)
        until(lambda: not counts or descriptors() <= counts[0])
        counts.append(descriptors())
    session: Any = current()
    with session.reactor.lock:
        assert not session.core.direct_links._links_by_peer
        assert not session.core.direct_links.links._links
    assert zmesh.get(where.remote(), timeout=60) == here.id


@pytest.mark.slow
def test_a_driver_with_a_direct_link_can_shut_down_and_reconnect(two: Nodes) -> None:
    there = where.options(**on(two.all[1]))
    counts = []
    for _ in range(3):
        zmesh.init(two.all[0].name, ignore_reinit_error=True)
        assert zmesh.get(there.remote(), timeout=60) == two.all[1].id
        until(opened)
        zmesh.shutdown()
        until(lambda: not counts or descriptors() <= counts[0])
        counts.append(descriptors())


@pytest.mark.slow
def test_a_forked_child_does_not_disturb_a_direct_link(two: Nodes) -> None:
    there = where.options(**on(two.all[1]))
    assert zmesh.get(there.remote(), timeout=60) == two.all[1].id
    until(opened)
    ref = there.remote()
    child = os.fork()
    if not child:
        code = 1
        try:
            zmesh.get(ref, timeout=60)
        except zmesh.exceptions.MeshError:
            gc.collect()
            code = 0
        finally:
            os._exit(code)
    assert os.waitpid(child, 0)[1] == 0
    assert zmesh.get(ref, timeout=60) == two.all[1].id
    assert [zmesh.get(there.remote(), timeout=60) for _ in range(20)] == [two.all[1].id] * 20

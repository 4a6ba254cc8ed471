"""Guests: drivers on a machine without a node, which connect through one member and fail over to another."""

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
from tests.mesh.nodes import Nodes
from tests.processes import listening
from tests.relay import Relay
from tests.until import HANGS_S, until
from zmesh import lifecycle
from zmesh._runtime.connect import connect
from zmesh.exceptions import ConfigError, MeshError, NotRunningError
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy


@zmesh.remote
def double(x: Any, seconds: float = 0.0) -> Any:
    time.sleep(seconds)
    return 2 * x


@zmesh.remote
def first_of(refs: list[Any]) -> Any:
    return zmesh.get(refs[0])


@zmesh.remote
def held_by(ref: Any, seconds: float) -> Any:
    time.sleep(seconds)
    return ref


@pytest.fixture(autouse=True)
def _empty_directory(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A guest uploads its working directory, which would add an object to the store."""
    (tmp_path / "empty").mkdir()
    monkeypatch.chdir(tmp_path / "empty")


@pytest.fixture
def shared_mesh(mesh_of_three: Nodes) -> Iterator[Nodes]:
    """A shared mesh for tests that do not modify it."""
    yield mesh_of_three
    zmesh.shutdown()


@pytest.fixture
def mesh(nodes: Nodes) -> Iterator[Nodes]:
    nodes.start()
    nodes.start()
    nodes.await_members(nodes.all[0], 2)
    yield nodes
    zmesh.shutdown()


def kill_node(node: lifecycle.RunningNode) -> None:
    """Kill a node as a power cut would."""
    os.kill(node.pid, signal.SIGKILL)


@pytest.mark.slow
def test_a_remote_client_runs_tasks_and_reads_arrays(shared_mesh: Nodes) -> None:
    assert zmesh.init(shared_mesh.all[0].address)["relay"] == shared_mesh.all[0].id
    assert zmesh.get([double.remote(i) for i in range(300)]) == [2 * i for i in range(300)]
    array = numpy.arange(1 << 20, dtype=numpy.int64)
    ref = zmesh.put(array)
    twice = zmesh.get(double.remote(ref))
    assert (twice == 2 * array).all()
    assert (zmesh.get(double.remote(array)) == 2 * array).all(), "a large argument of its own"
    assert zmesh.get(first_of.remote([double.remote(21)])) == 42
    assert (zmesh.get(zmesh.get(held_by.remote([ref], 0.0)))[0] == array).all()
    for own in (zmesh.get(ref), twice):
        own[0] = 7
    assert zmesh.get(ref)[0] == 0


def status_of(node: lifecycle.RunningNode) -> dict[str, Any]:
    return lifecycle.status(node.name)


def busy(status: dict[str, Any]) -> list[dict[str, Any]]:
    return [worker for worker in status["workers"] if worker["state"] != "idle"]


@pytest.mark.slow
def test_a_remote_client_neither_listens_on_a_port_nor_is_listed_as_a_node(shared_mesh: Nodes) -> None:
    context = zmesh.init(shared_mesh.all[0].address)
    assert zmesh.get(double.remote(1)) == 2
    assert listening(shared_mesh.all[0].pid)
    assert not listening(os.getpid(), context["pid"])
    assert sorted(node["NodeID"] for node in zmesh.nodes()) == sorted(node.id for node in shared_mesh.all)
    assert zmesh.cluster_resources()["CPU"] == 3
    assert len(shared_mesh.await_members(shared_mesh.all[0], 3)) == 3


def test_resources_of_a_remote_client_are_freed_when_it_exits_or_is_killed(shared_mesh: Nodes) -> None:
    code = """
import os, sys, numpy, zmesh
zmesh.init(sys.argv[1])
@zmesh.remote
class Keeper:
    def keep(self, array): self.array = array + 1
keeper = Keeper.remote()
zmesh.get(keeper.keep.remote(zmesh.put(numpy.ones(1 << 18))))
print("made", flush=True)
if sys.argv[2] == "killed":
    os.kill(os.getpid(), 9)
"""
    for how in ("left", "killed"):
        done = subprocess.run(
            [sys.executable, "-c", code, shared_mesh.all[0].address, how],
            capture_output=True,
            text=True,
            timeout=2 * HANGS_S,
        )
        assert done.stdout == "made\n", done.stderr
        until(lambda: not any(status["objects"] or busy(status) for status in map(status_of, shared_mesh.all)))


@pytest.mark.slow
def test_a_remote_client_fails_over_when_its_relay_node_is_killed(mesh: Nodes) -> None:
    zmesh.init(mesh.all[0].address)
    array = numpy.arange(1 << 18, dtype=numpy.int64)
    ref = zmesh.put(array)
    before = zmesh.get(double.remote(ref))
    refs = [double.remote(ref, 0.05) for _ in range(30)]
    pending = double.remote(refs[-1])
    held = held_by.remote([ref], 0.1)
    zmesh.get(refs[0])
    kill_node(mesh.all[0])
    results = zmesh.get(refs, timeout=HANGS_S)  # results stored on the killed node are reconstructed
    assert all((result == 2 * array).all() for result in results)
    assert (zmesh.get(pending, timeout=HANGS_S) == 4 * array).all()
    assert (before == 2 * array).all(), "a fetched array stays valid"
    assert (zmesh.get(double.remote(ref)) == 2 * array).all()
    assert (zmesh.get(zmesh.get(held, timeout=HANGS_S)[0]) == array).all(), "a nested ref stays valid"
    assert zmesh.get(double.remote(4)) == 8


@pytest.mark.slow
def test_a_remote_client_raises_when_no_member_is_reachable(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connect, "GIVE_UP_S", 5.0)
    monkeypatch.setenv("ZMESH_OFFLINE_LIMIT", "5s")
    node = nodes.start()
    zmesh.init(node.address)
    ref = double.remote(1, 60.0)
    kill_node(node)
    with pytest.raises(MeshError, match="has reached no member of the mesh"):
        zmesh.get(ref, timeout=HANGS_S)


@pytest.mark.slow
def test_tasks_of_a_remote_client_complete_even_if_its_connections_are_cut(shared_mesh: Nodes) -> None:
    host, port = lifecycle.parse_address(shared_mesh.all[0].address)
    with Relay(host, port) as relay:
        zmesh.init(f"127.0.0.1:{relay.port}")
        refs = [double.options(max_retries=0).remote(i, 0.002) for i in range(400)]
        for _ in range(8):
            time.sleep(0.1)
            relay.cut()
        assert zmesh.get(refs, timeout=HANGS_S) == [2 * i for i in range(400)]


@pytest.mark.parametrize("address", ["127.0.0.1:0", "host:port", "ray://", "a/b:1"])
def test_an_invalid_address_is_rejected(address: str, nodes: Nodes) -> None:
    with pytest.raises(ConfigError, match="is not an address"):
        zmesh.init(address)


def test_init_distinguishes_a_missing_key_from_a_wrong_key_and_from_a_closed_port(nodes: Nodes, tmp_path: Any) -> None:
    from zmesh._runtime.network.keyring import Keyring

    with pytest.raises(ConfigError, match="key"):
        zmesh.init("127.0.0.1:27999")
    node = nodes.start()
    other = tmp_path / "other.json"
    Keyring.create(str(other))
    with pytest.raises(NotRunningError, match="another key"):
        zmesh.init(node.address, key_file=str(other))
    with pytest.raises(NotRunningError, match="nothing is listening"):
        zmesh.init("127.0.0.1:27999")
    assert not zmesh.is_initialized()


def test_status_accepts_the_address_of_a_member(shared_mesh: Nodes) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "zmesh_cli.main", "status", "--node", shared_mesh.all[1].address],
        capture_output=True,
        text=True,
        check=True,
        timeout=30,
    )
    assert shared_mesh.all[1].id in done.stdout
    assert "members    3" in done.stdout


def test_a_client_connects_while_the_first_of_its_addresses_is_down(shared_mesh: Nodes, monkeypatch) -> None:
    with Relay(*lifecycle.parse_address(shared_mesh.all[0].address)) as down:
        down.refuse()
        addresses = f"127.0.0.1:{down.port},{shared_mesh.all[1].address}"
        monkeypatch.setenv("ZMESH_NODE", addresses)
        assert zmesh.init()["relay"] == lifecycle.status(addresses)["node"] == shared_mesh.all[1].id


def test_an_invalid_offline_limit_is_rejected(shared_mesh: Nodes, monkeypatch) -> None:
    monkeypatch.setenv("ZMESH_OFFLINE_LIMIT", "a day")
    with pytest.raises(ConfigError, match="ZMESH_OFFLINE_LIMIT"):
        zmesh.init(shared_mesh.all[0].address)


def test_init_accepts_a_ray_url(shared_mesh: Nodes) -> None:
    zmesh.init(f"ray://{shared_mesh.all[0].address}")
    assert zmesh.get(double.remote(2)) == 4


def test_a_remote_client_keeps_results_stored_on_a_drained_node(mesh: Nodes) -> None:
    a, b = mesh.all
    zmesh.init(a.address)
    there = double.options(scheduling_strategy=NodeAffinitySchedulingStrategy(b.id))
    ref = there.remote(numpy.ones(1 << 17))
    zmesh.wait([ref], timeout=60)
    report = lifecycle.stop(b.name)
    assert (report.moved, report.lost, report.notes) == (1, 0, [])
    assert zmesh.get(ref).sum() == 2 << 17


@pytest.mark.slow
def test_a_remote_client_fails_over_when_its_relay_node_is_drained(mesh: Nodes) -> None:
    a, _ = mesh.all
    zmesh.init(a.address)
    there = double.options(scheduling_strategy=NodeAffinitySchedulingStrategy(a.id))
    ref = there.remote(numpy.ones(1 << 17))
    zmesh.wait([ref], timeout=HANGS_S)
    report = lifecycle.stop(a.name)
    assert (report.moved, report.lost, report.notes) == (1, 0, [])
    assert zmesh.get(double.remote(21), timeout=HANGS_S) == 42
    assert zmesh.get(ref, timeout=HANGS_S).sum() == 2 << 17


@pytest.mark.slow
def test_the_first_task_of_a_remote_client_runs_even_if_it_needs_no_resources(
    shared_mesh,
):  # its own node has no workers
    assert zmesh.init(shared_mesh.all[0].address)["address"] == shared_mesh.all[0].address
    assert zmesh.get(double.options(num_cpus=0).remote(2), timeout=HANGS_S) == 4


@pytest.fixture
def link(shared_mesh):
    """Connect through a relay, and return a function that counts the bytes that have passed it."""
    with Relay(*lifecycle.parse_address(shared_mesh.all[0].address)) as relay:
        zmesh.init(f"127.0.0.1:{relay.port}")
        yield lambda: relay.bytes_forwarded
        zmesh.shutdown()


@pytest.mark.parametrize("nbytes", [200_000, 8_000_000])
def test_an_object_crosses_a_remote_clients_link_once(shared_mesh, link, nbytes):
    length = zmesh.remote(lambda data: len(data))
    places = [NodeAffinitySchedulingStrategy(node.id, False) for node in shared_mesh.all]
    readers = [length.options(scheduling_strategy=place) for place in places]
    zmesh.get([reader.remote(b"") for reader in readers])
    before, ref = link(), zmesh.put(os.urandom(nbytes))
    assert zmesh.get([reader.remote(ref) for reader in readers]) == [nbytes] * 3
    assert nbytes <= link() - before < 2 * nbytes


@pytest.mark.parametrize("holder", ["function", "directory"])
def test_a_function_or_directory_crosses_a_remote_clients_link_once(shared_mesh, link, holder):
    data, nbytes = os.urandom(2_000_000), 2_000_000
    if holder == "directory":
        pathlib.Path("data").write_bytes(data)
        length = zmesh.remote(runtime_env={"working_dir": "."})(lambda: os.path.getsize("data"))
    else:
        length = zmesh.remote(lambda: len(data))
    places, before = [NodeAffinitySchedulingStrategy(node.id, False) for node in shared_mesh.all], link()
    assert zmesh.get([length.options(scheduling_strategy=place).remote() for place in places]) == [nbytes] * 3
    assert link() - before < 2 * nbytes


def test_a_loop_of_get_fetches_the_next_results_in_advance(link):
    refs = list(map(zmesh.remote(lambda nbytes: os.urandom(nbytes)).remote, [100_000] * 30))
    zmesh.wait(refs, num_returns=len(refs), fetch_local=False)
    before = link()
    for ref in refs[:5]:
        zmesh.get(ref)
    until(lambda: link() - before > 15 * 100_000)
    assert [len(zmesh.get(ref)) for ref in refs] == [100_000] * 30
    assert link() - before < 33 * 100_000

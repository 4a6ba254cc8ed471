"""Several nodes on one machine that act as separate hosts: real processes, TCP and CURVE on loopback."""

import base64
import contextlib
import json
import os
import pathlib
import signal
import socket
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy
import pytest
from zmq.utils import z85

import zmesh
from tests.mesh.nodes import ZMESH, Nodes, on, total, where
from tests.ports import free_ports
from tests.processes import family, listening
from tests.relay import Relay
from tests.until import HANGS_S, until
from zmesh import keys, lifecycle
from zmesh._core.records import StoredBlob
from zmesh._core.tasks import spreading
from zmesh._runtime.network.keyring import Keyring, keyring_path
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy, NodeLabelSchedulingStrategy


@zmesh.remote
def ones(count: int) -> Any:
    return numpy.ones(count), zmesh.get_runtime_context().get_node_id()


def test_queued_tasks_are_spread_over_all_nodes(three: list[lifecycle.RunningNode]) -> None:
    done = Counter({node.id: 0 for node in three})
    until(lambda: done.update(zmesh.get([where.remote(0.05) for _ in range(30)])) or min(done.values()) >= 8)  # type: ignore[func-returns-value]


@pytest.mark.parametrize("threads", [1, 2])
def test_kept_arrays_stay_intact_while_the_copies_of_other_calls_are_reused(three, threads):
    class Keeper(list):
        def echo(self, array, keep):
            self.extend([array] * keep)
            return array.copy()

        def means(self):
            return [array.mean() for array in self]

    there = NodeAffinitySchedulingStrategy(three[1].id, soft=False)
    keeper, results = zmesh.remote(Keeper).options(scheduling_strategy=there, max_concurrency=threads).remote(), []
    for number in range(60):
        array = zmesh.get(keeper.echo.remote(numpy.full((10_000, 100_000)[number % 2], number), number % 3 == 0))
        results += [array] * (number % 5 == 0)
    assert zmesh.get(keeper.means.remote()) == list(range(0, 60, 3))
    assert [array.mean() for array in results] == list(range(0, 60, 5))


def test_a_function_that_cannot_be_fetched_fails_its_task(three, monkeypatch):
    def misplaced(oid, location, holder):
        segment, nbytes, producer = location
        return StoredBlob(oid, (segment + 10**6, nbytes, producer), holder)

    monkeypatch.setattr("zmesh._runtime.session.tasks.StoredBlob", misplaced)
    table = os.urandom(100_000).hex()
    with pytest.raises(zmesh.exceptions.ObjectLostError):
        zmesh.get(zmesh.remote(lambda: len(table)).options(**on(three[1])).remote(), timeout=HANGS_S)


@pytest.mark.slow
def test_nodes_that_start_concurrently_choose_distinct_ports(nodes: Nodes) -> None:
    def start(name: str) -> lifecycle.RunningNode:
        return lifecycle.start(name, {"num_cpus": 1, "store_bytes": 1 << 26})

    with ThreadPoolExecutor(4) as pool:
        nodes.all += pool.map(start, "abcd")
    assert len({node.address for node in nodes.all}) == 4


def _has_ipv6() -> bool:
    with contextlib.suppress(OSError), socket.socket(socket.AF_INET6) as probe:
        probe.bind(("::1", 0))
        return True
    return False


@pytest.mark.skipif(not _has_ipv6(), reason="this machine has no IPv6")
@pytest.mark.slow
def test_a_mesh_works_over_ipv6(nodes: Nodes) -> None:
    a = nodes.start(host="::1")
    assert a.address.startswith("[::1]:")
    b = nodes.start(host="::1", join=[lifecycle.parse_address(a.address)])
    nodes.await_members(a, 2)
    nodes.await_members(b, 2)
    zmesh.init(a.name)
    assert zmesh.get(where.options(**on(b)).remote()) == b.id
    array, producer = zmesh.get(ones.options(**on(b)).remote(1_000_000))
    assert (array.sum(), producer) == (1_000_000, b.id)
    assert zmesh.get(total.options(**on(b)).remote(numpy.ones(500_000))) == (500_000.0, b.id)
    zmesh.shutdown()
    zmesh.init(b.address)
    assert zmesh.get(where.options(**on(a)).remote()) == a.id
    for node in (b.name, b.address):
        for words in (["status"], ["doctor"]):
            done = subprocess.run([*ZMESH, *words, "--node", node], capture_output=True, text=True, check=True)
            assert f" {a.address}" in done.stdout
            assert f" {b.address}" in done.stdout


@pytest.mark.slow
def test_all_members_report_the_same_membership_as_json(nodes: Nodes) -> None:
    hosts = [nodes.start(resources={"disk": 2}) for _ in range(3)]
    for node in hosts:
        nodes.await_members(node, 3)
    zmesh.init(hosts[0].name)
    assert zmesh.get(where.options(**on(hosts[1])).remote()) == hosts[1].id

    def membership(node: lifecycle.RunningNode) -> dict[str, Any]:
        done = subprocess.run([*ZMESH, "status", "--json", "--node", node.name], capture_output=True, check=True)
        members = json.loads(done.stdout)["members"]
        return {member["node"]: [member[key] for key in ("state", "address", "total", "store")] for member in members}

    until(
        lambda: all(
            membership(node) == membership(hosts[0]) and all(row[3] for row in membership(node).values())
            for node in hosts
        )
    )
    for row in lifecycle.status(hosts[2].name)["members"]:
        assert row["store"][1] == 1 << 28
        assert row["total"]["disk"] == 2
        assert row["available"]["CPU"] <= 1
        assert (row["version"], row["python"]) == (zmesh.__version__, ".".join(map(str, sys.version_info[:3])))
        assert row["backlog"] == 0


@pytest.mark.slow
def test_a_killed_node_can_restart_at_the_same_address(nodes: Nodes) -> None:
    port = free_ports()  # reserved, so nodes of other tests cannot take them
    a, b = nodes.start(), nodes.start(port=port)
    nodes.await_members(a, 2)
    os.kill(b.pid, signal.SIGKILL)
    again = nodes.start(port=port)
    assert (again.address, again.id == b.id) == (b.address, False)
    nodes.await_members(a, 2)
    zmesh.init(a.name)
    assert zmesh.get(where.options(**on(again)).remote()) == again.id
    shown = subprocess.run([*ZMESH, "status", "--node", a.name], capture_output=True, text=True, check=True).stdout
    assert shown.count(again.address) == 1, shown
    _await_health(a, 2)
    zmesh.shutdown()
    lifecycle.stop(again.name)
    _await_health(a, 1)


@pytest.mark.slow
def test_querying_node_status_does_not_disturb_the_session(nodes: Nodes) -> None:
    node = nodes.start()
    zmesh.init(node.name)
    for name in (node.name, node.address):
        assert lifecycle.status(name)["node"] == node.id
        assert zmesh.get(zmesh.get(zmesh.put([zmesh.put(1)]))) == [1]


def _await_health(node: lifecycle.RunningNode, members: int) -> None:
    """Wait until `zmesh doctor` reports this number of healthy members and no problem."""
    deadline = time.monotonic() + 60
    while True:
        done = subprocess.run([*ZMESH, "doctor", "--node", node.name], capture_output=True, text=True, check=False)
        if done.returncode == 0 and done.stdout.count("ok       member") == members:
            return
        assert time.monotonic() < deadline, done.stdout + done.stderr


def test_every_node_reports_the_same_member_list(three: list[lifecycle.RunningNode], mesh_of_three: Nodes) -> None:
    for node in three:
        members = mesh_of_three.await_members(node, 3)
        assert sorted(member["name"] for member in members) == ["n0", "n1", "n2"]
        assert {member["address"] for member in members} == {host.address for host in three}
        assert all(member["version"] == zmesh.__version__ for member in members)


@pytest.mark.slow
def test_node_affinity_and_labels_select_the_node(three: list[lifecycle.RunningNode]) -> None:
    for node in three:
        assert zmesh.get(where.options(**on(node)).remote()) == node.id
    labelled = where.options(scheduling_strategy=NodeLabelSchedulingStrategy(hard={"zone": "2"}))
    assert zmesh.get(labelled.remote()) == three[2].id
    for text, index in (("!in(0,1)", 2), ("in(1,9)", 1)):
        assert zmesh.get(where.options(label_selector={"zone": text}).remote()) == three[index].id
    wished = where.options(scheduling_strategy=NodeAffinitySchedulingStrategy("00" * 8, soft=True))
    assert zmesh.get(wished.remote()) in [node.id for node in three]
    with pytest.raises(zmesh.exceptions.TaskUnschedulableError, match="node:00"):
        zmesh.get(where.options(scheduling_strategy=NodeAffinitySchedulingStrategy("00" * 8)).remote())


@pytest.mark.slow
def test_spread_scheduling_is_round_robin(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    for wait in ("REBALANCE_INTERVAL_S", "REASSIGN_AFTER_S"):  # otherwise a slow host would be skipped
        monkeypatch.setattr(spreading, wait, HANGS_S)
    hosts = [nodes.start(num_cpus=2) for _ in range(3)]
    nodes.await_members(hosts[0], 3)
    zmesh.init(hosts[0].name)
    evenly = sorted(node.id for node in hosts) * 2

    @zmesh.remote(scheduling_strategy="SPREAD")
    class Resident:
        def where(self) -> str:
            return zmesh.get_runtime_context().get_node_id()

    @zmesh.remote(scheduling_strategy="SPREAD")
    def reads(array: Any) -> str:
        return zmesh.get_runtime_context().get_node_id() if len(array) else ""

    residents = [Resident.remote() for _ in range(6)]
    assert sorted(zmesh.get([actor.where.remote() for actor in residents])) == sorted(evenly)
    there, _ = ones.options(num_returns=2, **on(hosts[1])).remote(1_000_000)
    assert sorted(zmesh.get([reads.remote(there) for _ in range(6)])) == sorted(evenly)
    assert sorted(zmesh.get(reads.remote(zmesh.put(numpy.ones(1_000_000)))) for _ in range(6)) == sorted(evenly)


def test_arrays_cross_hosts_as_results_and_as_arguments(three: list[lifecycle.RunningNode]) -> None:
    a, b, _ = three
    array, producer = zmesh.get(ones.options(**on(b)).remote(1_000_000))
    assert producer == b.id
    assert array.sum() == 1_000_000
    array += 1  # private to this process
    assert array.sum() == 2_000_000
    mine = zmesh.put(numpy.arange(1_000_000.0))
    assert zmesh.get(total.options(**on(b)).remote(mine)) == (499999500000.0, b.id)
    assert zmesh.get(total.options(**on(b)).remote(numpy.ones(500_000))) == (500_000.0, b.id)
    there = ones.options(**on(b)).remote(300_000)
    with pytest.raises(zmesh.exceptions.TaskError):  # a tuple has no sum
        zmesh.get(total.options(**on(a)).remote(there))


def test_refs_inside_values_work_from_any_host(three: list[lifecycle.RunningNode]) -> None:
    _, b, _ = three

    @zmesh.remote
    def opened(box: list[Any]) -> float:
        return float(sum(numpy.sum(array) for array in zmesh.get(box)))

    @zmesh.remote
    def boxed() -> list[Any]:
        return [zmesh.put(numpy.ones(200_000)), zmesh.put("small")]

    large, small = zmesh.put(numpy.ones(200_000)), zmesh.put(numpy.ones(3))
    assert zmesh.get(opened.options(**on(b)).remote([large, small])) == 200_003.0
    box = zmesh.get(boxed.options(**on(b)).remote())
    values = zmesh.get(box)
    assert values[0].sum() == 200_000
    assert values[1] == "small"


def test_nested_tasks_and_streams_and_cancellation_all_work_across_hosts(three: list[lifecycle.RunningNode]) -> None:
    _, b, _ = three

    @zmesh.remote
    def parent() -> list[str]:
        return list(zmesh.get([where.remote(0.1) for _ in range(8)]))

    assert len(zmesh.get(parent.options(**on(b)).remote())) == 8

    @zmesh.remote
    def count(limit: int) -> Iterator[int]:
        yield from range(limit)

    stream = count.options(num_returns="streaming", **on(b)).remote(5)
    assert [zmesh.get(ref) for ref in stream] == [0, 1, 2, 3, 4]
    long = where.options(**on(b)).remote(600)
    until(lambda: "was sent" in zmesh.explain(long))
    zmesh.cancel(long)
    with pytest.raises(zmesh.exceptions.TaskCancelledError):
        zmesh.get(long, timeout=60)


@pytest.mark.slow
def test_a_killed_node_is_detected_and_its_tasks_run_elsewhere(nodes: Nodes) -> None:
    hosts = [nodes.start() for _ in range(3)]
    nodes.await_members(hosts[0], 3)
    zmesh.init(hosts[0].name)
    refs = [where.remote(0.1) for _ in range(60)]
    time.sleep(0.8)
    os.kill(hosts[1].pid, signal.SIGKILL)
    nodes.await_members(hosts[0], 2)
    node_ids = zmesh.get(refs, timeout=60)
    assert len(node_ids) == 60
    assert set(node_ids) <= {node.id for node in hosts}


@pytest.mark.slow
def test_nodes_can_join_after_the_seed_node_has_died(nodes: Nodes) -> None:
    hosts = [nodes.start() for _ in range(2)]
    nodes.await_members(hosts[1], 2)
    os.kill(hosts[0].pid, signal.SIGKILL)
    third = nodes.start(join=[lifecycle.parse_address(hosts[1].address)])
    nodes.await_members(third, 2)
    nodes.await_members(hosts[1], 2)


@pytest.mark.slow
def test_workers_on_other_nodes_exit_when_their_driver_is_killed(nodes: Nodes) -> None:
    a, b = nodes.start(), nodes.start()
    nodes.await_members(a, 2)
    script = (
        "import time, zmesh\n"
        f"zmesh.init({a.name!r})\n"
        "@zmesh.remote\n"
        "def hang(): time.sleep(600)\n"
        "refs = [hang.remote() for _ in range(4)]\n"
        "print('ready', flush=True); time.sleep(600)\n"
    )
    with subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE) as driver:
        assert driver.stdout is not None
        assert driver.stdout.readline() == b"ready\n"
        until(lambda: [w["state"] for w in lifecycle.status(b.name)["workers"]] == ["attached"])
        driver.kill()
    until(lambda: not lifecycle.status(b.name)["workers"])


def test_prints_and_errors_of_remote_tasks_reach_the_driver(
    three: list[lifecycle.RunningNode], capfd: pytest.CaptureFixture[str]
) -> None:
    _, b, _ = three

    @zmesh.remote
    def shout() -> None:
        print("hello from afar")
        raise KeyError("far")

    with pytest.raises(KeyError) as caught:
        zmesh.get(shout.options(max_retries=0, **on(b)).remote())
    assert isinstance(caught.value, zmesh.exceptions.TaskError)
    text = [""]
    until(lambda: text.append(capfd.readouterr().out) or "hello from afar" in "".join(text))  # type: ignore[func-returns-value]
    assert "(test_prints" in "".join(text)


@pytest.mark.slow
def test_joining_a_mesh_requires_its_key(nodes: Nodes, tmp_path: pathlib.Path) -> None:
    first = nodes.start()
    seed = [lifecycle.parse_address(first.address)]
    with pytest.raises(zmesh.exceptions.ConfigError, match="there is no key"):
        nodes.start(join=seed, key_file=str(tmp_path / "none.json"))
    keys.create(str(tmp_path / "other.json"))
    with pytest.raises(zmesh.exceptions.ConfigError, match=r"could not join the mesh.*has another key"):
        nodes.start(join=seed, key_file=str(tmp_path / "other.json"))
    with pytest.raises(zmesh.exceptions.NotRunningError) as caught:
        lifecycle.status("n1")
    assert "killed" not in str(caught.value)
    assert json.loads(json.dumps(nodes.await_members(first, 1)))[0]["node"] == first.id


@zmesh.remote(max_retries=0)
def noted(path: str, index: int) -> int:
    fd = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(fd, b"%d\n" % index)
    os.close(fd)
    time.sleep(0.002)
    return index


@pytest.mark.slow
def test_cutting_connections_under_load_neither_loses_nor_repeats_tasks(nodes: Nodes, tmp_path: pathlib.Path) -> None:
    """All traffic to the second node passes through a proxy that keeps cutting and resetting connections."""
    first = nodes.start()
    base, outer = free_ports(), free_ports()
    with contextlib.ExitStack() as stack:
        relays = [stack.enter_context(Relay("127.0.0.1", base + part, port=outer + part)) for part in range(3)]
        second = nodes.start(port=base, advertise=f"127.0.0.1:{outer}")
        nodes.await_members(first, 2)
        zmesh.init(first.name)
        log = tmp_path / "log"
        refs = [noted.remote(str(log), index) for index in range(3000)]
        arrays = [ones.options(**on(second)).remote(300_000) for _ in range(5)]
        end = time.monotonic() + 8.0
        turn = 0
        while time.monotonic() < end:
            time.sleep(0.15)
            (relays[0].reset if turn % 2 else relays[0].cut)()
            if turn % 5 == 0:
                relays[2].reset()
            turn += 1
        assert zmesh.get(refs, timeout=60) == list(range(3000))
        assert all(array.sum() == 300_000 for array, _ in zmesh.get(arrays, timeout=60))
        written = sorted(int(line) for line in log.read_text().split())
        assert written == list(range(3000)), "each ran once"
        assert relays[0].connections > 10
        assert len(lifecycle.status(first.name)["members"]) == 2
        zmesh.shutdown()
        nodes.close()


@pytest.mark.slow
def test_the_mesh_key_can_be_rotated_while_tasks_are_running(nodes: Nodes, tmp_path: pathlib.Path) -> None:
    files = [str(tmp_path / f"{name}.json") for name in "abc"]
    keys.create(files[0])
    for path in files[1:]:
        keys.import_text(keys.export(files[0]), path)
    first = nodes.start(key_file=files[0])
    second = nodes.start(key_file=files[1])
    nodes.await_members(first, 2)
    zmesh.init(first.name)
    refs = [where.remote(0.02) for _ in range(600)]
    rotated = keys.rotate(files[0])
    time.sleep(3)
    assert {member["key"] for member in lifecycle.status(first.name)["members"]} == {rotated.ids[1]}
    keys.import_text(keys.export(files[0]), files[1])

    def changed() -> bool:
        return all(
            {member["key"] for member in lifecycle.status(node.name)["members"]} == {rotated.ids[0]}
            for node in (first, second)
        )

    until(changed)
    for path in files[:2]:
        keys.rotate(path, finish=True)
    node_ids = zmesh.get(refs, timeout=60)
    assert len(set(node_ids)) == 2
    time.sleep(3)
    until(lambda: len(set(zmesh.get([where.remote(0.05) for _ in range(20)], timeout=60))) == 2)
    assert all(len(nodes.await_members(node, 2)) == 2 for node in (first, second))
    with pytest.raises(zmesh.exceptions.ConfigError, match="another key"):
        nodes.start(key_file=files[2], join=[lifecycle.parse_address(first.address)])


@pytest.mark.slow
def test_by_default_a_node_listens_only_on_loopback_and_exposes_no_secret(nodes: Nodes) -> None:
    node = nodes.start()
    second = nodes.start()
    nodes.await_members(node, 2)
    zmesh.init(node.name)
    zmesh.get([where.options(**on(host)).remote() for host in (node, second)])
    pids = [pid for host in (node, second) for pid in family(host.pid)]
    assert len(pids) >= 6
    ports = [int(host.address.rpartition(":")[2]) for host in (node, second)]
    expected = sorted(f"0100007F:{port + part:04X}" for port in ports for part in range(3))
    assert listening(*pids) == expected
    ring = Keyring.load(keyring_path())
    secrets = [key.secret.reveal() for key in ring.keys]
    secrets += [key.server_secret.reveal() for key in ring.keys] + [key.client_secret.reveal() for key in ring.keys]
    shown = [form for secret in secrets for form in (secret, secret.hex().encode(), base64.b64encode(secret))]
    shown += [z85.encode(secret) for secret in secrets]
    seen = b""
    for pid in pids:
        seen += pathlib.Path(f"/proc/{pid}/cmdline").read_bytes() + pathlib.Path(f"/proc/{pid}/environ").read_bytes()
    for directory, _, names in os.walk(os.environ["XDG_RUNTIME_DIR"]):
        for name in names:
            path = os.path.join(directory, name)
            if os.path.isfile(path):
                seen += pathlib.Path(path).read_bytes()
    seen += json.dumps(lifecycle.status(node.name)).encode()
    assert len(seen) > 1000
    assert not [form for form in shown if form in seen]


def test_a_node_private_to_one_driver_does_not_listen_on_any_port() -> None:
    zmesh.init("local", num_cpus=1)
    pid = zmesh.status()["pid"]
    assert listening(*family(pid)) == []
    zmesh.shutdown()


def test_arguments_are_never_unpickled_in_the_node_process(
    three: list[lifecycle.RunningNode], tmp_path: pathlib.Path
) -> None:
    a, b, _ = three
    log = tmp_path / "pids"

    class Bomb:
        def __reduce__(self) -> Any:
            code = f"open({str(log)!r}, 'a').write(str(__import__('os').getpid()) + ' ')"
            return eval, (code,)

    @zmesh.remote
    def take(value: Any) -> int:
        return os.getpid()

    workers = {zmesh.get(take.options(**on(node)).remote([Bomb()])) for node in (a, b) for _ in range(2)}
    unpickled = {int(pid) for pid in log.read_text().split()}
    assert unpickled <= workers
    assert not unpickled & {a.pid, b.pid}


@pytest.mark.slow
def test_doctor_reports_reachability_and_dead_members(nodes: Nodes) -> None:
    hosts = [nodes.start() for _ in range(3)]
    nodes.await_members(hosts[0], 3)
    nodes.await_members(hosts[2], 3)
    command = [*ZMESH, "doctor", "--node", hosts[0].name]
    well = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert well.returncode == 0, well.stdout
    assert well.stdout.count("reaches all others") == 3
    os.kill(hosts[1].pid, signal.SIGKILL)
    nodes.await_members(hosts[0], 2)
    ill = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert ill.returncode == 1
    assert f"{hosts[1].address} is dead" in ill.stdout


@zmesh.remote
def summed(box: list[Any]) -> tuple[float, str]:
    return float(numpy.sum(zmesh.get(box[0]))), zmesh.get_runtime_context().get_node_id()


@zmesh.remote
def count_up(count: int) -> Any:
    return numpy.arange(count)


@pytest.mark.slow
def test_results_on_a_drained_node_stay_available_to_owner_and_borrower(nodes: Nodes) -> None:
    a, b, c = (nodes.start() for _ in range(3))
    nodes.await_members(a, 3)
    zmesh.init(a.name)
    own, shared, borrowed = (count_up.options(**on(b)).remote(125_000) for _ in range(3))
    zmesh.wait([own, shared, borrowed], num_returns=3, timeout=60)
    expected = 125_000 * 124_999 / 2
    before = summed.options(**on(c)).remote([borrowed])  # counted by the owner's node from now on
    assert zmesh.get(before) == (expected, c.id)
    report = lifecycle.stop(b.name)
    assert (report.moved, report.lost, report.notes) == (3, 0, [])
    nodes.await_members(a, 2)
    nodes.await_members(c, 2)
    assert zmesh.get(own).sum() == expected
    assert zmesh.get(total.options(**on(c)).remote(own)) == (expected, c.id)
    assert zmesh.get(summed.options(**on(c)).remote([borrowed])) == (expected, c.id)
    assert zmesh.get(summed.options(**on(c)).remote([shared])) == (expected, c.id)
    assert zmesh.get(summed.options(**on(a)).remote([shared])) == (expected, a.id)
    lifecycle.stop(c.name)
    nodes.await_members(a, 1)
    assert zmesh.get(summed.remote([borrowed])) == (expected, a.id)


@pytest.mark.slow
def test_objects_owned_by_tasks_on_a_drained_node_stay_readable(nodes: Nodes) -> None:
    a, b = nodes.start(), nodes.start()
    nodes.await_members(a, 2)
    zmesh.init(a.name)

    @zmesh.remote
    def boxed() -> list[Any]:
        return [zmesh.put(numpy.ones(200_000)), zmesh.put("small")]

    box = zmesh.get(boxed.options(**on(b)).remote())
    result = ones.options(**on(b)).remote(200_000)
    zmesh.wait([result], timeout=60)
    done = subprocess.run([*ZMESH, "down", "--node", b.name], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0
    assert "2 object(s) stored only on this node were copied" in done.stdout
    assert "lost" not in done.stderr
    assert zmesh.get(result)[0].sum() == zmesh.get(box[0]).sum() == 200_000
    assert zmesh.get(box[1]) == "small"


@pytest.mark.slow
@pytest.mark.expects_warnings("connect.lost_objects")
def test_a_drain_reports_an_object_that_fits_nowhere_as_lost(nodes: Nodes) -> None:
    a, b = nodes.start(store_bytes=8 << 20), nodes.start()
    nodes.await_members(a, 2)
    zmesh.init(a.name)
    fits, too_large = count_up.options(**on(b)).remote(100_000), count_up.options(**on(b)).remote(4_000_000)
    zmesh.wait([fits, too_large], num_returns=2, timeout=60)
    report = lifecycle.stop(b.name)
    assert (report.moved, report.lost) == (1, 1)
    assert f"could not be moved to {socket.gethostname()} (node {a.id})" in report.notes[0]
    assert "do not fit into the store of this host" in report.notes[0]
    assert len(zmesh.get(fits)) == 100_000
    with pytest.raises(zmesh.exceptions.ObjectLostError):
        zmesh.get(too_large)


@pytest.mark.slow
@pytest.mark.expects_warnings("connect.lost_objects")
def test_a_node_killed_while_draining_loses_only_its_own_objects(nodes: Nodes) -> None:
    a, b = nodes.start(store_bytes=1 << 30), nodes.start(store_bytes=1 << 30)
    nodes.await_members(a, 2)
    zmesh.init(a.name)
    refs = [count_up.options(**on(b)).remote(1 << 22) for _ in range(12)]
    zmesh.wait(refs, num_returns=len(refs), timeout=60)
    os.kill(b.pid, signal.SIGTERM)
    until(lambda: lifecycle.status(a.name)["copies"] >= 3)
    os.kill(b.pid, signal.SIGKILL)
    nodes.await_members(a, 1)
    survivors = 0
    for ref in refs:
        with contextlib.suppress(zmesh.exceptions.ObjectLostError):
            assert zmesh.get(ref, timeout=60)[-1] == (1 << 22) - 1
            survivors += 1
    assert zmesh.get(where.remote()) == a.id
    del refs
    assert survivors < 12, "it was killed in time"


@pytest.mark.slow
def test_an_unresponsive_member_delays_a_drain_for_a_bounded_time(nodes: Nodes) -> None:
    a, b, c = (nodes.start() for _ in range(3))
    nodes.await_members(a, 3)
    nodes.await_members(b, 3)
    zmesh.init(a.name)
    result = ones.options(**on(b)).remote(200_000)
    zmesh.wait([result], timeout=60)
    os.kill(c.pid, signal.SIGSTOP)
    try:
        started = time.monotonic()
        report = lifecycle.stop(b.name)
        took = time.monotonic() - started
    finally:
        os.kill(c.pid, signal.SIGKILL)
    assert report.moved == 1
    assert took < 2 * HANGS_S, took
    assert zmesh.get(result)[0].sum() == 200_000


@pytest.mark.slow
def test_a_second_signal_stops_a_drain_waiting_for_an_unresponsive_driver(nodes: Nodes) -> None:
    a, b = nodes.start(), nodes.start()
    nodes.await_members(a, 2)
    script = f"import time, zmesh; zmesh.init({a.name!r}); print('ready', flush=True); time.sleep(600)"
    with subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE) as driver:
        assert driver.stdout is not None
        assert driver.stdout.readline() == b"ready\n"
        driver.send_signal(signal.SIGSTOP)
        with subprocess.Popen(
            [*ZMESH, "down", "--node", b.name], stdout=subprocess.PIPE, stderr=subprocess.PIPE
        ) as down:
            assert down.stderr is not None
            with pytest.raises(subprocess.TimeoutExpired):
                down.wait(timeout=2)
            os.kill(b.pid, signal.SIGTERM)
            assert down.wait(timeout=60) == 0
            errors = down.stderr.read()
        driver.kill()
    assert f"(node {a.id}) did not confirm that it has copied what it needs".encode() in errors


@pytest.mark.slow
def test_a_node_can_restart_immediately_after_being_killed(nodes: Nodes) -> None:
    node = nodes.start()
    for _ in range(8):
        os.kill(node.pid, signal.SIGKILL)
        again = lifecycle.start(node.name, {"num_cpus": 1, "store_bytes": 1 << 28})
        assert again.new
        assert again.pid != node.pid
        node = again


def test_workers_run_in_a_different_unix_session_from_their_node(nodes):
    with zmesh.init(nodes.start().name):
        session, niceness = zmesh.get(zmesh.remote(lambda: (os.getsid(0), os.nice(0))).remote())
        assert session not in (os.getsid(0), os.getsid(zmesh.status()["pid"]))
        assert niceness == os.nice(0)

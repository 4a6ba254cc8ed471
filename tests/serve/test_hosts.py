"""Applications on several nodes: every node serves requests, and a node's failure does not affect other clients."""

import asyncio
import contextlib
import http.client
import json
import os
import pathlib
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlsplit

import pytest

import zmesh
from tests.mesh.nodes import Nodes, nodes_in
from tests.processes import family
from tests.serve.http_client import fetch
from tests.until import HANGS_S, until
from zmesh import serve
from zmesh.exceptions import TaskUnschedulableError
from zmesh.serve._controller import peers
from zmesh.serve._controller.replica_set import CAPACITY_RETRY_S, PLACEMENT_TIMEOUT_S

pytestmark = pytest.mark.slow  # uvicorn, starlette and FastAPI are in the extra `libraries`
pytest.importorskip("fastapi", reason="in the extra `libraries`")

DEPLOY = """
import sys, zmesh
from zmesh import serve
from tests.serve.apps import Versioned
zmesh.init(sys.argv[1])
serve.start(http_options={"port": 0})
serve.run(Versioned.options(num_replicas=int(sys.argv[3])).bind(int(sys.argv[2])))
"""

DEPLOY_WAITING = """
import sys, zmesh
from zmesh import serve
from tests.serve.apps import WaitsForEvent
zmesh.init(sys.argv[1])
serve.start(http_options={"port": 0})
serve.run(WaitsForEvent.bind(zmesh.get_actor("events")))
"""

CALL_FROM_WORKERS = """
import atexit, pathlib, sys, zmesh
from zmesh import serve
zmesh.init(sys.argv[1])
def call(path):
    atexit.register(pathlib.Path(path).touch)
    return serve.get_app_handle("default").remote().result()
class Caller:
    def call(self, path):
        return call(path)
caller = zmesh.remote(Caller).remote()
zmesh.get([zmesh.remote(call).remote(sys.argv[2]), caller.call.remote(sys.argv[3])])
"""


@pytest.fixture
def three_nodes(tmp_path: pathlib.Path) -> Iterator[Nodes]:
    with nodes_in(tmp_path) as nodes:
        for _ in range(3):
            nodes.start()
        for node in nodes.all:
            nodes.await_members(node, 3)
        yield nodes


def deploy(node: str, version: int, replicas: int) -> None:
    """Deploy an application from a program that then exits."""
    command = [sys.executable, "-c", DEPLOY, node, str(version), str(replicas)]
    subprocess.run(command, check=True, timeout=120)


class PollingClient:
    """Sends requests to one host continuously, over a single connection."""

    def __init__(self, node_id: str) -> None:
        listener = zmesh.get_actor(f"door-{node_id}", "serve")
        host, port = zmesh.get(listener.listen.remote())
        self._connection = http.client.HTTPConnection(host, port, timeout=60)
        self.responses: list[Any] = []
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        while not self._stopped.wait(0.02):  # leave CPU time for the nodes
            try:
                self.responses.append(fetch(self._connection, "/"))
            except OSError as error:
                self.responses.append((0, error))
                break

    def wait_for_version(self, version: int) -> None:
        """Wait until a request sent after this call gets a response from the given version, or fails."""
        count = len(self.responses)
        until(lambda: len(self.responses) > count + 1)
        until(lambda: self.responses[-1][0] != 200 or self.responses[-1][1][0] == version)

    def close(self) -> None:
        self._stopped.set()
        self._thread.join()
        self._connection.close()


@pytest.mark.parametrize("replicas", [1, 3])
def test_any_host_answers_and_the_death_of_one_costs_the_others_nothing(three_nodes: Nodes, replicas: int) -> None:
    """The host that deployed the application dies. If there is only one replica, it runs on that host."""
    deploy("n0", 1, replicas)
    zmesh.init("n2")
    ids = {node["NodeName"]: node["NodeID"] for node in zmesh.nodes()}
    clients = [PollingClient(ids["n1"]), PollingClient(ids["n2"])]
    try:
        for client in clients:
            client.wait_for_version(1)
        os.kill(three_nodes.all[0].pid, signal.SIGKILL)
        until(lambda: sum(node["Alive"] for node in zmesh.nodes()) == 2)
        states = {"RUNNING": replicas}
        until(lambda: serve.status().applications["default"].deployments["Versioned"].replica_states == states)
        for client in clients:
            client.wait_for_version(1)
        three_nodes.start(join=[zmesh.lifecycle.parse_address(three_nodes.all[1].address)])
        until(lambda: sum(node["Alive"] for node in zmesh.nodes()) == 3)
        ids = {node["NodeName"]: node["NodeID"] for node in zmesh.nodes()}
        until(lambda: is_served(ids["n3"]))
        clients.append(PollingClient(ids["n3"]))
        deploy("n1", 2, replicas)
        for client in clients:
            client.wait_for_version(2)
    finally:
        for client in clients:
            client.close()
    assert {status for client in clients for status, _ in client.responses} == {200}
    serve.delete("default")
    until(lambda: not any(is_served(ids[name]) for name in ("n1", "n2", "n3")))
    serve.shutdown()


@pytest.mark.expects_warnings("serve.host_failed")  # if it is declared dead just then
def test_a_host_that_was_suspended_during_an_update_gets_the_new_version(three_nodes: Nodes) -> None:
    deploy("n0", 1, 3)
    zmesh.init("n0")
    host = next(node["NodeID"] for node in zmesh.nodes() if node["NodeName"] == "n2")
    frozen = family(three_nodes.all[2].pid)
    try:
        for pid in frozen:
            os.kill(pid, signal.SIGSTOP)
        deploy("n0", 2, 3)
    finally:
        for pid in frozen:
            os.kill(pid, signal.SIGCONT)
    # On a busy machine the host may be taken for full, and gets a replica only after CAPACITY_RETRY_S.
    until(lambda: host in replica_hosts("default"), HANGS_S + CAPACITY_RETRY_S)
    with contextlib.closing(PollingClient(host)) as client:
        client.wait_for_version(2)
    assert {status for status, _ in client.responses} == {200}


@pytest.mark.expects_warnings("serve.host_failed")
def test_creating_a_controller_is_retried_with_exponential_backoff(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The task that creates the controller fails if a suspended host is declared dead."""
    delays: list[float] = []
    spec: Any = SimpleNamespace(name="app", origin="here")
    watcher = peers.Peers(spec, None, SimpleNamespace(me="here"), list)

    async def find(host: str) -> None:
        raise TaskUnschedulableError(host)

    async def sleep(seconds: float) -> None:
        delays.append(seconds)
        if len(delays) == 6:
            watcher._members = []

    async def scenario() -> None:
        watcher._members, watcher._needed = ["there"], {"there"}
        watcher._watch_hosts(["there"])
        await watcher._watchers["there"]

    monkeypatch.setattr(watcher, "_find", find)
    monkeypatch.setattr(asyncio, "sleep", sleep)
    asyncio.run(scenario())
    assert delays == [2, 4, 8, 16, 30, 30]


def is_served(node_id: str) -> bool:
    """Return whether a host has the application."""
    try:
        listener = zmesh.get_actor(f"door-{node_id}", "serve")
    except zmesh.exceptions.ActorNotFoundError:
        return False
    return zmesh.get(listener.lookup.remote("default", None)) is not None


def test_a_draining_host_finishes_its_requests_after_its_replicas_are_replaced(three_nodes: Nodes) -> None:
    """The draining host has the only replica, which is running a POST that another host has forwarded."""
    from tests.serve.apps import EventLog

    zmesh.init("n1")
    serve.start(http_options={"port": 0})
    events = EventLog.options(lifetime="detached", name="events").remote()
    zmesh.get(events.read.remote())
    subprocess.run([sys.executable, "-c", DEPLOY_WAITING, "n0"], check=True, timeout=120)
    url = urlsplit(serve.address())
    client = http.client.HTTPConnection(str(url.hostname), url.port, timeout=60)
    client.request("POST", "/", b"{}")
    (before,) = replica_hosts("default")
    leaving = threading.Thread(target=zmesh.lifecycle.stop, args=("n0",))
    leaving.start()
    until(lambda: replica_hosts("default") - {before})
    events.append.remote("go on")
    assert client.getresponse().read() == b"done"
    leaving.join()
    assert fetch(client, "/", {}) == (200, "done")
    client.close()
    serve.shutdown()


def replica_hosts(name: str) -> set[str]:
    """Return the hosts that have replicas of an application."""
    listener = zmesh.get_actor(f"door-{zmesh.get_runtime_context().get_node_id()}", "serve")
    entry = zmesh.get(listener.lookup.remote(name, None))
    deployments = entry.deployments if entry else {}
    return {host for deployment in deployments.values() for host, _ in deployment.replicas.values()}


def test_hosts_without_a_replica_answer_cors_preflights_and_check_the_token(three_nodes: Nodes) -> None:
    from starlette.middleware.cors import CORSMiddleware
    from starlette.responses import Response

    zmesh.init("n0")
    serve.start(http_options={"port": 0, "token": "t"})
    secret = Response("secret")

    async def plain(scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] == "http":
            await secret(scope, receive, send)

    serve.run(CORSMiddleware(plain, allow_origins=["https://ours.example"]), route_prefix="/cors")
    serve.run(plain, name="plain", route_prefix="/plain")
    ours = {"Origin": "https://ours.example", "Access-Control-Request-Method": "GET"}
    token = {"Authorization": "Bearer t"}

    def status(node_id: str, method: str, path: str, headers: dict[str, str]) -> int:
        address = zmesh.get(zmesh.get_actor(f"door-{node_id}", "serve").listen.remote())
        with contextlib.closing(http.client.HTTPConnection(*address, timeout=60)) as client:
            client.request(method, path, headers=headers)
            return client.getresponse().status

    for node in three_nodes.all:
        until(lambda node=node: is_served(node.id))
        until(
            lambda node=node: status(node.id, "GET", "/cors", token) == status(node.id, "GET", "/plain", token) == 200
        )
        assert status(node.id, "OPTIONS", "/cors", ours) == 200
        assert status(node.id, "OPTIONS", "/cors", ours | {"Origin": "https://other.example"}) == 400
        assert status(node.id, "OPTIONS", "/plain", ours) == 401
        assert status(node.id, "OPTIONS", "/cors", {}) == status(node.id, "GET", "/cors", ours) == 401


@pytest.fixture(scope="module")
def second_host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Start Serve on two hosts, connect to the first, and yield the ID of the second."""
    with nodes_in(tmp_path_factory.mktemp("two")) as nodes:
        nodes.await_members(nodes.start(), 1)
        nodes.await_members(nodes.start(), 2)
        zmesh.init("n0")
        serve.start(http_options={"port": 0})
        yield next(node["NodeID"] for node in zmesh.nodes() if node["NodeName"] == "n1")
        serve.shutdown()


def test_a_busy_host_forwards_requests_to_another_host(second_host: str) -> None:
    """Each of the two hosts runs one request at a time, and both requests arrive at the same host."""
    from tests.serve.apps import EventLog, Rendezvous

    serve.run(Rendezvous.bind(EventLog.remote()))
    url = urlsplit(serve.address())
    clients = [http.client.HTTPConnection(str(url.hostname), url.port, timeout=60) for _ in range(2)]
    for client in clients:
        client.request("GET", "/meet")
    assert len({client.getresponse().read() for client in clients}) == 2
    for client in clients:
        client.close()


def test_a_host_whose_processes_start_slowly_keeps_its_replica(second_host):
    def set_up():
        if zmesh.get_runtime_context().get_node_id() == second_host:
            time.sleep(PLACEMENT_TIMEOUT_S + 2)

    options = {"num_cpus": 0.1, "runtime_env": {"worker_process_setup_hook": set_up}}
    serve.run(
        serve.deployment(lambda: 1, num_replicas=2, ray_actor_options=options).bind(), name="slow", route_prefix=None
    )
    entry = zmesh.get(zmesh.get_actor(f"door-{second_host}", "serve").lookup.remote("slow", None))
    (deployment,) = entry.deployments.values()
    assert len({host for host, _ in deployment.replicas.values()}) == 2
    serve.delete("slow")


def test_the_first_bundle_of_each_replica_is_on_the_host_of_its_controller(second_host: str) -> None:
    """Otherwise the larger bundle, which is placed first, would take that host."""
    bundles = [{"CPU": 0.1}, {"CPU": 0.2}]
    options = {"placement_group_bundles": bundles, "placement_group_strategy": "STRICT_SPREAD", "num_replicas": 2}

    def hosts() -> list[str]:
        table = zmesh.util.placement_group_table(zmesh.util.get_current_placement_group())
        return [zmesh.get_runtime_context().get_node_id(), *table["bundles_to_node_id"].values()]

    serve.run(hosts, name="spread", route_prefix=None, **options)
    until(lambda: len(replica_hosts("spread")) == 2)
    entry = zmesh.get(zmesh.get_actor(f"door-{second_host}", "serve").lookup.remote("spread", None))
    for host, actor in entry.deployments["hosts"].replicas.values():
        own, first, second = zmesh.get(actor.call.remote("__call__", "", "", False))
        assert host == own == first != second
    serve.delete("spread")


def test_streams_and_websockets_go_through_a_host_without_a_replica(second_host: str) -> None:
    from websockets.sync.client import connect

    from tests.serve.apps import EndlessStream, EventLog
    from tests.serve.shop import Shop

    events = EventLog.remote()
    serve.run(EndlessStream.bind(events))
    serve.run(Shop.bind({"tea": 3}), name="shop", route_prefix="/shop")
    host, port = zmesh.get(zmesh.get_actor(f"door-{second_host}", "serve").listen.remote())
    with connect(f"ws://{host}:{port}/shop/talk") as socket:
        socket.send("tea")
        assert socket.recv() == "tea: 3"
    client = http.client.HTTPConnection(host, port, timeout=60)
    assert fetch(client, "/shop/where")[1]["root"] == "/shop"
    client.request("GET", "/")
    response = client.getresponse()
    assert response.read(5) == b"step\n"
    response.close()
    client.close()
    until(lambda: zmesh.get(events.read.remote()) == ["closed"])


def test_workers_that_have_used_a_handle_exit_cleanly(second_host: str, tmp_path: pathlib.Path) -> None:
    """Exit handlers prove it: a worker that kept waiting for its router's long poll would be killed without them."""
    from tests.serve.apps import Versioned

    serve.run(Versioned.bind())
    markers = [tmp_path / kind for kind in ("task", "actor")]
    subprocess.run([sys.executable, "-c", CALL_FROM_WORKERS, "n0", *map(str, markers)], check=True, timeout=120)
    assert [path.exists() for path in markers] == [True, True]


def test_deploying_a_config_file_deletes_applications_that_it_no_longer_lists(
    second_host: str, tmp_path: pathlib.Path
) -> None:
    deploy = [sys.executable, "-m", "zmesh_cli.main", "serve", "deploy", "bakery.json"]
    (tmp_path / "bakery.py").write_text("def shop(request): return 'bread'\n")
    for names in ("ab", "a"):
        applications = [{"name": name, "route_prefix": f"/{name}", "import_path": "bakery:shop"} for name in names]
        (tmp_path / "bakery.json").write_text(json.dumps({"applications": applications}))
        subprocess.run(deploy, cwd=tmp_path, env={**os.environ, "ZMESH_NODE": "n0"}, check=True, timeout=120)
        assert {"a", "b"} & serve.status().applications.keys() == {*names}

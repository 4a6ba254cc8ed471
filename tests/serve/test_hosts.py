"""Three nodes serve one application: any of them answers, and the death of one costs the clients of others nothing."""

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
from tests.serve.http_client import ask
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
from tests.serve.apps import Setting
zmesh.init(sys.argv[1])
serve.start(http_options={"port": 0})
serve.run(Setting.options(num_replicas=int(sys.argv[3])).bind(int(sys.argv[2])))
"""

DEPLOY_PATIENT = """
import sys, zmesh
from zmesh import serve
from tests.serve.apps import Patient
zmesh.init(sys.argv[1])
serve.start(http_options={"port": 0})
serve.run(Patient.bind(zmesh.get_actor("notes")))
"""

USE = """
import atexit, pathlib, sys, zmesh
from zmesh import serve
zmesh.init(sys.argv[1])
def ask(path):
    atexit.register(pathlib.Path(path).touch)
    return serve.get_app_handle("default").remote().result()
class Asker:
    def ask(self, path):
        return ask(path)
asker = zmesh.remote(Asker).remote()
zmesh.get([zmesh.remote(ask).remote(sys.argv[2]), asker.ask.remote(sys.argv[3])])
"""


@pytest.fixture
def three(tmp_path: pathlib.Path) -> Iterator[Nodes]:
    with nodes_in(tmp_path) as nodes:
        for _ in range(3):
            nodes.start()
        for node in nodes.all:
            nodes.await_members(node, 3)
        yield nodes


def deploy(node: str, version: int, replicas: int) -> None:
    """Start an application by a program that ends then."""
    command = [sys.executable, "-c", DEPLOY, node, str(version), str(replicas)]
    subprocess.run(command, check=True, timeout=120)


class Client:
    """Asks one host all the time, in one connection."""

    def __init__(self, node_id: str) -> None:
        listener = zmesh.get_actor(f"door-{node_id}", "serve")
        host, port = zmesh.get(listener.listen.remote())
        self._connection = http.client.HTTPConnection(host, port, timeout=60)
        self.answers: list[Any] = []
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        while not self._over.wait(0.02):  # others need the machine, too
            try:
                self.answers.append(ask(self._connection, "/"))
            except OSError as error:
                self.answers.append((0, error))
                break

    def answers_again(self, version: int) -> None:
        """Wait for an answer of that version to a request that begins now."""
        number = len(self.answers)
        until(lambda: len(self.answers) > number + 1)
        until(lambda: self.answers[-1][0] != 200 or self.answers[-1][1][0] == version)

    def close(self) -> None:
        self._over.set()
        self._thread.join()
        self._connection.close()


@pytest.mark.parametrize("replicas", [1, 3])
def test_any_host_answers_and_the_death_of_one_costs_the_others_nothing(three: Nodes, replicas: int) -> None:
    """The host dies on which the application was started. With one replica it is that which has it."""
    deploy("n0", 1, replicas)
    zmesh.init("n2")
    ids = {node["NodeName"]: node["NodeID"] for node in zmesh.nodes()}
    clients = [Client(ids["n1"]), Client(ids["n2"])]
    try:
        for client in clients:
            client.answers_again(1)
        os.kill(three.all[0].pid, signal.SIGKILL)
        until(lambda: sum(node["Alive"] for node in zmesh.nodes()) == 2)
        states = {"RUNNING": replicas}
        until(lambda: serve.status().applications["default"].deployments["Setting"].replica_states == states)
        for client in clients:
            client.answers_again(1)
        three.start(join=[zmesh.lifecycle.parse_address(three.all[1].address)])
        until(lambda: sum(node["Alive"] for node in zmesh.nodes()) == 3)
        ids = {node["NodeName"]: node["NodeID"] for node in zmesh.nodes()}
        until(lambda: is_served(ids["n3"]))
        clients.append(Client(ids["n3"]))
        deploy("n1", 2, replicas)
        for client in clients:
            client.answers_again(2)
    finally:
        for client in clients:
            client.close()
    assert {status for client in clients for status, _ in client.answers} == {200}
    serve.delete("default")
    until(lambda: not any(is_served(ids[name]) for name in ("n1", "n2", "n3")))
    serve.shutdown()


def test_a_host_that_stood_still_during_an_update_gets_the_new_version(three: Nodes) -> None:
    deploy("n0", 1, 3)
    zmesh.init("n0")
    host = next(node["NodeID"] for node in zmesh.nodes() if node["NodeName"] == "n2")
    frozen = family(three.all[2].pid)
    try:
        for pid in frozen:
            os.kill(pid, signal.SIGSTOP)
        deploy("n0", 2, 3)
    finally:
        for pid in frozen:
            os.kill(pid, signal.SIGCONT)
    # on a busy machine it may seem to have no room
    until(lambda: host in replicas_of("default"), HANGS_S + CAPACITY_RETRY_S)
    with contextlib.closing(Client(host)) as client:
        client.answers_again(2)
    assert {status for status, _ in client.answers} == {200}


def test_a_host_on_which_no_controller_could_be_made_is_asked_again_soon_and_then_more_rarely(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The task that makes the controller fails when a host that stands still is taken for dead."""
    pauses: list[float] = []
    spec: Any = SimpleNamespace(name="app", origin="here")
    others = peers.Peers(spec, None, SimpleNamespace(me="here"), list)

    async def find(host: str) -> None:
        raise TaskUnschedulableError(host)

    async def sleep(seconds: float) -> None:
        pauses.append(seconds)
        if len(pauses) == 6:
            others._members = []

    async def steps() -> None:
        others._members, others._needed = ["there"], {"there"}
        others._watch_hosts(["there"])
        await others._watchers["there"]

    monkeypatch.setattr(others, "_find", find)
    monkeypatch.setattr(asyncio, "sleep", sleep)
    asyncio.run(steps())
    assert pauses == [2, 4, 8, 16, 30, 30]


def is_served(node_id: str) -> bool:
    """Return whether a host has the application."""
    try:
        listener = zmesh.get_actor(f"door-{node_id}", "serve")
    except zmesh.exceptions.ActorNotFoundError:
        return False
    return zmesh.get(listener.lookup.remote("default", None)) is not None


def test_a_host_that_leaves_ends_its_requests_when_others_have_its_replicas(three: Nodes) -> None:
    """The only replica runs there, and has a request that must not run twice, which came by another host."""
    from tests.serve.apps import Notes

    zmesh.init("n1")
    serve.start(http_options={"port": 0})
    notes = Notes.options(lifetime="detached", name="notes").remote()
    zmesh.get(notes.read.remote())
    subprocess.run([sys.executable, "-c", DEPLOY_PATIENT, "n0"], check=True, timeout=120)
    place = urlsplit(serve.address())
    client = http.client.HTTPConnection(str(place.hostname), place.port, timeout=60)
    client.request("POST", "/", b"{}")
    (before,) = replicas_of("default")
    leaving = threading.Thread(target=zmesh.lifecycle.stop, args=("n0",))
    leaving.start()
    until(lambda: replicas_of("default") - {before})
    notes.append.remote("go on")
    assert client.getresponse().read() == b"done"
    leaving.join()
    assert ask(client, "/", {}) == (200, "done")
    client.close()
    serve.shutdown()


def replicas_of(name: str) -> set[str]:
    """Return the hosts that have replicas of an application."""
    listener = zmesh.get_actor(f"door-{zmesh.get_runtime_context().get_node_id()}", "serve")
    entry = zmesh.get(listener.lookup.remote(name, None)) or {"deployments": {}}
    return {host for one in entry["deployments"].values() for host, _ in one["replicas"].values()}


def test_hosts_without_a_replica_answer_cors_preflights_and_check_the_token(three: Nodes) -> None:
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

    for node in three.all:
        until(lambda node=node: is_served(node.id))
        until(
            lambda node=node: status(node.id, "GET", "/cors", token) == status(node.id, "GET", "/plain", token) == 200
        )
        assert status(node.id, "OPTIONS", "/cors", ours) == 200
        assert status(node.id, "OPTIONS", "/cors", ours | {"Origin": "https://other.example"}) == 400
        assert status(node.id, "OPTIONS", "/plain", ours) == 401
        assert status(node.id, "OPTIONS", "/cors", {}) == status(node.id, "GET", "/cors", ours) == 401


@pytest.fixture(scope="module")
def two(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Let two hosts serve, and return the ID of the other one."""
    with nodes_in(tmp_path_factory.mktemp("two")) as nodes:
        nodes.await_members(nodes.start(), 1)
        nodes.await_members(nodes.start(), 2)
        zmesh.init("n0")
        serve.start(http_options={"port": 0})
        yield next(node["NodeID"] for node in zmesh.nodes() if node["NodeName"] == "n1")
        serve.shutdown()


def test_a_full_host_gives_requests_to_others(two: str) -> None:
    """Each of two hosts answers one request at a time, and both requests come to the same."""
    from tests.serve.apps import Meeting, Notes

    serve.run(Meeting.bind(Notes.remote()))
    place = urlsplit(serve.address())
    clients = [http.client.HTTPConnection(str(place.hostname), place.port, timeout=60) for _ in range(2)]
    for client in clients:
        client.request("GET", "/meet")
    assert len({client.getresponse().read() for client in clients}) == 2
    for client in clients:
        client.close()


def test_a_host_whose_processes_start_slowly_keeps_its_replica(two):
    def set_up():
        if zmesh.get_runtime_context().get_node_id() == two:
            time.sleep(PLACEMENT_TIMEOUT_S + 2)

    options = {"num_cpus": 0.1, "runtime_env": {"worker_process_setup_hook": set_up}}
    serve.run(
        serve.deployment(lambda: 1, num_replicas=2, ray_actor_options=options).bind(), name="slow", route_prefix=None
    )
    entry = zmesh.get(zmesh.get_actor(f"door-{two}", "serve").lookup.remote("slow", None))
    (deployment,) = entry["deployments"].values()
    assert len({host for host, _ in deployment["replicas"].values()}) == 2
    serve.delete("slow")


def test_the_first_bundle_of_each_replica_is_on_the_host_of_its_controller(two: str) -> None:
    """The larger bundle is placed first, and would take that host."""
    bundles = [{"CPU": 0.1}, {"CPU": 0.2}]
    options = {"placement_group_bundles": bundles, "placement_group_strategy": "STRICT_SPREAD", "num_replicas": 2}

    def hosts() -> list[str]:
        table = zmesh.util.placement_group_table(zmesh.util.get_current_placement_group())
        return [zmesh.get_runtime_context().get_node_id(), *table["bundles_to_node_id"].values()]

    serve.run(hosts, name="spread", route_prefix=None, **options)
    until(lambda: len(replicas_of("spread")) == 2)
    entry = zmesh.get(zmesh.get_actor(f"door-{two}", "serve").lookup.remote("spread", None))
    for host, actor in entry["deployments"]["hosts"]["replicas"].values():
        own, first, second = zmesh.get(actor.call.remote("__call__", "", "", False))
        assert host == own == first != second
    serve.delete("spread")


def test_streams_and_websockets_go_through_a_host_without_a_replica(two: str) -> None:
    from websockets.sync.client import connect

    from tests.serve.apps import Endless, Notes
    from tests.serve.shop import Shop

    notes = Notes.remote()
    serve.run(Endless.bind(notes))
    serve.run(Shop.bind({"tea": 3}), name="shop", route_prefix="/shop")
    host, port = zmesh.get(zmesh.get_actor(f"door-{two}", "serve").listen.remote())
    with connect(f"ws://{host}:{port}/shop/talk") as socket:
        socket.send("tea")
        assert socket.recv() == "tea: 3"
    client = http.client.HTTPConnection(host, port, timeout=60)
    assert ask(client, "/shop/where")[1]["root"] == "/shop"
    client.request("GET", "/")
    answer = client.getresponse()
    assert answer.read(5) == b"step\n"
    answer.close()
    client.close()
    until(lambda: zmesh.get(notes.read.remote()) == ["closed"])


def test_workers_that_asked_an_application_end_by_themselves(two: str, tmp_path: pathlib.Path) -> None:
    """They run exit handlers then. Those that wait for an answer that never comes are killed, and do not."""
    from tests.serve.apps import Setting

    serve.run(Setting.bind())
    ended = [tmp_path / kind for kind in ("task", "actor")]
    subprocess.run([sys.executable, "-c", USE, "n0", *map(str, ended)], check=True, timeout=120)
    assert [path.exists() for path in ended] == [True, True]


def test_what_a_file_does_not_name_any_more_ends(two: str, tmp_path: pathlib.Path) -> None:
    deploy = [sys.executable, "-m", "zmesh_cli.main", "serve", "deploy", "bakery.json"]
    (tmp_path / "bakery.py").write_text("def shop(request): return 'bread'\n")
    for names in ("ab", "a"):
        told = [{"name": name, "route_prefix": f"/{name}", "import_path": "bakery:shop"} for name in names]
        (tmp_path / "bakery.json").write_text(json.dumps({"applications": told}))
        subprocess.run(deploy, cwd=tmp_path, env={**os.environ, "ZMESH_NODE": "n0"}, check=True, timeout=120)
        assert {"a", "b"} & serve.status().applications.keys() == {*names}

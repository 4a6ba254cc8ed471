"""An application that needs no port on every host runs on only a few, but can be used from all of them."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import urllib.request

import pytest

import zmesh
from tests.mesh.nodes import nodes_in
from tests.until import until
from zmesh import serve
from zmesh.serve._controller.app_state import SUCCESSORS
from zmesh.serve._system_actors import find_listener
from zmesh.serve.run import config

pytestmark = pytest.mark.slow
pytest.importorskip("fastapi", reason="in the extra `libraries`")

from tests.serve.apps import Versioned  # noqa: E402  # needs fastapi

HOSTS = SUCCESSORS + 2
DEPLOY = """
import sys, zmesh
from zmesh import serve
from tests.serve.apps import Versioned
zmesh.init(sys.argv[1])
serve.run(Versioned.bind(1), route_prefix=None)
"""


@pytest.fixture
def nodes(tmp_path):
    with nodes_in(tmp_path) as nodes:
        for _ in range(HOSTS):
            nodes.start()
        for node in nodes.all:
            nodes.await_members(node, HOSTS)
        yield nodes
        serve.shutdown()  # otherwise each draining node would wait for another to take its replicas


def deploy(node):
    subprocess.run([sys.executable, "-c", DEPLOY, node.name], check=True, timeout=120)


def unused(nodes):
    return [node for node in nodes if find_listener(node.id) is None]


def connect(node):
    zmesh.shutdown()
    zmesh.init(node.name)


def replica_states():
    return serve.status().applications["default"].deployments["Versioned"].replica_states


def entry_on(node, name="default"):
    return zmesh.get(find_listener(node.id).lookup.remote(name, None))


def test_an_unused_host_runs_no_serve_process_but_can_call_inspect_and_delete_applications(nodes):
    deploy(nodes.all[0])
    zmesh.init("n0")
    idle = unused(nodes.all)
    assert len(idle) == HOSTS - SUCCESSORS
    connect(idle[0])
    assert serve.get_app_handle("default").remote().result()[0] == 1
    assert replica_states() == {"RUNNING": 2}
    assert [application["name"] for application in config()["applications"]] == ["default"]
    assert unused(nodes.all) == idle
    assert not any(zmesh.lifecycle.status(node.name)["services"] for node in idle)
    serve.delete("default")
    assert not serve.status().applications
    serve.shutdown()
    until(lambda: unused(nodes.all) == nodes.all)


def test_a_handle_on_an_unused_host_outlives_the_leader_and_successors_are_replaced(nodes):
    deploy(nodes.all[0])
    zmesh.init("n0")
    connect(unused(nodes.all)[0])
    handle = serve.get_app_handle("default")
    handle._host = nodes.all[0].id  # make it poll the leader's listener, like a handle sent from that host
    before = set()
    until(lambda: before.add(handle.remote().result()[2]) or len(before) == 2)
    os.kill(nodes.all[0].pid, signal.SIGKILL)
    until(lambda: sum(node["Alive"] for node in zmesh.nodes()) == HOSTS - 1)
    until(lambda: len(unused(nodes.all[1:])) == HOSTS - 1 - SUCCESSORS)
    until(lambda: replica_states() == {"RUNNING": 2})
    until(lambda: handle.remote().result()[2] not in before)


def test_an_unused_host_can_update_the_application(nodes):
    deploy(nodes.all[0])
    zmesh.init("n0")
    first, second = unused(nodes.all)
    connect(first)
    with pytest.raises(ValueError, match="no version"):
        serve.run(Versioned.bind(-1), route_prefix=None)
    assert entry_on(first) is not None, "the host has joined the running version"
    handle = serve.run(Versioned.bind(2), route_prefix=None)
    assert handle.remote().result()[0] == 2
    used = [node for node in nodes.all if node not in unused(nodes.all)]
    assert second not in used
    assert len({entry_on(node).created_at for node in used}) == 1
    serve.run(Versioned.options(num_replicas=HOSTS, max_replicas_per_node=1).bind(2), route_prefix=None)
    assert not unused(nodes.all)
    until(lambda: replica_states() == {"RUNNING": HOSTS})


def test_the_application_survives_on_a_host_that_is_not_a_likely_leader(nodes):
    """All likely leaders die at once, and the new ones must learn from the survivor that the application is live."""
    nodes.await_members(nodes.start(), HOSTS + 1)
    nodes.await_members(nodes.all[0], HOSTS + 1)
    deploy(nodes.all[0])
    zmesh.init("n0")
    idle = unused(nodes.all)
    connect(idle[0])
    serve.start(http_options={"port": 0})
    assert entry_on(idle[0]) is not None
    for node in nodes.all:
        if node not in idle:
            os.kill(node.pid, signal.SIGKILL)
    until(lambda: sum(node["Alive"] for node in zmesh.nodes()) == len(idle))
    until(lambda: not unused(idle) and all(map(entry_on, idle)))
    until(lambda: replica_states() == {"RUNNING": 2})
    assert serve.get_app_handle("default").remote().result()[0] == 1


def test_with_head_only_a_host_opens_its_port_when_address_is_called(nodes):
    zmesh.init("n0")
    serve.start(http_options={"port": 0}, proxy_location="HeadOnly")
    serve.run(Versioned.bind(1))
    idle = unused(nodes.all)
    assert len(idle) == HOSTS - SUCCESSORS
    connect(idle[0])
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(serve.address(), timeout=60) as response:
        assert json.load(response)[0] == 1


def test_a_host_that_gets_a_listener_for_one_application_can_call_another(nodes):
    async def front(request):
        handle = serve.handle.DeploymentHandle("Versioned", "default")
        return (await handle.remote())[0]

    deploy(nodes.all[0])
    zmesh.init("n0")
    idle = unused(nodes.all)
    serve.start(http_options={"port": 0})
    serve.run(front, name="front", num_replicas=HOSTS)
    host, port = zmesh.get(find_listener(idle[0].id).listen.remote())
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{host}:{port}", timeout=60) as response:
        assert json.load(response) == 1


def test_autoscaling_spreads_to_unused_hosts(nodes):
    async def wait():
        await asyncio.sleep(600)

    zmesh.init("n0")
    scaling = {"min_replicas": 1, "max_replicas": HOSTS - 1, "target_ongoing_requests": 1, "upscale_delay_s": 0}
    options = {"autoscaling_config": scaling, "max_replicas_per_node": 1, "graceful_shutdown_timeout_s": 0.1}
    handle = serve.run(wait, route_prefix=None, **options)
    assert len(unused(nodes.all)) == HOSTS - SUCCESSORS
    responses = [handle.remote() for _ in range(2 * HOSTS)]
    until(lambda: len(entry_on(nodes.all[0]).deployments["wait"].replicas) == HOSTS - 1)
    assert len(unused(nodes.all)) == 1
    for response in responses:
        response.cancel()


def test_replicas_find_the_only_host_that_has_their_resource(nodes):
    special = nodes.start(resources={"special": 1})
    nodes.await_members(nodes.all[0], HOSTS + 1)
    zmesh.init("n0")
    serve.run(
        Versioned.options(num_replicas=1, ray_actor_options={"resources": {"special": 1}}).bind(), route_prefix=None
    )
    assert [host for host, _ in entry_on(nodes.all[0]).deployments["Versioned"].replicas.values()] == [special.id]
    assert serve.get_app_handle("default").remote().result(timeout_s=120)[0] == 0

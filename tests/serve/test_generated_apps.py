"""Generated apps respond as under uvicorn, however they are deployed and whichever host receives the request."""

import contextlib
import http.client
import os
import socket
import subprocess
import sys
import threading
import types

import pytest

import zmesh
from tests.mesh.nodes import nodes_in
from tests.serve.generated_apps import WAYS, generate

uvicorn = pytest.importorskip("uvicorn")
pytest.importorskip("fastapi", reason="in the extra `libraries`")
pytestmark = pytest.mark.slow

SEEDS = range(int(os.environ.get("APP_SEEDS", len(WAYS))))  # raise APP_SEEDS for a longer run
DEPLOY = """
import zmesh
from zmesh import serve
zmesh.init("n0")
serve.start(http_options={{"port": 0}})
serve.run({})
"""


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    with nodes_in(tmp_path_factory.mktemp("mesh")) as nodes:
        nodes.start()
        nodes.await_members(nodes.start(), 2)
        zmesh.init("n1")
        yield [node.id for node in nodes.all]


def responses(addresses, requests):
    results = []
    for number, (path, key) in enumerate(requests):
        with contextlib.closing(http.client.HTTPConnection(*addresses[number % 3 % len(addresses)], 60)) as client:
            client.request("GET", path, headers={"key": key})
            response = client.getresponse()
            results.append((path, key, response.status, response.read()))
    return results


def under_uvicorn(source, requests):
    module = types.ModuleType("oracle")
    exec(source, vars(module))
    server = uvicorn.Server(uvicorn.Config(module.app, log_config=None, ws="none"))
    with socket.create_server(("127.0.0.1", 0)) as listening:
        thread = threading.Thread(target=server.run, args=([listening],))
        thread.start()
        try:
            return responses([listening.getsockname()], requests)
        finally:
            server.should_exit = True
            thread.join()


def deploy(hosts, folder, script):
    (folder / "main.py").write_text(script)
    done = subprocess.run([sys.executable, "main.py"], cwd=folder, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    return [zmesh.get(zmesh.get_actor(f"door-{host}", "serve").listen.remote()) for host in hosts], done.stderr


@pytest.mark.parametrize("seed", SEEDS)
def test_an_app_responds_as_under_uvicorn(hosts, tmp_path, seed):
    in_module, form, target = [*WAYS.values()][seed % len(WAYS)]
    app = generate(seed, may_lock=in_module)
    source = app.sources[form]
    if in_module:
        (tmp_path / f"shop{seed}.py").write_text(source)
        source = f"from shop{seed} import *\n"
    addresses, log = deploy(hosts, tmp_path, source + DEPLOY.format(target))
    assert responses(addresses, app.requests) == under_uvicorn(app.sources["functions"], app.requests)
    assert "a copy" not in log
    assert "differs" not in log

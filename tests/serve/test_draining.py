"""What a load balancer sees of a host that leaves the mesh."""

import http.client
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

import zmesh
from tests.mesh.nodes import nodes_in, on
from tests.ports import free_ports
from tests.until import until
from zmesh import lifecycle, serve

pytestmark = pytest.mark.slow
pytest.importorskip("httptools")


def test_the_health_check_returns_503_while_the_host_drains(tmp_path):
    def health():
        with closing(http.client.HTTPConnection("127.0.0.2", port, timeout=60)) as client:
            client.request("GET", "/-/healthz")
            response = client.getresponse()
            return response.status, response.read()

    def hold():  # keeps the host from finishing its drain
        (tmp_path / "running").touch()
        until((tmp_path / "done").exists)

    port = free_ports()
    with nodes_in(tmp_path) as nodes, ThreadPoolExecutor() as threads:
        staying, leaving = nodes.start(num_cpus=2), nodes.start(num_cpus=2, host="127.0.0.2")
        zmesh.init(staying.name)
        serve.start(http_options={"host": "127.0.0.1", "port": port})
        serve.run(serve.deployment(num_replicas=2)(lambda request: "ok").bind())
        held = zmesh.remote(hold).options(**on(leaving)).remote()
        until((tmp_path / "running").exists)
        assert health() == (200, b"success")
        stopped = threads.submit(lifecycle.stop, leaving.name)
        try:
            until(lambda: health() == (503, b"this host is draining"))
        finally:
            (tmp_path / "done").touch()
        zmesh.get(held)
        stopped.result()

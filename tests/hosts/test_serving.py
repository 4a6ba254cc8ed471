"""An application on three hosts with a network between them: it is cut, each side goes on, and they meet again."""

import os
import signal
import sys
from collections.abc import Iterator

import pytest

from tests.hosts.cluster import Cluster
from tests.hosts.namespaces import why_not
from tests.until import until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted")]
pytest.importorskip("uvicorn", reason="in the extra `libraries`")

DEPLOY = """
from zmesh import serve
async def version(request): return "VERSION"
serve.run(version, num_replicas=REPLICAS)
print(json.dumps(serve.status().applications["default"].status))
"""
FETCH = """
import urllib.request
try: print(urllib.request.urlopen("http://127.0.0.1:8000/", timeout=60).read().decode())
except OSError as error: print(type(error).__name__)
"""


@pytest.fixture
def three() -> Iterator[Cluster]:
    with Cluster(3) as cluster:
        cluster.start()
        yield cluster


def deploy(cluster: Cluster, host: int, version: str, replicas: int) -> None:
    code = DEPLOY.replace("VERSION", version).replace("REPLICAS", str(replicas))
    assert cluster.ask(host, code, seconds=120) == "RUNNING"


def fetch(cluster: Cluster, host: int) -> str:
    """Ask a host from itself."""
    told: str = cluster.hosts.run(host, [sys.executable, "-c", FETCH], timeout=120).stdout.strip()
    return told


def test_a_cut_mesh_serves_on_both_sides_and_the_later_version_wins(three: Cluster) -> None:
    deploy(three, 0, "first", 2)
    assert [fetch(three, host) for host in range(3)] == ["first"] * 3
    three.hosts.partition([0], [1, 2])
    three.await_members(0, 1)
    three.await_members(1, 2)
    assert [fetch(three, host) for host in range(3)] == ["first"] * 3
    deploy(three, 1, "second", 2)
    assert [fetch(three, host) for host in range(3)] == ["first", "second", "second"]
    three.hosts.heal()
    for host in range(3):
        until(lambda host=host: fetch(three, host) == "second")
    three.hosts.partition([0], [1, 2])
    three.await_members(0, 1)
    three.await_members(1, 2)
    three.ask(2, "from zmesh import serve; serve.delete('default'); print(1)")
    assert fetch(three, 0) == "second"
    three.hosts.heal()
    until(lambda: fetch(three, 0) == "HTTPError")  # 404


def test_hosts_that_hear_only_a_few_others_serve_outlive_their_leader_and_delete():
    with Cluster(6) as cluster:
        cluster.start()
        deploy(cluster, 0, "first", 1)
        assert [fetch(cluster, host) for host in range(6)] == ["first"] * 6
        os.kill(cluster.pid(0), signal.SIGKILL)
        for host in range(1, 6):
            until(lambda host=host: fetch(cluster, host) == "first")
        states = "serve.status().applications['default'].deployments['version'].replica_states"
        until(lambda: cluster.ask(5, f"from zmesh import serve; print(json.dumps({states}))") == {"RUNNING": 1})
        cluster.ask(5, "from zmesh import serve; serve.delete('default'); print(1)")
        assert [fetch(cluster, host) for host in range(1, 6)] == ["HTTPError"] * 5

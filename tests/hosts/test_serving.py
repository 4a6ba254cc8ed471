"""A Serve application on several hosts, through network partitions and the death of the leader."""

import os
import signal
from collections.abc import Iterator

import pytest

from tests.hosts.cluster import Cluster
from tests.hosts.namespaces import why_not
from tests.hosts.workloads import deploy, fetch
from tests.until import until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted")]
pytest.importorskip("uvicorn", reason="in the extra `libraries`")


@pytest.fixture
def three() -> Iterator[Cluster]:
    with Cluster(3) as cluster:
        cluster.start()
        yield cluster


def test_serve_runs_on_both_sides_of_a_partition_and_the_newer_deployment_wins_after_healing(three: Cluster) -> None:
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


def test_a_serve_application_fails_over_when_each_node_gossips_with_only_some_members():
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

"""Jobs survive a partition, and the death of their submitter together with hosts that store their record."""

import os
import signal
from collections.abc import Iterator

import pytest

from tests.hosts.cluster import Cluster
from tests.hosts.namespaces import why_not
from tests.hosts.workloads import Job
from tests.processes import gone
from tests.until import until
from zmesh._replication.record import ranked

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted")]


@pytest.fixture
def four() -> Iterator[Cluster]:
    with Cluster(4, store="100M") as cluster:
        cluster.start()
        yield cluster


def test_a_job_survives_losing_its_submitter_and_two_of_the_three_hosts_that_store_its_record(four: Cluster) -> None:
    statuses = [four.status(host) for host in range(4)]
    nodes, pids = {status["node"]: host for host, status in enumerate(statuses)}, [status["pid"] for status in statuses]
    job = Job(four, restarts=1)
    until(job.pids)
    holders = [nodes[node] for node in ranked(job.id, nodes)[:3]]
    runner, last = nodes[job.node()], holders[-1]
    for host in {0, runner, *holders} - {last}:
        os.kill(pids[host], signal.SIGKILL)
    if runner != last:
        until(lambda: len(job.pids()) == 2)
    until(lambda: job.row(last)["state"] == "RUNNING")
    (job.folder / "end").touch()
    job.zmesh(last, "wait", job.id, code=7)
    assert all(map(gone, job.pids()))


def test_a_job_runs_on_both_sides_of_a_partition_until_the_partition_heals(four: Cluster) -> None:
    job = Job(four, restarts=1)
    until(job.pids)
    runner = [four.node_id(host) for host in range(4)].index(job.node())
    others = [host for host in range(4) if host != runner]
    four.hosts.partition([runner], others)
    until(lambda: len(job.pids()) == 2)
    assert not any(map(gone, job.pids())), "neither side knows of the other"
    four.hosts.heal()
    until(lambda: gone(job.pids()[0]))
    until(lambda: [(row["state"], row["attempt"]) for row in map(job.row, range(4))] == [("RUNNING", 1)] * 4)
    assert not gone(job.pids()[1])
    (job.folder / "end").touch()
    job.zmesh(runner, "wait", job.id, code=7)
    assert len(job.pids()) == 2

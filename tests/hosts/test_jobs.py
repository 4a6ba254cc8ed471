"""Jobs survive a partition, and the death of their submitter together with hosts that store their record."""

import json
import os
import pathlib
import signal
from collections.abc import Iterator
from typing import Any

import pytest

from tests.hosts.cluster import ZMESH, Cluster
from tests.hosts.namespaces import why_not
from tests.processes import gone
from tests.until import until
from zmesh._jobs.record import ranked

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted")]


@pytest.fixture
def four() -> Iterator[Cluster]:
    with Cluster(4, store="100M") as cluster:
        cluster.start()
        yield cluster


class Job:
    """A job that logs the PID of each attempt in a shared directory, and exits once the file `end` exists there."""

    def __init__(self, cluster: Cluster, restarts: int) -> None:
        self.cluster = cluster
        self.folder = pathlib.Path(cluster.hosts.config_home)
        wait = f"while [ ! -e {self.folder}/end ]; do sleep 0.1; done; exit 7"
        command = f"echo $$ >> {self.folder}/pids; {wait}"
        self.id = self.zmesh(0, "submit", "--restarts", str(restarts), "--", command).split()[-1]

    def zmesh(self, host: int, *arguments: str, code: int = 0) -> str:
        """Run `zmesh job` on a host."""
        done = self.cluster.hosts.run(host, [ZMESH, "job", *arguments], timeout=120)
        assert done.returncode == code, done.stderr
        output: str = done.stdout
        return output

    def row(self, host: int) -> dict[str, Any]:
        """Return the job's record as a host reports it."""
        return next(row for row in json.loads(self.zmesh(host, "list", "--json")) if row["id"] == self.id)

    def node(self) -> str:
        """Wait until the submitting host sees the job running, and return the job's node."""
        until(lambda: self.row(0)["state"] == "RUNNING")
        node_id: str = self.row(0)["node"]
        return node_id

    def pids(self) -> list[int]:
        """Return the PID of each attempt that has started."""
        file = self.folder / "pids"
        return [int(line) for line in file.read_text().split()] if file.exists() else []


def test_a_job_survives_losing_its_submitter_and_two_of_three_record_holders(four: Cluster) -> None:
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


def test_a_partitioned_mesh_runs_a_job_on_both_sides_until_it_heals(four: Cluster) -> None:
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

"""What the client makes of records and members, without a mesh."""

import platform

import pytest

from zmesh._api import cluster
from zmesh._jobs.client import Jobs
from zmesh._jobs.record import FAILED, TAIL_BYTES, Attempt, Order, Record, monitoring_row
from zmesh.exceptions import ArgumentError


def test_logs_of_hosts_that_are_gone_mark_each_gap_and_attempt(monkeypatch):
    earlier = (Attempt(0, 3, b"one", "its host left"),)
    record = Record(Order("job", "", "true"), 1, state=FAILED, over="lost", output=b"end\n", written=6, earlier=earlier)
    monkeypatch.setattr(Jobs, "find", lambda self, job_id: record)
    monkeypatch.setattr(cluster, "compatible_node_ids", list)
    monkeypatch.setattr(cluster, "_members", list)
    assert b"".join(Jobs().output("job")).decode().splitlines() == [
        "one",
        "[zmesh: its host left; restarting the job]",
        "[zmesh: 2 bytes of output are lost]",
        "end",
    ]


def test_members_with_another_minor_version_of_python_are_not_used(monkeypatch):
    own = platform.python_version()
    pythons = {"same": own, "patch": f"{own.rpartition('.')[0]}.99", "other": "3.99.0"}
    members = [{"node": node, "state": "alive", "python": python} for node, python in pythons.items()]
    monkeypatch.setattr(cluster, "_members", lambda: members)
    assert cluster.compatible_node_ids() == ["same", "patch"]


@pytest.mark.parametrize("job_id", ["../x", "/x", "..", "a\nb", "x" * 101])
def test_an_id_that_is_not_a_file_name_is_rejected_before_anything_is_sent(job_id):
    with pytest.raises(ArgumentError, match="a job ID must"):
        Jobs().submit("true", job_id=job_id)


def test_monitoring_shows_no_password_wherever_the_output_is_cut():
    url = "db://user:hunter2@host"
    for padding in range(TAIL_BYTES - len(url), TAIL_BYTES):
        record = Record(Order("id", url, f"load {url}"), output=url.encode() + b" " * padding)
        assert "ter2" not in str(monitoring_row(record))

"""The job client's handling of logs, job IDs, packages and members, without a mesh."""

import os
import platform

import pytest

from zmesh._api import cluster
from zmesh._jobs import client, log_directory
from zmesh._jobs.client import Jobs
from zmesh._jobs.record import TAIL_BYTES, Attempt, Order, Record, monitoring_row
from zmesh._replication.record import FAILED, LOST
from zmesh.exceptions import ArgumentError


def test_the_log_marks_lost_output_and_restarts_after_a_host_has_died(monkeypatch):
    earlier = (Attempt(0, 3, b"one", "its host left"),)
    record = Record(
        Order("job", "", "true"), attempt=1, state=FAILED, over=LOST, output=b"end\n", written=6, earlier=earlier
    )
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


@pytest.mark.parametrize("job_id", ["a\0b", "a\nb", "\udc80", "x" * 201, "." * 67])
def test_an_id_that_cannot_become_a_file_name_is_rejected_before_anything_is_sent(job_id):
    with pytest.raises(ArgumentError, match="a job ID must"):
        Jobs().submit("true", job_id=job_id)


@pytest.mark.parametrize("job_id", ["../x", "/x", "..", "a.0@1", "%2F", "é ?"])
def test_log_file_names_cannot_escape_the_directory_and_map_back_to_the_job_id(job_id):
    name = log_directory.log_name(job_id, 3)
    assert not name.startswith(".")
    assert not {"/", "@"} & set(name)
    assert {log_directory.job_of_file(name + suffix) for suffix in ("@0", "@0-streams", "-x_1-files")} == {job_id}


def test_a_rayignore_applies_to_the_package_of_a_job(tmp_path):
    (tmp_path / ".rayignore").write_text("data")
    (tmp_path / "data").write_bytes(os.urandom(5000))
    assert len(client._pack(str(tmp_path), (), {})) < 1000


def test_monitoring_redacts_passwords_wherever_the_output_is_truncated():
    url = "db://user:hunter2@host"
    for padding in range(TAIL_BYTES - len(url), TAIL_BYTES):
        record = Record(Order("id", url, f"load {url}"), output=url.encode() + b" " * padding)
        assert "ter2" not in str(monitoring_row(record))

"""What a job manager leaves in files: the output of jobs, and their records."""

import os
import pathlib
import tempfile

import pytest

from zmesh._jobs.job_table import JobTable, Member
from zmesh._jobs.log_directory import create_log_directory
from zmesh._jobs.record import Order, Record
from zmesh._jobs.record_files import RecordFiles


def test_the_output_of_a_manager_that_was_killed_is_removed(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    (first, lock), (second, other) = create_log_directory(), create_log_directory()
    os.utime(first, (0, 0))
    os.utime(second, (0, 0))
    os.close(lock)  # as the end of its process does
    third, last = create_log_directory()
    assert sorted(map(str, tmp_path.iterdir())) == sorted([second, third])
    os.close(other)
    os.close(last)


def test_the_next_manager_of_a_host_goes_on_with_the_jobs_of_one_that_was_killed(tmp_path: pathlib.Path) -> None:
    first, alone = JobTable("a"), {"a": Member({"CPU": 1.0}, {"CPU": 1.0})}
    files = RecordFiles(str(tmp_path / "node"))
    first.merge([Record(Order("job", "", "true", restarts=1, package=b"zip"))])
    while not (started := first.step(alone, [], 1.0).start):
        files.save(first.records)
    second = JobTable("a")
    second.merge(RecordFiles(str(tmp_path / "node")).load())
    assert second.records["job"].order == started[0].order
    second.step(alone, [], 2.0)
    assert second.records["job"].attempt == 1
    files.save({})
    assert RecordFiles(str(tmp_path / "node")).names() == []

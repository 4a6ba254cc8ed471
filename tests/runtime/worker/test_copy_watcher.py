"""What a worker reports about the files that its tasks write."""

import os

import pytest

from tests.runtime.files.test_returning import Lab, write
from tests.until import until
from zmesh._base import stamps
from zmesh._runtime.files import layout
from zmesh._runtime.worker import copy_watcher
from zmesh._wire.messages import CopyEvent


def events_after(tmp_path, written):
    """Return a worker's reports if a task writes this path, relative to the copy."""
    lab, reports = Lab(tmp_path, {"sent": ""}), []
    copy, own = lab.send("h"), tmp_path / "own"
    own.mkdir(0o755)
    watcher = copy_watcher.CopyWatcher(reports.append)
    for _ in range(2):
        watcher.watch(str(copy), str(own))
        watcher.watch_own(str(own))
    write(copy / written, "task")
    assert watcher.finish()
    events = [report.event for report in reports]
    assert (events[:2], events[-1]) == ([CopyEvent.OPENED] * 2, CopyEvent.CLOSED)
    return events[2:-1]


@pytest.mark.parametrize(
    ("written", "events"),
    [
        ("sent", [CopyEvent.WRITTEN]),
        ("__pycache__/a.pyc", []),
        ("../../../own/out/0", [CopyEvent.WRITTEN_OUTSIDE]),
        ("../../../own/.hidden/0", []),
    ],
)
def test_the_last_check_finds_a_write(tmp_path, written, events):
    assert events_after(tmp_path, written) == events


def test_a_directory_that_is_too_large_to_search_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(copy_watcher, "ENTRIES_MAX", 1)
    assert events_after(tmp_path, tmp_path / "own/out/0") == [CopyEvent.UNSEARCHED]


@pytest.mark.parametrize("is_current", [False, True])
def test_a_directory_that_all_can_write_is_reported_only_if_tasks_run_there(tmp_path, is_current):
    reports = []
    tmp_path.chmod(0o777)
    copy_watcher.CopyWatcher(reports.append).watch_own(str(tmp_path), is_current=is_current)
    assert [report.event for report in reports] == ([CopyEvent.OPENED, CopyEvent.UNSEARCHED] if is_current else [])


def test_a_clone_of_a_directory_is_not_shared_despite_its_inode_number(tmp_path, monkeypatch):
    path, cloned = str(tmp_path), tmp_path.stat()
    until(lambda: stamps.stamp(path)[2] > cloned.st_ctime_ns)
    sent = layout.decode(layout.encode(layout.Layout(stamps={path: stamps.stamp(path)})))
    assert tmp_path.stat().st_mtime_ns == cloned.st_mtime_ns
    write(tmp_path / "later", "")
    assert sent.is_shared(path)
    with monkeypatch.context() as patch:
        patch.setattr(os, "fstat", lambda fd: cloned)
        assert not sent.is_shared(path)

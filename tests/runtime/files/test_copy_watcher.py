"""What a worker reports about the files that its tasks write."""

import os

import pytest

from tests.runtime.files.test_returning import Lab, write
from tests.until import until
from zmesh._base import stamps
from zmesh._runtime.files import layout
from zmesh._runtime.files.watching import copy_watcher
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
    events = [report.event for report in reports if report.detail or report.event != CopyEvent.READ]
    assert (events[:2], events[-1]) == ([CopyEvent.OPENED] * 2, CopyEvent.CLOSED)
    return events[2:-1]


@pytest.mark.parametrize(
    ("written", "events"),
    [
        ("sent", [CopyEvent.WRITTEN]),
        ("__pycache__/a.pyc", []),
        ("../../../own/out/0", [CopyEvent.CONTENTS, CopyEvent.WRITTEN_OUTSIDE]),
        ("../../../own/.hidden/0", []),
    ],
)
def test_the_last_check_finds_a_write(tmp_path, written, events):
    assert events_after(tmp_path, written) == events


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

"""What a worker reports about the files that its tasks write."""

import pytest

from tests.runtime.files.test_returning import Lab, write
from zmesh._runtime.worker import copy_watcher
from zmesh._wire.messages import CopyEvent


def events_after(tmp_path, written, *, is_shared=False):
    """Return a worker's reports if a task writes this path, relative to the copy or absolute."""
    lab, reports = Lab(tmp_path, {"sent": ""}), []
    copy, own = lab.send("h"), tmp_path / "own"
    own.mkdir(0o755)
    watcher = copy_watcher.CopyWatcher(reports.append)
    for _ in range(2):
        watcher.watch(str(copy), str(own), own.stat().st_ino if is_shared else 0)
    write(copy / written, "task")
    assert watcher.finish()
    assert (reports[0].event, reports[-1].event) == (CopyEvent.OPENED, CopyEvent.CLOSED)
    return [report.event for report in reports[1:-1]]


@pytest.mark.parametrize(
    ("written", "events"),
    [
        ("sent", [CopyEvent.WRITTEN]),
        ("__pycache__/a.pyc", []),
        ("../../own/out/0", [CopyEvent.WRITTEN_OUTSIDE]),
        ("../../own/.hidden/0", []),
    ],
)
def test_the_last_check_finds_a_write(tmp_path, written, events):
    assert events_after(tmp_path, written) == events


def test_a_shared_directory_is_not_searched(tmp_path):
    assert events_after(tmp_path, tmp_path / "own/out", is_shared=True) == []


def test_the_search_of_a_hosts_own_directory_is_limited(tmp_path, monkeypatch):
    monkeypatch.setattr(copy_watcher, "ENTRIES_MAX", 1)
    assert events_after(tmp_path, tmp_path / "own/out/0") == []


def test_a_worker_that_uses_a_shared_directory_in_place_reports_nothing(tmp_path):
    watcher = copy_watcher.CopyWatcher(pytest.fail)
    watcher.watch("", str(tmp_path), tmp_path.stat().st_ino)
    assert not watcher.finish()

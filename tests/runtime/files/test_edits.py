"""A file that is edited between two calls of a function is noticed."""

import os
import time

import pytest

from zmesh._options import archives
from zmesh._runtime.files import edits
from zmesh._runtime.files.originals import Originals


@pytest.fixture
def watched(tmp_path, monkeypatch):
    for name in ("edited", "equal", "later", "run.log"):
        (tmp_path / name).write_text("a")
        os.utime(tmp_path / name, (1, 1))
    files, originals = archives.files_beside(str(tmp_path), []), Originals()
    originals.add(files)
    watched = edits.Edits(originals)
    watched.add("digest", files)
    monkeypatch.setattr(edits, "monotonic", lambda: 100.0)
    return watched


def test_edited_and_deleted_files_are_found_before_a_call(tmp_path, watched):
    assert watched.before_call("digest") == []
    for name, text in (("edited", "b"), ("equal", "a"), ("run.log", "b")):
        (tmp_path / name).write_text(text)
    (tmp_path / "later").unlink()
    assert watched.before_call("digest") == ["edited", "later"]
    assert watched.at_exit() == []


def test_a_call_without_time_for_a_check_is_checked_at_exit(tmp_path, monkeypatch, watched):
    monkeypatch.setattr(edits, "monotonic", iter([100.0, 101.0, 102.0]).__next__)
    assert watched.before_call("digest") == []
    (tmp_path / "edited").write_text("b")
    assert watched.before_call("digest") == []
    (tmp_path / "later").write_text("b")
    os.utime(tmp_path / "later", (time.time() + 1,) * 2)
    assert watched.at_exit() == ["edited"]


@pytest.mark.parametrize(
    ("name", "text", "is_outdated"),
    [("a.log", "b", False), ("a.out", "ab", False), ("a.out", "b", True), ("a.txt", "ab", True), ("new", "", True)],
)
def test_only_logs_change_without_making_a_package_outdated(tmp_path, name, text, is_outdated):
    for path in (*(tmp_path / one for one in ("a.log", "a.out", "a.txt")), tmp_path):
        path.is_dir() or path.write_text("a")
        os.utime(path, (1, 1))
    files, originals = archives.files_beside(str(tmp_path), []), Originals()
    originals.add(files)
    watched = edits.Edits(originals)
    watched.add("digest", files, [str(tmp_path)])
    (tmp_path / name).write_text(text)
    assert watched.is_outdated("digest") == is_outdated

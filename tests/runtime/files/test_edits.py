"""A file that is edited between two calls of a function is noticed."""

import contextlib
import os
import pickle
import subprocess
import time

import pytest

from zmesh import _system
from zmesh._runtime.files.sending import edits, selection
from zmesh._runtime.files.sending.originals import Originals


@pytest.fixture
def watched(tmp_path, monkeypatch):
    for name in ("edited", "equal", "later", "run.log"):
        (tmp_path / name).write_text("a")
        os.utime(tmp_path / name, (1, 1))
    files, originals = selection.files_beside(str(tmp_path), []), Originals()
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
    assert watched.before_call("digest") == ["edited", "later", "run.log"]
    assert watched.at_exit() == []


def test_a_call_without_time_for_a_check_is_checked_at_exit(tmp_path, monkeypatch, watched):
    monkeypatch.setattr(edits, "monotonic", iter([100.0, 101.0, 102.0]).__next__)
    assert watched.before_call("digest") == []
    (tmp_path / "edited").write_text("b")
    assert watched.before_call("digest") == []
    (tmp_path / "later").write_text("b")
    os.utime(tmp_path / "later", (time.time() + 1,) * 2)
    assert watched.at_exit() == ["edited"]


@contextlib.contextmanager
def held_open(path, by, mode="a"):
    """Keep a file open in this process, in another of its group, or in an unrelated one."""
    with contextlib.ExitStack() as stack:
        if by == "program":
            stack.enter_context(path.open(mode))
        else:
            with path.open(mode) as file:
                options = {"stdin": subprocess.PIPE, "stdout": file, "start_new_session": by == "server"}
                stack.enter_context(subprocess.Popen(["cat"], **options))
        yield


@pytest.mark.parametrize("mode", ["a", "r", "r+"])
@pytest.mark.parametrize("by", ["program", "pipeline", "server"])
@pytest.mark.parametrize("name", ["a.log", "a.out", "a.txt"])
def test_only_the_programs_open_logs_change_without_making_a_package_outdated(tmp_path, name, by, mode):
    (tmp_path / name).write_text("a")
    files, originals = selection.files_beside(str(tmp_path), []), Originals()
    originals.add(files)
    watched = edits.Edits(originals)
    is_own_log = name != "a.txt" and mode == "a" and (by == "program" or (by == "pipeline" and _system.IS_LINUX))
    with held_open(tmp_path / name, by, mode):
        watched.add("digest", files, [str(tmp_path)])
        (tmp_path / name).write_text("ab")
        assert watched.is_outdated("digest") != is_own_log
    assert watched.is_outdated("digest")


def test_a_new_file_makes_a_package_outdated(tmp_path):
    os.utime(tmp_path, (1, 1))
    watched = edits.Edits(Originals())
    watched.add("digest", [], [str(tmp_path)])
    assert not watched.is_outdated("digest")
    (tmp_path / "new").touch()
    assert watched.is_outdated("digest")


def test_the_versions_of_a_file_that_keeps_changing_take_bounded_memory(tmp_path):
    originals, path, sizes, digests = Originals(), tmp_path.resolve() / "history", [], []
    for number in range(300):
        path.write_text(f"{number:03}")
        os.utime(path, (1000 + number, 1000 + number))
        originals.add(selection.files_beside(str(path.parent), []))
        sizes.append(len(pickle.dumps(originals)))
        digests.append(originals.last_digest(str(path)))
    assert sizes[-1] == sizes[100]
    assert [originals.is_rewritten(str(path), digest) for digest in digests] == [True] * 299 + [False]

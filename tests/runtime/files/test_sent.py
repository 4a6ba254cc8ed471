"""_runtime/files/sending/sent.py: a directory is selected again only if it may have changed."""

import os
import random
import shutil
import sys
from unittest import mock

import pytest

from tests.runtime.files.test_returning import write
from tests.until import until
from zmesh._options import archives
from zmesh._options.environments import Package
from zmesh._runtime.files import layout
from zmesh._runtime.files.sending import selection, sent

NAMES = ["a", "b.csv", "d/a", "d/e/f/b.csv", "out/a", "x/y/z"]


def pack(root, files):
    return Package(archives.pack(files)[0], b"")


def await_next_tick(path):
    before = path.stat().st_ctime_ns
    until(lambda: path.touch() or path.stat().st_ctime_ns > before)


@pytest.mark.parametrize("seed", range(4))
def test_every_change_is_sent_and_nothing_is_selected_without_one(tmp_path, monkeypatch, seed):
    rng, root, directories = random.Random(seed), tmp_path / "project", sent.SentDirectories()
    write(root / "main.py", "")
    monkeypatch.setattr(sent, "SETTLED_NS", 0)
    changes = [
        lambda path: write(path, str(rng.randrange(10))),
        lambda path: path.unlink(missing_ok=True),
        lambda path: path.parent.mkdir(parents=True, exist_ok=True),
        lambda path: path.exists() and path.chmod(rng.choice([0o644, 0o755])),
        lambda path: shutil.rmtree(root / rng.choice("dx"), ignore_errors=True),
        lambda path: write(path.parent / ".gitignore", rng.choice(["*.csv", "out/", "e/", ""])),
    ]
    for _ in range(40):
        (tmp_path / "clock").touch()
        await_next_tick(tmp_path / "clock")
        rng.choice(changes)(root / rng.choice(NAMES))
        options, expected = directories.options(str(root), pack), selection.select_beside(str(root), ())
        assert options["program"][0] == pack(root, expected.files).digest
        assert set(layout.decode(options["layout"]).directories) >= set(expected.directories)
        for _ in range(2):
            directories.options(str(root), pack)
        assert directories.options(str(root), mock.Mock(side_effect=AssertionError))["program"] == options["program"]


@pytest.mark.parametrize("change", ["shrinks", "loses a neighbour", "gains its target"])
def test_a_file_that_was_left_out_is_sent_once_it_can_be(tmp_path, monkeypatch, change):
    root, directories = tmp_path / "project", sent.SentDirectories()
    monkeypatch.setattr(sent, "SETTLED_NS", 0)
    monkeypatch.setattr(selection, "BESIDE_BYTES_MAX", 100)
    for name in ("a", "b"):
        write(root / "data/deep" / name, "x" * 60)
    (root / "link").symlink_to(tmp_path / "target")
    *_, before = (directories.options(str(root), pack) for _ in range(3))
    write(root / "data/deep/a", "x" * 70)
    assert directories.options(str(root), mock.Mock(side_effect=AssertionError)) == before
    assert not directories.is_outdated(before)
    {
        "shrinks": lambda: write(root / "data/deep/a", "x"),
        "loses a neighbour": (root / "data/deep/b").unlink,
        "gains its target": lambda: write(tmp_path / "target", "x"),
    }[change]()
    assert directories.is_outdated(before)
    expected = pack(root, selection.files_beside(str(root), ())).digest
    assert directories.options(str(root), pack)["program"][0] == expected != before["program"][0]


def test_a_file_is_sent_once_it_is_readable(tmp_path, monkeypatch):
    monkeypatch.setattr(sent, "SETTLED_NS", 0)
    write(tmp_path / "a", "x")
    write(tmp_path / os.fsdecode(b"\xff"), "readable, but its name cannot be sent")
    directories = sent.SentDirectories()
    with mock.patch("os.access", lambda path, mode: not path.endswith("/a")):  # root may read anything
        *_, before = (directories.options(str(tmp_path), pack) for _ in range(3))
        assert not directories.is_outdated(before)
    assert not layout.decode(before["layout"]).modified_ns
    assert [*layout.decode(directories.options(str(tmp_path), pack)["layout"]).modified_ns] == ["a"]


def test_a_directory_with_too_many_files_to_list_is_sent_once_it_has_few(tmp_path, monkeypatch):
    monkeypatch.setattr(sent, "SETTLED_NS", 0)
    monkeypatch.setattr(selection, "BESIDE_FILES_MAX", 1)
    paths, directories = [tmp_path / f"{number}/deep/a" for number in range(9)], sent.SentDirectories()
    for path in paths:
        write(path, "x")
    *_, before = (directories.options(str(tmp_path), pack) for _ in range(3))
    assert not layout.decode(before["layout"]).modified_ns
    for path in paths[1:]:
        path.unlink()
    assert [*layout.decode(directories.options(str(tmp_path), pack)["layout"]).modified_ns] == ["0/deep/a"]


def test_a_directory_that_has_just_changed_is_selected_again(tmp_path, monkeypatch):
    monkeypatch.setattr(sent, "time_ns", lambda: os.stat(tmp_path).st_ctime_ns)
    directories, counted = sent.SentDirectories(), mock.Mock(side_effect=pack)
    for _ in range(5):
        directories.options(str(tmp_path), counted)
    assert counted.call_count == 5


def test_an_edit_during_the_selection_is_sent_next_although_the_disks_clock_is_behind(tmp_path, monkeypatch):
    monkeypatch.setattr(sent, "SETTLED_NS", -(10**12))
    write(tmp_path / "a", "old")

    def pack_and_edit(root, files):
        package = pack(root, files)
        write(tmp_path / "a", "edited")
        return package

    directories = sent.SentDirectories()
    first = directories.options(str(tmp_path), pack_and_edit)
    assert directories.options(str(tmp_path), pack)["program"] != first["program"]


def test_a_module_of_an_omitted_group_is_sent_once_it_is_imported(tmp_path, monkeypatch):
    monkeypatch.setattr(sent, "SETTLED_NS", 0)
    monkeypatch.setattr(selection, "BESIDE_BYTES_MAX", 1)
    write(tmp_path / "late.py", "x = 1")
    directories = sent.SentDirectories()
    assert not layout.decode(directories.options(str(tmp_path), pack)["layout"]).modified_ns
    monkeypatch.setitem(sys.modules, "late", mock.Mock(__file__=str(tmp_path / "late.py")))
    assert [*layout.decode(directories.options(str(tmp_path), pack)["layout"]).modified_ns] == ["late.py"]


def test_only_an_equal_stamp_leaves_no_doubt_that_a_directory_is_shared(tmp_path):
    root = str(tmp_path)
    sent_layout = layout.decode(sent.SentDirectories().options(root, pack)["layout"])
    assert sent_layout.is_unchanged(root)
    assert not layout.Layout().is_unchanged(root)
    await_next_tick(tmp_path)  # as on a host from the same image, whose directory has the same inode number
    assert sent_layout.is_shared(root)
    assert not sent_layout.is_unchanged(root)

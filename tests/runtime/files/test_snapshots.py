"""Each path of a snapshot equals its original, or is known to be omitted, and every later change is noticed."""

import os
import random
import shutil

import pytest

from zmesh._runtime.files import snapshots
from zmesh._runtime.files.cache import Cache
from zmesh._runtime.share import settings

NAMES = ("a", "b.csv", "c", ".hidden", ".env", "ignored", "private")


def grow(folder, draw, depth):
    folder.mkdir()
    for name in draw.sample(NAMES, draw.randint(2, len(NAMES))):
        if depth and draw.random() < 0.4:
            grow(folder / name, draw, depth - 1)
        elif draw.random() < 0.2:
            (folder / name).symlink_to(draw.choice(["a", "../c", "/etc/passwd"]))
        else:
            (folder / name).write_bytes(draw.randbytes(draw.choice([0, 10, 600])))


def take(tmp_path, project):
    snapshotter = snapshots.Snapshotter(settings.describe([], [str(project)]))
    data = snapshots.pack(*snapshotter.select(str(project), [str(project)]))
    top = Cache(str(tmp_path / "cache")).get("files-1", lambda path: snapshots.unpack(data, path))
    return snapshotter, top, snapshots.read_layout(top)


@pytest.mark.parametrize("seed", range(30))
def test_a_path_is_equal_or_omitted_and_changes_are_noticed(tmp_path, monkeypatch, seed):
    draw, project = random.Random(seed), tmp_path / "project"
    monkeypatch.setattr(snapshots, "BYTES_MAX", 2000)
    monkeypatch.setattr(snapshots, "FILES_MAX", 12)
    grow(project, draw, 2)
    (project / ".gitignore").write_text("ignored")
    snapshotter, top, layout = take(tmp_path, project)
    assert sum(map(os.path.getsize, layout.stamps)) <= 2000
    assert len(layout.stamps) <= 12
    for path in project.rglob("*"):
        original = os.path.realpath(top + str(path)).removeprefix(top)
        if ".env" in path.relative_to(project).parts:
            assert not os.path.lexists(top + str(path))
        elif not layout.why_omitted(original):
            assert not {".hidden", "ignored"} & {*path.relative_to(project).parts}
            state = str(path), original, snapshots.state_of(top, layout, original, is_listed=True)
            assert snapshotter.differing([state]) == []
            if path.is_file():
                with open(top + original, "rb") as file:
                    assert file.read() == path.read_bytes()
    for path in layout.stamps:
        folder = os.path.dirname(path)
        paths = path, f"{path}.new", folder
        states = [(one, one, snapshots.state_of(top, layout, one, is_listed=True)) for one in paths]
        shutil.move(path, f"{path}.new")
        assert snapshotter.differing(states) == [path, f"{path}.new", folder]


def test_a_directory_with_too_many_entries_is_omitted_and_a_hidden_file_is_absent(tmp_path, monkeypatch):
    monkeypatch.setattr(snapshots, "ENTRIES_MAX", 4)
    (project := tmp_path / "project").mkdir(), (project / "many").mkdir()
    for name in "private", "kept", *(f"many/{number}" for number in range(5)):
        (project / name).touch()
    (project / ".zmeshignore").write_text("private")
    _, top, layout = take(tmp_path, project)
    assert sorted(os.listdir(top + str(project))) == [".zmeshignore", "kept", "many"]
    assert layout.why_omitted(f"{project}/many/1") == snapshots.TOO_LARGE

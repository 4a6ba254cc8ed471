"""Which files of a program's directory are sent, and the note on a FileNotFoundError for the others."""

import os
import subprocess

import numpy as np
import pytest

from tests.runtime.files.test_returning import Lab, write
from zmesh._runtime.files import missing
from zmesh._runtime.files.sending import selection as selections

FILES = {
    "main.py": "",
    "settings.txt": "",
    "gone.txt": "",
    ".env": "",
    ".gitignore": "secret*\nlogs/",
    "secret.key": "",
    "logs/1": "",
    "big.bin": "x" * 200,
    "small.bin": "",
    "data/big": "x" * 200,
    "data/small": "",
}


@pytest.fixture
def lab(tmp_path, monkeypatch):
    monkeypatch.setattr(selections, "BESIDE_BYTES_MAX", 100)
    lab = Lab(tmp_path, FILES)
    copy = lab.send("h")
    (copy / "gone.txt").unlink()
    monkeypatch.chdir(copy)
    omitted = selections.select_beside(str(lab.root), []).omitted
    monkeypatch.setattr(missing, "place", missing.Place(str(lab.root), str(copy), omitted))
    return lab


def note_for(function, *args):
    with pytest.raises(FileNotFoundError) as caught:
        function(*args)
    for _ in range(2):
        missing.add_note(caught.value)
    (note,) = caught.value.__notes__
    assert os.uname().nodename in note
    return note


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        (".env", ".env was not sent, because it is hidden"),
        ("secret.key", "secret.key was not sent, because it is ignored"),
        ("logs/1", "logs was not sent, because it is ignored"),
        ("logs/new/2", "first create its directory"),
        ("big.bin", "*.bin was not sent, because the directory exceeds the limit"),
        ("data/small", "data was not sent, because the directory exceeds the limit"),
        ("later.txt", "did not exist"),
        ("gone.txt", "has deleted"),
        ("/no/such/file", "is outside the program's directory"),
        ("../sibling", "is outside the program's directory"),
    ],
)
@pytest.mark.parametrize("read", [open, np.loadtxt])
def test_the_note_gives_the_reason(lab, read, name, expected):
    assert expected in note_for(read, name)


@pytest.mark.parametrize(("clause", "notes"), [("from error", 1), ("from None", 1), ("", 0)])
def test_the_note_is_added_to_an_error_that_replaces_that_of_the_missing_file(lab, clause, notes):
    with pytest.raises(ValueError, match="no settings") as caught:
        exec(f"try: open('.env')\nexcept OSError as error: raise ValueError('no settings') {clause}")
    missing.add_note(caught.value)
    assert str(getattr(caught.value, "__notes__", "")).count(".env was not sent") == notes


def test_the_note_explains_absolute_paths_and_commands(lab):
    lab.root.rename(lab.top / "moved")
    assert "use a relative path instead of an absolute one: settings.txt" in note_for(open, lab.root / "settings.txt")
    assert "it is hidden" in note_for(open, lab.root / ".env")
    assert "absolute one: out.txt" in note_for(open, lab.root / "out.txt", "w")
    assert "is a command" in note_for(subprocess.run, ["no-such-command"])


def test_the_note_names_the_limit_for_a_directory_that_all_can_write(lab, monkeypatch):
    lab.root.chmod(0o777)
    omitted = selections.select_beside(str(lab.root), []).omitted
    monkeypatch.setattr(missing, "place", missing.place._replace(omitted=omitted))
    assert "only imported modules are sent" in note_for(open, "other.txt")


def test_a_quoted_option_is_not_taken_for_a_file(lab):
    error = FileNotFoundError("To enable hub look-ups and downloads online, set 'local_files_only' to False.")
    missing.add_note(error)
    assert "local_files_only" not in str(getattr(error, "__notes__", ""))


def test_there_is_no_note_on_the_programs_own_host():
    error = FileNotFoundError("x")
    missing.add_note(error)
    assert not hasattr(error, "__notes__")


def test_large_files_leave_out_only_their_directory_or_suffix(lab):
    write(lab.root / "data/module.py", "")
    files = selections.files_beside(str(lab.root), [str(lab.root / "data/module.py")])
    assert [file.name for file in files] == ["data/module.py", "gone.txt", "main.py", "settings.txt"]


def test_many_files_leave_out_only_their_directory_until_the_walk_is_too_long(tmp_path, monkeypatch):
    monkeypatch.setattr(selections, "BESIDE_FILES_MAX", 3)
    lab = Lab(tmp_path, {"a.txt": "", **{f"results/{number}/x": "" for number in range(50)}})
    assert [file.name for file in selections.files_beside(str(lab.root), [])] == ["a.txt"]
    for number in range(20):
        write(lab.root / f"{number}/x", "")
    selection = selections.select_beside(str(lab.root), [])
    assert (selection.files, selections.why_omitted("a.txt", selection.omitted)) == (
        [],
        ("a.txt", selections.TOO_LARGE),
    )


def test_directories_whose_files_are_left_out_are_named_and_those_for_outputs_are_sent_empty(tmp_path, monkeypatch):
    monkeypatch.setattr(selections, "BESIDE_BYTES_MAX", 100)
    names = ["kept/.gitkeep", "data/2/a", "src/a.py", "src/logs/a.log", "venv/bin/a", "a.egg-info/a", "big/in/small"]
    large = dict.fromkeys(["big/large", "a.bin"], "x" * 200)
    lab = Lab(tmp_path, {".gitignore": "out/\ndata/\n*.log\n*.egg-info", **dict.fromkeys(names, ""), **large})
    for name in ("out/inner", ".hidden"):
        (lab.root / name).mkdir(parents=True)
    (lab.root / "out/cycle").symlink_to("..")
    selection = selections.select_beside(str(lab.root), [])
    assert selection.directories == ["kept", "out", "out/cycle", "out/inner", "src/logs"]
    assert selection.incomplete() == ["*.bin", "big", "data", "src/logs"]


def test_ignored_build_products_are_neither_created_nor_named(tmp_path):
    names = ["build/lib/a", "dist/a", "htmlcov/a", "docs/_build/a", "docs/a", "a.egg-info/a"]
    lab = Lab(tmp_path, {".gitignore": "/build\ndist/\nhtmlcov\n_build\n*.egg-info", **dict.fromkeys(names, "")})
    (lab.root / "docs/build").mkdir()
    selection = selections.select_beside(str(lab.root), [])
    assert (selection.directories, selection.incomplete()) == (["docs/build"], [])


def test_ignored_directories_do_not_displace_others_at_the_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(selections, "BESIDE_FILES_MAX", 5)
    lab = Lab(tmp_path, {".gitignore": "logs/"})
    for name in ("out/a/b", *(f"logs/{number}" for number in range(9))):
        (lab.root / name).mkdir(parents=True)
    selection = selections.select_beside(str(lab.root), [])
    assert (selection.directories, selection.incomplete()) == (["logs", "logs/0", "out", "out/a", "out/a/b"], ["logs"])


def test_the_note_allows_for_more_ignored_files_than_workers_are_told(lab, monkeypatch):
    monkeypatch.setattr(selections, "_OMITTED_MAX", 0)
    omitted = selections.select_beside(str(lab.root), []).omitted
    monkeypatch.setattr(missing, "place", missing.place._replace(omitted=omitted))
    assert "or it is ignored" in note_for(open, "secret.key")


def test_the_note_names_a_working_directory_outside_the_copy(lab, monkeypatch):
    monkeypatch.chdir(lab.top)
    assert f"changed its working directory to {lab.top}" in note_for(open, "settings.txt")

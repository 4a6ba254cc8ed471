"""Which of the driver's directories workers use, on its host and on others."""

import os
import pathlib
import sys
from typing import Any

import pytest

from zmesh._options import archives
from zmesh._runtime.files.sending import selection
from zmesh._runtime.program.files import ProgramFiles, is_trusted, job_config, program_root

SOMEBODY = 12345  # no user of this machine


@pytest.fixture(autouse=True)
def as_it_was(monkeypatch: pytest.MonkeyPatch, tmp_path: pathlib.Path) -> None:
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def project(tmp_path: pathlib.Path) -> pathlib.Path:
    path = tmp_path / "project"
    (path / "package").mkdir(parents=True)
    (path / "helper.py").write_text("VALUE = 1\n")
    (path / "package" / "__init__.py").write_text("")
    (path / "data.csv").write_text("1,2\n")
    (path / ".secret").write_text("key")
    (path / ".venv").mkdir()
    (path / ".venv" / "big.py").write_text("")
    return path


def names(files: list[archives.File]) -> list[str]:
    return [file.name for file in files]


def elsewhere(config: dict[str, Any]) -> dict[str, Any]:
    return config | {"files": "another host"}


def test_files_beside_a_script_are_packaged_unless_hidden(project: pathlib.Path) -> None:
    assert names(selection.files_beside(str(project), [])) == ["data.csv", "helper.py", "package/__init__.py"]


def test_loaded_modules_are_packaged_even_from_a_large_directory(
    project: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    loaded = [str(project / "helper.py"), os.__file__]
    monkeypatch.setattr(selection, "BESIDE_BYTES_MAX", 3)
    assert names(selection.files_beside(str(project), loaded)) == ["helper.py", "package/__init__.py"]
    monkeypatch.undo()
    monkeypatch.setattr(selection, "BESIDE_FILES_MAX", 1)
    assert names(selection.files_beside(str(project), loaded)) == ["helper.py", "package/__init__.py"]


def test_only_loaded_modules_are_packaged_from_a_home_or_world_writable_directory(
    project: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    loaded = [str(project / "helper.py")]
    project.chmod(0o777)
    assert names(selection.files_beside(str(project), loaded)) == ["helper.py"]
    project.chmod(0o755)
    monkeypatch.setenv("HOME", str(project))
    assert names(selection.files_beside(str(project), loaded)) == ["helper.py"]


def test_local_worker_uses_the_driver_directory_even_if_it_is_world_writable(project: pathlib.Path) -> None:
    project.chmod(0o777)
    ours = ProgramFiles()
    ours.take_over(job_config() | {"cwd": str(project), "sys_path": [str(project)]})
    assert (os.getcwd(), sys.path[0]) == (str(project), str(project))
    assert not ours.lacks(str(project))


@pytest.mark.skipif(os.getuid() != 0, reason="only root can give files to somebody else")
def test_remote_worker_does_not_import_from_untrusted_directories(project: pathlib.Path) -> None:
    config = job_config()
    config |= {"cwd": str(project), "sys_path": [str(project), "/not/there"], "owners": {str(project): os.getuid()}}
    theirs = ProgramFiles()
    theirs.take_over(elsewhere(config))
    assert sys.path[0] == str(project)
    assert "/not/there" not in sys.path
    sys.path.remove(str(project))
    os.chdir("/")
    os.chown(project, SOMEBODY, SOMEBODY)
    theirs.take_over(elsewhere(config))
    assert str(project) not in sys.path
    assert os.getcwd() == "/"
    assert theirs.lacks(str(project))
    # A colleague's directory, from which the driver also imports on its own host.
    theirs.take_over(elsewhere(config | {"owners": {str(project): SOMEBODY}}))
    assert sys.path[0] == str(project)


def test_a_directory_that_others_may_write_or_move_is_not_trusted(tmp_path: pathlib.Path) -> None:
    inner = tmp_path / "a" / "b"
    inner.mkdir(parents=True)
    assert is_trusted(str(inner), -1)
    (tmp_path / "a").chmod(0o777)
    assert not is_trusted(str(inner), -1)
    (tmp_path / "a").chmod(0o1777)  # as /tmp: others may put files there, and cannot touch ours
    assert is_trusted(str(inner), -1)
    assert not is_trusted(str(tmp_path / "a"), -1)
    assert not is_trusted(str(tmp_path / "missing"), -1)


def test_worker_uses_a_copy_of_the_drivers_directory_if_the_original_is_missing(
    project: pathlib.Path, tmp_path: pathlib.Path
) -> None:
    copy = tmp_path / "copy"
    (copy / "package").mkdir(parents=True)
    config = job_config() | {"cwd": "/gone/package", "sys_path": ["/gone/package", "/usr/lib/python3"]}
    files = ProgramFiles()
    files.take_over(elsewhere(config))
    assert files.lacks("/gone")
    files.use_copy("/gone", str(copy))
    assert sys.path[:2] == [str(copy / "package"), str(copy)]
    assert os.getcwd() == str(copy / "package")


def test_project_root_contains_the_driver_script(project: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    main = sys.modules["__main__"]
    monkeypatch.delitem(sys.modules, "zmesh_cli.main", raising=False)  # other tests import it
    monkeypatch.setattr(main, "__spec__", None, raising=False)
    monkeypatch.setattr(main, "__file__", str(project / "helper.py"), raising=False)
    os.chdir("/")
    assert program_root() == str(project)
    os.chdir(project.parent)  # the script lies below: modules of its project may lie beside its directory
    assert program_root() == str(project.parent)
    monkeypatch.setattr(main, "__file__", None)
    os.chdir(project)
    assert program_root() == str(project)


def test_files_that_cannot_be_packaged_are_skipped(project: pathlib.Path) -> None:
    (project / os.fsdecode(b"bad\xff")).write_text("no text")
    files = selection.files_beside(str(project), [])
    assert names(files) == ["data.csv", "helper.py", "package/__init__.py"]
    (project / "data.csv").unlink()  # after the list was made
    assert archives.pack(files)[0] == archives.pack(selection.files_beside(str(project), []))[0]


def test_tasks_inherit_the_drivers_umask(tmp_path: pathlib.Path) -> None:
    before = os.umask(0o027)
    try:
        config = job_config()
        os.umask(0o077)
        ProgramFiles().take_over(config)
        (tmp_path / "made").touch()
    finally:
        os.umask(before)
    assert (tmp_path / "made").stat().st_mode & 0o777 == 0o640


@pytest.mark.parametrize("is_same_directory", [False, True])
def test_an_installed_environment_precedes_another_checkout_of_an_editable_package(
    project, tmp_path_factory, monkeypatch, is_same_directory
):
    top = tmp_path_factory.mktemp("host")
    for name in ("library", "other"):
        (top / name).mkdir()
    (top / "zmesh.json").touch()
    own_paths = sys.path.copy()
    monkeypatch.setattr(sys, "path", [*own_paths, str(top / "library")])
    config = job_config()
    if not is_same_directory:
        (top / "other").replace(top / "library")
    monkeypatch.setattr(sys, "path", ["/built/site-packages"])
    monkeypatch.setattr(sys, "prefix", str(top))
    ProgramFiles().take_over(elsewhere(config))
    assert (sys.path.index(str(top / "library")) < sys.path.index("/built/site-packages")) == is_same_directory

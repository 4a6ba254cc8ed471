"""Which of the driver's directories workers use, on its host and on others."""

import importlib.util
import os
import pathlib
import sys
from typing import Any

import pytest

from zmesh._options import archives
from zmesh._runtime.connect.connect import program_directories
from zmesh._runtime.files import modules
from zmesh._runtime.files.cache import unzip
from zmesh._runtime.program.code import Index
from zmesh._runtime.program.files import ProgramFiles, is_trusted, job_config

SOMEBODY = 12345  # no user of this machine


@pytest.fixture(autouse=True)
def as_it_was(monkeypatch: pytest.MonkeyPatch, tmp_path: pathlib.Path) -> None:
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    monkeypatch.setattr(sys, "path_hooks", list(sys.path_hooks))
    monkeypatch.setattr(sys, "path_importer_cache", {})
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def project(tmp_path: pathlib.Path) -> pathlib.Path:
    path = tmp_path / "project"
    (path / "package").mkdir(parents=True)
    (path / "helper.py").write_text("VALUE = 1\n")
    (path / "package" / "__init__.py").write_text("")
    return path


def elsewhere(config: dict[str, Any]) -> dict[str, Any]:
    return config | {"files": "another host"}


def test_local_worker_uses_the_driver_directory_even_if_it_is_world_writable(project: pathlib.Path) -> None:
    project.chmod(0o777)
    ours = ProgramFiles()
    ours.take_over(job_config() | {"cwd": str(project), "sys_path": [str(project)]})
    assert (os.getcwd(), sys.path[0]) == (str(project), str(project))


@pytest.mark.skipif(os.getuid() != 0, reason="only root can give files to somebody else")
def test_remote_worker_does_not_import_from_untrusted_directories(project: pathlib.Path) -> None:
    config = job_config()
    config |= {"cwd": str(project), "sys_path": [str(project), "/not/there"], "owners": {str(project): os.getuid()}}
    theirs = ProgramFiles()
    theirs.take_over(elsewhere(config))
    theirs.use_code("/cache/files", Index({}, {}, "").encode())
    assert sys.path[0] == str(project)
    assert "/not/there" not in sys.path
    sys.path.remove(str(project))
    os.chdir("/")
    os.chown(project, SOMEBODY, SOMEBODY)
    theirs.take_over(elsewhere(config))
    assert str(project) not in sys.path
    assert os.getcwd() == "/"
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


def test_the_programs_directories_are_those_of_the_script_and_of_its_start(
    project: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    main = sys.modules["__main__"]
    monkeypatch.delitem(sys.modules, "zmesh_cli.main", raising=False)  # other tests import it
    monkeypatch.setattr(main, "__spec__", None, raising=False)
    monkeypatch.setattr(main, "__file__", str(project / "helper.py"), raising=False)
    os.chdir("/")
    assert program_directories() == [str(project), "/"]
    monkeypatch.setattr(main, "__file__", None)
    os.chdir(project)
    assert program_directories() == [str(project)]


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


@pytest.mark.parametrize("is_equal", [False, True])
def test_a_hosts_installed_package_stands_in_for_an_editable_one_only_if_it_is_equal(project, tmp_path, is_equal):
    own = tmp_path / "site-packages/package"
    own.mkdir(parents=True)
    for folder, text in (project / "package", "new"), (own, "new" if is_equal else "old"):
        (folder / "__init__.py").touch(), (folder / "lazy.py").write_text(f"VALUE = {text!r}")
    selection = modules.Selection(None, [], {str(project / "package/__init__.py"): "package"})
    (tmp_path / "cache").mkdir()
    unzip(archives.pack(selection.files)[1], str(tmp_path / "cache/files"))
    sys.path.append(str(own.parent))
    files = ProgramFiles()
    files.take_over(elsewhere(job_config()) | {"sys_path": []})
    files.use_code(str(tmp_path / "cache/files"), selection.index.encode())
    assert importlib.util.find_spec("package").origin == str((own if is_equal else project / "package") / "__init__.py")

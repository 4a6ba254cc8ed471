"""Telling a shared directory whose files change from an outdated copy."""

import shutil

import pytest

from tests.until import until
from zmesh._runtime.files.sending.outdated_files import differing_files, files_to_compare, fingerprint

NAMES = ["model.py", "results/log.txt"]


@pytest.fixture
def project(tmp_path):
    (tmp_path / "project/results").mkdir(parents=True)
    for name in NAMES:
        (tmp_path / "project" / name).write_text("first")
    return tmp_path / "project"


def outdated(root, package, theirs):
    return differing_files(root, package, files_to_compare(root, theirs))


def test_a_directory_shared_with_the_driver_is_not_considered_outdated_after_later_edits(project, tmp_path):
    package, theirs = shutil.copytree(project, tmp_path / "package"), fingerprint(project, NAMES)
    assert files_to_compare(project, theirs) == []
    (project / "model.py").write_text("edited")
    shutil.rmtree(project / "results")
    assert outdated(project, package, theirs) == []


def test_copied_directory_is_outdated_if_a_file_differs_or_is_missing(project, tmp_path):
    copy, theirs = shutil.copytree(project, tmp_path / "copy", copy_function=shutil.copy), fingerprint(project, NAMES)
    assert outdated(copy, project, theirs) == []
    (copy / "model.py").write_text("other")
    (copy / "results/log.txt").unlink()
    assert outdated(copy, project, theirs) == NAMES


def test_stale_directory_on_a_cloned_disk_is_detected_despite_an_identical_inode(project, tmp_path):
    clone, model = shutil.copytree(project, tmp_path / "clone"), project / "model.py"
    until(lambda: model.write_text("newer") and model.stat().st_ctime_ns > (clone / "model.py").stat().st_ctime_ns)
    theirs = fingerprint(project, NAMES)._replace(inode=clone.stat().st_ino)
    assert outdated(clone, project, theirs) == ["model.py"]

"""_base/stamps.py: whether two hosts share a path."""

import os

from tests.until import until
from zmesh._base import stamps


def test_a_namesake_with_the_same_inode_number_is_not_shared(tmp_path):
    """Like the root of any ext4 file system."""
    namesake = stamps.read(str(tmp_path))
    until(lambda: stamps.stamp(str(tmp_path)) != namesake)
    ours = stamps.stamp(str(tmp_path))
    (tmp_path / "later").touch()
    assert stamps.is_shared(ours)
    assert not stamps.matches(ours, namesake)


def test_a_directory_of_another_user_is_renewed_too(tmp_path, monkeypatch):
    def utime(path, original=os.utime, **times):
        if times:
            raise PermissionError
        original(path)

    before = stamps.read(str(tmp_path))
    monkeypatch.setattr(os, "utime", utime)
    until(lambda: stamps.stamp(str(tmp_path)) != before)


def test_a_marker_is_shared_wherever_it_exists_and_a_missing_path_nowhere(tmp_path):
    marker = stamps.marker(str(tmp_path / "marker"))
    assert stamps.is_shared(marker)
    os.unlink(tmp_path / "marker")
    assert not stamps.is_shared(marker)
    assert not stamps.is_shared(stamps.stamp(str(tmp_path / "marker")))

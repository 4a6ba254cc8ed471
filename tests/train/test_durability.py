"""A checkpoint that cannot reach the disk is an error, unless the file system has no way to ask for that."""

import errno
import os

import pytest

from zmesh._runs import durability


def test_only_a_missing_ability_is_ignored(tmp_path, monkeypatch):
    numbers = [errno.EIO, errno.ENOTSUP, errno.EINVAL]

    def fail(fd):
        raise OSError(numbers.pop(), "")

    monkeypatch.setattr(os, "fsync", fail)
    durability.sync(str(tmp_path))
    durability.sync(str(tmp_path))
    with pytest.raises(OSError, match=f"Errno {errno.EIO}"):
        durability.sync(str(tmp_path))

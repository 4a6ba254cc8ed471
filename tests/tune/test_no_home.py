"""Without a home directory, nothing is written to a directory named `~`."""

import os
import pwd

import pytest

from zmesh._runtime.files.cache import cache_root
from zmesh.exceptions import ConfigError
from zmesh.tune import RunConfig


@pytest.fixture(autouse=True)
def no_home(tmp_path, monkeypatch):
    monkeypatch.setattr(pwd, "getpwuid", {}.__getitem__)
    for name in ("HOME", "ZMESH_RESULTS_DIR", "ZMESH_CACHE_DIR", "XDG_CACHE_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("path", [None, "~/runs", "file://~/runs", "~no-such-user/runs", "s3://bucket/runs"])
def test_a_storage_path_that_needs_a_home_directory_raises_a_helpful_error(path):
    with pytest.raises(ConfigError, match="Set HOME"):
        RunConfig(storage_path=path).check_storage()
    assert os.listdir() == []


def test_an_absolute_path_needs_no_home(tmp_path):
    RunConfig(storage_path=tmp_path / "runs").check_storage()
    assert os.listdir() == ["runs"]


def test_the_runtime_env_cache_is_not_in_the_working_directory(tmp_path):
    assert not cache_root().startswith(str(tmp_path))

"""Runtime environments of `init(local=True)`."""

import os
import sys
from unittest.mock import Mock

import pytest

from zmesh._runtime.local.environments import LocalEnvironments


def test_a_missing_directory_leaves_the_process_unchanged(tmp_path, monkeypatch):
    missing = str(tmp_path / "missing")
    monkeypatch.setenv("STAGE", "outer")
    monkeypatch.syspath_prepend(missing)
    environments = LocalEnvironments(Mock(), {}, remote_workers=False)
    runtime_env = {"env_vars": {"STAGE": "inner"}, "working_dir": missing}
    with pytest.raises(FileNotFoundError), environments.inside(runtime_env):
        pass
    assert os.environ["STAGE"] == "outer"
    assert sys.path[0] == missing

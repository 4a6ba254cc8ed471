"""Serve compares and reimports only the user's own modules."""

import sys
import types

import pytest

from zmesh.serve._importer import is_user_source


@pytest.mark.parametrize(("folder", "expected"), [("project", True), ("other/lib/site-packages", False)])
def test_a_package_of_another_environment_is_not_the_users(tmp_path, monkeypatch, folder, expected):
    (tmp_path / folder).mkdir(parents=True)
    (tmp_path / folder / "layered.py").touch()
    monkeypatch.setitem(sys.modules, "layered", types.SimpleNamespace(__file__=str(tmp_path / folder / "layered.py")))
    assert is_user_source("layered") == expected

"""A worker that cannot get a program's files, or has no uv."""

import shutil
from unittest import mock

import pytest

from zmesh._runtime.worker import package_fetch, virtual_environments
from zmesh.exceptions import RuntimeEnvError


@pytest.mark.parametrize(
    ("child", "timeout_s", "message"),
    [("import signal; signal.pause()", 0.01, "unavailable after 0.01 s"), ("raise SystemExit('lost')", 300, "\nlost")],
)
def test_a_child_that_fetches_no_package_fails_the_setup(monkeypatch, child, timeout_s, message):
    monkeypatch.setattr(package_fetch, "_FETCH", child)
    monkeypatch.setattr(package_fetch, "TIMEOUT_S", timeout_s)
    with pytest.raises(RuntimeEnvError, match=message):
        package_fetch.fetch_in_child("", b"")


def test_a_host_without_uv_installs_it_with_pip_or_says_why_not(monkeypatch):
    monkeypatch.setattr(shutil, "which", lambda *_, **__: None)
    cache = mock.Mock(**{"get.side_effect": ["/venv", RuntimeEnvError("no index")]})
    assert virtual_environments._find_uv(cache, {}) == "/venv/bin/uv"
    assert cache.get.call_args.args[0] == virtual_environments.virtual_environment(["uv"], "", {})[0]
    with pytest.raises(RuntimeEnvError, match=r"has no uv: install it there.*pip failed: no index"):
        virtual_environments._find_uv(cache, {})

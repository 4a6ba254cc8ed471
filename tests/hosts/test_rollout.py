"""_install/rollout.py: which hosts are switched after a failure on one."""

from unittest import mock

import pytest

from zmesh._install import rollout


@pytest.mark.parametrize(("is_down", "switched", "failed"), [(False, "abc", "b"), (True, "ab", "bc")])
def test_a_rollout_stops_only_if_it_has_lost_a_node(monkeypatch, is_down, switched, failed):
    calls = []

    def call(self, host, script, request):
        calls.append(host)
        return {"error": "the node did not start", "is_down": is_down} if host == "b" else {"restarted": True}

    monkeypatch.setattr(rollout, "_find_uv", lambda: "uv")
    monkeypatch.setattr(rollout.subprocess, "check_output", lambda *_, **__: "uv 1.0")
    monkeypatch.setattr(rollout.packages, "take_inventory", lambda *_: mock.Mock(notes=[]))
    monkeypatch.setattr(rollout._Rollout, "build", lambda self, host: self._environments.update({host: "env"}))
    monkeypatch.setattr(rollout._Rollout, "_call", call)
    errors = rollout.install(list("abc"), "default", {}, mock.Mock(), mock.Mock())
    assert ("".join(calls), "".join(errors)) == (switched, failed)
    assert ("because the node of b did not start again" in errors.get("c", "")) == is_down

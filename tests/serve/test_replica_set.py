"""A controller's bookkeeping of replicas, without actors."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from zmesh.serve._controller.replica_set import HostContext, ReplicaSet
from zmesh.serve.config import AutoscalingConfig, DeploymentOptions


def test_a_replica_that_has_ended_does_not_count_though_its_last_word_comes_late() -> None:
    async def successors() -> list[str]:
        return []

    options = DeploymentOptions("Model", autoscaling_config=AutoscalingConfig())
    site = HostContext("app", "host", None, None)
    group = ReplicaSet(site, (b"", [], []), options, serves_http=False, changed=list, successors=successors)
    group.report_load("Model#1", 4)
    group.report_load("a caller", 2)
    assert group.autoscaler is not None
    assert group.autoscaler.total(excluding="") == 2


@pytest.mark.parametrize("configs", [[{"a": 1}, {"a": 2}, {"a": 3}], [{"a": 1, "b": 2}, {"a": 3}]])
def test_a_starting_replica_ends_with_the_latest_user_config(configs, monkeypatch):
    options = [DeploymentOptions("Model", user_config=value) for value in configs]
    site = HostContext("app", "host", None, None)
    group = ReplicaSet(site, (b"", [], []), options.pop(0), serves_http=False, changed=list, successors=list)
    state = {}

    async def reconfigure(value):
        state.update(value)
        if options:
            group.options = options.pop(0)

    async def start(listener, controller, value, path):
        state.clear()
        await reconfigure(value)

    actor = Mock(start=Mock(remote=start), reconfigure=Mock(remote=reconfigure))
    monkeypatch.setattr(group, "_create_actor", lambda *_: actor)
    monkeypatch.setattr(group, "_scheduling_strategy", lambda: (None, None))
    monkeypatch.setattr("zmesh.serve._controller.replica_set.ManagedReplica.kill", Mock())
    for name in ("_wait_for_process", "_watch", "_check"):
        monkeypatch.setattr(group, name, AsyncMock())
    asyncio.run(group._start())
    assert (state, len(group.replicas), len(group.running)) == ({"a": 3}, 1, 1)

"""A controller's bookkeeping of replicas, without actors."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from zmesh.serve._controller.replica_set import HostContext, ReplicaSet
from zmesh.serve.config import AutoscalingConfig, DeploymentOptions


def test_a_late_load_report_from_a_stopped_replica_is_ignored() -> None:
    async def successors() -> list[str]:
        return []

    options = DeploymentOptions("Model", autoscaling_config=AutoscalingConfig())
    context = HostContext("app", "host", None, None)
    replica_set = ReplicaSet(context, (b"", [], []), options, serves_http=False, changed=list, successors=successors)
    replica_set.report_load("Model#1", 4)
    replica_set.report_load("a caller", 2)
    assert replica_set.autoscaler is not None
    assert replica_set.autoscaler.total(excluding="") == 2


@pytest.mark.parametrize("configs", [[{"a": 1}, {"a": 2}, {"a": 3}], [{"a": 1, "b": 2}, {"a": 3}]])
def test_a_starting_replica_gets_the_latest_user_config(configs, monkeypatch):
    options = [DeploymentOptions("Model", user_config=value) for value in configs]
    context = HostContext("app", "host", None, None)
    replica_set = ReplicaSet(context, (b"", [], []), options.pop(0), serves_http=False, changed=list, successors=list)
    state = {}

    async def reconfigure(value):
        state.update(value)
        if options:
            replica_set.options = options.pop(0)

    async def start(listener, controller, value, path):
        state.clear()
        await reconfigure(value)

    actor = Mock(start=Mock(options=lambda name: Mock(remote=start)), reconfigure=Mock(remote=reconfigure))
    monkeypatch.setattr(replica_set, "_create_actor", lambda *_: actor)
    monkeypatch.setattr(replica_set, "_scheduling_strategy", lambda: (None, None))
    monkeypatch.setattr("zmesh.serve._controller.replica_set.ManagedReplica.kill", Mock())
    for name in ("_wait_for_process", "_replace_on_death", "_run_health_checks"):
        monkeypatch.setattr(replica_set, name, AsyncMock())
    asyncio.run(replica_set._start())
    assert (state, len(replica_set.replicas), len(replica_set.running)) == ({"a": 3}, 1, 1)

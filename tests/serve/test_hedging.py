"""Request hedging, with futures in place of replica calls."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import pytest

from zmesh.exceptions import ConfigError
from zmesh.serve._routing import replica_pool
from zmesh.serve._routing.app_table import NO_DEPLOYMENT
from zmesh.serve._routing.hedging import BURST_MAX, HedgingPolicy
from zmesh.serve.exceptions import RetiredError
from zmesh.serve.handle import DeploymentHandle


def policy_with_latencies(*times: float) -> HedgingPolicy:
    policy = HedgingPolicy()
    for seconds in times:
        policy.begin()
        policy.record_latency(seconds)
    return policy


def test_the_hedging_delay_is_the_95th_percentile_of_the_last_thousand_latencies() -> None:
    assert policy_with_latencies(*range(19)).begin() is None
    assert policy_with_latencies(*range(100, 0, -1)).begin() == 95
    assert policy_with_latencies(*[5000] * 500, *range(1, 1001)).begin() == 950


def test_at_most_one_request_in_twenty_is_hedged() -> None:
    hedging, hedges = HedgingPolicy(), 0
    for _ in range(1000):
        hedging.begin()
        hedges += hedging.try_hedge()
    assert hedges == 50


def test_the_hedging_budget_is_capped_at_the_burst_size() -> None:
    hedging = policy_with_latencies(*[1] * 1000)
    assert sum(hedging.try_hedge() for _ in range(1000)) == BURST_MAX


class Replicas:
    """A pool of fake replicas whose calls the test completes. Past latencies are zero, so every request is late."""

    def __init__(self, names: str, *, idempotent: bool = True) -> None:
        self.calls: dict[str, asyncio.Future[Any]] = {}
        self.pool = replica_pool.ReplicaPool("app/model")
        self.pool._turn = -1  # the first replica gets the first request
        entries = {name: ("here", name) for name in names}
        self.pool.update(replace(NO_DEPLOYMENT, replicas=entries, idempotent=idempotent, ongoing_max=5), "")
        self.pool.hedging["method"] = policy_with_latencies(*[0.0] * 20)

    def send(self, replica: replica_pool.RunningReplica) -> Any:
        self.calls[replica.actor] = asyncio.get_running_loop().create_future()
        return self.calls[replica.actor]

    async def request(self) -> "asyncio.Task[Any]":
        task = asyncio.create_task(self.pool.hedged(self.send, "", "method"))
        await run_pending_callbacks()
        return task


async def run_pending_callbacks() -> None:
    for _ in range(20):
        await asyncio.sleep(0)


RunScenario = Callable[[Callable[[Replicas, Any], Awaitable[None]], str], None]


@pytest.fixture
def run_scenario(monkeypatch: pytest.MonkeyPatch) -> RunScenario:
    """Return a function that sends a hedged request, runs a scenario, and checks that no call or slot is left over."""

    async def run(scenario: Any, names: str) -> None:
        replicas = Replicas(names)
        pool = list(replicas.pool.replicas.values())
        await scenario(replicas, await replicas.request())
        await run_pending_callbacks()
        assert all(call.done() for call in replicas.calls.values())
        assert not any(replica.ongoing for replica in pool)

    monkeypatch.setattr(replica_pool, "this_host", lambda: "here")
    return lambda scenario, names: asyncio.run(run(scenario, names))


@pytest.mark.parametrize("faster", ["a", "b"])
def test_the_first_response_wins_and_the_other_call_is_cancelled(faster: str, run_scenario: RunScenario) -> None:
    async def scenario(replicas: Replicas, request: Any) -> None:
        assert list(replicas.calls) == ["a", "b"]
        replicas.calls[faster].set_result(faster)
        assert await request == faster

    run_scenario(scenario, "abc")


def test_a_request_is_not_hedged_to_the_same_replica(run_scenario: RunScenario) -> None:
    async def scenario(replicas: Replicas, request: Any) -> None:
        assert replicas.pool.replicas["a"].ongoing == 1
        replicas.calls["a"].set_result(1)
        assert await request == 1

    run_scenario(scenario, "a")


def test_no_hedge_is_sent_without_budget_and_cancelling_stops_all_attempts(run_scenario: RunScenario) -> None:
    async def scenario(replicas: Replicas, request: Any) -> None:
        other = await replicas.request()
        assert [replica.ongoing for replica in replicas.pool.replicas.values()] == [1, 1, 1, 0]
        request.cancel()
        other.cancel()

    run_scenario(scenario, "abcd")


def test_a_request_succeeds_if_the_replica_of_its_hedge_retires(run_scenario: RunScenario) -> None:
    async def scenario(replicas: Replicas, request: Any) -> None:
        replicas.calls["b"].set_exception(RetiredError("it ends"))
        await run_pending_callbacks()
        replicas.calls["a"].set_result(1)
        assert await request == 1

    run_scenario(scenario, "ab")


def test_hedging_requires_an_idempotent_deployment_and_no_stream(run_scenario: RunScenario) -> None:
    async def scenario(replicas: Replicas, request: Any) -> None:
        request.cancel()
        with pytest.raises(ConfigError, match="idempotent=True"):
            await (await Replicas("ab", idempotent=False).request())

    run_scenario(scenario, "ab")
    with pytest.raises(ConfigError, match="stream"):
        DeploymentHandle("model", "app").options(hedge=True).options(stream=True)

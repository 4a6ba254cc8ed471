"""Second tries of slow requests, with replicas that are futures."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from zmesh.exceptions import ConfigError
from zmesh.serve._routing import replica_pool
from zmesh.serve._routing.hedging import BURST_MAX, HedgingPolicy
from zmesh.serve.exceptions import RetiredError
from zmesh.serve.handle import DeploymentHandle


def having_seen(*times: float) -> HedgingPolicy:
    made = HedgingPolicy()
    for seconds in times:
        made.begin()
        made.record_latency(seconds)
    return made


def test_a_request_is_late_after_the_95th_percentile_of_the_last_thousand() -> None:
    assert having_seen(*range(19)).begin() is None
    assert having_seen(*range(100, 0, -1)).begin() == 95
    assert having_seen(*[5000] * 500, *range(1, 1001)).begin() == 950


def test_one_request_in_twenty_is_sent_twice_however_many_are_late() -> None:
    hedging, tries = HedgingPolicy(), 0
    for _ in range(1000):
        hedging.begin()
        tries += hedging.try_hedge()
    assert tries == 50


def test_good_times_do_not_save_up_for_a_flood_of_second_tries() -> None:
    hedging = having_seen(*[1] * 1000)
    assert sum(hedging.try_hedge() for _ in range(1000)) == BURST_MAX


class Replicas:
    """Some that answer when the test says so, and whose requests were answered in no time so far."""

    def __init__(self, names: str, *, idempotent: bool = True) -> None:
        self.asked: dict[str, asyncio.Future[Any]] = {}
        self.pool = replica_pool.ReplicaPool("app/model")
        self.pool._turn = -1  # the first replica gets the first request
        found = {name: ("here", name) for name in names}
        self.pool.update({"replicas": found, "idempotent": idempotent, "ongoing_max": 5}, "")
        self.pool.hedging["method"] = having_seen(*[0.0] * 20)

    def ask(self, replica: replica_pool.RunningReplica) -> Any:
        self.asked[replica.actor] = asyncio.get_running_loop().create_future()
        return self.asked[replica.actor]

    async def request(self) -> "asyncio.Task[Any]":
        task = asyncio.create_task(self.pool.hedged(self.ask, "", "method"))
        await rounds()
        return task


async def rounds() -> None:
    for _ in range(20):
        await asyncio.sleep(0)


Play = Callable[[Callable[[Replicas, Any], Awaitable[None]], str], None]


@pytest.fixture
def play(monkeypatch: pytest.MonkeyPatch) -> Play:
    """Give a function that runs some steps after a request, and checks that all calls have ended then."""

    async def whole(steps: Any, names: str) -> None:
        replicas = Replicas(names)
        pool = list(replicas.pool.replicas.values())
        await steps(replicas, await replicas.request())
        await rounds()
        assert all(one.done() for one in replicas.asked.values())
        assert not any(one.ongoing for one in pool)

    monkeypatch.setattr(replica_pool, "this_host", lambda: "here")
    return lambda steps, names: asyncio.run(whole(steps, names))


@pytest.mark.parametrize("faster", ["a", "b"])
def test_the_first_answer_counts_and_the_other_call_is_cancelled(faster: str, play: Play) -> None:
    async def steps(replicas: Replicas, request: Any) -> None:
        assert list(replicas.asked) == ["a", "b"]
        replicas.asked[faster].set_result(faster)
        assert await request == faster

    play(steps, "abc")


def test_a_lone_replica_is_not_asked_twice(play: Play) -> None:
    async def steps(replicas: Replicas, request: Any) -> None:
        assert replicas.pool.replicas["a"].ongoing == 1
        replicas.asked["a"].set_result(1)
        assert await request == 1

    play(steps, "a")


def test_the_next_late_request_has_no_second_try_and_cancelling_ends_all(play: Play) -> None:
    async def steps(replicas: Replicas, request: Any) -> None:
        other = await replicas.request()
        assert [one.ongoing for one in replicas.pool.replicas.values()] == [1, 1, 1, 0]
        request.cancel()
        other.cancel()

    play(steps, "abcd")


def test_the_end_of_the_second_replica_does_not_fail_the_request(play: Play) -> None:
    async def steps(replicas: Replicas, request: Any) -> None:
        replicas.asked["b"].set_exception(RetiredError("it ends"))
        await rounds()
        replicas.asked["a"].set_result(1)
        assert await request == 1

    play(steps, "ab")


def test_only_what_may_run_twice_and_is_no_stream_is_hedged(play: Play) -> None:
    async def steps(replicas: Replicas, request: Any) -> None:
        request.cancel()
        with pytest.raises(ConfigError, match="idempotent=True"):
            await (await Replicas("ab", idempotent=False).request())

    play(steps, "ab")
    with pytest.raises(ConfigError, match="stream"):
        DeploymentHandle("model", "app").options(hedge=True).options(stream=True)

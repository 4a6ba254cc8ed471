"""Async actors, concurrency groups, and refs that are awaited."""

import asyncio
import threading

import pytest

import zmesh as ray

pytestmark = pytest.mark.usefixtures("ray_start")


@ray.remote(num_cpus=0)
class Auction:
    """A call of `bid` returns what the bidder pays, once the auction has closed."""

    def __init__(self):
        self.outcomes = {}

    async def bid(self, amount):
        self.outcomes[amount] = asyncio.get_running_loop().create_future()
        return await self.outcomes[amount]

    async def bid_sealed(self, envelope):
        return await self.bid(await envelope["amount"])

    async def amounts(self):
        return sorted(self.outcomes)

    def close(self):  # not async: a plain method must also run in the event loop
        *_, second, highest = sorted(self.outcomes)
        for amount, outcome in self.outcomes.items():
            outcome.set_result(second if amount == highest else 0)


@pytest.mark.slow
def test_more_tasks_than_cpus_block_on_an_async_actor(until):
    @ray.remote
    def money_left(auction, budget):
        return budget - ray.get(auction.bid.remote(budget // 2))

    auction = Auction.remote()
    bidders = [money_left.remote(auction, budget) for budget in (60, 140, 20, 90)]
    assert until(lambda: ray.get(auction.amounts.remote()) == [10, 30, 45, 70])
    assert ray.wait(bidders, timeout=0)[0] == []
    ray.get(auction.close.remote())
    assert ray.get(bidders) == [60, 95, 20, 90]


def test_an_async_actor_runs_calls_concurrently_and_awaits_refs(until):
    auction, amounts = Auction.remote(), list(range(5, 65, 5))
    payments = [auction.bid_sealed.remote({"amount": ray.put(amount)}) for amount in amounts]
    assert until(lambda: ray.get(auction.amounts.remote()) == amounts)
    ray.get(auction.close.remote())
    assert ray.get(payments) == [0] * 11 + [55]


@pytest.mark.parametrize("has_started", [False, True])
def test_a_call_of_an_async_actor_can_be_cancelled(until, has_started):
    auction = Auction.remote()
    withdrawn = auction.bid.remote(25)
    if has_started:
        assert until(lambda: ray.get(auction.amounts.remote()) == [25])
    ray.cancel(withdrawn)
    with pytest.raises(ray.exceptions.TaskCancelledError):
        ray.get(withdrawn)


def test_refs_and_their_futures_work_with_asyncio():
    @ray.remote
    def mirror(word):
        return word[::-1]

    async def check():
        assert await asyncio.gather(mirror.remote("drawer"), mirror.remote("straw")) == ["reward", "warts"]
        assert await mirror.remote("lever") == "revel"
        awaited, watched = (asyncio.wrap_future(mirror.remote(word).future()) for word in ("loop", "spin"))
        assert await awaited == "pool"
        assert await asyncio.wait([watched]) == ({watched}, set())
        assert watched.result() == "nips"

    asyncio.run(check())


def test_each_concurrency_group_has_its_own_threads():
    @ray.remote(concurrency_groups={"helm": 1, "oars": 2})
    class Boat:
        def __init__(self):
            self.full_crew = threading.Barrier(3, timeout=30)

        @ray.method(concurrency_group="helm")
        def steer(self):
            return self.full_crew.wait()

        @ray.method(concurrency_group="oars")
        def row(self):
            return self.full_crew.wait()

        def stand_in(self):
            return self.full_crew.wait()

    boat = Boat.remote()
    assert sorted(ray.get([boat.row.remote(), boat.row.remote(), boat.steer.remote()])) == [0, 1, 2]
    # The default group has one thread, so these meet only if the option moves two of them.
    rowers = [boat.stand_in.options(concurrency_group="oars").remote() for _ in range(2)]
    assert sorted(ray.get([*rowers, boat.stand_in.remote()])) == [0, 1, 2]

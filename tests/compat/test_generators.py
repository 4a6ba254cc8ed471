"""Streaming generators of tasks and actors: iteration, `wait`, backpressure and cancellation."""

import asyncio
from collections.abc import AsyncIterator, Iterator

import pytest

import zmesh as ray

pytestmark = pytest.mark.usefixtures("ray_start")


@ray.remote
def balances(statement):
    balance = 0
    for amount in statement.split():
        balance += int(amount)
        yield balance


@ray.remote
class Deck:
    def __init__(self, cards):
        self.cards = list(cards)

    def deal(self):
        while self.cards:
            yield self.cards.pop(0)

    def remaining(self):
        return len(self.cards)


@ray.remote(num_cpus=0)
class Radio:
    def __init__(self):
        self.messages, self.is_off = asyncio.Queue(), asyncio.Event()

    async def transmit(self, message):
        self.messages.put_nowait(message)

    async def listen(self):
        while (message := await self.messages.get()) != "out":
            yield message
        self.is_off.set()

    async def wait_until_off(self):
        await self.is_off.wait()
        return "off"


def test_each_item_is_a_ref_of_its_own():
    stream = balances.remote("+120 -45 -90 +15")
    assert isinstance(stream, ray.ObjectRefGenerator)
    refs = list(stream)
    assert all(isinstance(ref, ray.ObjectRef) for ref in refs)
    assert ray.get(refs) == [120, 75, -15, 0]


def test_a_stream_keeps_its_actor_alive_without_a_handle():
    radio = Radio.remote()
    for message in ("fog", "gale", "out"):
        ray.get(radio.transmit.remote(message))
    forecast, hand = radio.listen.remote(), Deck.remote("Q7A").deal.remote()
    del radio
    assert [ray.get(ref) for ref in forecast] == ["fog", "gale"]
    assert [ray.get(ref) for ref in hand] == ["Q", "7", "A"]


def test_an_error_is_the_last_item():
    *good, bad = balances.remote("+8 -3 twelve +1")
    assert ray.get(good) == [8, 5]
    with pytest.raises(ValueError, match="twelve"):
        ray.get(bad)


def test_wait_returns_a_stream_when_it_has_an_item_or_has_ended():
    radio = Radio.remote()
    off, stream = radio.wait_until_off.remote(), radio.listen.remote()
    for message in ("fog", "gale"):
        assert ray.wait([off, stream], timeout=0.05) == ([], [off, stream])
        radio.transmit.remote(message)
        assert ray.wait([off, stream]) == ([stream], [off])
        assert ray.get(next(stream)) == message
    radio.transmit.remote("out")
    assert ray.wait([off, stream], num_returns=2) == ([off, stream], [])
    assert (ray.get(off), list(stream)) == ("off", [])


def test_wait_takes_the_stream_of_a_task():
    stream = balances.remote("+4 +5")
    for balance in (4, 9):
        assert ray.wait([stream]) == ([stream], [])
        assert ray.get(next(stream)) == balance


def test_several_streams_are_read_at_once_in_one_event_loop() -> None:
    """Each waits for the others, so a reader that kept its thread waiting for one would hang."""

    @ray.remote(num_cpus=0)
    class Turns:
        def __init__(self) -> None:
            self.turn = 0
            self.changed = asyncio.Condition()

        async def every_other(self, mine: int) -> AsyncIterator[int]:
            for _ in range(5):
                async with self.changed:
                    await self.changed.wait_for(lambda: self.turn % 2 == mine)
                    self.turn += 1
                    self.changed.notify_all()
                yield mine

    async def read(gen: ray.ObjectRefGenerator) -> list[int]:
        return [await ref async for ref in gen]

    async def program() -> list[list[int]]:
        turns = Turns.remote()
        return await asyncio.gather(read(turns.every_other.remote(1)), read(turns.every_other.remote(0)))

    assert asyncio.run(program()) == [[1] * 5, [0] * 5]


def test_backpressure_keeps_a_generator_at_most_one_item_ahead():
    cards = "K29JT4"
    deck = Deck.options(max_concurrency=2).remote(cards)
    hand = ""
    for ref in deck.deal.options(_generator_backpressure_num_objects=1).remote():
        hand += ray.get(ref)
        assert len(hand) + ray.get(deck.remaining.remote()) >= len(cards) - 1
    assert hand == cards


def test_an_abandoned_stream_does_not_block_its_actor():
    deck = Deck.remote(range(52))
    stream = deck.deal.options(_generator_backpressure_num_objects=1).remote()
    next(stream)
    del stream
    assert ray.get(deck.remaining.remote(), timeout=60) < 52


def test_a_stream_is_cancelled_by_its_generator() -> None:
    @ray.remote
    def endless() -> Iterator[int]:
        while True:
            yield 1

    gen = endless.options(_generator_backpressure_num_objects=4).remote()
    assert ray.get(next(gen)) == 1
    ray.cancel(gen)
    with pytest.raises(ray.exceptions.TaskCancelledError):
        ray.get(list(gen))

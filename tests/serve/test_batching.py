"""How `serve.batch` groups calls, without a mesh."""

import asyncio
from typing import Any

from zmesh import serve
from zmesh.serve import context
from zmesh.serve.batching import batch_size_of


class Recorder:
    def __init__(self) -> None:
        self.batches: list[list[int]] = []
        self.go_on = asyncio.Event()

    @serve.batch(max_batch_size=3)
    async def double(self, numbers: list[int]) -> list[Any]:
        self.batches.append(numbers)
        await self.go_on.wait()
        return [2 * number if number else ZeroDivisionError("none") for number in numbers]

    @serve.batch
    async def wrong(self, numbers: list[int]) -> list[int]:
        return numbers[1:]

    @serve.batch
    async def steps(self, numbers: list[int]) -> Any:
        for step in range(2):
            yield [number * step for number in numbers]


def test_a_lone_call_does_not_wait_and_the_others_gather_meanwhile() -> None:
    async def calls() -> None:
        one = Recorder()
        first = asyncio.create_task(one.double(1))
        while not one.batches:
            await asyncio.sleep(0)
        rest = [asyncio.create_task(one.double(number)) for number in (2, 3, 4, 5, 0)]
        await asyncio.sleep(0)
        gone = rest.pop(1)
        gone.cancel()
        one.go_on.set()
        found = await asyncio.gather(first, *rest, return_exceptions=True)
        assert found[:4] == [2, 4, 8, 10]
        assert isinstance(found[4], ZeroDivisionError)
        assert one.batches == [[1], [2, 4, 5], [0]]

    asyncio.run(calls())


async def echo_batch(numbers: list[int]) -> list[list[int]]:
    return [numbers] * len(numbers)


def test_a_batch_that_gets_full_waits_no_longer() -> None:
    batched = serve.batch(max_batch_size=2, batch_wait_timeout_s=3600)(echo_batch)

    async def scenario() -> None:
        first = asyncio.ensure_future(batched(1))
        for _ in range(10):
            await asyncio.sleep(0)
        assert not first.done()
        assert await asyncio.wait_for(batched(2), 60) == await first == [1, 2]

    asyncio.run(scenario())


def test_calls_of_rounds_that_follow_each_other_are_one_batch() -> None:
    batched = serve.batch(max_batch_size=8)(echo_batch)

    async def later(number: int) -> list[int]:
        for _ in range(number // 2):
            await asyncio.sleep(0)
        return await batched(number)

    async def scenario() -> None:
        assert await asyncio.gather(*map(later, range(6))) == 6 * [[0, 1, 2, 3, 4, 5]]

    asyncio.run(scenario())


def test_a_list_of_another_length_is_an_error_for_each_caller() -> None:
    async def calls() -> None:
        one = Recorder()
        found = await asyncio.gather(one.wrong(1), one.wrong(2), return_exceptions=True)
        assert ["got 1 results for 2 calls" in str(error) for error in found] == [True, True]
        assert [step async for step in one.steps(5)] == [0, 5]

    asyncio.run(calls())


def test_a_batch_has_calls_for_one_model_and_with_the_same_parameters() -> None:
    @serve.batch
    async def told(numbers: list[int], more: list[int] | None = None) -> list[Any]:
        return [(serve.get_multiplexed_model_id(), numbers, more)] * len(numbers)

    async def call(model_id: str, number: int, **more: int) -> Any:
        context.request.set(context.RequestContext(model_id=model_id))
        return await told(number, **more)

    async def calls() -> Any:
        return await asyncio.gather(call("a", 1), call("b", 2), call("a", 3), call("a", 4, more=5))

    assert asyncio.run(calls()) == [("a", [1, 3], None), ("b", [2], None), ("a", [1, 3], None), ("a", [4], [5])]


def test_a_full_batch_does_not_wait() -> None:
    @serve.batch(max_batch_size=2, batch_wait_timeout_s=1000)
    async def same(numbers: list[int]) -> list[int]:
        return numbers

    async def calls() -> Any:
        first = asyncio.create_task(same(1))
        for _ in range(5):
            await asyncio.sleep(0)
        return await asyncio.wait_for(asyncio.gather(first, same(2)), 5)

    assert asyncio.run(calls()) == [1, 2]


def test_a_call_whose_size_cannot_be_told_fails_alone() -> None:
    @serve.batch(batch_size_fn=sum)
    async def same(numbers: list[int]) -> list[int]:
        return numbers

    async def calls() -> Any:
        return await asyncio.wait_for(asyncio.gather(same(1), same("x"), same(2), return_exceptions=True), 5)

    first, wrong, last = asyncio.run(calls())
    assert (first, type(wrong), last) == (1, TypeError, 2)


def test_an_inherited_batch_counts_for_the_places_of_a_replica() -> None:
    assert batch_size_of(type("Heir", (Recorder,), {})) == 10

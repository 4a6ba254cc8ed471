"""How `serve.batch` groups calls, without a mesh."""

import asyncio
from typing import Any

from zmesh import serve
from zmesh.serve import context
from zmesh.serve.batching import batch_size_of


class Recorder:
    def __init__(self) -> None:
        self.batches: list[list[int]] = []
        self.release = asyncio.Event()

    @serve.batch(max_batch_size=3)
    async def double(self, numbers: list[int]) -> list[Any]:
        self.batches.append(numbers)
        await self.release.wait()
        return [2 * number if number else ZeroDivisionError("none") for number in numbers]

    @serve.batch
    async def wrong(self, numbers: list[int]) -> list[int]:
        return numbers[1:]

    @serve.batch
    async def steps(self, numbers: list[int]) -> Any:
        for step in range(2):
            yield [number * step for number in numbers]


def test_a_single_call_starts_at_once_and_later_calls_form_the_next_batch() -> None:
    async def calls() -> None:
        recorder = Recorder()
        first = asyncio.create_task(recorder.double(1))
        while not recorder.batches:
            await asyncio.sleep(0)
        rest = [asyncio.create_task(recorder.double(number)) for number in (2, 3, 4, 5, 0)]
        await asyncio.sleep(0)
        cancelled = rest.pop(1)
        cancelled.cancel()
        recorder.release.set()
        results = await asyncio.gather(first, *rest, return_exceptions=True)
        assert results[:4] == [2, 4, 8, 10]
        assert isinstance(results[4], ZeroDivisionError)
        assert recorder.batches == [[1], [2, 4, 5], [0]]

    asyncio.run(calls())


async def echo_batch(numbers: list[int]) -> list[list[int]]:
    return [numbers] * len(numbers)


def test_a_full_batch_starts_before_the_wait_timeout() -> None:
    batched = serve.batch(max_batch_size=2, batch_wait_timeout_s=3600)(echo_batch)

    async def scenario() -> None:
        first = asyncio.ensure_future(batched(1))
        for _ in range(10):
            await asyncio.sleep(0)
        assert not first.done()
        assert await asyncio.wait_for(batched(2), 60) == await first == [1, 2]

    asyncio.run(scenario())


def test_calls_from_consecutive_loop_iterations_share_a_batch() -> None:
    batched = serve.batch(max_batch_size=8)(echo_batch)

    async def later(number: int) -> list[int]:
        for _ in range(number // 2):
            await asyncio.sleep(0)
        return await batched(number)

    async def scenario() -> None:
        assert await asyncio.gather(*map(later, range(6))) == 6 * [[0, 1, 2, 3, 4, 5]]

    asyncio.run(scenario())


def test_a_result_list_of_the_wrong_length_fails_every_call() -> None:
    async def calls() -> None:
        recorder = Recorder()
        results = await asyncio.gather(recorder.wrong(1), recorder.wrong(2), return_exceptions=True)
        assert ["got 1 results for 2 calls" in str(error) for error in results] == [True, True]
        assert [step async for step in recorder.steps(5)] == [0, 5]

    asyncio.run(calls())


def test_calls_share_a_batch_only_with_the_same_model_and_parameters() -> None:
    @serve.batch
    async def describe(numbers: list[int], more: list[int] | None = None) -> list[Any]:
        return [(serve.get_multiplexed_model_id(), numbers, more)] * len(numbers)

    async def call(model_id: str, number: int, **more: int) -> Any:
        context.request.set(context.RequestContext(model_id=model_id))
        return await describe(number, **more)

    async def calls() -> Any:
        return await asyncio.gather(call("a", 1), call("b", 2), call("a", 3), call("a", 4, more=5))

    assert asyncio.run(calls()) == [("a", [1, 3], None), ("b", [2], None), ("a", [1, 3], None), ("a", [4], [5])]


def test_an_error_in_batch_size_fn_fails_only_the_offending_call() -> None:
    @serve.batch(batch_size_fn=sum)
    async def identity(numbers: list[int]) -> list[int]:
        return numbers

    async def calls() -> Any:
        return await asyncio.wait_for(
            asyncio.gather(identity(1), identity("x"), identity(2), return_exceptions=True), 5
        )

    first, wrong, last = asyncio.run(calls())
    assert (first, type(wrong), last) == (1, TypeError, 2)


def test_batch_size_of_includes_inherited_methods() -> None:
    assert batch_size_of(type("Subclass", (Recorder,), {})) == 10


def test_callers_get_an_error_if_their_batch_is_cancelled() -> None:
    @serve.batch
    async def cancelled(numbers: list[int]) -> list[int]:
        raise asyncio.CancelledError

    async def calls() -> list[Any]:
        return await asyncio.wait_for(asyncio.gather(cancelled(1), cancelled(2), return_exceptions=True), 60)

    assert ["interrupted by CancelledError" in str(error) for error in asyncio.run(calls())] == [True, True]

"""Refs and streams in asyncio: awaiting neither blocks nor needs a thread per ref, and cancellation propagates."""

import asyncio
import pathlib
import threading
from collections.abc import Iterator

import pytest

import zmesh
from tests.until import until
from zmesh.exceptions import GetTimeoutError
from zmesh.util.queue import Queue


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    with zmesh.init("local", num_cpus=2):
        yield


@zmesh.remote(num_cpus=0)
def after(path: pathlib.Path, value: int) -> int:
    """Return the value once the file exists."""
    try:
        path.with_suffix(".began").touch()  # from here on it may be cancelled
        until(path.exists)
    finally:
        path.with_suffix(".ended").touch()
    return value


def test_async_as_completed_yields_in_completion_order(tmp_path: pathlib.Path) -> None:
    async def main() -> list[int]:
        refs = [after.remote(tmp_path / str(index), index) for index in range(3)]
        values = []
        (tmp_path / "2").touch()
        async for ref in zmesh.as_completed(refs):
            values.append(await ref)
            (tmp_path / str(values[-1] - 1)).touch()
        return values

    assert asyncio.run(main()) == [2, 1, 0]


def test_async_iteration_timeout_reports_how_many_refs_are_unfinished(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        late = [after.remote(tmp_path / "never", 0)]
        async for _ in zmesh.as_completed([zmesh.put(1), *late], timeout=0.05):
            pass

    with pytest.raises(GetTimeoutError, match="1 of 2 refs"):
        asyncio.run(main())


def test_many_awaits_share_one_thread(tmp_path: pathlib.Path) -> None:
    async def main() -> list[int]:
        refs = [after.remote(tmp_path / "go", 1)]
        refs += [zmesh.remote(abs).remote(refs[0]) for _ in range(500)]
        before = threading.active_count()
        waits = [asyncio.ensure_future(ref) for ref in refs]
        await asyncio.sleep(0)
        assert threading.active_count() <= before + 1
        (tmp_path / "go").touch()
        return await asyncio.gather(*waits)

    assert asyncio.run(main()) == [1] * 501


def test_cancelling_an_await_leaves_the_task_running(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        ref = after.remote(tmp_path / "a", 1)
        while not (tmp_path / "a.began").exists():
            await asyncio.sleep(0.01)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(ref, 0.01)
        (tmp_path / "a").touch()
        assert await ref == 1

    asyncio.run(main())


def test_a_stream_supports_async_iteration() -> None:
    @zmesh.remote
    def count(limit: int) -> Iterator[int]:
        yield from range(limit)

    async def main() -> list[int]:
        return [await ref async for ref in count.remote(3)]

    assert asyncio.run(main()) == [0, 1, 2]


@zmesh.remote(num_cpus=0)
class Runner:
    async def run(self, function, *args):
        return await function(*args)


OTHERS = {
    "coroutine": asyncio.ensure_future,
    "shield": asyncio.shield,
    "future": lambda ref: asyncio.wrap_future(ref.future()),
    "dependent task": lambda ref: zmesh.remote(abs).remote(ref),
    "other process": lambda ref: zmesh.remote(lambda refs: zmesh.get(refs[0])).remote([ref]),
}


async def give_up_beside(other, path):
    ref = after.remote(path, 1)
    waiting = OTHERS[other](ref)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(ref, 0.05)
    path.touch()
    return await waiting


@pytest.fixture(params=["program", "actor"])
def run(request):
    if request.param == "actor":
        return lambda *args: zmesh.get(Runner.remote().run.remote(*args))
    return lambda function, *args: asyncio.run(function(*args))


@pytest.mark.parametrize("other", OTHERS)
def test_cancelling_an_await_spares_a_task_with_other_waiters(run, other, tmp_path):
    assert run(give_up_beside, other, tmp_path / "go") == 1


def test_a_cancelled_wait_for_a_queue_takes_no_item():
    async def main():
        queue = Queue()
        await queue.put_async(0)
        await queue.get_async()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(queue.get_async(), 0.05)
        await asyncio.sleep(0.2)
        await queue.put_async(1)
        return await queue.get_async(timeout=30)

    assert asyncio.run(main()) == 1

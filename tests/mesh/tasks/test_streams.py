"""Streaming generators whose reader or producer dies, is dropped or is cancelled."""

import gc
import os
import pathlib
import signal
import time
from collections.abc import Iterator
from typing import Any

import pytest

import zmesh
from tests.mesh.actor_classes import StreamingCounter, logged_count
from tests.until import until
from zmesh.exceptions import StreamReplayError, TaskCancelledError


@pytest.fixture(scope="module")
def mesh() -> Iterator[None]:
    zmesh.init("local", num_cpus=2)
    yield
    zmesh.shutdown()


@pytest.fixture
def log(tmp_path: pathlib.Path) -> pathlib.Path:
    path = tmp_path / "log"
    path.touch()
    return path


def read_remaining(stream: Any) -> list[Any]:
    """Read a stream to its end."""
    return [zmesh.get(ref, timeout=60) for ref in stream]


count = zmesh.remote(logged_count)


@pytest.mark.parametrize("backpressure", [-1, 1, 3])
def test_retried_stream_yields_each_item_once(mesh: None, log: pathlib.Path, backpressure: int) -> None:
    stream = count.options(generator_backpressure=backpressure).remote(str(log), 8, 0.0, 5)
    assert read_remaining(stream) == list(range(8))
    assert len(dict.fromkeys(log.read_text().split())) == 3  # two attempts, and "closed"


def test_retried_actor_stream_yields_each_item_once(mesh: None, log: pathlib.Path) -> None:
    counter = StreamingCounter.options(max_restarts=1, max_task_retries=1).remote()
    stream = counter.count.options(generator_backpressure=1).remote(str(log), 8, 0.0, 5)
    assert read_remaining(stream) == list(range(8))
    assert zmesh.get(counter.answer.remote(), timeout=60) == 42


def test_a_retry_that_yields_fewer_items_raises(mesh: None, log: pathlib.Path) -> None:
    read = log.with_name("read")

    @zmesh.remote
    def fickle() -> Iterator[int]:
        first = not log.read_text()
        log.write_text("begun")
        yield from range(5 if first else 2)
        while first:
            if read.exists():
                os.kill(os.getpid(), signal.SIGKILL)
            time.sleep(0.01)

    stream = fickle.remote()
    assert [zmesh.get(next(stream)) for _ in range(5)] == list(range(5))
    read.touch()
    with pytest.raises(StreamReplayError, match="5 items, but 2"):
        read_remaining(stream)


@pytest.mark.slow
def test_a_generator_with_backpressure_that_is_dropped_half_read_is_closed(mesh: None, log: pathlib.Path) -> None:
    stream = count.options(generator_backpressure=2).remote(str(log), 10**9, 0.001)
    assert [zmesh.get(next(stream)) for _ in range(3)] == [0, 1, 2]
    del stream
    gc.collect()
    until(lambda: "closed" in log.read_text())


@pytest.mark.slow
@pytest.mark.parametrize(("how", "backpressure"), [("drop", 2), ("cancel", 2), ("cancel", -1)])
def test_an_actor_stays_usable_after_its_stream_is_abandoned(
    mesh: None, log: pathlib.Path, how: str, backpressure: int
) -> None:
    counter = StreamingCounter.remote()
    stream = counter.count.options(generator_backpressure=backpressure).remote(str(log), 10**9, 0.001)
    assert [zmesh.get(next(stream)) for _ in range(3)] == [0, 1, 2]
    if how == "cancel":
        zmesh.cancel(stream)
        with pytest.raises(TaskCancelledError):
            read_remaining(stream)
    del stream
    gc.collect()
    assert zmesh.get(counter.answer.remote(), timeout=60) == 42
    assert "closed" in log.read_text()


def test_a_dropped_generator_without_backpressure_runs_to_its_end(mesh: None, log: pathlib.Path) -> None:
    @zmesh.remote
    def write():
        for number in range(20):
            time.sleep(0.01)
            yield number
        log.write_text("ended")

    next(write.remote())
    until(lambda: log.read_text() == "ended")


def test_generator_paused_by_backpressure_can_be_cancelled(mesh: None, log: pathlib.Path) -> None:
    stream = count.options(generator_backpressure=1).remote(str(log), 10)
    assert zmesh.get(next(stream)) == 0
    zmesh.cancel(stream)
    with pytest.raises(TaskCancelledError):
        read_remaining(stream)
    until(lambda: "closed" in log.read_text())


def test_the_death_of_a_reader_ends_the_stream_and_frees_the_actor(mesh: None, log: pathlib.Path) -> None:
    @zmesh.remote(max_retries=0)
    def read(counter: Any) -> None:
        stream = counter.count.options(generator_backpressure=2).remote(str(log), 10**9)
        for _ in range(3):
            zmesh.get(next(stream))
        os.kill(os.getpid(), signal.SIGKILL)

    counter = StreamingCounter.remote()
    with pytest.raises(zmesh.exceptions.WorkerDiedError):
        zmesh.get(read.remote(counter), timeout=60)
    assert zmesh.get(counter.answer.remote(), timeout=60) == 42
    assert "closed" in log.read_text()


def test_an_abandoned_async_generator_is_closed(mesh: None, log: pathlib.Path) -> None:
    @zmesh.remote
    class Async:
        async def count(self) -> Any:
            try:
                for i in range(10**9):
                    yield i
            finally:
                log.write_text("closed")

        async def answer(self) -> int:
            return 42

    actor = Async.remote()
    stream = actor.count.options(generator_backpressure=2).remote()
    assert [zmesh.get(next(stream)) for _ in range(3)] == [0, 1, 2]
    del stream
    gc.collect()
    until(lambda: log.read_text() == "closed")
    assert zmesh.get(actor.answer.remote(), timeout=60) == 42

"""Semaphores and barriers: in threads, tasks and coroutines, with timeouts, and with holders that are killed."""

import asyncio
import os
import signal
import threading
from collections.abc import Iterator

import pytest

import zmesh
from tests.until import until
from zmesh.exceptions import ConfigError, LocalProtocolError
from zmesh.util.barrier import Barrier, BrokenBarrierError
from zmesh.util.semaphore import Semaphore


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    zmesh.init("local", num_cpus=2)
    yield
    zmesh.shutdown()


@zmesh.remote(num_cpus=0)
class Log:
    """Counts the concurrent holders."""

    def __init__(self) -> None:
        self.holders = self.max_holders = self.entries = 0
        self.pids: list[int] = []

    def enter(self, pid: int) -> None:
        self.pids.append(pid)
        self.entries += 1
        self.holders += 1
        self.max_holders = max(self.max_holders, self.holders)

    def leave(self) -> None:
        self.holders -= 1

    def summary(self) -> tuple[int, int, list[int]]:
        return self.max_holders, self.entries, self.pids


@zmesh.remote(num_cpus=0.25, max_retries=0)
def work(semaphore: Semaphore, log: zmesh.ActorHandle, times: int) -> None:
    for _ in range(times):
        with semaphore:
            zmesh.get(log.enter.remote(os.getpid()))
            zmesh.get(log.leave.remote())


@zmesh.remote(num_cpus=0.25, max_retries=0)
def hold(semaphore: Semaphore, log: zmesh.ActorHandle) -> None:
    semaphore.acquire()
    zmesh.get(log.enter.remote(os.getpid()))
    threading.Event().wait(60)


@zmesh.remote(num_cpus=0.25, max_retries=0)
def wait_for_permit(semaphore: Semaphore, log: zmesh.ActorHandle) -> None:
    zmesh.get(log.enter.remote(os.getpid()))
    semaphore.acquire()


def test_a_semaphore_limits_concurrent_holders() -> None:
    semaphore, log = Semaphore(2), Log.remote()
    zmesh.get([work.remote(semaphore, log, 5) for _ in range(4)])
    max_holders, entries, _ = zmesh.get(log.summary.remote())
    assert entries == 20
    assert max_holders <= 2


def test_acquire_respects_its_timeout() -> None:
    semaphore = Semaphore()
    assert semaphore.acquire()
    assert not semaphore.acquire(timeout=0)
    assert not semaphore.acquire(timeout=0.01)
    semaphore.release()
    with semaphore:
        assert not semaphore.acquire(timeout=0)
    assert semaphore.acquire(timeout=60)
    with pytest.raises(LocalProtocolError, match=r"release\(\) without acquire"):
        Semaphore().release()


def test_coroutines_share_a_semaphore() -> None:
    semaphore = Semaphore(2)
    holders: list[int] = []
    max_holders = 0

    async def use_permit(number: int) -> None:
        nonlocal max_holders
        async with semaphore:
            holders.append(number)
            max_holders = max(max_holders, len(holders))
            await asyncio.sleep(0)
            holders.remove(number)

    async def run_all() -> None:
        await asyncio.gather(*[use_permit(number) for number in range(8)])

    asyncio.run(run_all())
    assert max_holders <= 2
    assert semaphore.acquire(timeout=60)


def test_a_coroutine_that_is_cancelled_while_it_waits_takes_no_permit() -> None:
    semaphore = Semaphore()
    assert semaphore.acquire()

    async def cancel_a_waiter() -> None:
        waiting = asyncio.ensure_future(semaphore.acquire_async())
        await asyncio.sleep(0.01)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting

    asyncio.run(cancel_a_waiter())
    semaphore.release()
    assert semaphore.acquire(timeout=60)


def last_logged_pid(log: zmesh.ActorHandle) -> int:
    assert until(lambda: bool(zmesh.get(log.summary.remote())[2]))
    pid: int = zmesh.get(log.summary.remote())[2][-1]
    return pid


def test_a_semaphore_permit_is_released_when_its_holder_is_killed() -> None:
    semaphore, log = Semaphore(), Log.remote()
    ref = hold.remote(semaphore, log)
    os.kill(last_logged_pid(log), signal.SIGKILL)
    assert semaphore.acquire(timeout=60)
    with pytest.raises(zmesh.exceptions.WorkerDiedError):
        zmesh.get(ref)


def test_a_killed_waiter_takes_no_permit() -> None:
    semaphore, log = Semaphore(), Log.remote()
    assert semaphore.acquire()
    ref = wait_for_permit.remote(semaphore, log)
    os.kill(last_logged_pid(log), signal.SIGKILL)
    with pytest.raises(zmesh.exceptions.WorkerDiedError):
        zmesh.get(ref)
    semaphore.release()
    assert semaphore.acquire(timeout=60)


@zmesh.remote(num_cpus=0.25, max_retries=0)
def meet(barrier: Barrier, log: zmesh.ActorHandle) -> int:
    zmesh.get(log.enter.remote(os.getpid()))
    return barrier.wait()


def test_a_barrier_releases_all_parties_and_is_reusable() -> None:
    barrier, log = Barrier(3), Log.remote()
    for _ in range(2):
        refs = [meet.remote(barrier, log) for _ in range(2)]
        assert zmesh.wait(refs, timeout=0.01)[0] == []
        own_index = asyncio.run(barrier.wait_async())
        assert sorted([own_index, *zmesh.get(refs)]) == [0, 1, 2]


def test_a_timeout_breaks_the_barrier_for_all_parties() -> None:
    barrier = Barrier(3)

    async def wait_twice() -> list[object]:
        waits = barrier.wait_async(), barrier.wait_async(timeout=0.05)
        return await asyncio.gather(*waits, return_exceptions=True)

    assert [type(error) for error in asyncio.run(wait_twice())] == [BrokenBarrierError] * 2
    with pytest.raises(BrokenBarrierError, match="fewer than 3 callers"):
        barrier.wait(timeout=0)


def test_a_killed_waiter_does_not_count_towards_the_barrier() -> None:
    barrier, log = Barrier(2), Log.remote()
    ref = meet.remote(barrier, log)
    os.kill(last_logged_pid(log), signal.SIGKILL)
    with pytest.raises(zmesh.exceptions.WorkerDiedError):
        zmesh.get(ref)
    others = [meet.remote(barrier, Log.remote()) for _ in range(2)]
    assert sorted(zmesh.get(others, timeout=60)) == [0, 1]


@pytest.mark.parametrize("count", [0, -1, 1.5, "2"])
def test_counts_must_be_positive_integers(count: int) -> None:
    with pytest.raises(ConfigError):
        Semaphore(count)
    with pytest.raises(ConfigError):
        Barrier(count)


def test_semaphores_and_barriers_work_in_local_mode() -> None:
    async def meet(barrier: Barrier) -> list[int]:
        return list(await asyncio.gather(barrier.wait_async(), barrier.wait_async()))

    zmesh.shutdown()
    with zmesh.init(local=True):
        semaphore = Semaphore(1)
        with semaphore:
            assert not semaphore.acquire(timeout=0.01)
        assert semaphore.acquire(timeout=20)
        assert sorted(asyncio.run(meet(Barrier(2)))) == [0, 1]
    zmesh.init("local", num_cpus=2)

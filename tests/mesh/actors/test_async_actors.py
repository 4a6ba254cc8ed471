"""The event loop of an async actor, whose one thread handles both mesh messages and the actor's own I/O."""

import asyncio
import gc
import os
import pathlib
import sys
import threading
import time
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

import zmesh
from tests.until import until
from zmesh._runtime.reactor.reactor import POLL_INTERVAL_S
from zmesh._runtime.session import session
from zmesh.exceptions import ActorDiedError, TaskCancelledError, TaskError

GET_S = 60.0


@pytest.fixture(autouse=True, scope="module")
def mesh() -> Iterator[None]:
    zmesh.init("local", num_cpus=2)
    yield
    zmesh.shutdown()


@zmesh.remote
def same(value: int) -> int:
    return value


@zmesh.remote
class Loop:
    def __init__(self) -> None:
        self.loop = asyncio.get_event_loop()
        self.early = self.loop.run_until_complete(asyncio.sleep(0.001, "early"))
        self.gate = asyncio.Event()
        self.read, self.write = os.pipe()

    async def where(self) -> tuple[str, bool, str]:
        return threading.current_thread().name, asyncio.get_running_loop() is self.loop, self.early

    def plain(self) -> str:
        return threading.current_thread().name

    async def nap(self, seconds: float) -> float:
        await asyncio.sleep(seconds)
        return seconds

    async def wait(self) -> str:
        await self.gate.wait()
        return "in"

    async def let_in(self) -> None:
        self.gate.set()

    async def read_pipe(self) -> bytes:
        received: asyncio.Future[bytes] = self.loop.create_future()
        self.loop.add_reader(self.read, lambda: received.set_result(os.read(self.read, 100)))
        try:
            return await received
        finally:
            self.loop.remove_reader(self.read)

    async def write_pipe(self, data: bytes) -> None:
        os.write(self.write, data)

    async def in_a_thread(self) -> int:
        return await asyncio.to_thread(lambda: zmesh.get(zmesh.put(7)))

    async def run_a_program(self) -> bytes:
        child = await asyncio.create_subprocess_exec("echo", "hello", stdout=asyncio.subprocess.PIPE)
        return (await child.communicate())[0]

    async def block(self, seconds: float) -> None:
        time.sleep(seconds)

    async def call_and_compute(self, other: Any, path: str) -> bool:
        """Call another actor, and busy-wait until that call has run."""
        called = other.touch.remote(path)
        until = time.monotonic() + GET_S
        while not os.path.exists(path) and time.monotonic() < until:
            pass
        await called
        return time.monotonic() < until

    async def touch(self, path: str) -> None:
        pathlib.Path(path).touch()

    async def spin(self) -> int:
        rounds = 0
        while not self.gate.is_set():
            await asyncio.sleep(0)
            rounds += 1
        return rounds

    async def polls_while_spinning(self, cpu_s: float) -> int:
        reactor = session.current().reactor
        before, until = reactor.pumps, time.thread_time() + cpu_s
        while time.thread_time() < until:
            await asyncio.sleep(0)
        return reactor.pumps - before

    async def garbage_of_awaits(self, count: int) -> int:
        gc.collect()
        gc.disable()
        for number in range(count):
            await same.remote(number)
        gc.enable()
        return gc.collect()

    async def block_beside_a_waiting_thread(self, seconds: float) -> tuple[int, int]:
        def slow() -> int:
            time.sleep(3 * seconds)
            return 7

        ref = zmesh.remote(slow).remote()
        waiting = asyncio.create_task(asyncio.to_thread(zmesh.get, ref))
        await asyncio.sleep(seconds)
        reactor = session.current().reactor
        before = reactor.pumps
        self.loop.call_soon_threadsafe(int)
        time.sleep(seconds)
        return reactor.pumps - before, await waiting

    async def gather_in_threads(self, count: int) -> list[int]:
        return await asyncio.gather(*[asyncio.to_thread(zmesh.get, same.remote(i)) for i in range(count)])

    async def await_ref(self, refs: list[Any]) -> Any:
        return await refs[0]

    async def await_kinds(self, raising: Any) -> tuple[int, int, str]:
        """Await a ready ref, pending refs, a large value and an error."""
        ready_ref = zmesh.put(1)
        numbers = [await ready_ref, *await asyncio.gather(*[same.remote(number) for number in range(2, 40)])]
        large = await zmesh.remote(lambda: bytes(10**6)).remote()
        try:
            output = await raising.remote()
        except Exception as error:
            output = repr(error)
        return sum(numbers), len(large), output

    async def count(self, items: int) -> AsyncIterator[int]:
        for number in range(items):
            yield number

    async def cancel_all(self) -> None:
        for task in asyncio.all_tasks():
            if task is not asyncio.current_task():
                task.cancel()

    async def interrupted(self) -> None:
        raise KeyboardInterrupt

    async def interrupt_in(self, what: str) -> None:
        def interrupt() -> None:
            raise KeyboardInterrupt

        if what == "a callback":
            self.loop.call_soon(interrupt)
            await asyncio.sleep(0.01)
        else:
            await asyncio.gather(self.interrupted())

    async def stop_the_loop(self) -> str:
        self.loop.stop()
        await asyncio.sleep(0.01)
        return "stopped"

    async def leave(self) -> None:
        zmesh.actor.exit_actor()

    async def leave_by_callback(self) -> None:
        self.loop.call_soon(sys.exit, 3)
        await asyncio.sleep(GET_S)

    async def leave_by_task(self) -> None:
        task = asyncio.create_task(self.leave())
        await asyncio.sleep(GET_S)
        await task


@pytest.fixture
def actor() -> Any:
    return Loop.remote()


def get(ref: Any) -> Any:
    return zmesh.get(ref, timeout=GET_S)


def test_the_event_loop_runs_in_the_main_thread_and_is_available_in_init(actor: Any) -> None:
    assert get(actor.where.remote()) == ("MainThread", True, "early")
    assert get(actor.plain.remote()) == "MainThread"


def test_hundreds_of_async_calls_can_wait_for_a_later_call_without_deadlock(actor: Any) -> None:
    waiting = [actor.wait.remote() for _ in range(300)]
    get(actor.let_in.remote())
    assert get(waiting) == ["in"] * 300


def test_timers_and_file_descriptors_wake_the_actors_event_loop(actor: Any) -> None:
    assert get(actor.nap.remote(0.01)) == 0.01
    reading = actor.read_pipe.remote()
    get(actor.write_pipe.remote(b"data"))
    assert get(reading) == b"data"


def test_threads_and_subprocesses_wake_the_event_loop(actor: Any) -> None:
    assert get(actor.in_a_thread.remote()) == 7
    assert get(actor.run_a_program.remote()) == b"hello\n"


def test_a_spinning_coroutine_does_not_starve_incoming_calls(actor: Any) -> None:
    """The loop always has a ready callback and never sleeps, but it must still poll for calls."""
    spinning = actor.spin.remote()
    get(actor.let_in.remote())
    assert get(spinning) > 0


def test_calls_made_while_the_event_loop_is_blocked_run_afterwards(actor: Any) -> None:
    refs = [actor.block.remote(0.05), *[actor.nap.remote(0) for _ in range(50)]]
    assert get(refs) == [None, *[0] * 50]


def test_an_outgoing_call_is_sent_while_the_event_loop_is_busy(actor: Any, tmp_path: pathlib.Path) -> None:
    assert get(actor.call_and_compute.remote(Loop.remote(), str(tmp_path / "there")))


def test_an_async_actor_can_await_a_ref_and_stream_results(actor: Any) -> None:
    @zmesh.remote
    def number() -> int:
        return 11

    assert get(actor.await_ref.remote([number.remote()])) == 11
    assert [get(item) for item in actor.count.remote(100)] == list(range(100))


def test_async_actor_can_await_small_large_and_failed_results(actor: Any) -> None:
    @zmesh.remote
    def nothing() -> Any:
        return next(iter(()))

    @zmesh.remote
    def wrong() -> Any:
        raise KeyError(7)

    total, size, output = get(actor.await_kinds.remote(wrong))
    assert (total, size) == (sum(range(40)), 10**6)
    assert "KeyError" in output
    assert "StopIteration" in get(actor.await_kinds.remote(nothing))[2], "asyncio refuses it"


def test_awaiting_small_results_starts_no_helper_thread(actor: Any) -> None:
    @zmesh.remote
    class Caller:
        async def call(self, other: Any) -> list[str]:
            await asyncio.gather(*[other.nap.remote(0) for _ in range(100)])
            return [thread.name for thread in threading.enumerate()]

    assert "zmesh-futures" not in get(Caller.remote().call.remote(actor))


def test_cancelling_one_call_does_not_affect_the_others(actor: Any) -> None:
    waiting = [actor.wait.remote() for _ in range(3)]
    get(actor.nap.remote(0))
    zmesh.cancel(waiting[1])
    with pytest.raises(TaskCancelledError):
        get(waiting[1])
    get(actor.let_in.remote())
    assert get([waiting[0], waiting[2]]) == ["in", "in"]


def test_a_call_completes_if_its_asyncio_task_is_cancelled_before_starting(actor: Any) -> None:
    """The calls arrive while the loop is blocked, so none has started when the first cancels the others.

    On a busy machine a call may arrive later. It is then not cancelled, and completes normally.
    """
    calls = [actor.block.remote(0.1), actor.cancel_all.remote(), *[actor.nap.remote(0.2) for _ in range(3)]]
    ready, waiting = zmesh.wait(calls, num_returns=len(calls), timeout=GET_S)
    assert (len(ready), waiting) == (5, [])


def test_threads_that_finish_together_always_wake_the_event_loop(actor: Any) -> None:
    """A thread that is woken to take over polling may already have its result. Another thread must then poll."""
    for _ in range(10):
        assert get([actor.gather_in_threads.remote(40) for _ in range(3)]) == [list(range(40))] * 3


def test_a_waiting_thread_does_not_spin_while_the_event_loop_is_blocked(actor: Any) -> None:
    """The thread polls the sockets, so an event for the loop wakes it. It must not spin until the loop handles it."""
    polls, value = get(actor.block_beside_a_waiting_thread.remote(0.2))
    assert value == 7
    assert polls < 1000


@pytest.mark.parametrize("how", ["a task", "a callback"])
def test_a_keyboard_interrupt_raised_by_user_code_does_not_kill_the_actor(actor: Any, how: str) -> None:
    ref = actor.interrupt_in.remote(how)
    if how == "a task":
        with pytest.raises(TaskError, match="KeyboardInterrupt"):
            get(ref)
    else:
        assert get(ref) is None
    assert get(actor.nap.remote(0)) == 0


def test_a_busy_event_loop_polls_for_calls_regularly(actor: Any) -> None:
    assert get(actor.polls_while_spinning.remote(100 * POLL_INTERVAL_S)) >= 50


def test_awaiting_a_ref_creates_no_reference_cycles(actor: Any) -> None:
    """A reference cycle would keep the value in the store until the next garbage collection."""
    get(actor.garbage_of_awaits.remote(1))
    assert get(actor.garbage_of_awaits.remote(100)) < 100


def test_an_actor_survives_a_method_that_stops_the_event_loop(actor: Any) -> None:
    assert get(actor.stop_the_loop.remote()) == "stopped"
    assert get(actor.nap.remote(0)) == 0


@pytest.mark.parametrize("how", ["leave", "leave_by_callback", "leave_by_task"])
def test_an_actor_that_exits_fails_its_pending_calls(actor: Any, how: str) -> None:
    waiting = actor.wait.remote()
    get(actor.nap.remote(0))
    ending = getattr(actor, how).remote()
    for ref in (ending, waiting):
        with pytest.raises(ActorDiedError):
            get(ref)


def test_an_actor_without_handles_exits_after_its_last_call() -> None:
    actor = Loop.remote()
    pid = get(actor.__zmesh_call__.remote(lambda self: os.getpid()))
    last = actor.nap.remote(0.05)
    del actor
    assert get(last) == 0.05
    deadline = time.monotonic() + GET_S
    while os.path.exists(f"/proc/{pid}") and time.monotonic() < deadline:
        time.sleep(0.01)
    assert not os.path.exists(f"/proc/{pid}")


@pytest.mark.expects_warnings("actors.blocked_loop")
def test_get_in_the_event_loop_warns_only_if_it_holds_up_another_call(mesh, caplog, tmp_path):
    @zmesh.remote
    class Blocker:
        async def get(self, function):
            return zmesh.get(zmesh.remote(function).remote())

    blocker, started, released = Blocker.remote(), tmp_path / "started", tmp_path / "released"
    zmesh.get(blocker.get.remote(lambda: time.sleep(0.3)))
    assert "await ref" not in caplog.text
    first = blocker.get.remote(lambda: started.touch() or until(released.exists))
    until(started.exists)
    second = blocker.get.remote(lambda: None)
    until(lambda: "await ref" in caplog.text)
    released.touch()
    zmesh.get([first, second])
    assert caplog.text.count("await ref") == 1

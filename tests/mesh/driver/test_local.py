"""`zmesh.testing.mesh()`: a whole mesh that runs in the thread of the test."""

import asyncio
import os
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy
import pytest

import zmesh
import zmesh.testing
from tests.until import HANGS_S
from zmesh._core.records import Specs
from zmesh.exceptions import ActorDiedError, GetTimeoutError, LocalProtocolError, TaskCancelledError
from zmesh.util.queue import Full, Queue

GET_S = 20.0


@pytest.fixture(autouse=True)
def mesh() -> Iterator[Any]:
    zmesh.shutdown()
    with zmesh.testing.mesh() as context:
        yield context


@zmesh.remote
def add(a: Any, b: Any) -> Any:
    return a + b


@zmesh.remote
class Gate:
    def __init__(self) -> None:
        self.open = asyncio.Event()

    async def wait(self) -> str:
        await self.open.wait()
        return "in"

    async def let_in(self) -> None:
        self.open.set()

    async def nap(self, seconds: float) -> float:
        await asyncio.sleep(seconds)
        return seconds

    async def count(self, items: int) -> AsyncIterator[int]:
        for number in range(items):
            yield number
            await asyncio.sleep(0)

    def letters(self) -> Iterator[str]:
        yield from "ab"

    async def wait_at(self, other: Any) -> str:
        result: str = await other.wait.remote()
        return result


def test_a_local_mode_task_runs_synchronously_in_the_calling_thread() -> None:
    ran = []
    zmesh.remote(lambda: ran.append(threading.get_ident())).remote()
    assert ran == [threading.get_ident()]


def test_a_breakpoint_in_a_task_shows_its_variables_and_its_caller(tmp_path: Any) -> None:
    program = tmp_path / "program.py"
    program.write_text(
        """
import zmesh, zmesh.testing

@zmesh.remote
def half(number):
    breakpoint()
    return number / 2

def main():
    print("half is", zmesh.get(half.remote(21)))

with zmesh.testing.mesh():
    main()
"""
    )
    done = subprocess.run(
        [sys.executable, program],
        input="p number * 1000\nwhere\nc\n",
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    assert "21000" in done.stdout
    assert "program.py(10)main()" in done.stdout
    assert "half is 10.5" in done.stdout


def test_traceback_of_a_task_error_includes_the_task_frames() -> None:
    def halve(number: int) -> float:
        return number / 0

    with pytest.raises(ZeroDivisionError) as raised:
        zmesh.get(zmesh.remote(halve).remote(21))
    frames = [(entry.name, entry.frame.f_locals.get("number")) for entry in raised.traceback]
    assert frames == [("test_traceback_of_a_task_error_includes_the_task_frames", None), ("halve", 21)]


def test_init_and_shutdown_inside_a_test_mesh_leave_that_mesh_running(mesh: Any) -> None:
    ref = add.remote(1, 1)
    with zmesh.init(num_cpus=3, namespace="its own"):
        assert zmesh.get(add.remote(1, ref)) == 3
    zmesh.shutdown()
    assert zmesh.get(ref) == 2


def test_mesh_context_manager_cannot_be_nested() -> None:
    with pytest.raises(LocalProtocolError), zmesh.testing.mesh(num_cpus=3):
        pass


def test_a_task_runs_once_its_pending_argument_is_ready() -> None:
    gate = Gate.remote()
    inside = gate.wait.remote()
    after = add.remote(inside, "side")
    with pytest.raises(GetTimeoutError):
        zmesh.get(after, timeout=0.01)
    zmesh.get(gate.let_in.remote())
    assert zmesh.get(after, timeout=GET_S) == "inside"


@pytest.mark.expects_warnings("session.dropped_work")
def test_wait_that_would_deadlock_raises_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmesh._runtime.local.session.STUCK_S", 0.01)
    monkeypatch.setattr(threading, "active_count", lambda: 1)  # ignore threads left by other tests
    gate = Gate.remote()
    with pytest.raises(LocalProtocolError, match=r"forever.*Gate\.wait"):
        zmesh.get(gate.wait.remote())
    assert zmesh.get(gate.nap.remote(0.1)) == 0.1


@pytest.mark.expects_warnings("session.dropped_work")
def test_local_mode_reports_a_deadlock_and_starts_no_thread() -> None:
    code = """
import asyncio, threading, zmesh
from zmesh._runtime.local import session
session.STUCK_S = 0.01
class Gate:
    async def wait(self):
        await asyncio.Event().wait()
with zmesh.init(local=True):
    try:
        zmesh.get(zmesh.remote(Gate).remote().wait.remote())
    except zmesh.exceptions.LocalProtocolError:
        print(threading.active_count())
print(threading.active_count())
"""
    assert subprocess.check_output([sys.executable, "-c", code], text=True, timeout=HANGS_S) == "1\n1\n"


def test_actors_await_each_other() -> None:
    first, second = Gate.remote(), Gate.remote()
    waits = first.wait_at.remote(second)
    second.let_in.remote()
    assert zmesh.get(waits, timeout=GET_S) == "in"
    assert zmesh.get(list(first.count.remote(3))) == [0, 1, 2]
    assert zmesh.get(list(first.letters.remote())) == ["a", "b"]


def test_an_async_actor_creates_and_releases_other_actors() -> None:
    @zmesh.remote
    class Tree:
        async def grow(self, height: int) -> int:
            return 1 + sum([await Tree.remote().grow.remote(height - 1) for _ in range(2)]) if height else 1

    assert zmesh.get(Tree.remote().grow.remote(3), timeout=GET_S) == 15


def test_an_async_driver_awaits_pending_calls_and_streams() -> None:
    async def main() -> tuple[str, list[int]]:
        gate = Gate.remote()
        inside = gate.wait.remote()
        assert await gate.nap.remote(0.01) == 0.01
        gate.let_in.remote()
        return await inside, [await ref async for ref in gate.count.remote(3)]

    assert asyncio.run(main()) == ("in", [0, 1, 2])


def test_a_task_can_run_an_event_loop_inside_an_async_driver() -> None:
    async def main() -> int:
        return await zmesh.remote(lambda: asyncio.run(asyncio.sleep(0, 5))).remote()

    assert asyncio.run(main()) == 5


def test_an_infinite_generator_is_consumed_lazily() -> None:
    closed = []

    @zmesh.remote
    def numbers() -> Iterator[int]:
        number = 0
        try:
            while True:
                yield number
                number += 1
        finally:
            closed.append(number)

    stream = numbers.remote()
    assert [zmesh.get(next(stream)) for _ in range(250)] == list(range(250))
    del stream
    zmesh.get(add.remote(1, 1))
    assert closed


def test_workers_that_have_ended_leave_no_descriptor_open() -> None:
    def count() -> int:
        zmesh.get([Gate.remote().nap.remote(0), add.remote(1, 1)])
        zmesh.status()
        return len(os.listdir("/proc/self/fd"))

    before = count()
    assert [count() for _ in range(8)][-1] < before + 8, "each worker opens two descriptors"


def test_local_mode_copies_values_instead_of_sharing_them() -> None:
    @zmesh.remote
    def change(array: Any) -> Any:
        array[0] = 1
        return array

    mine = numpy.zeros(100_000)
    ref = zmesh.put(mine)
    changed, read = zmesh.get(change.remote(mine)), zmesh.get(ref)
    read[0] = 2
    assert (mine[0], changed[0], read[0], zmesh.get(ref)[0]) == (0, 1, 2, 0)


def test_refs_and_handles_inside_results_live_as_long_as_they_are_needed() -> None:
    @zmesh.remote
    def make() -> list[Any]:
        return [add.remote(1, 2), zmesh.put("put"), Gate.remote()]

    number, text, gate = zmesh.get(make.remote())
    assert zmesh.get([number, text, gate.nap.remote(0)]) == [3, "put", 0]


def test_an_actor_exits_when_its_last_handle_is_dropped() -> None:
    ended = []

    @zmesh.remote
    class Short:
        def __del__(self) -> None:
            ended.append(True)

    short = Short.remote()
    zmesh.get(short.__zmesh_ready__.remote())
    assert not ended
    del short
    zmesh.status()  # any API call processes the pending work
    assert ended


def test_local_mode_can_retry_or_cancel_calls_and_kill_actors() -> None:
    tries = []

    @zmesh.remote(retry_exceptions=[KeyError])
    def flaky() -> int:
        tries.append(1)
        return {3: "third"}[len(tries)]  # type: ignore[return-value]

    assert zmesh.get(flaky.remote(), timeout=GET_S) == "third"

    @zmesh.remote
    class Flaky:
        tries = 0

        @zmesh.method(retry_exceptions=[KeyError], max_task_retries=9)
        def call(self) -> None:
            self.tries += 1
            raise KeyError if self.tries < 3 else IndexError(self.tries)

    with pytest.raises(IndexError, match="3"):
        zmesh.get(Flaky.remote().call.remote(), timeout=GET_S)
    gate = Gate.remote()
    waits, waits_too = gate.wait.remote(), gate.wait.remote()
    zmesh.cancel(waits)
    with pytest.raises(TaskCancelledError):
        zmesh.get(waits, timeout=GET_S)
    zmesh.kill(gate)
    with pytest.raises(ActorDiedError):
        zmesh.get(waits_too, timeout=GET_S)


def test_pytest_failure_inside_a_task_propagates_to_the_test() -> None:
    @zmesh.remote
    def give_up() -> None:
        pytest.fail("inside")

    with pytest.raises(pytest.fail.Exception, match="inside"):
        give_up.remote()
    assert zmesh.get(add.remote(1, 1)) == 2


def test_any_resource_request_is_satisfied() -> None:
    @zmesh.remote(num_gpus=2, resources={"disk": 1})
    def booked() -> tuple[Any, Any]:
        context = zmesh.get_runtime_context()
        return context.get_assigned_resources(), context.get_task_name()

    expected = {"CPU": 1.0, "GPU": 2.0, "disk": 1.0}, "test_any_resource_request_is_satisfied.<locals>.booked"
    assert zmesh.get(booked.remote(), timeout=GET_S) == expected

    @zmesh.remote(num_cpus=1)
    class Busy:
        def me(self) -> Any:
            return zmesh.get_runtime_context().get_actor_id()

    many = [Busy.remote() for _ in range(10)]
    assert len(dict.fromkeys(zmesh.get([actor.me.remote() for actor in many], timeout=GET_S))) == 10


def test_nested_tasks_work_from_several_threads() -> None:
    @zmesh.remote
    def fib(n: int) -> int:
        return n if n < 2 else sum(zmesh.get([fib.remote(n - 1), fib.remote(n - 2)]))

    results: list[int] = []
    threads = [threading.Thread(target=lambda: results.append(zmesh.get(fib.remote(6)))) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert results == [8] * 4


def test_put_on_a_full_queue_raises_the_full_exception() -> None:
    queue = Queue(maxsize=1)
    queue.put("one")
    with pytest.raises(Full):
        queue.put("two", timeout=0.01)
    assert queue.get() == "one"


def test_threads_that_register_functions_at_the_same_time_get_their_own_results(monkeypatch):
    add_spec = Specs.add

    def slow_add(specs, spec):
        time.sleep(0.0005)
        add_spec(specs, spec)

    def results(thread):
        task = zmesh.remote(lambda number: (thread, number))
        return zmesh.get([task.options(num_cpus=0.5).remote(number) for number in range(100)], timeout=GET_S)

    monkeypatch.setattr(Specs, "add", slow_add)
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(results, range(4))) == [[(thread, n) for n in range(100)] for thread in range(4)]

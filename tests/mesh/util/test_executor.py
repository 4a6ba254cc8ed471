"""`zmesh.Executor` behaves like ProcessPoolExecutor, and survives failures that would break one."""

import asyncio
import functools
import itertools
import multiprocessing
import os
import pathlib
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent import futures
from concurrent.futures.process import BrokenProcessPool, _RemoteTraceback
from multiprocessing.managers import SyncManager
from typing import Any

import pytest

import zmesh
from tests.processes import gone
from tests.until import until
from zmesh._api import internal
from zmesh._core.pools.workers import BATCH_MAX, Worker
from zmesh._runtime.session.session import get_current
from zmesh.exceptions import SerializationError, TaskCancelledError
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    with zmesh.init("local", num_cpus=2):
        yield


@pytest.fixture(scope="module")
def pool() -> Iterator[zmesh.Executor]:
    with zmesh.Executor(max_workers=2) as executor:
        yield executor


def double(value: int) -> int:
    return 2 * value


def echo_arguments(*args: Any, **kwargs: Any) -> Any:
    return args, kwargs


def wait_for(path: pathlib.Path, value: int = 0) -> int:
    until(path.exists)
    return value


def die(_: object = None) -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def test_keyword_arguments_may_have_any_name(pool: zmesh.Executor) -> None:
    assert pool.submit(echo_arguments, 1, self=2, fn=3, function=4).result() == (
        (1,),
        {"self": 2, "fn": 3, "function": 4},
    )
    with pytest.raises(TypeError):
        pool.submit(fn=echo_arguments)  # type: ignore[call-arg]


def test_a_ref_argument_is_resolved_to_its_value(pool: zmesh.Executor) -> None:
    ref = zmesh.put([1, 2])
    assert pool.submit(echo_arguments, ref, named=ref).result() == (([1, 2],), {"named": [1, 2]})


def test_a_call_whose_argument_was_cancelled_fails(pool: zmesh.Executor) -> None:
    ref = zmesh.remote(wait_for).remote(pathlib.Path("/never"))
    zmesh.cancel(ref)
    assert isinstance(pool.submit(echo_arguments, ref).exception(timeout=60), TaskCancelledError)
    assert isinstance(pool.submit(echo_arguments, ref).exception(timeout=60), TaskCancelledError)


def test_an_error_keeps_its_type_and_has_the_remote_traceback_as_its_cause(pool: zmesh.Executor) -> None:
    error = pool.submit(int, "x").exception()
    assert type(error) is ValueError
    assert type(error.__cause__) is _RemoteTraceback
    assert "invalid literal" in str(error.__cause__)
    assert type(pool.submit(sys.exit, 3).exception()) is SystemExit


def test_an_unpicklable_value_fails_only_its_call(pool: zmesh.Executor) -> None:
    bad, good = pool.submit(double, threading.Lock()), pool.submit(double, 1)  # type: ignore[arg-type]
    assert isinstance(bad.exception(), SerializationError)
    with pytest.raises(SerializationError, match=r"zmesh\.util\.multiprocessing"):
        pool.submit(echo_arguments, multiprocessing.Lock()).result()
    assert isinstance(pool.submit(threading.Lock).exception(), SerializationError)
    assert good.result() == 2


def test_a_worker_death_fails_only_the_call_it_was_running() -> None:
    with zmesh.Executor(max_workers=1) as executor:
        with pytest.raises(BrokenProcessPool, match="SIGKILL"):
            executor.submit(die).result()
        assert executor.submit(double, 1).result() == 2


def test_calls_batched_behind_a_crashing_call_run_on_another_worker(tmp_path: pathlib.Path) -> None:
    with zmesh.Executor(max_workers=1) as executor:
        assert len(list(executor.map(double, range(2000)))) == 2000  # later calls are sent in batches
        busy = executor.submit(wait_for, tmp_path / "go")
        killer = executor.submit(lambda: die() if wait_for(tmp_path / "die") == 0 else None)
        others = [executor.submit(double, number) for number in range(100)]
        (tmp_path / "go").touch()
        assert busy.result() == 0  # before the kill, which would lose a result that has not left the worker yet
        (tmp_path / "die").touch()
        assert [future.result() for future in others] == list(range(0, 200, 2))
        assert isinstance(killer.exception(), BrokenProcessPool)


@pytest.fixture
def batched(monkeypatch):
    """Send all queued calls at once, however long the previous ones took."""
    record_batch = Worker.record_batch
    monkeypatch.setattr(Worker, "record_batch", lambda worker, *_: record_batch(worker, BATCH_MAX, 0.0, 1.0))


@pytest.mark.usefixtures("batched")
@pytest.mark.parametrize("raises", [False, True])
def test_a_call_that_starts_while_it_is_withdrawn_keeps_its_outcome(tmp_path, monkeypatch, raises):
    started, go, withdraw = tmp_path / "started", tmp_path / "go", internal.withdraw_call

    def withdraw_once_it_has_started(ref):
        go.touch()
        until(started.exists)
        withdraw(ref)

    def overtake_the_withdrawal():
        subtask = zmesh.remote(num_cpus=0)(wait_for).remote(tmp_path / "withdrawn")
        started.touch()
        until(zmesh.get_runtime_context().is_canceled)
        (tmp_path / "withdrawn").touch()
        return 1 // 0 if raises else zmesh.get(subtask)

    with zmesh.Executor(max_workers=1) as executor:
        busy = executor.submit(wait_for, tmp_path / "queued")
        until(busy.running)
        monkeypatch.setattr(internal, "withdraw_call", withdraw_once_it_has_started)
        executor.submit(wait_for, go)
        late = executor.submit(overtake_the_withdrawal)
        (tmp_path / "queued").touch()
        assert isinstance(late.exception(60), ZeroDivisionError) if raises else late.result(60) == 0


@pytest.mark.usefixtures("batched")
@pytest.mark.parametrize("dies_first", [False, True])
def test_calls_run_once_if_their_worker_dies_while_they_are_withdrawn(tmp_path, monkeypatch, dies_first):
    withdraw, kill = internal.withdraw_call, zmesh.remote(num_cpus=0)(lambda pid: os.kill(pid, signal.SIGKILL))
    victims = []

    def withdraw_and_kill(ref):
        if not dies_first:
            withdraw(ref)
        if victims:
            until((tmp_path / "started").exists)
            node, pid = victims.pop()
            zmesh.get(kill.options(scheduling_strategy=NodeAffinitySchedulingStrategy(node, soft=False)).remote(pid))
        if dies_first:
            withdraw(ref)

    def record(number):
        with (tmp_path / "runs").open("a") as file:
            print(number, file=file)
        return number

    with zmesh.Executor(max_workers=1) as executor:
        worker = executor.submit(lambda: (zmesh.get_runtime_context().get_node_id(), os.getpid())).result()
        busy = executor.submit(wait_for, tmp_path / "queued")
        until(busy.running)
        victims.append(worker)
        monkeypatch.setattr(internal, "withdraw_call", withdraw_and_kill)
        stalled = executor.submit(lambda: (tmp_path / "started").touch() or time.sleep(600))
        others = [executor.submit(record, number) for number in range(5)]
        (tmp_path / "queued").touch()
        assert [future.result(60) for future in others] == list(range(5))
        assert isinstance(stalled.exception(60), BrokenProcessPool)
    assert sorted((tmp_path / "runs").read_text().split()) == list("01234")


def test_map_yields_results_and_errors_in_input_order(pool: zmesh.Executor) -> None:
    assert list(pool.map(pow, range(40), range(40))) == list(map(pow, range(40), range(40), strict=False))
    assert list(pool.map(pow, range(40), range(40), chunksize=7)) == list(map(pow, range(40), range(40), strict=False))
    results = pool.map(divmod, [1, 1, 1], [2, 0, 5])
    assert next(results) == (0, 1)
    with pytest.raises(ZeroDivisionError):
        next(results)
    for wrong in ({"chunksize": 0}, {"buffersize": 0}):
        with pytest.raises(ValueError, match="must be a positive integer"):
            pool.map(double, [1], **wrong)


def test_executor_map_calls_submit_even_if_it_is_monkeypatched(
    pool: zmesh.Executor, monkeypatch: pytest.MonkeyPatch
) -> None:
    """tqdm patches `submit` to observe the futures."""
    submit = pool.submit
    seen: list[futures.Future[int]] = []

    def see(*call: Any) -> futures.Future[int]:
        seen.append(submit(*call))
        return seen[-1]

    monkeypatch.setattr(pool, "submit", see)
    assert list(pool.map(double, range(3))) == [future.result() for future in seen] == [0, 2, 4]


def test_map_raises_cancelled_error_after_shutdown_cancels_its_calls(tmp_path: pathlib.Path) -> None:
    executor = zmesh.Executor(max_workers=1)
    results = executor.map(wait_for, [tmp_path / "go"] * 3)
    executor.shutdown(wait=False, cancel_futures=True)
    (tmp_path / "go").touch()
    with pytest.raises(futures.CancelledError):
        list(results)


def test_a_map_timeout_cancels_pending_calls(tmp_path: pathlib.Path) -> None:
    with zmesh.Executor(max_workers=1) as executor:
        busy = executor.submit(wait_for, tmp_path / "go")
        with pytest.raises(TimeoutError):
            next(executor.map(pathlib.Path.touch, [tmp_path / "ran"], timeout=0))
        (tmp_path / "go").touch()
        busy.result()
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("chunksize", [1, 3])
def test_map_reads_an_infinite_input_lazily(pool: zmesh.Executor, chunksize: int) -> None:
    numbers = itertools.count()
    results = pool.map(double, numbers, chunksize=chunksize, buffersize=4)
    assert list(itertools.islice(results, 12)) == list(range(0, 24, 2))
    assert next(numbers) <= 12 + 4 * chunksize


def test_a_long_call_does_not_block_short_ones(pool: zmesh.Executor, tmp_path: pathlib.Path) -> None:
    """Short calls are batched. Here one call of a batch waits for all the calls that were submitted after it."""
    assert sum(pool.map(double, range(2000))) == 1999 * 2000
    results = pool.map(wait_for, [tmp_path / "last", tmp_path], [1, 2])
    after = [pool.submit(double, number) for number in range(200)]
    last = pool.submit(pathlib.Path.touch, tmp_path / "last")
    assert [future.result() for future in after] == list(range(0, 400, 2))
    last.result()
    assert list(results) == [1, 2]


def test_shutdown_finishes_pending_calls_and_rejects_new_calls() -> None:
    executor = zmesh.Executor(max_workers=2)
    submitted = [executor.submit(double, number) for number in range(50)]
    executor.shutdown()
    assert [future.result(timeout=0) for future in submitted] == list(range(0, 100, 2))
    with pytest.raises(RuntimeError, match="cannot schedule new futures after shutdown"):
        executor.submit(double, 1)
    executor.shutdown()


def test_workers_of_a_deleted_executor_exit_after_its_last_call() -> None:
    executor = zmesh.Executor(max_workers=2)
    pid, last = executor.submit(os.getpid), executor.submit(double, 1)
    del executor
    assert last.result(timeout=60) == 2
    until(lambda: gone(pid.result()))


def test_shutdown_can_cancel_pending_calls(tmp_path: pathlib.Path) -> None:
    executor = zmesh.Executor(max_workers=1)
    submitted = [executor.submit(wait_for, tmp_path / "go", number) for number in range(20)]
    until(submitted[0].running)
    executor.shutdown(wait=False, cancel_futures=True)
    (tmp_path / "go").touch()
    _, waiting = futures.wait(submitted, timeout=60)
    assert not waiting
    assert submitted[0].result() == 0
    assert [future.cancelled() for future in submitted] == [False, *[True] * 19]


def test_killing_executor_workers_fails_running_calls_and_cancels_pending_calls(tmp_path: pathlib.Path) -> None:
    executor = zmesh.Executor(max_workers=1)
    running, waiting = executor.submit(wait_for, tmp_path / "never"), executor.submit(double, 1)
    until(running.running)
    executor.kill_workers()
    assert isinstance(running.exception(timeout=60), BrokenProcessPool)
    assert waiting.cancelled()


def test_each_worker_runs_the_initializer_once() -> None:
    def begin(value: int) -> None:
        os.environ["BEGUN"] = os.environ.get("BEGUN", "") + str(value)

    with zmesh.Executor(max_workers=2, initializer=begin, initargs=(7,)) as executor:
        assert set(executor.map(os.getenv, ["BEGUN"] * 10)) == {"7"}


INITIALIZED = """
import zmesh

limit, loaded = None, {}

def begin(value):
    global limit
    limit = loaded["limit"] = value

def count():
    global limit
    limit += loaded["limit"]
    return limit

class Reader:
    def read(self):
        return limit, loaded

with zmesh.Executor(max_workers=1, initializer=begin, initargs=(7,)) as executor:
    print([executor.submit(call).result() for call in (Reader().read, count, count)])
"""


def test_script_functions_see_globals_set_by_the_initializer() -> None:
    done = subprocess.run([sys.executable, "-c", INITIALIZED], capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout == "[(7, {'limit': 7}), 14, 21]\n"


LARGE_GLOBALS = """
import numpy as np, zmesh

first, second, small, step = np.zeros(1 << 20), np.zeros(1 << 20), np.zeros(3), 1

frozen = np.broadcast_to(second, second.shape)  # it has the same data, and comes first

def add():
    frozen[0]
    first[0] += step
    small[0] += step
    return int(first[0]), int(first[1]), int(second[0]), int(small[0])

def stored():
    return sum(row["size"] > 1 << 20 for row in zmesh.util.state.list_objects())

with zmesh.Executor(max_workers=1, options={"num_cpus": 1}) as executor:
    print(executor.submit(add).result(), executor.submit(add).result())
    step = 10
    print(executor.submit(add).result(), stored())
    first[1] = 7
    print(executor.submit(add).result(), first[0], small[0])
    zmesh.shutdown()
    print(executor.submit(add).result())
"""


def test_a_large_global_array_is_stored_once_and_private_to_each_worker():
    command = [sys.executable, "-c", LARGE_GLOBALS]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    lines = done.stdout.splitlines()
    assert lines[:3] == ["(1, 0, 0, 1) (2, 0, 0, 2)", "(12, 0, 0, 12) 2", "(10, 7, 0, 22) 0.0 0.0"], done.stderr
    assert lines[3:] == ["(10, 7, 0, 10)"], done.stderr


@pytest.mark.parametrize("end", ["shutdown", "kill_workers"])
@pytest.mark.parametrize("call", [(id, threading.Lock()), (threading.Lock,), (int, "x")])
def test_a_failed_future_does_not_keep_its_worker(call, end, capfd):
    until(lambda: zmesh.available_resources().get("CPU") == 2)
    executor = zmesh.Executor(1, options={"num_cpus": 2})
    future = executor.submit(*call)
    assert future.exception() is not None
    getattr(executor, end)()
    with zmesh.Executor(1, options={"num_cpus": 2}) as other:
        assert other.submit(double, 2).result(timeout=60) == 4
    assert future.done()
    assert capfd.readouterr().err == ""


def test_a_failed_initializer_breaks_the_pool() -> None:
    with zmesh.Executor(max_workers=1, initializer=int, initargs=("x",)) as executor:
        for future in [executor.submit(double, 1), executor.submit(double, 2)]:
            assert isinstance(future.exception(), BrokenProcessPool)
        with pytest.raises(BrokenProcessPool, match="invalid literal"):
            executor.submit(double, 1)


def test_a_worker_is_replaced_after_max_tasks_per_child() -> None:
    with zmesh.Executor(max_workers=1, max_tasks_per_child=3) as executor:
        pids = [executor.submit(os.getpid).result() for _ in range(7)]
    assert [len(list(same)) for _, same in itertools.groupby(pids)] == [3, 3, 1]


def test_max_workers_defaults_to_the_cpu_count_and_must_be_positive() -> None:
    assert zmesh.Executor()._max_workers == 2
    with pytest.raises(ValueError, match="max_workers must be greater than 0"):
        zmesh.Executor(max_workers=0)


def test_tasks_may_use_executors_of_their_own() -> None:
    def total(count: int) -> int:
        with zmesh.Executor(max_workers=1) as executor:
            return sum(executor.map(double, range(count)))

    with zmesh.Executor(max_workers=2) as executor:
        assert list(executor.map(total, [3, 4])) == [6, 12]
    assert zmesh.get([zmesh.remote(total).remote(count) for count in (3, 4)]) == [6, 12]


def test_workers_can_use_the_queues_of_a_multiprocessing_manager(pool: zmesh.Executor) -> None:
    with SyncManager() as manager:
        queue: Any = manager.Queue()
        list(pool.map(functools.partial(type(queue).put, queue), range(3)))
        assert sorted(queue.get() for _ in range(3)) == [0, 1, 2]
        with zmesh.Executor(max_workers=1, initializer=type(queue).put, initargs=(queue, 3)) as executor:
            assert executor.submit(double, 1).result() == 2
        assert queue.get() == 3


def test_the_executor_works_with_asyncio_run_in_executor(pool: zmesh.Executor) -> None:
    async def main() -> list[int]:
        loop = asyncio.get_running_loop()
        return await asyncio.gather(*(loop.run_in_executor(pool, double, number) for number in range(5)))

    assert asyncio.run(main()) == [0, 2, 4, 6, 8]


def test_tqdm_shows_the_progress_of_executor_map() -> None:
    concurrent, steps = pytest.importorskip("tqdm.contrib.concurrent"), []

    class Bar(pytest.importorskip("tqdm").tqdm):
        def update(self, n=1):  # the last call may come after the bar is closed, as with ProcessPoolExecutor
            steps.append(n)

    assert concurrent._executor_map(zmesh.Executor, double, range(5), max_workers=2, tqdm_class=Bar) == [0, 2, 4, 6, 8]
    assert sum(steps) == 5


PROGRAM = """
import atexit, os, zmesh

def late():
    try:
        executor.submit(print, "refused")
    except RuntimeError as error:
        print(error)

executor = zmesh.Executor(max_workers=1)
atexit.register(late)
executor.submit(os._exit, 1).exception()
executor.submit(print, "first")
executor.submit(print, "last")
"""


def test_ctrl_c_in_a_with_block_ends_all_calls(tmp_path: pathlib.Path) -> None:
    executor = zmesh.Executor(max_workers=1)
    submitted = [executor.submit(wait_for, tmp_path / "never") for _ in range(3)]
    until(submitted[0].running)
    executor.__exit__(KeyboardInterrupt, KeyboardInterrupt(), None)
    assert isinstance(submitted[0].exception(timeout=0), BrokenProcessPool | KeyboardInterrupt)  # once it has begun
    assert submitted[2].cancelled()


def test_pending_calls_finish_at_exit_and_later_ones_are_rejected() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=60, check=True)
    assert [line.rpartition(") ")[2] for line in done.stdout.splitlines()][:2] == ["first", "last"]
    assert "cannot schedule new futures" in done.stdout
    assert not done.stderr


def test_the_start_method_can_be_set_after_the_import():
    program = "from zmesh.util.multiprocessing import Pool; import multiprocessing as m; m.set_start_method('spawn')"
    subprocess.run([sys.executable, "-c", program], check=True)


def test_a_remote_client_goes_on_after_the_first_call_of_a_new_worker_was_cancelled(monkeypatch, tmp_path) -> None:
    def die() -> None:
        while not (tmp_path / "go").exists():
            time.sleep(0.01)
        os._exit(1)

    monkeypatch.setitem(get_current().information, "relay", "a member")
    executor = zmesh.Executor(1)
    first, second, third = executor.submit(die), executor.submit(abs, -2), executor.submit(abs, -3)
    assert second.cancel()
    (tmp_path / "go").touch()
    assert (type(first.exception(60)), third.result(20)) == (BrokenProcessPool, 3)
    executor.shutdown()

"""Tasks, objects and their failures with real processes. State machine edge cases are in tests/core and tests/sim."""

import asyncio
import contextlib
import importlib
import itertools
import os
import pathlib
import signal
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

import zmesh
from tests.until import until
from zmesh._api import functions as api
from zmesh._runtime.connect import shutdown
from zmesh._runtime.reactor.reactor import WATCH_FUTURES_S
from zmesh._system import CANCEL_SIGNAL
from zmesh.exceptions import (
    ArgumentError,
    ConfigError,
    GetTimeoutError,
    NodeDiedError,
    SerializationError,
    StoreFullError,
    TaskCancelledError,
    TaskError,
    TaskTimeoutError,
    TaskUnschedulableError,
    WorkerDiedError,
)


@pytest.fixture(scope="module")
def mesh() -> Iterator[Any]:
    zmesh.init("local", num_cpus=2, num_gpus=2, resources={"disk": 1}, object_store_memory=200_000_000)
    yield api.require_running()
    zmesh.shutdown()


@pytest.fixture(scope="module", autouse=True)
def _nothing_is_left() -> Iterator[None]:
    yield
    zmesh.shutdown()
    until(lambda: not _nodes())


def _nodes() -> list[str]:
    done = subprocess.run(
        ["pgrep", "-P", str(os.getpid()), "-f", "node_start"], capture_output=True, text=True, check=False
    )
    return done.stdout.split()


@zmesh.remote
def same(value: Any = None) -> Any:
    return value


@zmesh.remote
def nap(seconds: float) -> float:
    time.sleep(seconds)
    return seconds


@zmesh.remote
def end_badly(how: str) -> None:
    print("last words", file=sys.stderr, flush=True)
    if how == "exit":
        os._exit(3)
    elif how == "fds":
        os.closerange(3, 1000)
        time.sleep(5)
    else:
        os.kill(os.getpid(), getattr(signal, how))
        time.sleep(5)


@pytest.mark.parametrize("how", ["exit", "SIGKILL", "SIGSEGV", "SIGABRT"])
def test_a_worker_crash_reports_exit_status_and_stderr(mesh: Any, how: str) -> None:
    neighbours = [same.remote(i) for i in range(50)]
    with pytest.raises(WorkerDiedError) as caught:
        zmesh.get(end_badly.options(max_retries=1).remote(how))
    error = caught.value
    assert (error.exit_code, error.signal_name) == ((3, None) if how == "exit" else (None, how))
    assert error.attempts == 2
    words, _, stack = error.stderr_tail.partition("\n")
    assert words == "last words"
    assert ("in end_badly" in stack) == (how in ("SIGSEGV", "SIGABRT"))  # crashes of C code show the line
    assert error.pid > 0
    assert zmesh.get(neighbours) == list(range(50))


def test_a_worker_that_closes_its_descriptors_fails_only_its_task(mesh: Any) -> None:
    with pytest.raises(WorkerDiedError):
        zmesh.get(end_badly.options(max_retries=0, timeout=2).remote("fds"))
    assert zmesh.get(same.remote(1)) == 1


def test_subprocesses_of_a_task_inherit_no_zmesh_descriptors(mesh: Any) -> None:
    @zmesh.remote
    def inherited() -> list[str]:
        listing = subprocess.run(["ls", "/proc/self/fd"], capture_output=True, text=True, close_fds=False, check=True)
        return listing.stdout.split()

    assert zmesh.get(inherited.remote()) == ["0", "1", "2", "3"], "the fourth is the directory it lists"


def test_a_task_that_forks_returns_once_and_leaves_no_orphan(mesh: Any) -> None:
    @zmesh.remote
    def fork() -> int:
        pid = os.fork()
        return 1 if pid == 0 else 2

    @zmesh.remote
    def leave_a_child(path: str) -> int:
        child = subprocess.Popen(["sleep", "300"])
        return child.pid

    assert zmesh.get(fork.remote()) == 2
    pid = zmesh.get(leave_a_child.options(max_retries=0).remote("x"))
    with pytest.raises(WorkerDiedError):
        zmesh.get([end_badly.options(max_retries=0).remote("SIGKILL") for _ in range(3)])
    for worker in mesh.status()["workers"]:
        if worker["pid"]:
            with contextlib.suppress(ProcessLookupError):  # a crashed worker may still be listed
                os.kill(worker["pid"], signal.SIGKILL)
    assert until(lambda: not pathlib.Path(f"/proc/{pid}").exists())


@pytest.mark.slow
def test_a_crash_among_ten_thousand_tasks_counts_as_a_retry_only_for_the_crashed_task(
    mesh: Any, tmp_path: pathlib.Path
) -> None:
    log = os.open(tmp_path / "log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    path = str(tmp_path / "log")

    @zmesh.remote
    def note(index: int) -> int:
        attempt = zmesh.get_runtime_context().get_attempt_number()
        with open(path, "a") as file:
            file.write(f"{index} {attempt}\n")
        if index == 5000 and attempt == 0:
            os._exit(1)
        return index

    assert zmesh.get([note.remote(i) for i in range(10_000)]) == list(range(10_000))
    lines = (tmp_path / "log").read_text().splitlines()
    assert {line.split()[0] for line in lines if line.split()[1] != "0"} == {"5000"}
    os.close(log)


def test_without_retries_no_task_starts_twice(mesh: Any, tmp_path: pathlib.Path) -> None:
    path = str(tmp_path / "log")

    @zmesh.remote(max_retries=0)
    def note(index: int) -> int:
        with open(path, "a") as file:
            file.write(f"{index}\n")
        if index == 500:
            os._exit(1)
        return index

    refs = [note.remote(i) for i in range(1000)]
    with pytest.raises(WorkerDiedError):
        zmesh.get(refs[500])
    assert zmesh.get(refs[:500] + refs[501:]) == [i for i in range(1000) if i != 500]
    started = (tmp_path / "log").read_text().split()
    assert len(started) == len(set(started)) == 1000


class OwnError(ValueError):
    """A user-defined exception with a custom constructor."""

    def __init__(self, code: int) -> None:
        super().__init__(f"code {code}")
        self.code = code

    def __reduce__(self) -> Any:
        return OwnError, (self.code,)


def test_task_exception_propagates_as_both_its_original_class_and_task_error(mesh: Any) -> None:
    @zmesh.remote
    def fail() -> None:
        raise OwnError(7)

    @zmesh.remote
    def pass_on(refs: list[Any]) -> Any:
        return zmesh.get(refs[0])

    for ref in (fail.remote(), pass_on.remote([fail.remote()]), same.remote(fail.remote())):
        with pytest.raises(OwnError) as caught:
            zmesh.get(ref)
        assert isinstance(caught.value, TaskError)
        assert caught.value.code == 7
        assert "raise OwnError(7)" in str(caught.value.__cause__)


def test_exceptions_are_retried_only_if_asked(mesh: Any, tmp_path: pathlib.Path) -> None:
    path = str(tmp_path / "tries")

    @zmesh.remote
    def flaky(error: type[Exception]) -> int:
        with open(path, "a") as file:
            file.write("x")
        if os.path.getsize(path) % 3:
            raise error("not yet")
        return os.path.getsize(path)

    assert zmesh.get(flaky.options(retry_exceptions=True).remote(ValueError)) == 3
    assert zmesh.get(flaky.options(retry_exceptions=[ValueError]).remote(ValueError)) == 6
    with pytest.raises(KeyError):
        zmesh.get(flaky.options(retry_exceptions=[ValueError]).remote(KeyError))


def test_a_task_that_exceeds_its_timeout_is_killed(mesh: Any) -> None:
    with pytest.raises(TaskTimeoutError):
        zmesh.get(nap.options(timeout=0.3, max_retries=0).remote(600), timeout=60)


IMPORTED_UNTIL_CANCELLED = """
import os, signal, time
from zmesh._runtime.worker.main import CANCEL_SIGNAL
with open({imports!r}, "a+") as file:
    print(os.getpid(), file=file, flush=True)
    file.seek(0)
    in_worker = len(file.readlines()) == 2
came = []
def note(number, frame):
    came.append(number)
    before(number, frame)
if in_worker:
    before = signal.signal(CANCEL_SIGNAL, note)
    try:
        while not came:
            time.sleep(0.01)
    finally:
        signal.signal(CANCEL_SIGNAL, before)
def one():
    return os.getpid()
"""


@pytest.mark.parametrize("where", ["function", "inside"])
def test_cancellation_does_not_interrupt_an_import(
    mesh: Any, tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch, where: str
) -> None:
    """An interrupted import of a package such as asyncio would break it for later tasks of that worker."""
    imports, name = tmp_path / "imports", f"slow_{where}"
    (tmp_path / f"{name}.py").write_text(IMPORTED_UNTIL_CANCELLED.format(imports=str(imports)))
    monkeypatch.syspath_prepend(tmp_path)
    function = importlib.import_module(name).one

    def inside() -> int:
        pid: int = importlib.import_module(name).one()
        until((tmp_path / "cancelled").exists)
        return pid

    task = zmesh.remote(inside if where == "inside" else function).options(num_cpus=2)
    ref = task.remote()
    until(lambda: len(imports.read_text().split()) == 2)
    zmesh.cancel(ref)
    with pytest.raises(TaskCancelledError):
        zmesh.get(ref, timeout=60)
    (tmp_path / "cancelled").touch()
    assert str(zmesh.get(task.remote(), timeout=60)) == imports.read_text().split()[1]
    assert len(imports.read_text().split()) == 2


@pytest.mark.slow
def test_cancellation_eventually_interrupts_an_import_that_never_ends(mesh, tmp_path, monkeypatch):
    started = tmp_path / "started"
    (tmp_path / "endless.py").write_text(f"import time\nopen({str(started)!r}, 'w').close()\ntime.sleep(600)")
    monkeypatch.syspath_prepend(tmp_path)

    def load():
        try:
            importlib.import_module("endless")
        except KeyboardInterrupt:
            (tmp_path / "interrupted").touch()
            raise

    ref = zmesh.remote(load).remote()
    until(started.exists)
    zmesh.cancel(ref)
    with pytest.raises(TaskCancelledError):
        zmesh.get(ref, timeout=60)
    until((tmp_path / "interrupted").exists)


@pytest.mark.parametrize("where", ["missed", "__del__", "weakref"])
def test_cancellation_interrupts_a_task_once_even_if_the_first_signal_cannot(mesh, tmp_path, where):
    def wait_for_signal():
        signal.pthread_sigmask(signal.SIG_BLOCK, [CANCEL_SIGNAL])
        (tmp_path / "started").touch()
        signal.sigwait([CANCEL_SIGNAL])
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [CANCEL_SIGNAL])

    def finalize():
        wait_for_signal()
        signal.raise_signal(CANCEL_SIGNAL)

    class Finalized:
        def __del__(self):
            finalize()

    @zmesh.remote
    def task():
        try:
            if where == "missed":
                wait_for_signal()
            elif where == "__del__":
                Finalized()
            else:
                weakref.finalize(set(), finalize)
            time.sleep(600)
        finally:
            time.sleep(0.1)
            (tmp_path / "cleaned up").touch()

    ref = task.remote()
    until((tmp_path / "started").exists)
    zmesh.cancel(ref)
    with pytest.raises(TaskCancelledError):
        zmesh.get(ref, timeout=60)
    assert (tmp_path / "cleaned up").exists()


def test_cancel_stops_queued_running_and_uninterruptible_tasks(mesh: Any) -> None:
    @zmesh.remote
    def stubborn() -> None:
        while True:
            with contextlib.suppress(KeyboardInterrupt):
                time.sleep(60)

    running = [nap.remote(60), nap.remote(60)]
    queued = nap.remote(60)
    time.sleep(0.2)
    for ref in [*running, queued]:
        zmesh.cancel(ref)
        with pytest.raises(TaskCancelledError):
            zmesh.get(ref, timeout=60)
    ref = stubborn.remote()
    time.sleep(0.2)
    zmesh.cancel(ref, force=True)
    with pytest.raises(TaskCancelledError):
        zmesh.get(ref, timeout=60)
    assert zmesh.get(same.remote(1)) == 1


def test_get_respects_its_timeout_and_raises_an_error_without_waiting_for_other_refs(
    mesh: Any, tmp_path: pathlib.Path
) -> None:
    slow = zmesh.remote(until).remote((tmp_path / "end").exists)
    with pytest.raises(GetTimeoutError, match="until"):
        zmesh.get(slow, timeout=0.05)
    (tmp_path / "end").touch()
    pending = nap.remote(600)
    with pytest.raises(ZeroDivisionError):
        zmesh.get([pending, zmesh.remote(lambda: 1 / 0).remote()], timeout=60)
    zmesh.cancel(pending)
    assert zmesh.get(slow)


def test_wait_and_as_completed_return_ready_refs_first(mesh: Any, tmp_path: pathlib.Path) -> None:
    @zmesh.remote
    def late(go: pathlib.Path) -> str:
        until(go.exists)
        return "late"

    slow, fast = late.remote(tmp_path / "go"), nap.remote(0.01)
    assert zmesh.wait([slow, fast]) == ([fast], [slow])
    (tmp_path / "go").touch()
    assert zmesh.wait([slow, fast], num_returns=2) == ([slow, fast], [])
    slow, fast = late.remote(tmp_path / "again"), nap.remote(0.01)
    values = []
    for ref in zmesh.as_completed([slow, fast, fast]):
        values.append(zmesh.get(ref))
        if len(values) == 2:
            (tmp_path / "again").touch()
    assert values == [0.01, 0.01, "late"]
    with pytest.raises(ConfigError):
        zmesh.wait([fast, fast])


def test_tasks_support_multiple_returns_and_streaming_returns(mesh: Any) -> None:
    @zmesh.remote(num_returns=2)
    def two(values: Any) -> Any:
        return values

    @zmesh.remote
    def count(n: int) -> Iterator[int]:
        for i in range(n):
            if i == 3:
                raise ValueError("three")
            yield i

    assert zmesh.get(two.remote((1, 2))) == [1, 2]
    with pytest.raises(ValueError, match="returned 3"):
        zmesh.get(two.remote((1, 2, 3)))
    with pytest.raises(TypeError, match="two has num_returns=2, but returned a single int") as raised:
        zmesh.get(two.remote(1))
    assert "File" not in str(raised.value.__cause__)  # zmesh's own frames would not help
    assert two.options(num_returns=0).remote((1, 2)) is None
    refs = list(count.remote(5))
    assert zmesh.get(refs[:3]) == [0, 1, 2]
    with pytest.raises(ValueError, match="three"):
        zmesh.get(refs[3])
    assert len(refs) == 4


def test_stream_items_arrive_immediately_and_backpressure_pauses_the_generator(
    mesh: Any, tmp_path: pathlib.Path
) -> None:
    path, read = tmp_path / "yielded", tmp_path / "read"

    @zmesh.remote
    def slow() -> Iterator[int]:
        for i in range(4):
            path.write_text(str(i))
            yield i

    @zmesh.remote
    def sleeps() -> Iterator[str]:
        yield "first"
        until(read.exists)
        yield "second"

    stream = sleeps.remote()
    assert zmesh.get(next(stream), timeout=60) == "first"
    read.touch()
    held = slow.options(generator_backpressure=1).remote()
    first = next(held)
    time.sleep(0.3)
    assert int(path.read_text()) <= 2
    assert [zmesh.get(first), *(zmesh.get(ref) for ref in held)] == [0, 1, 2, 3]


def test_top_level_refs_are_resolved_and_nested_refs_are_not(mesh: Any) -> None:
    @zmesh.remote
    def look(value: Any, box: list[Any]) -> Any:
        return value, type(box[0]).__name__, zmesh.get(box[0]), box

    ref = zmesh.put(np.arange(100_000))
    value, kind, inner, box = zmesh.get(look.remote(ref, [ref]))
    assert kind == "ObjectRef"
    assert value.sum() == inner.sum() == zmesh.get(box[0]).sum()
    with pytest.raises(ArgumentError, match="takes a value, not an ObjectRef"):
        zmesh.put(ref)
    del box


def test_objects_outlive_their_creator_and_are_freed_with_their_last_ref(mesh: Any) -> None:
    @zmesh.remote
    def make() -> Any:
        return [zmesh.put(np.full(200_000, 7.0)), os.getpid()]

    (ref, pid) = zmesh.get(make.remote())
    os.kill(pid, signal.SIGKILL)
    time.sleep(0.2)
    assert zmesh.get(ref)[0] == 7.0
    for i in range(200):  # 2 GB through a store of 200 MB
        again = zmesh.put(np.full(1_250_000, i))
        assert zmesh.get(again)[0] == i
    with pytest.raises(StoreFullError, match="200,000,000"):
        zmesh.put(np.zeros(40_000_000))


@pytest.mark.parametrize("seconds", [0, pytest.param(8, marks=pytest.mark.slow)])
def test_an_array_is_not_overwritten_while_its_reader_is_suspended(
    mesh: Any, tmp_path: pathlib.Path, seconds: float
) -> None:
    ready, go = tmp_path / "ready", tmp_path / "go"

    @zmesh.remote
    def read(array: Any) -> tuple[float, float]:
        before = float(array.sum())
        ready.write_text(str(os.getpid()))
        while not go.exists():
            time.sleep(0.01)
        return before, float(array.sum())

    ref = zmesh.put(np.full(500_000, 3.0))
    result = read.remote(ref)
    del ref
    assert until(lambda: ready.exists() and bool(ready.read_text()))
    pid = int(ready.read_text())
    os.kill(pid, signal.SIGSTOP)
    try:
        begun = time.monotonic()
        for i in itertools.count():
            zmesh.put(np.full(500_000, float(i)))
            if i >= 60 and time.monotonic() - begun >= seconds:
                break
    finally:
        os.kill(pid, signal.SIGCONT)
    go.touch()
    assert zmesh.get(result) == (1_500_000.0, 1_500_000.0)


def test_object_store_leaves_no_files_in_dev_shm(mesh: Any) -> None:
    zmesh.put(np.zeros(1_000_000))
    assert not [name for name in os.listdir("/dev/shm") if "zmesh" in name]


@pytest.mark.parametrize("depth", [1, 20])
def test_nested_tasks_need_no_cpu_while_they_wait(mesh: Any, depth: int) -> None:
    @zmesh.remote
    def nest(n: int) -> int:
        return 0 if n == 0 else 1 + int(zmesh.get(nest.remote(n - 1)))

    assert zmesh.get(nest.remote(depth), timeout=60) == depth


@pytest.mark.slow
def test_tasks_get_the_resources_they_request_or_fail_if_the_request_is_infeasible(
    mesh: Any, tmp_path: pathlib.Path
) -> None:
    @zmesh.remote
    def meet(count: int, index: int) -> list[int]:
        (tmp_path / f"{count}-{index}").touch()
        while len(list(tmp_path.glob(f"{count}-*"))) < count:  # all run at once
            time.sleep(0.01)
        return zmesh.get_gpu_ids()

    assert sorted(zmesh.get([meet.options(num_gpus=1).remote(2, i) for i in range(2)], timeout=60)) == [[0], [1]]
    zmesh.get([meet.options(num_cpus=0.5).remote(4, i) for i in range(4)], timeout=60)
    with pytest.raises(TaskUnschedulableError, match="tape 1"):
        zmesh.get(same.options(resources={"tape": 1}).remote())
    assert zmesh.get(same.options(resources={"disk": 1}).remote(1)) == 1
    assert zmesh.get([same.options(num_cpus=0).remote(i) for i in range(20)]) == list(range(20))


def test_tasks_keep_running_on_assigned_workers_while_the_node_process_is_suspended(mesh: Any) -> None:
    try:
        # The last task of a backlog suspends the node, because the node may reclaim an idle worker at any moment.
        backlog = [same.remote(i) for i in range(1000)]
        zmesh.get([*backlog, zmesh.remote(os.kill).remote(mesh.information["pid"], signal.SIGSTOP)], timeout=60)
        assert zmesh.get([same.remote(i) for i in range(10_000)], timeout=60) == list(range(10_000))
    finally:
        os.kill(mesh.information["pid"], signal.SIGCONT)


def test_a_call_to_a_warm_worker_uses_two_messages_and_one_thread(mesh: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only most bursts must qualify: a driver that was descheduled does periodic work when it resumes."""
    begun = time.monotonic()
    while time.monotonic() - begun < 0.5:  # the demand of earlier bursts is forgotten
        zmesh.get(same.remote())
    sent: list[bytes] = []
    threads: list[int] = []
    send, pump = mesh.reactor.sockets.send, mesh.reactor.pump
    monkeypatch.setattr(mesh.reactor.sockets, "send", lambda to, frame: (sent.append(to), send(to, frame)))
    monkeypatch.setattr(
        mesh.reactor, "pump", lambda now, **how: (threads.append(threading.get_ident()), pump(now, **how))
    )
    bursts = []
    for _ in range(20):
        for i in range(20):
            assert zmesh.get(same.remote(i)) == i
        bursts.append((len(sent), mesh.core.node in sent, set(threads)))
        sent.clear()
        threads.clear()
    monkeypatch.undo()
    assert bursts.count((20, False, {threading.get_ident()})) > 10, bursts


def test_a_serialization_error_names_the_path_of_the_value(mesh: Any) -> None:
    with pytest.raises(SerializationError, match=r"args\[0\]\['a'\]\[1\]"):
        same.remote({"a": [1, threading.Lock()]})
    with pytest.raises(ConfigError, match="valid options are: num_returns"):
        same.options(nonsense=1)
    with pytest.raises(TypeError, match=r"same\.remote\("):
        same(1)


def test_refs_can_be_awaited_and_converted_to_futures(mesh: Any) -> None:
    async def gather() -> list[Any]:
        return await asyncio.gather(*(same.remote(i) for i in range(20)))

    assert asyncio.run(gather()) == list(range(20))
    assert same.remote(5).future().result(timeout=60) == 5
    with pytest.raises(ZeroDivisionError):
        zmesh.remote(lambda: 1 / 0).remote().future().result(timeout=60)


def test_the_background_thread_polls_frequently_while_futures_are_pending(
    mesh: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The calling thread does not poll the sockets for a future, so a long sleep would delay every `await`."""
    assert same.remote(1).future().result(timeout=60) == 1
    gate, pauses = mesh.reactor._back_gate, []

    class Gate:
        def acquire(self, timeout: float = -1) -> bool:
            pauses.append(timeout)
            return bool(gate.acquire(timeout=timeout))

        def release(self) -> None:
            gate.release()

    monkeypatch.setattr(mesh.reactor, "_back_gate", Gate())
    until(lambda: same.remote(2).future().result(timeout=60) == 2 and len(pauses) > 3)
    assert max(pauses) <= WATCH_FUTURES_S


def test_map_yields_results_lazily_in_order_and_stops_at_an_error(mesh: Any) -> None:
    endless = zmesh.map(lambda x: x * x, iter(int, 1), chunksize=3)
    assert [next(endless) for _ in range(10)] == [0] * 10
    del endless
    assert list(zmesh.map(pow, [2, 3], [3, 2])) == [8, 9]
    assert sorted(zmesh.map_unordered(abs, range(-1000, 0))) == list(range(1, 1001))
    with pytest.raises(ZeroDivisionError):
        list(zmesh.map(lambda x: 1 // x, [1, 0]))


def test_prints_reach_the_driver_with_name_and_pid(mesh: Any, capfd: pytest.CaptureFixture[str]) -> None:
    @zmesh.remote(name="talker")
    def talk() -> int:
        print("to stdout")
        print("to stderr", file=sys.stderr)
        return os.getpid()

    pid = zmesh.get(talk.remote())
    output = ["", ""]

    def seen() -> bool:
        out, err = capfd.readouterr()
        output[0] += out
        output[1] += err
        return "to stdout" in output[0] and "to stderr" in output[1]

    assert until(seen), output
    assert f"(talker pid={pid}) to stdout\n" in output[0]
    assert f"(talker pid={pid}) to stderr\n" in output[1]


# Shutdown and crashes. Each test has its own mesh or program.


def run(code: str, tmp_path: pathlib.Path, **how: Any) -> subprocess.Popen[str]:
    script = tmp_path / "program.py"
    script.write_text("import os, signal, sys, time, zmesh\n" + code)
    return subprocess.Popen(
        [sys.executable, str(script)], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, **how
    )


@pytest.mark.slow
def test_node_death_raises_in_every_waiting_thread(tmp_path: pathlib.Path) -> None:
    zmesh.shutdown()
    context = zmesh.init("local", num_cpus=1)
    errors: list[type] = []

    def wait() -> None:
        try:
            zmesh.get(nap.remote(60))
        except NodeDiedError as error:
            errors.append(type(error))

    threads = [threading.Thread(target=wait) for _ in range(2)]
    for thread in threads:
        thread.start()
    time.sleep(0.3)
    os.kill(context["pid"], signal.SIGKILL)
    for thread in threads:
        thread.join(60)
    assert errors == [NodeDiedError] * 2
    zmesh.init("local", num_cpus=1)
    assert zmesh.get(same.remote(2)) == 2
    zmesh.shutdown()


def test_shutdown_does_not_wait_for_a_dead_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutdown, "REPLY_TIMEOUT_S", 600.0)
    zmesh.shutdown()
    context = zmesh.init("local", num_cpus=1)
    ref = nap.remote(60)
    os.kill(context["pid"], signal.SIGKILL)
    with pytest.raises(NodeDiedError):
        zmesh.get(ref)
    zmesh.shutdown()


def test_a_node_exits_with_the_reason_if_its_forkserver_dies() -> None:
    zmesh.shutdown()
    context = zmesh.init("local", num_cpus=1)
    forkserver = zmesh.get(zmesh.remote(os.getppid).remote())
    os.kill(forkserver, signal.SIGKILL)
    with pytest.raises(NodeDiedError, match=r"died(.|\n)*the process that starts workers was killed"):
        zmesh.get(nap.remote(60), timeout=60)
    assert pathlib.Path(context["run_dir"], "log").exists()
    zmesh.shutdown()


def test_a_killed_driver_leaves_no_process(tmp_path: pathlib.Path) -> None:
    code = """
c = zmesh.init("local", num_cpus=2)
refs = [zmesh.remote(lambda: (os.getpid(), time.sleep(0.2))[0]).remote() for _ in range(2)]
pids = zmesh.get(refs)
more = [zmesh.remote(lambda: time.sleep(60)).remote() for _ in range(2)]
print(c["pid"], *pids, flush=True)
time.sleep(60)
"""
    process = run(code, tmp_path)
    assert process.stdout is not None
    pids = process.stdout.readline().split()
    process.kill()
    process.communicate()
    assert until(lambda: not any(pathlib.Path(f"/proc/{pid}").exists() for pid in pids))


def test_ctrl_c_exits_without_waiting_for_tasks(tmp_path: pathlib.Path) -> None:
    code = """
zmesh.init("local", num_cpus=2)
def nap():
    print("napping", flush=True)
    time.sleep(600)
zmesh.get([zmesh.remote(nap).remote() for _ in range(4)])
"""
    process = run(code, tmp_path)
    assert process.stdout is not None
    assert "napping" in process.stdout.readline()
    process.send_signal(signal.SIGINT)
    process.communicate(timeout=60)  # the tasks sleep for far longer
    assert process.returncode == -signal.SIGINT, "so that a shell loop stops too"


@pytest.mark.expects_warnings("session.dropped_work")
def test_ctrl_c_in_any_wait_leaves_submitted_tasks_running(tmp_path: pathlib.Path) -> None:
    code = """
import threading
from zmesh._runtime.reactor.reactor import Reactor
def waits():
    frame = sys._current_frames()[threading.main_thread().ident]
    while frame and frame.f_code is not Reactor.wait.__code__:
        frame = frame.f_back
    return frame
def press():
    for _ in sys.stdin:
        while not waits():
            time.sleep(0.001)
        os.kill(os.getpid(), signal.SIGINT)
threading.Thread(target=press).start()
zmesh.init("local", num_cpus=3)
def nap():
    print("napping", flush=True)
    while not os.path.exists(go):
        time.sleep(0.01)
def stream():
    nap()
    yield 1
one, two = zmesh.remote(nap), zmesh.remote(stream)
for wait in (
    lambda: zmesh.get(one.remote()),
    lambda: zmesh.get([one.remote(), one.remote()]),
    lambda: zmesh.wait([one.remote()]),
    lambda: list(zmesh.as_completed([one.remote()])),
    lambda: next(two.remote()),
    lambda: zmesh.wait([two.remote()]),
):
    go = f"{__file__}.{os.urandom(8).hex()}"
    more = one.remote()
    try:
        wait()
    except KeyboardInterrupt:
        open(go, "w").close()
        zmesh.get(more)
        print("finished", flush=True)
"""
    process = run(code, tmp_path, stdin=subprocess.PIPE)
    assert process.stdin is not None
    assert process.stdout is not None
    for tasks in (2, 3, 2, 2, 2, 2):
        assert all("napping" in process.stdout.readline() for _ in range(tasks))
        process.stdin.write("its tasks run: press Ctrl-C when it waits for them\n")
        process.stdin.flush()
        assert process.stdout.readline() == "finished\n"
    process.communicate(timeout=60)
    assert process.returncode == 0


def test_a_ray_script_runs_with_only_the_import_changed(tmp_path: pathlib.Path) -> None:
    code = """
import zmesh as ray
ray.init()

class Point:
    def __init__(self, x):
        self.x = x

@ray.remote
def slow_function(point):
    return Point(point.x + 1)

@ray.remote(num_returns=2)
def multiple():
    return 1, 2

assert ray.get(slow_function.remote(ray.put(Point(1)))).x == 2
a, b = multiple.remote()
assert ray.get([a, b]) == [1, 2]
ready, rest = ray.wait([slow_function.remote(Point(i)) for i in range(4)], num_returns=2)
assert len(ready) == 2 and len(rest) == 2
ray.shutdown()
print("fine")
"""
    out, err = run(code, tmp_path).communicate(timeout=60)
    assert out == "fine\n", err


def test_local_mode_runs_everything_in_the_driver() -> None:
    zmesh.shutdown()
    zmesh.init(local=True)
    try:
        assert zmesh.get(zmesh.remote(os.getpid).remote()) == os.getpid()
        with pytest.raises(ZeroDivisionError):
            zmesh.get(zmesh.remote(lambda: 1 / 0).remote())
        assert [
            zmesh.get(ref) for ref in zmesh.remote(lambda: iter(range(3))).options(num_returns="streaming").remote()
        ] == [0, 1, 2]
        assert list(zmesh.map(abs, [-1, -2])) == [1, 2]
    finally:
        zmesh.shutdown()

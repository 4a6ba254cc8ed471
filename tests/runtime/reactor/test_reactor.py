"""The three rules of _runtime/reactor/reactor.py, under concurrent threads, signals and garbage collection."""

import gc
import os
import pathlib
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import zmesh
from tests.until import until
from zmesh._api import functions as api
from zmesh._runtime.reactor.waiter import Waiter


@pytest.fixture(scope="module")
def mesh() -> Iterator[Any]:
    zmesh.init(num_cpus=2)
    yield api.require_running()
    zmesh.shutdown()


@zmesh.remote
def same(value: int) -> int:
    return value


def test_thread_that_consumes_a_socket_event_wakes_the_waiting_thread(mesh: Any) -> None:
    """Other threads poll the reactor at arbitrary moments while this one waits."""
    reactor = mesh.reactor
    stop = threading.Event()

    def meddle() -> None:
        while not stop.is_set():
            with reactor.lock:
                reactor.pump(time.monotonic())
            time.sleep(0.00005)

    meddlers = [threading.Thread(target=meddle, daemon=True) for _ in range(2)]
    for thread in meddlers:
        thread.start()
    try:
        for i in range(1500):
            assert zmesh.get(same.remote(i), timeout=60) == i
    finally:
        stop.set()
        for thread in meddlers:
            thread.join()


def test_a_busy_program_has_a_short_switch_interval_only_while_tasks_run(mesh):
    until(lambda: sys.getswitchinterval() == 0.005)
    deadline, ref = time.monotonic() + 60, 0
    for _ in range(300):
        ref = same.remote(ref)
    while sys.getswitchinterval() == 0.005:
        assert time.monotonic() < deadline
        ref = same.remote(ref)
        sum(number for number in range(1_000_000))
    assert zmesh.get(ref) == 0
    until(lambda: sys.getswitchinterval() == 0.005)


def test_the_background_thread_dispatches_tasks_although_the_program_polled_recently(mesh, monkeypatch, tmp_path):
    monkeypatch.setattr(mesh.reactor, "_watch_s", 1e12)
    step, ref = zmesh.remote(lambda _, path: time.sleep(0.01) or path.touch()), None
    for number in range(10):
        ref = step.remote(ref, tmp_path / str(number))
    until((tmp_path / "8").exists)  # the last task alone does not make the thread take over


def test_ctrl_c_still_works_after_an_exception_under_the_reactor_lock(mesh: Any) -> None:
    with pytest.raises(ZeroDivisionError), mesh.reactor.turn():
        raise ZeroDivisionError
    with pytest.raises(KeyboardInterrupt):
        signal.raise_signal(signal.SIGINT)


def test_get_with_zero_timeout_returns_a_result_that_was_already_received(mesh: Any) -> None:
    reactor = mesh.reactor
    ref = same.remote(1)
    with reactor.lock:
        deadline = time.monotonic() + 60
        while ref._entry.status == 0 and time.monotonic() < deadline:
            reactor.pump(time.monotonic())
    assert zmesh.get(ref, timeout=0) == 1


def test_concurrent_waiters_each_get_their_own_result(mesh: Any) -> None:
    wrong: list[Any] = []

    def loop(base: int) -> None:
        for i in range(200):
            if zmesh.get(same.remote(base + i), timeout=60) != base + i:
                wrong.append(base + i)  # noqa: PERF401  # each get must be awaited on its own

    threads = [threading.Thread(target=loop, args=(1000 * n,)) for n in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert not any(thread.is_alive() for thread in threads)
    assert wrong == []


def test_polling_thread_that_times_out_hands_polling_to_another_waiting_thread(
    mesh: Any, tmp_path: pathlib.Path
) -> None:
    @zmesh.remote
    def nap() -> str:
        until((tmp_path / "end").exists)
        return "awake"

    slow, slower = nap.remote(), nap.remote()
    results: list[Any] = []
    first = threading.Thread(target=lambda: results.append(_timed_out(slow)))
    second = threading.Thread(target=lambda: results.append(zmesh.get(slower, timeout=60)))
    first.start()
    second.start()
    first.join(60)
    (tmp_path / "end").touch()
    second.join(60)
    assert sorted(map(str, results)) == ["True", "awake"]


def test_background_callback_runs_again_at_the_deadline_that_it_returns(mesh: Any) -> None:
    """A task that had just started at the first call may run for long, with no message to wake any thread."""
    calls: list[float] = []

    def callback(now: float) -> float | None:
        calls.append(now)
        return now + 0.01 if len(calls) < 5 else None

    before, mesh.reactor.on_background = mesh.reactor.on_background, callback
    try:
        mesh.reactor.nudge()
        deadline = time.monotonic() + 60
        while len(calls) < 5 and time.monotonic() < deadline:
            time.sleep(0.01)
    finally:
        mesh.reactor.on_background = before
    assert len(calls) >= 5


def _timed_out(ref: Any) -> bool:
    try:
        zmesh.get(ref, timeout=0.1)
    except zmesh.exceptions.GetTimeoutError:
        return True
    return False


@pytest.fixture
def loop_fd() -> Iterator[int]:
    """Return a descriptor that stands in for an event loop's."""
    fd = os.eventfd(0)
    yield fd
    os.close(fd)


def test_unrelated_event_loop_activity_does_not_enable_busy_waiting(mesh: Any, loop_fd: int) -> None:
    """Spinning pays off only if the mesh replies soon, which traffic from a server's clients does not indicate."""
    mesh.reactor.spinning.waited(0.0)
    os.eventfd_write(loop_fd, 1)
    assert mesh.reactor.sleep_for_event_loop(Waiter(1, condition=bool), loop_fd, time.monotonic() + 600)
    assert mesh.reactor.spinning._last_s == float("inf")


@pytest.mark.parametrize("by_mesh", [True, False])
def test_an_event_loop_wakes_while_another_thread_is_blocked_polling_the_sockets(
    mesh: Any, loop_fd: int, *, by_mesh: bool
) -> None:
    """It wakes when its own descriptor is readable, or when its condition becomes true."""
    reactor, finished, messages = mesh.reactor, [], []
    other, loop = Waiter(1), Waiter(1, condition=lambda: bool(messages))
    loop.gate = SimpleNamespace(release=lambda: os.eventfd_write(loop_fd, 1))
    threads = [
        threading.Thread(target=reactor.wait_until, args=(other, lambda: bool(finished)), daemon=True),
        threading.Thread(
            target=reactor.sleep_for_event_loop, args=(loop, loop_fd, time.monotonic() + 600), daemon=True
        ),
    ]
    try:
        for thread, waiter in zip(threads, (other, loop), strict=True):
            thread.start()
            until(lambda waiter=waiter: waiter.sleeping)
        if by_mesh:
            with reactor.turn():
                messages.append(True)
        else:
            os.eventfd_write(loop_fd, 1)
        threads[1].join(60)
        assert not threads[1].is_alive()
    finally:
        with reactor.turn():
            finished.append(True)
        threads[0].join()


@pytest.mark.slow
def test_garbage_collection_under_the_reactor_lock_does_not_deadlock(mesh: Any) -> None:
    """A collection at nearly every allocation, with refs and views in cycles: a lock in a finalizer would deadlock."""

    class Cycle:
        def __init__(self, *held: Any) -> None:
            self.held = held
            self.me = self

    thresholds = gc.get_threshold()
    gc.set_threshold(5, 2, 2)
    try:
        for i in range(300):
            ref = zmesh.put(np.full(20_000, i))
            Cycle(ref, zmesh.get(ref), same.remote(i))
            assert zmesh.get(same.remote(i), timeout=60) == i
    finally:
        gc.set_threshold(*thresholds)
    gc.collect()
    deadline = time.monotonic() + 60
    mesh.nudge()
    while mesh.reactor.unpinned or mesh.reactor.dropped:
        assert time.monotonic() < deadline
        time.sleep(0.005)
        mesh.nudge()


INTERRUPTED = """
import signal, sys, threading, time, traceback
import zmesh

def call(value):
    assert zmesh.get(same.remote(value)) == value

def interrupt(number, frame):
    # Not between two `try` blocks of the loop below.
    if any(caller.f_code is call.__code__ for caller, _ in traceback.walk_stack(sys._getframe())):
        raise KeyboardInterrupt

signal.signal(signal.SIGINT, interrupt)
zmesh.init(num_cpus=2)

@zmesh.remote
def same(value):
    return value

main = threading.main_thread().ident
going = True

def annoy():
    while going:
        signal.pthread_kill(main, signal.SIGINT)
        time.sleep(0.0007)

thread = threading.Thread(target=annoy)
interrupts = good = 0
thread.start()
i = 0
begun = time.monotonic()
while interrupts < 300 and time.monotonic() - begun < 20:
    try:
        i += 1
        call(i)
        good += 1
    except KeyboardInterrupt:
        interrupts += 1
    except zmesh.exceptions.TaskCancelledError:
        pass
going = False
thread.join()
assert interrupts
assert zmesh.get([same.remote(i) for i in range(1000)]) == list(range(1000))
print(interrupts, "interrupts,", good, "good")
"""


def test_interrupts_never_corrupt_message_framing(tmp_path: pathlib.Path) -> None:
    script = tmp_path / "interrupted.py"
    script.write_text(INTERRUPTED)
    done = subprocess.run([sys.executable, str(script)], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert int(done.stdout.split()[0]) >= 100, done.stdout

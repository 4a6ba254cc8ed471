"""Ctrl-C at any moment is raised once, outside zmesh's critical sections, and leaves no inconsistent state."""

import functools
import gc
import os
import pty
import random
import select
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest

import zmesh
from tests.until import until
from zmesh.exceptions import GetTimeoutError
from zmesh.util.multiprocessing import Pool

INTERRUPTS = 150


@pytest.fixture(autouse=True)
def mesh() -> Iterator[None]:
    with zmesh.init("local", num_cpus=1):
        yield


@zmesh.remote
def same(value: int) -> int:
    return value


@zmesh.remote
class Echo:
    def same(self, value: int) -> int:
        return value

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)


@pytest.fixture
def alarm() -> Iterator[Callable[[float], Any]]:
    """Return a function that simulates Ctrl-C in this thread after a delay in seconds.

    Python discards exceptions raised in finalizers. Garbage collection is disabled so that an interrupt cannot land in
    a finalizer of another test's garbage, or in a collector callback such as that of Hypothesis.
    """
    gc.collect()
    gc.disable()
    before = signal.signal(signal.SIGALRM, lambda number, frame: signal.getsignal(signal.SIGINT)(signal.SIGINT, frame))
    yield lambda seconds: signal.setitimer(signal.ITIMER_REAL, seconds)
    signal.setitimer(signal.ITIMER_REAL, 0)
    signal.signal(signal.SIGALRM, before)
    gc.enable()


@pytest.mark.slow
@pytest.mark.expects_warnings("session.dropped_work")
def test_ctrl_c_is_not_missed_if_it_arrives_just_before_get_blocks(
    alarm: Callable[[float], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A signal that arrives between the last signal check and the sleep must still wake the thread."""
    never = same.options(num_cpus=1).remote(Echo.remote().sleep.remote(600))
    rng = random.Random(2)
    unseen = 0
    for _ in range(4 * INTERRUPTS):
        try:
            alarm(rng.uniform(2e-5, 2e-4))
            zmesh.get(never, timeout=5)
        except KeyboardInterrupt:
            pass
        except GetTimeoutError:
            unseen += 1
    assert unseen == 0


@pytest.mark.parametrize("kind", ["task", "method", "stream"])
@pytest.mark.expects_warnings("session.dropped_work")  # it waits for none of its tasks
def test_ctrl_c_during_a_submission_loop_always_raises_keyboard_interrupt(
    kind: str, alarm: Callable[[float], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The loop creates and drops refs, so an interrupt can hit a half-constructed ref or be lost in a finalizer."""
    echo = Echo.remote()
    submit = {"task": same, "method": echo.same, "stream": same.options(num_returns="streaming")}[kind].remote
    unraisable: list[Any] = []
    monkeypatch.setattr(sys, "unraisablehook", unraisable.append)
    rng = random.Random(1)

    def loop():  # not inside the `try`: in Python 3.13.0, an interrupt at the jump of a `while` loop escapes from it
        deadline = time.monotonic() + 5
        alarm(rng.uniform(2e-5, 5e-4))
        while time.monotonic() < deadline:
            submit(1)

    raised = 0
    for _ in range(INTERRUPTS):
        try:
            loop()
        except KeyboardInterrupt:
            raised += 1
    assert (raised, unraisable) == (INTERRUPTS, [])


@pytest.mark.slow
def test_ctrl_c_at_an_idle_prompt_prints_no_traceback() -> None:
    """The signal handler of zmesh must not change what the prompt prints.

    With or without zmesh, Python defers a signal that arrives between printing the prompt and sleeping until the next
    key press. A user would press Ctrl-C again, and so does this test.
    """
    pid, terminal = pty.fork()
    if not pid:
        os.execve(sys.executable, [sys.executable, "-q"], os.environ | {"PYTHON_BASIC_REPL": "1"})  # it never redraws
    output = b""

    def wait_for_prompts(prompts: int, seconds: float) -> bool:
        nonlocal output
        while output.count(b">>> ") < prompts:
            if not select.select([terminal], [], [], seconds)[0]:
                return False
            output += os.read(terminal, 4096)
        return True

    try:
        assert wait_for_prompts(1, 60), output
        os.write(terminal, b"import zmesh; it = zmesh.init('local', num_cpus=1)\n")
        assert wait_for_prompts(2, 60), output
        presses = 0
        while presses < 60 and not wait_for_prompts(3, 1 if presses else 0):
            os.write(terminal, b"\x03")
            presses += 1
    finally:
        os.close(terminal)  # as if the user had closed the window
        os.waitpid(pid, 0)
    assert b"KeyboardInterrupt" in output
    assert b"Traceback" not in output


@pytest.mark.parametrize("call", ["get", "put", "put into a new segment"])
def test_ctrl_c_during_put_or_get_of_an_array_leaves_the_store_usable(call: str, alarm: Callable[[float], Any]) -> None:
    array = np.ones(20_000)
    session = zmesh.put(array)._session

    def prepare() -> Callable[[], Any]:
        if call == "get":
            return functools.partial(zmesh.get, zmesh.put(array))
        if call != "put":
            session.store.trim()
        return functools.partial(zmesh.put, array)

    def is_empty() -> bool:
        gc.collect()
        session.store.trim()
        return not zmesh.status()["store"]["used"]

    rng = random.Random(3)
    for _ in range(4 * INTERRUPTS):
        run = prepare()
        began = time.monotonic()
        run()
        seconds = time.monotonic() - began
        run = prepare()
        try:
            alarm(rng.uniform(1e-6, min(seconds, 0.002)))
            kept = run()
            for _ in range(1000):  # in steps: a signal just before a sleep is handled only after it
                time.sleep(0.01)
        except KeyboardInterrupt:
            pass
        kept = run = None  # noqa: F841  # not before: Python loses what is raised in a finalizer
        zmesh.status()  # frees the object
    until(is_empty)
    assert zmesh.get(zmesh.put(array)).sum() == array.size


@pytest.mark.parametrize("kind", ["Executor", "Pool"])
def test_a_pool_works_and_shuts_down_after_ctrl_c_at_any_moment(kind: str, alarm: Callable[[float], Any]) -> None:
    pool = zmesh.Executor(1) if kind == "Executor" else Pool(1)
    rng = random.Random(4)

    def loop():
        alarm(rng.uniform(1e-5, 6e-4))
        while True:
            list(pool.map(abs, range(3)))

    for _ in range(2 * INTERRUPTS):
        assert list(pool.map(abs, [-1])) == [1]
        with pytest.raises(KeyboardInterrupt):
            loop()
    closing = threading.Thread(
        target=pool.shutdown if kind == "Executor" else lambda: pool.close() or pool.join(), daemon=True
    )
    closing.start()
    until(lambda: not closing.is_alive())

"""The program's own signal handlers may run and raise at any moment. The session stays usable and leaks nothing."""

import gc
import random
import signal
import sys
import threading
import time
from signal import signal as imported_signal

import numpy as np
import pytest

import zmesh
from tests.until import HANGS_S, until
from zmesh._api import functions as api

ALARMS = 150
ARRAY = np.ones(20_000)


def expire(number, frame):
    raise TimeoutError("too slow")  # an OSError, which zmesh must not take for the failure of a system call


@pytest.fixture(scope="module")
def session():
    before = signal.signal(signal.SIGUSR1, expire)
    with zmesh.init("local", num_cpus=1):
        yield api.require_running()
    assert signal.signal(signal.SIGUSR1, before) is expire


@pytest.fixture
def on_alarm(session):
    """Return a function that installs a SIGALRM handler. Garbage of other tests could swallow its exceptions."""
    gc.collect()
    gc.disable()
    before = signal.getsignal(signal.SIGALRM)
    yield lambda handler: imported_signal(signal.SIGALRM, handler)
    signal.setitimer(signal.ITIMER_REAL, 0)
    signal.signal(signal.SIGALRM, before)
    gc.enable()


@zmesh.remote
def same(value):
    return value


@zmesh.remote
class Echo:
    def same(self, value):
        return value


def repeat_until_alarm(action, seconds):
    deadline = time.monotonic() + 10
    signal.setitimer(signal.ITIMER_REAL, seconds)
    while time.monotonic() < deadline:
        action()
    pytest.fail("the exception of the handler was lost")


ACTIONS = {
    "tasks": lambda echo: zmesh.get([same.remote(number) for number in range(5)]),
    "actor calls": lambda echo: zmesh.get(echo.same.remote(1)),
    "wait": lambda echo: zmesh.wait([same.remote(1), same.remote(2)]),
    "put and get": lambda echo: zmesh.get(zmesh.put(ARRAY)),
    "large arguments": lambda echo: zmesh.get(echo.same.remote(ARRAY)),
    "pickling by value": lambda echo: zmesh.put([lambda: 1, lambda: 2]),
    "nested refs": lambda echo: zmesh.get(zmesh.put([zmesh.put(ARRAY)])),
}


@pytest.mark.parametrize("name", ACTIONS)
def test_exception_of_a_handler_reaches_the_program_and_nothing_leaks(name, session, on_alarm, monkeypatch):
    echo, rng, unraisable = Echo.remote(), random.Random(name), []
    monkeypatch.setattr(sys, "unraisablehook", unraisable.append)
    ACTIONS[name](echo)
    on_alarm(expire)
    for _ in range(ALARMS):
        with pytest.raises(TimeoutError, match="too slow"):
            repeat_until_alarm(lambda: ACTIONS[name](echo), rng.uniform(2e-5, 2e-3))
    assert zmesh.get([same.remote(1), echo.same.remote(2)], timeout=HANGS_S) == [1, 2]
    assert not unraisable
    zmesh.kill(echo)

    def is_empty():
        gc.collect()
        session.store.trim()
        return not zmesh.status()["store"]["used"]

    until(is_empty)


def test_handler_that_returns_does_not_end_a_wait(on_alarm):
    calls = []
    on_alarm(lambda number, frame: calls.append(number))
    signal.setitimer(signal.ITIMER_REAL, 5e-4, 5e-4)
    while len(calls) < 1000:
        assert zmesh.get(same.remote(1)) == 1
        assert zmesh.get([same.remote(number) for number in range(20)], timeout=HANGS_S) == list(range(20))


def test_handler_may_call_zmesh(session, on_alarm):
    results = []
    on_alarm(lambda number, frame: results.append(zmesh.get(same.remote(7))))
    with session.reactor.lock:
        signal.raise_signal(signal.SIGALRM)
        assert not results
    assert results == [7]


def test_all_deferred_handlers_run_in_the_main_thread_although_one_raises(session, on_alarm):
    threads = []
    on_alarm(lambda number, frame: threads.append(threading.current_thread()))
    with pytest.raises(TimeoutError), session.reactor.lock:  # noqa: PT012
        signal.raise_signal(signal.SIGUSR1)  # its handler was installed before `init`
        signal.raise_signal(signal.SIGALRM)
        assert not threads
    assert threads == [threading.main_thread()]


def test_program_sees_its_own_handlers(on_alarm):
    on_alarm(print)
    assert (signal.getsignal(signal.SIGUSR1), signal.getsignal(signal.SIGALRM)) == (expire, print)
    assert (on_alarm(signal.SIG_IGN), on_alarm(print)) == (print, signal.SIG_IGN)


class Slow:
    def __reduce__(self):
        signal.raise_signal(signal.SIGUSR1)
        return Slow, ()


@pytest.mark.parametrize("make", [Slow, lambda: [lambda: 1, Slow()]])
def test_exception_of_a_handler_is_not_taken_for_a_pickling_error(session, make):
    value = make()
    with pytest.raises(TimeoutError, match="too slow"):
        zmesh.put(value)


def test_task_may_limit_its_own_time_with_an_alarm(session):
    @zmesh.remote
    def limited():
        signal.signal(signal.SIGALRM, expire)
        for number in range(ALARMS):
            with pytest.raises(TimeoutError, match="too slow"):
                repeat_until_alarm(lambda: zmesh.get(same.remote(1)), 1e-4 + number * 1e-5)
        return zmesh.get(same.remote(2))

    assert zmesh.get(limited.remote(), timeout=HANGS_S) == 2


class SignalsWhenUnpickled:
    def __reduce__(self):
        return signal.raise_signal, (int(signal.SIGALRM),)


def test_exception_of_a_handler_during_unpickling_is_raised_by_get(on_alarm, monkeypatch):
    monkeypatch.setattr("zmesh._runtime.host.interrupts._send_again", lambda *arguments: None)
    ref = zmesh.put(SignalsWhenUnpickled())
    on_alarm(expire)
    with pytest.raises(TimeoutError, match="too slow"):
        zmesh.get(ref)


@pytest.mark.parametrize(
    ("part", "method"),
    [
        ("submission", "new_actor"),
        ("nested", "promote"),
        ("actors", "ask_name"),
        ("submission", "start_actor"),
        ("nested", "claim_by_id"),
        ("actors", "abandon"),
        ("actors", "set_current_id"),
    ],
)
def test_interrupted_creation_of_a_named_actor_leaks_neither_actor_nor_name(session, part, method, monkeypatch):
    owner, named = getattr(session.core, part), Echo.options(name=method, get_if_exists=True)
    original, before = getattr(owner, method), set(session.core.actors.known)

    def interrupted(*args, **kwargs):
        monkeypatch.undo()
        signal.raise_signal(signal.SIGUSR1)
        return original(*args, **kwargs)

    monkeypatch.setattr(owner, method, interrupted)
    handles = []
    with pytest.raises(TimeoutError) as kept:  # a notebook keeps the traceback too
        handles.extend(named.remote() for _ in range(2))
    handles.clear()
    until(lambda: not zmesh.status()["names"] and session.core.actors.known.keys() <= before)
    assert zmesh.get(Echo.options(name=method).remote().same.remote(1), timeout=HANGS_S) == 1
    assert kept.match("too slow")
    until(lambda: not zmesh.status()["names"])


def test_named_actor_is_released_if_its_handle_is_interrupted(session, monkeypatch):
    original = zmesh.actor.ActorHandle.__init__

    def interrupted(*args):
        signal.raise_signal(signal.SIGUSR1)
        original(*args)

    monkeypatch.setattr(zmesh.actor.ActorHandle, "__init__", interrupted)
    with pytest.raises(TimeoutError):
        Echo.options(name="unowned").remote()
    until(lambda: not zmesh.status()["names"])

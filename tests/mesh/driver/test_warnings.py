"""Warnings reach the driver's logger once, wherever they arise."""

import logging
import os
import subprocess
import sys

import pytest

import zmesh
from tests.until import until
from zmesh._base import log
from zmesh._base.log import warn
from zmesh._runtime.session import active

pytestmark = pytest.mark.expects_warnings("test.example")
LINE = "zmesh: {} [zmesh.test.example]".format


@pytest.fixture
def quiet_mesh():
    zmesh.init("local", num_cpus=2, log_to_driver=False)
    yield
    zmesh.shutdown()


@zmesh.remote
def warns(text, depth=0, key=None):
    return zmesh.get(warns.remote(text, depth - 1)) if depth else warn("test.example", text, key=key)


@zmesh.remote
class Runner:
    def run(self, function):
        return function()


def test_a_warning_arrives_before_the_result(quiet_mesh, caplog):
    actor = Runner.remote()
    for number in range(30):
        caplog.clear()
        zmesh.get(warns.remote(f"task {number}", depth=number % 3))
        zmesh.get(actor.run.remote(lambda number=number: zmesh.get(warns.remote(f"actor {number}"))))
        assert len(log._given["test.example"]) == 2 * (number + 1)
        until(lambda: len(caplog.messages) >= 2)  # the background thread logs after it has released the lock
        assert sorted(caplog.messages) == [LINE(f"actor {number}"), LINE(f"task {number}")]
    assert {record.name for record in caplog.records} == {"zmesh.test.example"}


@pytest.mark.parametrize("key", ["short", "\udcff\n" * 100_000], ids=["short", "long"])
def test_all_processes_together_warn_once(quiet_mesh, caplog, key):
    zmesh.get([Runner.remote().run.remote(lambda: warn("test.example", str(os.getpid()), key=key)) for _ in range(3)])
    warn("test.example", "in the driver", key=key)
    zmesh.shutdown()
    assert len(caplog.messages) == 1


def test_a_warning_under_the_lock_or_at_exit_arrives(quiet_mesh, caplog):
    def work():
        import atexit

        atexit.register(warn, "test.example", "at exit")
        with active.session.reactor.lock:
            warn("test.example", "locked")

    zmesh.get(zmesh.remote(work).remote())
    zmesh.shutdown()
    assert caplog.messages == [LINE("locked"), LINE("at exit")]


def test_a_logging_handler_may_call_zmesh_and_raise(quiet_mesh, monkeypatch):
    refs = []

    class Shipping(logging.Handler):
        def emit(self, record):
            refs.append(zmesh.remote(lambda text: text).remote(record.getMessage()))
            raise RuntimeError

    monkeypatch.setattr(logging.getLogger("zmesh.test"), "handlers", [Shipping()])
    zmesh.get(warns.remote("shipped"))
    until(lambda: refs)
    assert zmesh.get(refs) == [LINE("shipped")]


def logged_by(function):
    lines = []
    logging.getLogger("zmesh.test.example").addFilter(lambda record: lines.append(record.getMessage()))
    function()
    return lines


def test_a_forked_child_logs_for_itself(quiet_mesh):
    def fork():
        if not (pid := os.fork()):
            os._exit(len(logged_by(lambda: warn("test.example", "child"))))
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])

    assert zmesh.get(zmesh.remote(fork).remote()) == 1


@pytest.mark.expects_warnings("test.example")
def test_a_detached_actor_logs_a_recurring_event_again_and_tells_its_creator_once(quiet_mesh, caplog):
    def recur():
        for now in (0, 1, log.REPEAT_S + 1):
            log.monotonic = lambda now=now: now
            warn("test.example", "again")

    actor = Runner.options(name="daemon", lifetime="detached").remote()
    assert zmesh.get(actor.run.remote(lambda: logged_by(recur))) == [LINE("again")] * 2
    zmesh.shutdown()
    assert caplog.messages.count(LINE("again")) == 1


def test_control_characters_are_escaped(quiet_mesh, caplog):
    zmesh.get(warns.remote("a\x1b[2J\n\udcff%s"))
    assert caplog.messages == [LINE(r"a\x1b[2J\n\udcff%s")]


def test_memory_is_bounded(monkeypatch):
    monkeypatch.setattr(log, "KEYS_MAX", 5)
    for number in range(20):
        warn("test.example", str(number))
        assert len(log._given["test.example"]) <= 5


@pytest.mark.parametrize(
    ("setup", "prefix"),
    [
        ("pass", ""),
        ("logging.basicConfig(format='%(levelname)s %(message)s')", "INFO "),
        ("logging.getLogger('zmesh').setLevel(logging.ERROR)", None),
    ],
)
def test_a_status_message_is_shown_and_silenced_like_a_warning(setup, prefix):
    code = f"import logging; from zmesh._base.log import warn; {setup}; warn('connect.still_waiting', '5%s')"
    err = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stderr
    assert err == ("" if prefix is None else f"{prefix}zmesh: 5%s [zmesh.connect.still_waiting]\n")

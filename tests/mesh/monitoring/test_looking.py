"""Looking at a run changes nothing in it, and shows only what is true."""

import asyncio
import ctypes
import functools
import gc
import os
import signal
import subprocess
import sys
import threading
import time

import pytest

import zmesh
from tests.until import until
from zmesh._api import internal
from zmesh._core.monitoring.own_failures import CANCELLED_DELAY_S
from zmesh._system import IS_LINUX
from zmesh.util.multiprocessing import Pool
from zmesh.util.placement_group import placement_group, remove_placement_group
from zmesh.watch.watch import Watch


@pytest.fixture
def watch():
    with zmesh.init("local", num_cpus=2):
        yield Watch()


def await_running(watch, ref):
    until(lambda: watch.task(ref.task_id()).get("state") == "RUNNING")


def cancelled(watch):
    return sorted(row["task_id"] for row in watch.tasks(state="CANCELLED")["rows"])


def printed(watch, **filters):
    return [row["text"] for row in watch.logs(**filters)["rows"]]


@pytest.mark.parametrize("library", [ctypes.CDLL, ctypes.PyDLL], ids=["releases the GIL", "holds the GIL"])
def test_stacks_and_profiles_interrupt_no_system_call(watch, library, tmp_path):
    os.mkfifo(pipe := tmp_path / "pipe")

    def wait_in_c():
        class Poll(ctypes.Structure):
            _fields_ = (("fd", ctypes.c_int), ("events", ctypes.c_short), ("returned", ctypes.c_short))

        return library(None).poll(ctypes.byref(Poll(os.open(pipe, os.O_RDWR), 1, 0)), 1, 60_000)

    ref = zmesh.remote(wait_in_c).remote()
    await_running(watch, ref)
    with open(pipe, "wb", 0) as writer:
        for _ in range(2):
            until(lambda: "wait_in_c" in "".join(row["stacks"] for row in watch.stacks(task=ref.task_id())["rows"]))
        watch.profile(seconds=0.1)
        writer.write(b".")
        assert zmesh.get(ref) == 1


def test_detached_actors_survive_being_looked_at(watch):
    @zmesh.remote(lifetime="detached", max_restarts=1)
    class Db:
        def __init__(self):
            time.sleep(0.3)

        def pid(self):
            return os.getpid()

    def look():
        return watch.tasks(), watch.now(), watch.actors(), watch.failures(), watch.metrics()

    actor = Db.options(name="db").remote()
    look()
    first = zmesh.get(actor.pid.remote())
    os.kill(first, signal.SIGKILL)
    until(lambda: look() and [(row["state"], row["restarts"]) for row in watch.actors()["rows"]] == [("ALIVE", 1)])
    assert [row["function"].rpartition(".")[2] for row in watch.failures()["rows"]] == ["Db"]
    look()
    assert zmesh.get(actor.pid.remote()) != first
    zmesh.kill(actor)


def test_a_task_and_a_call_show_only_their_own_output(watch):
    def say(number):
        print("line", number)
        os.write(2, b"native %d\n" % number)

    @zmesh.remote
    class Sequential:
        def say(self, number):
            say(number)

    @zmesh.remote
    class Concurrent:
        async def say(self, number):
            print("line", number)
            await asyncio.sleep(0.01)
            print("native", number, file=sys.stderr)

    actors = Sequential.remote(), Concurrent.remote()
    for method in zmesh.remote(say), *(actor.say for actor in actors):
        zmesh.get(refs := [method.remote(number) for number in range(8)])
        for number, ref in enumerate(refs):
            assert sorted(printed(watch, task=ref.task_id())) == [f"line {number}", f"native {number}"]
    for row in watch.actors()["rows"]:
        assert len(printed(watch, actor=row["actor_id"])) == 16


def test_waiting_is_not_cpu_time(watch, tmp_path):
    def compute(seconds):
        end = time.thread_time() + seconds
        while time.thread_time() < end:
            pass

    def until_told():
        while not (tmp_path / "end").exists():
            compute(0.01)

    def with_idle_thread():
        threading.Thread(target=threading.Event().wait, daemon=True).start()
        until_told()

    def in_command():
        subprocess.run([sys.executable, "-c", "import time\nwhile time.process_time() < 0.5: pass"], check=True)

    def cpu_s(name):
        parts = watch.now()["spent"]["parts"]
        return sum(part["seconds"] for part in parts if part.get("name", part["kind"]).endswith(name))

    zmesh.get([zmesh.remote(time.sleep).remote(2), zmesh.remote(in_command).remote()])
    assert cpu_s("sleep") < 1 < cpu_s("waiting")
    assert cpu_s("in_command") > 0.4 or not IS_LINUX
    await_running(watch, ref := zmesh.remote(with_idle_thread).remote())
    until(lambda: cpu_s("with_idle_thread") > 0.6)
    names = {frame["name"].rpartition(".")[2] for frame in watch.profile(seconds=0.5)["shared"]["frames"]}
    (tmp_path / "end").touch()
    zmesh.get(ref)
    assert "compute" in names
    assert "wait" not in names or not IS_LINUX


def test_an_orderly_stop_is_no_failure(watch):
    @zmesh.remote
    class Leaving:
        def leave(self):
            zmesh.actor.exit_actor()

    first, second = Leaving.remote(), Leaving.remote()
    zmesh.get(second.__zmesh_ready__.remote())
    with pytest.raises(zmesh.exceptions.ActorDiedError):
        zmesh.get(first.leave.remote())
    zmesh.kill(second)
    until(lambda: not any(row["task_id"] for row in watch.workers()["rows"]))
    counts = {row["function"].rpartition(".")[2]: (row["done"], row["cancelled"]) for row in watch.now()["functions"]}
    assert (counts, watch.failures()["rows"]) == ({"__init__": (2, 0), "leave": (1, 0)}, [])


def test_cancelling_and_killing_unfinished_work_is_no_failure(watch):
    @zmesh.remote
    class Slow:
        def wait(self):
            time.sleep(60)

    actor, first = Slow.remote(), zmesh.remote(time.sleep).remote(60)
    refs = [actor.wait.remote(), actor.wait.remote(), first, zmesh.remote(len).remote(first)]
    await_running(watch, refs[0])
    zmesh.cancel(first), zmesh.kill(actor)
    for ref in refs:
        with pytest.raises(zmesh.exceptions.MeshError):
            zmesh.get(ref)
    assert (watch.now()["tasks"]["failed"], watch.failures()["rows"]) == (0, [])
    until(lambda: cancelled(watch) == sorted(ref.task_id() for ref in refs))
    assert sum(row["cancelled"] for row in watch.now()["functions"]) == len(refs)


@pytest.mark.parametrize("force", [False, True])
def test_each_cancelled_task_is_counted_once_however_far_it_got(watch, force):
    sleep = zmesh.remote(time.sleep).options(num_cpus=2)
    await_running(watch, running := sleep.remote(60))
    queued, waiting = [sleep.remote(60) for _ in range(300)], sleep.remote(running)
    until(lambda: [watch.now()["tasks"][key] for key in ("running", "queued", "waiting")] == [1, 300, 1])
    for ref in *queued, running:
        zmesh.cancel(ref, force=force)
    zmesh.wait([waiting])
    until(lambda: [(row["cancelled"], row["failed"]) for row in watch.now()["functions"]] == [(302, 0)])
    assert sum(row["count"] for row in watch.tasks(state="CANCELLED", limit=1000)["rows"]) == 302
    (row,) = watch.now()["functions"]
    assert row["mean_s"] == row["longest_s"], "tasks that never ran have no run time"


@pytest.mark.skipif(not IS_LINUX, reason="elsewhere, the CPU time of a dead worker is unknown")
def test_a_killed_task_has_used_only_its_cpu_time(watch):
    await_running(watch, ref := zmesh.remote(time.sleep).remote(60))
    time.sleep(1)
    zmesh.cancel(ref, force=True)
    until(lambda: cancelled(watch))
    assert sum(part["seconds"] for part in watch.now()["spent"]["parts"] if part["kind"] == "function") < 0.5


def test_a_dead_actor_without_handles_stays_listed_if_it_has_a_name_or_has_failed(watch):
    @zmesh.remote
    class Db:
        def crash(self):
            os._exit(3)

    killed, named, crashed = Db.remote(), Db.options(name="cache").remote(), Db.remote()
    zmesh.get([killed.__zmesh_ready__.remote(), named.__zmesh_ready__.remote()])
    zmesh.kill(killed), zmesh.kill(named)
    with pytest.raises(zmesh.exceptions.ActorDiedError):
        zmesh.get(crashed.crash.remote())
    del killed, named, crashed
    gc.collect()
    until(lambda: len(watch.actors()["rows"]) == 2)
    causes = {row["name"]: row["why"] for row in watch.actors(state="DEAD")["rows"]}
    assert ("zmesh.kill" in causes["cache"], "exited with code 3" in causes[""]) == (True, True)


def test_calls_that_a_pool_moves_to_another_worker_are_not_cancelled(watch):
    @zmesh.remote
    class Slow:
        def wait(self):
            time.sleep(0.5)

    actor = Slow.remote()
    internal.withdraw_call(unsent := actor.wait.remote())
    zmesh.get(actor.__zmesh_ready__.remote())
    refs = [unsent, actor.wait.remote(), actor.wait.remote()]
    internal.withdraw_call(refs[-1])
    zmesh.wait(refs, num_returns=3)
    time.sleep(2 * CANCELLED_DELAY_S)
    assert cancelled(watch) == []


def test_removing_a_placement_group_is_no_failure(watch):
    group = placement_group([{"CPU": 1}])
    sleep = zmesh.remote(time.sleep).options(placement_group=group)
    await_running(watch, running := sleep.remote(60))
    refs = [running, sleep.remote(60)]
    remove_placement_group(group)
    for ref in refs:
        with pytest.raises(zmesh.exceptions.TaskPlacementGroupRemovedError):
            zmesh.get(ref)
    until(lambda: cancelled(watch) == sorted(ref.task_id() for ref in refs))
    assert (watch.now()["tasks"]["failed"], watch.failures()["rows"]) == (0, [])


def test_the_reason_of_a_failure_is_the_message_that_the_program_gets(watch):
    def fail(error):
        try:
            raise ValueError("inner " * 1000)
        except ValueError as inner:
            raise error from inner

    reasons = {
        "ValueError: first": ValueError("first\nValueError: second\n" + "long\n" * 2000),
        "ExceptionGroup: two (2 sub-exceptions)": ExceptionGroup("two", [ValueError("one"), KeyError("two")]),
        "KeyError": KeyError(),
        f"OSError: {'é' * 390}…": OSError("é" * 1000),
        "TypeError: a b": TypeError("a\0b"),
    }
    for reason, error in reasons.items():
        with pytest.raises(type(error)):
            zmesh.get(ref := zmesh.remote(fail).remote(error))
        assert watch.task(ref.task_id())["reason"] == watch.failures()["rows"][0]["reason"] == reason


def test_a_task_that_fits_no_host_does_not_just_wait_for_its_turn():
    with zmesh.init("local", num_cpus=2, ray_semantics=True):
        watch = Watch()
        refs = [zmesh.remote(time.sleep).options(name=f"{cpus}", num_cpus=cpus).remote(60) for cpus in (2, 2, 8)]
        expected = {"2": True, "8": False}
        until(lambda: {wait["function"]: wait["is_plain"] for wait in watch.now()["waits"]} == expected)
        for ref in refs:
            zmesh.cancel(ref, force=True)


def test_an_item_that_fails_in_a_map_is_counted(watch):
    with pytest.raises(ZeroDivisionError):
        list(zmesh.map(lambda number: 1 / number, [1, 0]))
    assert [(row["count"], row["error_type"]) for row in watch.failures()["rows"]] == [(1, "ZeroDivisionError")]
    assert zmesh.get(zmesh.remote(abs).remote(-1)) == watch.now()["tasks"]["failed"] == 1


def test_tasks_that_fail_because_of_another_are_counted_and_linked(watch):
    def load():
        raise KeyError("price")

    first = zmesh.remote(load).options(name="load").remote()
    refs = [zmesh.remote(len).remote(first) for _ in range(500)]
    for ref in refs:
        with pytest.raises(KeyError):
            zmesh.get(ref)
    until(lambda: watch.now()["tasks"]["failed"] == 501)
    assert [(row["function"], row["count"]) for row in watch.task(first.task_id())["next"]] == [("len", 500)]
    assert "the result of load" in watch.task(refs[0].task_id())["error"]


@pytest.mark.parametrize("answer", ["c", "q"])
def test_a_task_that_raises_waits_in_the_debugger_on_request(watch, monkeypatch, answer):
    monkeypatch.setenv("ZMESH_POST_MORTEM", "1")

    def divide(amount):
        return amount / 0

    ref = zmesh.remote(divide).remote(42)
    until(lambda: [session["state"] for session in watch.debuggers()] == ["asks"])
    (session,) = watch.debuggers()
    (task,), (wait,) = watch.tasks()["rows"], watch.now()["waits"]
    assert f"is paused in the debugger at {session['where']}" in task["waits_for"]
    assert [task["waits_for"]] == watch.why(ref.task_id())["why"] == [wait["why"]]
    assert (wait["task_id"], watch.workers()["rows"][0]["state"]) == (ref.task_id(), "paused")
    watch.debug(session, "p amount * 1000\n")
    until(lambda: "42000" in watch.debug(session)["output"])
    assert "ZeroDivisionError" in watch.debug(session)["output"]
    watch.debug(session, f"{answer}\n")
    with pytest.raises(ZeroDivisionError):
        zmesh.get(ref)
    assert (watch.debuggers(), zmesh.get(zmesh.remote(abs).remote(-1))) == ([], 1)


def test_a_task_that_waits_in_its_main_thread_has_no_samples(watch):
    ref = zmesh.remote(lambda: time.sleep(1000)).remote()
    await_running(watch, ref)
    frames = watch.profile(seconds=0.5)["shared"]["frames"]
    zmesh.cancel(ref, force=True)
    assert frames == [] or not IS_LINUX


def test_the_calls_of_a_pool_have_the_name_of_its_function(watch):
    def invert(number):
        return 1 / number

    def failed():
        return {row["function"] for row in watch.tasks()["rows"] if row["error_type"] == "ZeroDivisionError"}

    with Pool(1) as pool:
        for call in pool.map, lambda *args: list(pool.imap(*args, chunksize=2)), lambda f, items: pool.apply(f, [0]):
            with pytest.raises(ZeroDivisionError):
                call(functools.partial(invert), [0] * 50)
        until(failed)
    assert failed() == {f"pool:{invert.__qualname__}"}

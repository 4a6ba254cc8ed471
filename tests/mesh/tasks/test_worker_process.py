"""A worker behaves like any Python process: signals, C stdio buffers, threads at exit, gevent and BLAS threads."""

import multiprocessing
import os
import signal
import subprocess
import sys
import time

import pytest

import zmesh
from tests.mesh.programs import run_program
from tests.until import HANGS_S, until
from zmesh.exceptions import TaskCancelledError


@pytest.fixture
def mesh():
    with zmesh.init("local", num_cpus=2):
        yield


def test_sigint_stops_a_subprocess_that_a_task_started(mesh):
    @zmesh.remote
    def interrupt():
        os.kill(os.getpid(), signal.SIGINT)  # the worker itself ignores it
        with subprocess.Popen(["sleep", str(HANGS_S)]) as child:
            child.send_signal(signal.SIGINT)
        return child.returncode

    assert zmesh.get(interrupt.remote()) == -signal.SIGINT


def test_sigint_raises_keyboard_interrupt_in_a_process_forked_by_a_task(mesh):
    def child():
        try:
            signal.raise_signal(signal.SIGINT)
        except KeyboardInterrupt:
            os._exit(7)

    @zmesh.remote
    def fork():
        process = multiprocessing.get_context("fork").Process(target=child)
        process.start()
        process.join()
        return process.exitcode

    assert zmesh.get(fork.remote()) == 7


def test_a_task_with_its_own_signal_handlers_can_be_cancelled(mesh, tmp_path):
    @zmesh.remote
    def train():
        for number in (signal.SIGUSR1, signal.SIGUSR2, signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda *_: (tmp_path / "handled").touch())
        (tmp_path / "began").touch()
        time.sleep(600)

    ref = train.remote()
    until((tmp_path / "began").exists)
    zmesh.cancel(ref)
    with pytest.raises(TaskCancelledError):
        zmesh.get(ref, timeout=HANGS_S)
    assert not (tmp_path / "handled").exists()


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="OpenBLAS starts no more threads than there are cores")
def test_blas_thread_count_matches_the_cpus_of_each_task(mesh):
    pytest.importorskip("threadpoolctl")

    @zmesh.remote
    def threads():
        import numpy  # noqa: F401
        import threadpoolctl

        return {pool["num_threads"] for pool in threadpoolctl.threadpool_info()}

    assert [zmesh.get(threads.options(num_cpus=cpus).remote()) for cpus in (1, 2, 1)] == [{1}, {2}, {1}]


@pytest.mark.parametrize("end", ["pass", "sys.exit(3)"])
def test_c_stdio_buffers_are_flushed_at_exit(tmp_path, monkeypatch, end):
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    code = f"""
import ctypes
@zmesh.remote
class Solver:
    def solve(self):
        c = ctypes.CDLL(None)
        c.fopen.restype = ctypes.c_void_p
        c.fputs(b"42", ctypes.c_void_p(c.fopen(b"solver.log", b"w")))
        c.printf(b"no newline")
        {end}
zmesh.wait([Solver.remote().solve.remote()])
"""
    done = run_program(tmp_path, code)
    assert "no newline" in done.stdout
    assert (tmp_path / "solver.log").read_text() == "42"


@pytest.mark.skipif(sys.platform != "linux", reason="it needs the GNU runtime libraries")
def test_fortran_units_and_cout_are_flushed_at_exit(tmp_path):
    pytest.importorskip("scipy")
    code = """
import ctypes, glob, scipy
@zmesh.remote
def solve():
    fortran = ctypes.CDLL(max(glob.glob(f"{scipy.__path__[0]}.libs/libgfortran*"), key=len))
    fortran._gfortran_st_open((ctypes.c_int * 256)(0, 10))  # open(10)
    fortran._gfortran_fputc(ctypes.byref(ctypes.c_int(10)), b"F", ctypes.c_size_t(1))
    cpp = ctypes.CDLL("libstdc++.so.6")
    cpp._ZNSt8ios_base15sync_with_stdioEb(False)
    cpp._ZNSo5writeEPKcl(ctypes.byref(ctypes.c_void_p.in_dll(cpp, "_ZSt4cout")), b"from C++", ctypes.c_long(8))
    return os.path.getsize("fort.10")
assert zmesh.get(solve.remote()) == 0
"""
    done = run_program(tmp_path, code)
    assert ((tmp_path / "fort.10").read_text(), "from C++" in done.stdout) == ("F", True)
    assert "has not closed" not in done.stderr


def test_c_stdout_is_line_buffered(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    code = """
import ctypes
@zmesh.remote(max_retries=0)
def crash():
    ctypes.CDLL(None).puts(b"from C")
    print("from Python", file=sys.__stdout__)
    os._exit(1)
zmesh.wait([crash.remote()])
"""
    printed = run_program(tmp_path, code).stdout
    assert "from C" in printed
    assert "from Python" in printed


def test_actor_exit_waits_for_threads_and_ends_those_that_never_finish(tmp_path):
    code = """
import concurrent.futures, threading
def write(name):
    time.sleep(0.5)
    open(name, "w").close()
@zmesh.remote
class Writer:
    def start(self):
        self.pool = concurrent.futures.ThreadPoolExecutor(1)
        self.pool.submit(write, "of_pool")
        threading.Thread(target=write, args=("of_thread",)).start()
        threading.Thread(target=threading.Event().wait, name="endless").start()
zmesh.get(Writer.remote().start.remote())
"""
    done = run_program(tmp_path, code)
    assert (tmp_path / "of_pool").exists()
    assert (tmp_path / "of_thread").exists()
    assert not done.stderr


def patch():
    from gevent import monkey

    monkey.patch_all()


def test_a_gevent_patched_worker_releases_its_cpu_and_can_be_cancelled(mesh, tmp_path):
    pytest.importorskip("gevent")
    inner = zmesh.remote(abs)

    @zmesh.remote(num_cpus=2)
    def outer():
        patch()
        import gevent

        first = zmesh.get(inner.remote(-1))
        waits = [gevent.spawn(lambda x: zmesh.get(inner.remote(x)), x) for x in (-2, -3)]
        return [first, *(wait.get() for wait in waits)]

    @zmesh.remote(max_retries=0)
    def sleep():
        patch()
        try:
            (tmp_path / "began").touch()
            while True:
                time.sleep(0.01)
        finally:
            (tmp_path / "interrupted").touch()

    assert [zmesh.get(outer.remote(), timeout=HANGS_S) for _ in range(2)] == [[1, 2, 3]] * 2
    ref = sleep.remote()
    until((tmp_path / "began").exists)
    zmesh.cancel(ref)
    with pytest.raises(TaskCancelledError):
        zmesh.get(ref, timeout=HANGS_S)
    assert (tmp_path / "interrupted").exists()


def test_a_task_reacquires_its_cpu_after_a_single_wait_times_out(tmp_path):
    @zmesh.remote
    def outer():
        child = zmesh.remote(abs).options(num_gpus=1).remote(-1)
        zmesh.wait([child], timeout=0.1)
        (tmp_path / "polled").touch()
        time.sleep(HANGS_S)

    with zmesh.init("local", num_cpus=1, num_gpus=1):
        ref = outer.options(num_gpus=1).remote()
        until((tmp_path / "polled").exists)
        until(lambda: not zmesh.available_resources().get("CPU"))
        zmesh.cancel(ref)


def test_a_gevent_patched_task_gets_results_after_the_background_thread_has_seen_new_sockets():
    pytest.importorskip("gevent")

    @zmesh.remote
    def outer():
        child = zmesh.remote(lambda: time.sleep(1)).remote()  # this binds a socket
        time.sleep(0.3)
        return zmesh.get(child, timeout=HANGS_S / 4)

    with zmesh.init("local", num_cpus=1):
        zmesh.get(zmesh.remote(patch).remote())
        assert zmesh.get(outer.remote(), timeout=HANGS_S) is None


@pytest.mark.parametrize(("is_patched", "timeout"), [(True, None), (True, 0.001), (False, 0)])
def test_a_wait_loop_releases_its_cpu_even_in_a_gevent_patched_worker(is_patched, timeout):
    pytest.importorskip("gevent")

    @zmesh.remote
    def outer():
        pending = [zmesh.remote(lambda: time.sleep(0.02)).remote() for _ in range(30)]
        while pending:
            _, pending = zmesh.wait(pending, timeout=timeout)
        return 1

    with zmesh.init("local", num_cpus=1):
        if is_patched:
            zmesh.get(zmesh.remote(patch).remote())
        assert zmesh.get([outer.remote() for _ in range(3)], timeout=HANGS_S) == [1, 1, 1]


@pytest.mark.parametrize("kind", ["plain", "threaded", "async"])
def test_a_gevent_patched_worker_can_become_an_actor(kind):
    pytest.importorskip("gevent")

    class Plain:
        def absolute(self, x):
            return zmesh.get(zmesh.remote(abs).remote(x))

    class Async:
        async def absolute(self, x):
            return await zmesh.remote(abs).remote(x)

    with zmesh.init("local", num_cpus=1):
        zmesh.get(zmesh.remote(patch).remote())
        cls = zmesh.remote(Async if kind == "async" else Plain)
        actor = cls.options(max_concurrency=1 if kind == "plain" else 2).remote()
        assert zmesh.get([actor.absolute.remote(-x) for x in range(4)], timeout=HANGS_S) == [0, 1, 2, 3]

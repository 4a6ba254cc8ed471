"""What users do on one machine. These tests assume no particular system: CI also runs them in the emulation, in gVisor
and on macOS."""

import asyncio
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import psutil
import pytest

import zmesh
from tests.portable.support import IS_GVISOR
from tests.until import HANGS_S, until
from zmesh import _system

ZMESH = [sys.executable, "-m", "zmesh_cli.main"]


@pytest.fixture(scope="module")
def mesh():
    with zmesh.init(num_cpus=1, object_store_memory=64 << 20):
        yield


def get(refs):
    return zmesh.get(refs, timeout=HANGS_S)


def is_gone(pid):
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_tasks_and_nested_tasks(mesh):
    square = zmesh.remote(lambda x: x * x)
    assert sum(get([square.remote(x) for x in range(300)])) == 8_955_050
    assert get(zmesh.remote(lambda: zmesh.get(square.remote(7))).remote()) == 49


def test_plain_and_async_actors(mesh):
    class Plain:
        def one(self):
            return 1

    class Async:
        async def one(self):
            return await asyncio.sleep(0.001, 1)

    assert get([zmesh.remote(cls).remote().one.remote() for cls in (Plain, Async)]) == [1, 1]


@pytest.mark.parametrize("length", [20_000, 1_000_000])
def test_changes_to_an_array_never_reach_another_reader(mesh, length):
    @zmesh.remote
    def spoil(array):
        total, array[:] = array.sum(), -1
        return total, array.flags.owndata

    ref = zmesh.put(np.ones(length))
    for _ in range(3):
        assert get(spoil.remote(ref)) == (length, False)
        mine = get(ref)
        assert mine.sum() == length
        mine[:] = -2
        del mine


def test_a_reused_segment_shows_its_new_object(mesh):
    total = zmesh.remote(lambda array: array.sum())
    for value in range(6):
        assert get(total.remote(zmesh.put(np.full(500_000, value)))) == 500_000 * value


def test_objects_beyond_the_store_are_spilled_and_restored(mesh):
    refs = [zmesh.put(np.full(16 << 20, value, "uint8")) for value in range(6)]
    assert [set(get(ref)[::4096]) for ref in refs] == [{value} for value in range(6)]


def test_a_killed_worker_is_reported_and_its_slot_is_used_again(mesh):
    with pytest.raises(zmesh.exceptions.WorkerDiedError, match="SIGKILL"):
        get(zmesh.remote(max_retries=1)(lambda: os.kill(os.getpid(), signal.SIGKILL)).remote())
    assert get(zmesh.remote(abs).remote(-1)) == 1


def test_a_running_task_is_cancelled(mesh, tmp_path):
    started = tmp_path / "started"
    ref = zmesh.remote(lambda: (started.touch(), time.sleep(600))).remote()
    until(started.exists)
    zmesh.cancel(ref)
    with pytest.raises(zmesh.exceptions.TaskCancelledError):
        get(ref)


def test_tasks_have_the_umask_and_variables_of_the_program():
    script = (
        "import os, zmesh; os.umask(0o027); zmesh.init(num_cpus=1); os.environ['LATER'] = 'yes'\n"
        "print(zmesh.get(zmesh.remote(lambda: (oct(os.umask(0)), os.environ['LATER'])).remote()))"
    )
    assert subprocess.check_output([sys.executable, "-c", script], text=True, timeout=HANGS_S) == "('0o27', 'yes')\n"


@pytest.mark.parametrize("victim", ["program", "node", "fork server"])
def test_no_worker_outlives_a_killed_ancestor(victim, tmp_path):
    script = f"""
import os, subprocess, time, zmesh
@zmesh.remote
def work():
    child = subprocess.Popen(["sleep", "600"], process_group=0)
    with open({str(tmp_path / "pids")!r}, "w") as file:
        print(os.getpid(), child.pid, file=file)
    time.sleep(600)
zmesh.init(num_cpus=1)
ref = work.remote()
time.sleep(600)
"""
    pids = tmp_path / "pids"
    with subprocess.Popen([sys.executable, "-c", script]) as program:
        try:
            until(lambda: pids.exists() and pids.read_text().endswith("\n"))
            worker, child = map(int, pids.read_text().split())
            fork_server, node = psutil.Process(worker).parents()[:2]
            os.kill({"program": program.pid, "node": node.pid, "fork server": fork_server.pid}[victim], signal.SIGKILL)
            until(lambda: all(map(is_gone, (worker, fork_server.pid))))
            if victim != "fork server" and not IS_GVISOR:  # see docs/start/install.md
                until(lambda: is_gone(child))
            elif not is_gone(child):
                psutil.Process(child).kill()
        finally:
            program.kill()
    until(lambda: is_gone(node.pid))


def test_map_runs_commands_and_enforces_their_timeout():
    def run(*words, lines):
        return subprocess.run([*ZMESH, "map", *words], input=lines, capture_output=True, text=True, timeout=HANGS_S)

    lines = "".join(f"{number}\n" for number in range(60))
    assert run("-k", "echo", "{}", lines=lines).stdout == lines
    late = run("--timeout", "0.2", "sleep", "{}", lines="600\n")
    assert (late.returncode, "Traceback" in late.stderr) == (1, False)


def test_a_named_node_starts_shows_its_stacks_and_stops(tmp_path: Path):
    def run(*words):
        return subprocess.check_output([*ZMESH, *words], text=True, timeout=HANGS_S)

    run("up", "--name", "laptop", "--host", "127.0.0.1", "--num-cpus", "1")
    try:
        assert "hello" in run("run", "--node", "laptop", "--", "echo", "hello")
        if not IS_GVISOR:
            assert "forkserver.py" in run("stack", "--node", "laptop")
    finally:
        run("down", "--node", "laptop")


@pytest.mark.parametrize("bare", ["0", "1"])
def test_workers_of_a_bare_fork_server_import_packages_themselves(bare):
    script = """
import os, sys, psutil, zmesh, zmesh.serve._system_actors
zmesh.init(num_cpus=1, preload=["numpy"])
def look():
    node = psutil.Process().parent().parent()
    return "numpy" in sys.modules, "zmesh.serve" in sys.modules, node.ppid()
has_numpy, has_serve, ancestor = zmesh.get(zmesh.remote(look).remote())
print(has_numpy, has_serve, ancestor != os.getpid())
"""
    variables = os.environ | {"ZMESH_BARE_FORK": bare}
    output = subprocess.check_output([sys.executable, "-c", script], env=variables, text=True, timeout=HANGS_S)
    assert output.split() == 3 * [str(bare == "0" and _system.IS_LINUX)]


@pytest.mark.parametrize("call", ["remote(start).remote()", "remote(Starter).remote().start.remote()"])
def test_a_process_in_its_own_group_ends_when_its_worker_exits(call):
    script = f"""
import subprocess, zmesh
def start(self=None):
    return subprocess.Popen(["sleep", "600"], process_group=0).pid
Starter = type("Starter", (), {{"start": start}})
print(zmesh.get(zmesh.{call}))
"""
    child = int(subprocess.check_output([sys.executable, "-c", script], timeout=HANGS_S))
    try:
        if not IS_GVISOR:  # see docs/start/install.md
            until(lambda: is_gone(child), 10)
    finally:
        if not is_gone(child):
            psutil.Process(child).kill()


DAEMON = """
import os, sys, time, numpy, zmesh
LENGTHS = 100, 20_000, 100_000, 1_000_000
make = zmesh.remote(lambda length, value: numpy.full(length, value))

def overwrite():
    for _ in range(3):
        zmesh.get([make.remote(length, 9) for length in LENGTHS] + [zmesh.put(numpy.zeros(n)) for n in LENGTHS])

def daemonize():
    arrays = zmesh.get([make.remote(n, 1) for n in LENGTHS] + [zmesh.put(numpy.ones(n)) for n in LENGTHS])
    if child := os.fork():
        os.waitpid(child, 0)
        while not os.path.exists("closed"):
            time.sleep(0.01)
        return
    os.setsid()
    os.closerange(0, 4096)
    if os.fork() == 0:
        files = [open("closed", "a") for _ in range(64)]  # they reuse the numbers of the closed descriptors
        deadline = time.monotonic() + 120
        while not os.path.exists("read") and time.monotonic() < deadline:
            time.sleep(0.01)
        are_intact = [bool((array == 1).all()) for array in arrays]
        del arrays
        [os.fstat(file.fileno()) for file in files]
        with open("result", "w") as file:
            file.write(str(are_intact))
    os._exit(0)

zmesh.init(sys.argv[1])
zmesh.get(zmesh.remote(daemonize).remote()) if sys.argv[2] == "worker" else daemonize()
overwrite()
if sys.argv[2] == "killed driver":
    os._exit(0)
"""


@pytest.mark.parametrize(
    ("node", "parent"), [("local", "driver"), ("local", "worker"), ("up", "worker"), ("up", "killed driver")]
)
def test_a_daemon_keeps_its_arrays_and_its_files(tmp_path, node, parent):
    result = tmp_path / "result"
    with tempfile.TemporaryDirectory(prefix="zt-") as runtime:
        settings = {"cwd": tmp_path, "env": os.environ | {"XDG_RUNTIME_DIR": runtime}, "timeout": HANGS_S}
        try:
            if node == "up":
                subprocess.run([*ZMESH, "up", "--name", "up", "--num-cpus", "1"], check=True, **settings)
            subprocess.run([sys.executable, "-c", DAEMON, node, parent], check=True, **settings)
        finally:
            subprocess.run([*ZMESH, "down", "--all", "--now"], check=True, **settings)
            (tmp_path / "read").touch()
    until(lambda: result.exists() and result.read_text())
    assert result.read_text() == str([True] * 8)


def test_a_lifeline_is_held_until_a_daemon_has_exited_or_run_another_program():
    script = """
import os, subprocess, sys, time
from zmesh._runtime.store import lifelines
(watched, holder), (from_child, to_parent), (from_parent, to_child) = lifelines.create(), os.pipe(), os.pipe()
other = subprocess.Popen(["cat"], stdin=subprocess.PIPE, preexec_fn=int)
if os.fork() == 0:
    os.dup2(from_parent, 0)
    os.closerange(3, 4096)
    os.read(0, 1)
    os._exit(0)
del holder
os.close(to_parent)
os.read(from_child, 1)
assert not lifelines.is_released(watched.fileno())
os.close(to_child)
while not lifelines.is_released(watched.fileno()):
    time.sleep(0.01)
"""
    subprocess.run([sys.executable, "-c", script], check=True, timeout=HANGS_S)

"""Starting and stopping real nodes and workers: exits are reported, and no process is left behind.

A stub node (STAND_IN) uses the forkserver as a real node does, and takes commands from its stdin. Its workers run the
program that the test wrote for their slot.
"""

import contextlib
import gc
import importlib.util
import json
import os
import pathlib
import select
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest

from tests.processes import gone
from tests.until import until
from zmesh._runtime.host import processes, rundir
from zmesh._runtime.host.processes import describe_status
from zmesh.exceptions import ConfigError, NotRunningError

DEADLINE_S = 60.0

STAND_IN = r"""
import errno, importlib.util, json, os, select, signal, sys, time


def main(ready):
    "A node that only starts and stops."
    settings = json.load(sys.stdin)
    do = settings["do"]
    if "pid_file" in settings:
        with open(settings["pid_file"], "w") as file:
            file.write(str(os.getpid()))
    if do == "die":
        print("the reason is here", file=sys.stderr)
        os.kill(os.getpid(), signal.SIGKILL)
    if do == "hang":
        time.sleep(60)
    if do == "refuse":
        os.write(ready, json.dumps({"error": "no such setting: x", "kind": "ConfigError"}).encode() + b"\n")
        sys.exit(2)
    from zmesh._runtime.host.rundir import RunDir

    if do == "stubborn":
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    run_dir = RunDir.create(settings["name"])
    record = {"pid": os.getpid(), "node": "00" * 8, "private": bool(settings["driver"]), "path": run_dir.path}
    record |= {"driver": settings["driver"], "hash": hash("x"), "zmesh": sys.modules["zmesh"].__file__}
    record |= {"hooked": importlib.util.find_spec("zmesh_cli") is not None, "given": settings}
    run_dir.write_record(record)
    null = os.open(os.devnull, os.O_RDWR)
    for fd in (0, 1, 2):
        os.dup2(null, fd)
    os.write(ready, json.dumps(record).encode() + b"\n")
    os.close(ready)
    while True:
        signal.pause()


generation = 0  # 0 the node, 1 the forkserver, 2 a worker


def born():
    global generation
    generation += 1
    if generation == 2 and "slow-birth" in sys.argv:
        time.sleep(0.4)


def fork_server(folder):
    "A node that only runs a forkserver. Commands and events are lines of JSON."
    from zmesh._runtime.worker.blackbox import BlackBoxes
    from zmesh._runtime.worker.forkserver import ForkServer, Started

    os.register_at_fork(after_in_child=born)
    fork = os.fork

    def fork_or_fail():
        if generation and "no-fork" in sys.argv:
            raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        return fork()

    os.fork = fork_or_fail

    def run_worker(start):
        with open(f"{folder}/{start.slot}.py") as file:
            program = file.read()
        exec(program, {"start": start})

    def emit(*words):
        sys.stdout.write(json.dumps(words) + "\n")
        sys.stdout.flush()

    def drain(fd):
        text = b""
        try:
            while data := os.read(fd, 65536):
                text += data
        except BlockingIOError:
            pass
        os.close(fd)
        return text.decode()

    def make_worker():
        import colorsys

        return run_worker

    forks = ForkServer.start(BlackBoxes(1024), make_worker, [])
    pipes = {}
    emit("forkserver", 0, forks.pid)
    poll = select.poll()
    poll.register(0, select.POLLIN)
    poll.register(forks.fileno(), select.POLLIN)
    lines = b""
    while True:
        for fd, _ in poll.poll():
            if fd != 0:
                for report in forks.reports():
                    slot = int.from_bytes(report.peer, "big")
                    if isinstance(report, Started):
                        emit("started", slot, report.pid)
                    else:
                        out, err = pipes.pop(slot)
                        emit("ended", slot, report.pid, report.status, drain(out), drain(err))
                if forks.died:
                    emit("died", 0)
                    poll.unregister(forks.fileno())
                continue
            data = os.read(0, 65536)
            if not data:
                return
            *whole, lines = (lines + data).split(b"\n")
            for verb, slot in map(json.loads, whole):
                peer = slot.to_bytes(16, "big")
                if verb == "spawn":
                    pipes[slot] = forks.spawn(peer, slot)
                elif verb == "spawn_to":
                    for each in range(slot):
                        pipes[each] = forks.spawn(each.to_bytes(16, "big"), each)
                    emit("asked", 0, forks.died)
                elif verb == "kill":
                    forks.kill(peer)
                elif verb == "close":
                    poll.unregister(forks.fileno())
                    forks.close()
                    emit("closed", 0)


if __name__ == "__main__":
    fork_server(sys.argv[1])
"""


class WorkerExit(NamedTuple):
    pid: int
    status: int
    stdout: str
    stderr: str

    @property
    def returncode(self) -> int:
        return os.waitstatus_to_exitcode(self.status)


class StandIn:
    """A stand-in node with a forkserver."""

    def __init__(self, folder: pathlib.Path, *flags: str) -> None:
        script = folder / "stand_in.py"
        script.write_text(STAND_IN)
        self._folder = folder
        self._process = subprocess.Popen(
            [sys.executable, str(script), str(folder), *flags],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},
        )
        self._events: list[list[Any]] = []
        self._rest = b""
        self.pids_to_kill: list[int] = []  # at teardown, in case a test failed
        self.pid = self._process.pid
        (self.forkserver,) = self.receive("forkserver")

    def send(self, verb: str, slot: int = 0) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps((verb, slot)).encode() + b"\n")
        self._process.stdin.flush()

    def receive(self, verb: str, slot: int = 0) -> list[Any]:
        """Wait for the first event of this kind about this slot, and return its remaining fields."""
        deadline = time.monotonic() + DEADLINE_S
        assert self._process.stdout is not None
        fd = self._process.stdout.fileno()
        while True:
            for event in self._events:
                if event[:2] == [verb, slot]:
                    self._events.remove(event)
                    return event[2:]
            ready, _, _ = select.select([fd], [], [], max(0.0, deadline - time.monotonic()))
            data = os.read(fd, 65536) if ready else b""
            assert data, f"the stand-in never sent {verb} {slot}; it sent {self._events}"
            *lines, self._rest = (self._rest + data).split(b"\n")
            self._events += map(json.loads, lines)

    def wait_for_exit(self, slot: int) -> WorkerExit:
        return WorkerExit(*self.receive("ended", slot))

    def spawn(self, slot: int, program: str) -> int:
        """Start a worker that runs a program, and return its pid."""
        (self._folder / f"{slot}.py").write_text(program)
        self.send("spawn", slot)
        (pid,) = self.receive("started", slot)
        self.pids_to_kill.append(pid)
        return pid

    def pid_in(self, name: str) -> int:
        """Return the pid that a program wrote to a file."""
        path = self._folder / name
        assert until(lambda: path.exists() and path.read_text().endswith("\n"))
        self.pids_to_kill.append(int(path.read_text()))
        return self.pids_to_kill[-1]

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        for stream in (self._process.stdin, self._process.stdout):
            assert stream is not None
            with contextlib.suppress(BrokenPipeError):
                stream.close()
        for pid in self.pids_to_kill:
            with contextlib.suppress(ProcessLookupError):  # the forkserver ends them, too
                if not gone(pid):
                    os.kill(pid, signal.SIGKILL)


@pytest.fixture
def node(tmp_path: pathlib.Path) -> Iterator[StandIn]:
    stand_in = StandIn(tmp_path)
    yield stand_in
    stand_in.close()


SLEEP = """
import os, time
with open({path!r}, "w") as file:
    file.write(f"{{os.getpid()}}\\n")
time.sleep(60)
"""

LEAVE_BEHIND = """
import os, subprocess
child = subprocess.Popen({command})
with open({path!r}, "w") as file:
    file.write(f"{{child.pid}}\\n")
{then}
"""


def spawn_with_child(node: StandIn, tmp_path: pathlib.Path, command: str, then: str) -> tuple[int, int]:
    """Run a worker that starts a process; returns the pids of both."""
    worker = node.spawn(1, LEAVE_BEHIND.format(command=command, path=str(tmp_path / "child"), then=then))
    return worker, node.pid_in("child")


def spawn_sleeper(node: StandIn, tmp_path: pathlib.Path) -> int:
    """Run a worker that sleeps; returns its pid once it is in its program."""
    node.spawn(1, SLEEP.format(path=str(tmp_path / "worker")))
    return node.pid_in("worker")


# The forkserver.


def test_worker_output_goes_to_its_pipes(node: StandIn) -> None:
    node.spawn(1, "import sys; print('out'); print('err', file=sys.stderr)")
    ended = node.wait_for_exit(1)
    assert (ended.status, ended.stdout, ended.stderr) == (0, "out\n", "err\n")


def test_workers_inherit_the_imports_of_the_forkserver(node: StandIn) -> None:
    node.spawn(1, "import sys; print('colorsys' in sys.modules)")
    assert node.wait_for_exit(1).stdout == "True\n"


def test_the_exit_code_of_a_worker_is_reported(node: StandIn) -> None:
    pid = node.spawn(1, "import os; os._exit(3)")
    ended = node.wait_for_exit(1)
    assert ended.pid == pid
    assert ended.returncode == 3


def test_the_signal_that_ended_a_worker_is_reported(node: StandIn) -> None:
    node.spawn(1, "import os, signal; os.kill(os.getpid(), signal.SIGSEGV)")
    assert node.wait_for_exit(1).returncode == -signal.SIGSEGV


def test_a_worker_that_raises_leaves_its_traceback_on_stderr(node: StandIn) -> None:
    node.spawn(1, "1 / 0")
    ended = node.wait_for_exit(1)
    assert ended.returncode == 1
    assert "ZeroDivisionError" in ended.stderr


def test_kill_terminates_a_worker_and_its_subprocesses(node: StandIn, tmp_path: pathlib.Path) -> None:
    worker, child = spawn_with_child(node, tmp_path, "['sleep', '60']", "child.wait()")
    node.send("kill", 1)
    assert node.wait_for_exit(1).returncode == -signal.SIGKILL
    assert until(lambda: gone(worker) and gone(child))


def test_subprocesses_are_killed_when_their_worker_exits(node: StandIn, tmp_path: pathlib.Path) -> None:
    _, child = spawn_with_child(node, tmp_path, "['sleep', '60']", "os._exit(0)")
    assert node.wait_for_exit(1).status == 0
    assert until(lambda: gone(child))


def test_subprocess_in_its_own_process_group_is_killed_with_its_worker(node: StandIn, tmp_path: pathlib.Path) -> None:
    """`timeout 60 COMMAND` creates its own process group."""
    _, child = spawn_with_child(node, tmp_path, "['sleep', '60'], process_group=0", "os._exit(0)")
    node.wait_for_exit(1)
    assert until(lambda: gone(child))


def test_background_subprocess_survives_the_exit_of_another_worker(node: StandIn, tmp_path: pathlib.Path) -> None:
    """It is an orphan with its own process group, so only an inherited marker identifies its worker."""
    command = f"sh -c 'timeout 60 sleep 60 & echo $! > {tmp_path}/behind'"
    worker, _ = spawn_with_child(
        node, tmp_path, f'"exec {command}", shell=True', "child.wait(); os.kill(os.getpid(), 19)"
    )
    background = node.pid_in("behind")
    assert until(lambda: os.getpgid(background) == background)
    for slot in (2, 3):  # once the second has started, the cleanup after the first is complete
        node.spawn(slot, "")
        node.wait_for_exit(slot)
    assert not gone(background)
    os.kill(worker, signal.SIGKILL)
    node.wait_for_exit(1)
    assert until(lambda: gone(background))


def test_workers_end_when_the_forkserver_is_killed(node: StandIn, tmp_path: pathlib.Path) -> None:
    worker = spawn_sleeper(node, tmp_path)
    os.kill(node.forkserver, signal.SIGKILL)
    node.receive("died")
    assert until(lambda: gone(worker))


def test_a_worker_exits_if_the_forkserver_dies_before_pdeathsig_is_set(
    tmp_path: pathlib.Path,
) -> None:
    node = StandIn(tmp_path, "slow-birth")
    try:
        worker = node.spawn(1, "import time; time.sleep(60)")
        os.kill(node.forkserver, signal.SIGKILL)
        node.receive("died")
        assert until(lambda: gone(worker))
    finally:
        node.close()


def test_forkserver_and_workers_end_when_the_node_is_killed(node: StandIn, tmp_path: pathlib.Path) -> None:
    worker = spawn_sleeper(node, tmp_path)
    os.kill(node.pid, signal.SIGKILL)
    assert until(lambda: gone(node.forkserver) and gone(worker))


def test_subprocesses_of_tasks_are_killed_when_the_node_is_killed(node: StandIn, tmp_path: pathlib.Path) -> None:
    _, child = spawn_with_child(node, tmp_path, "['sleep', '60']", "child.wait()")
    os.kill(node.pid, signal.SIGKILL)
    assert until(lambda: gone(child))


def test_task_subprocesses_are_killed_when_a_node_dies_with_unread_worker_exit_notifications(
    node: StandIn, tmp_path: pathlib.Path
) -> None:
    brief = node.spawn(2, "import time; time.sleep(60)")
    _, child = spawn_with_child(node, tmp_path, "['sleep', '60'], process_group=0", "child.wait()")
    os.kill(node.pid, signal.SIGSTOP)
    os.kill(brief, signal.SIGKILL)
    assert until(lambda: not pathlib.Path(f"/proc/{brief}").exists())  # reaped, so it was reported
    os.kill(node.pid, signal.SIGKILL)
    assert until(lambda: gone(child))


def test_closing_the_forkserver_stops_all_its_descendants(node: StandIn, tmp_path: pathlib.Path) -> None:
    worker, child = spawn_with_child(node, tmp_path, "['sleep', '60']", "child.wait()")
    node.send("close")
    node.receive("closed")
    assert until(lambda: gone(node.forkserver) and gone(worker) and gone(child))


DESCRIPTORS = """
import os
for fd in sorted(os.listdir("/proc/self/fd"), key=int)[:-1]:  # the last is that of listdir
    print(fd if int(fd) < 3 else os.readlink("/proc/self/fd/" + fd), os.get_inheritable(int(fd)))
"""


def test_worker_inherits_only_the_standard_streams_and_the_shared_memory_used_for_monitoring(node: StandIn) -> None:
    node.spawn(1, DESCRIPTORS)
    output = node.wait_for_exit(1).stdout
    boxes = "/memfd:zmesh-boxes (deleted) False\n" * 2  # mmap keeps a duplicate
    assert output == f"0 True\n1 True\n2 True\n{boxes}/memfd:zmesh-recorders (deleted) False\n"


def test_a_worker_leads_a_process_group_in_the_session_of_its_node(node: StandIn) -> None:
    pid = node.spawn(1, "import os; print(os.getsid(0), os.getpgid(0))")
    assert node.wait_for_exit(1).stdout == f"{os.getsid(node.pid)} {pid}\n"


def test_the_oom_killer_prefers_workers_to_the_node(node: StandIn) -> None:
    node.spawn(1, "print(open('/proc/self/oom_score_adj').read().strip())")
    assert int(node.wait_for_exit(1).stdout) >= 800


def test_a_failed_fork_is_reported_as_a_worker_exit(tmp_path: pathlib.Path) -> None:
    node = StandIn(tmp_path, "no-fork")
    try:
        for slot in (1, 2):
            node.send("spawn", slot)
            ended = node.wait_for_exit(slot)
            assert ended.pid == 0
            assert ended.status != 0
    finally:
        node.close()


@pytest.mark.slow
def test_a_forkserver_with_a_full_request_socket_is_not_considered_dead(node: StandIn, tmp_path: pathlib.Path) -> None:
    """A suspended forkserver simulates a slow one: its socket fills up, and the remaining requests are queued."""
    count = 400
    for slot in range(count):
        (tmp_path / f"{slot}.py").write_text("")
    os.kill(node.forkserver, signal.SIGSTOP)
    node.send("spawn_to", count)
    (died,) = node.receive("asked")
    os.kill(node.forkserver, signal.SIGCONT)
    assert not died
    for slot in range(count):
        node.wait_for_exit(slot)


def test_fifty_workers_are_forked_at_once(node: StandIn, tmp_path: pathlib.Path) -> None:
    for slot in range(50):
        (tmp_path / f"{slot}.py").write_text("import time; time.sleep(60)")
    node.send("spawn_to", 50)
    for slot in range(50):
        (pid,) = node.receive("started", slot)
        node.pids_to_kill.append(pid)


# Starting and stopping nodes.


@pytest.fixture
def home(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[pathlib.Path]:
    """Make start_node start the stand-in, in a temporary run directory. Yield a directory for its files."""
    (tmp_path / "stand_in.py").write_text(STAND_IN)
    monkeypatch.syspath_prepend(str(tmp_path))
    assert "zmesh._runtime.node.start" in processes._BOOT
    monkeypatch.setattr(processes, "_BOOT", processes._BOOT.replace("zmesh._runtime.node.start", "stand_in"))
    short = pathlib.Path(f"/tmp/zt-{os.getpid()}-{os.urandom(3).hex()}")
    short.mkdir(mode=0o700)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(short))
    yield tmp_path
    for record in rundir.list_running():
        os.kill(record["pid"], signal.SIGKILL)
        with contextlib.suppress(ChildProcessError):
            os.waitpid(record["pid"], 0)
    shutil.rmtree(short)


def stop(node: processes.NodeProcess) -> None:
    """Stop a node of this test and reap it."""
    processes.stop_node(node.record, DEADLINE_S)
    processes.reap(node.pid)


def test_started_node_is_discoverable_and_is_a_session_leader(home: pathlib.Path) -> None:
    node = processes.start_node({"do": "ready"}, private=False, name="here")
    record = rundir.find("here")
    assert record is not None
    assert record["pid"] == node.pid == os.getsid(node.pid)
    assert node.record["driver"] == 0
    stop(node)


def test_node_started_by_a_driver_receives_the_drivers_pid(home: pathlib.Path) -> None:
    node = processes.start_node({"do": "ready"}, private=True)
    assert node.record["driver"] == os.getpid()
    stop(node)


def test_node_started_by_a_driver_leads_a_process_group_in_the_drivers_session(home: pathlib.Path) -> None:
    """Linux shares the CPUs between sessions: see start_node."""
    node = processes.start_node({"do": "ready"}, private=True)
    assert (os.getsid(node.pid), os.getpgid(node.pid)) == (os.getsid(0), node.pid)
    stop(node)


def test_node_settings_appear_in_neither_its_command_line_nor_its_environment(home: pathlib.Path) -> None:
    node = processes.start_node({"do": "ready", "key": "s3cret"}, private=True)
    assert node.record["given"]["key"] == "s3cret"
    for name in ("cmdline", "environ"):
        assert b"s3cret" not in pathlib.Path(f"/proc/{node.pid}/{name}").read_bytes()
    stop(node)


def test_late_settings_reach_the_node(home: pathlib.Path) -> None:
    node = processes.start_node({"do": "ready"}, private=True, late_settings=lambda: {"key": "late"})
    assert node.record["given"]["key"] == "late"
    stop(node)


def test_an_error_in_late_settings_leaves_no_process(home: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    launched = processes._launch(private=True)
    monkeypatch.setattr(processes, "_launch", lambda private: launched)
    with pytest.raises(ZeroDivisionError):
        processes.start_node({"do": "ready"}, private=True, late_settings=lambda: {"key": 1 / 0})
    assert gone(launched[0].pid)
    assert rundir.list_running() == []


def test_a_node_runs_the_same_zmesh_as_its_parent(home: pathlib.Path) -> None:
    node = processes.start_node({"do": "ready"}, private=True)
    assert node.record["zmesh"] == sys.modules["zmesh"].__file__
    stop(node)


def test_a_node_outlives_the_thread_that_started_it(home: pathlib.Path) -> None:
    nodes: list[processes.NodeProcess] = []
    thread = threading.Thread(target=lambda: nodes.append(processes.start_node({"do": "ready"}, private=True)))
    thread.start()
    thread.join()
    pidfd = processes.open_pidfd(nodes[0].pid)
    assert pidfd is not None
    assert not processes.wait_exit(pidfd, 0.1)
    os.close(pidfd)
    stop(nodes[0])


def test_a_configuration_error_of_the_node_is_raised_in_its_parent(home: pathlib.Path) -> None:
    with pytest.raises(ConfigError, match="no such setting: x"):
        processes.start_node({"do": "refuse", "pid_file": str(home / "pid")}, private=True)
    assert gone(int((home / "pid").read_text()))


def test_the_error_for_a_crash_during_startup_includes_stderr(home: pathlib.Path) -> None:
    with pytest.raises(NotRunningError, match=r"(?s)(-9|SIGKILL).*the reason is here"):
        processes.start_node({"do": "die"}, private=True)


def test_a_node_that_is_not_ready_in_time_is_killed(home: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(processes, "START_TIMEOUT_S", 0.3)
    file = home / "pid"

    def hangs() -> bool:
        return file.exists() and file.read_text() != ""

    with pytest.raises(NotRunningError, match=r"not ready after 0\.3 s"):
        processes.start_node({"do": "hang", "pid_file": str(file)}, private=True, meanwhile=lambda: until(hangs))
    assert gone(int(file.read_text()))


@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_interrupting_node_startup_leaves_no_process_behind(home: pathlib.Path) -> None:
    pid_file = home / "pid"

    def interrupt(number: int, frame: Any) -> None:
        if pid_file.exists() and pid_file.read_text():
            signal.setitimer(signal.ITIMER_REAL, 0)
            raise KeyboardInterrupt

    before = signal.signal(signal.SIGALRM, interrupt)
    signal.setitimer(signal.ITIMER_REAL, 0.02, 0.02)
    interrupted = False
    try:
        processes.start_node({"do": "hang", "pid_file": str(pid_file)}, private=True)
    except KeyboardInterrupt:
        interrupted = True
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    pid = int(pid_file.read_text())
    try:
        assert interrupted
        assert gone(pid)
    finally:
        gc.collect()  # what start_node left open is reported here, not in the next test
        if not gone(pid):
            os.kill(pid, signal.SIGKILL)
        with contextlib.suppress(ChildProcessError):
            os.waitpid(pid, 0)


def test_workers_inherit_the_hash_seed_of_the_driver(home: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A program that splits keys by hash() over its tasks sets PYTHONHASHSEED; its workers are forks of the node."""
    monkeypatch.setenv("PYTHONHASHSEED", "0")
    reference = subprocess.run([sys.executable, "-c", "print(hash('x'))"], stdout=subprocess.PIPE, check=True)
    node = processes.start_node({"do": "ready"}, private=True)
    assert node.record["hash"] == int(reference.stdout)
    stop(node)


@pytest.mark.skipif(importlib.util.find_spec("zmesh_cli") is None, reason="zmesh is not installed as editable")
def test_workers_can_import_what_the_driver_finds_by_an_import_hook(home: pathlib.Path) -> None:
    """An editable install is a .pth file that adds a hook: it is on no path that the driver could hand over."""
    node = processes.start_node({"do": "ready"}, private=True)
    assert node.record["hooked"]
    stop(node)


def test_node_that_ignores_a_stop_request_is_killed(home: pathlib.Path) -> None:
    node = processes.start_node({"do": "stubborn"}, private=False, name="mule")
    processes.stop_node(node.record, 0.1)
    assert gone(node.pid)
    processes.reap(node.pid)


def test_stopping_a_node_reports_what_it_is_waiting_for(home: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(processes, "PROGRESS_INTERVAL_S", 0.02)
    monkeypatch.setattr(processes, "NOW_TIMEOUT_S", 0.1)
    node = processes.start_node({"do": "stubborn"}, private=False, name="mule")
    last_report = {"doing": "it finishes a task", "moved": 1}
    (pathlib.Path(node.record["path"]) / "leave_report").write_text(json.dumps(last_report))
    progress: list[str] = []
    leave_report = processes.stop_node(node.record, 0.3, on_progress=progress.append)
    assert (progress[0], leave_report) == (
        "it finishes a task",
        {"moved": 1, "notes": ["the node did not stop within 0.3 s and was killed"]},
    )
    processes.reap(node.pid)
    node = processes.start_node({"do": "stubborn"}, private=False, name="mule")
    assert processes.stop_node(node.record, DEADLINE_S, now=True)["notes"][0].startswith(
        "the node did not stop within 0.1 s"
    )
    processes.reap(node.pid)


def test_slow_shutdown_without_a_known_cause_is_reported_only_after_a_delay(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    progress: list[str] = []
    monkeypatch.setattr(processes, "monotonic", lambda: 0.0)
    report_progress = processes._progress_reporter(None, progress.append)
    report_progress()
    assert progress == []
    monkeypatch.setattr(processes, "monotonic", lambda: processes.SILENT_S)
    report_progress()
    assert progress == ["it gave no reason"]


def test_stopping_a_node_does_not_signal_an_unrelated_process_that_reused_its_pid(home: pathlib.Path) -> None:
    """The recorded node died long ago, and an unrelated process has its pid."""
    stranger = subprocess.Popen(["sleep", "60"])
    run_dir = rundir.RunDir.create("old")
    record = {"pid": stranger.pid, "node": "00" * 8, "private": False, "path": run_dir.path, "name": "old"}
    run_dir.write_record(record)
    for fd in run_dir.locks:
        os.close(fd)
    try:
        with contextlib.suppress(NotRunningError):
            processes.stop_node(record, 0.2)
        assert stranger.poll() is None
    finally:
        stranger.kill()
        stranger.wait()


# Process utilities.


def test_open_pidfd_returns_none_for_a_process_that_has_exited() -> None:
    child = subprocess.Popen(["true"])
    child.wait()
    assert processes.open_pidfd(child.pid) is None


def test_waiting_on_a_pidfd_returns_whether_the_process_has_exited() -> None:
    child = subprocess.Popen(["sleep", "60"])
    pidfd = processes.open_pidfd(child.pid)
    assert pidfd is not None
    assert not processes.wait_exit(pidfd, 0.01)
    child.kill()
    assert processes.wait_exit(pidfd, DEADLINE_S)
    os.close(pidfd)
    child.wait()


def test_exit_status_description_names_the_exit_code_or_signal() -> None:
    assert describe_status(3 << 8) == (3, None, "exited with code 3")
    assert describe_status(signal.SIGSEGV) == (None, "SIGSEGV", "was killed by SIGSEGV")
    assert describe_status(63) == (None, "signal 63", "was killed by signal 63")


def test_the_fd_limit_is_raised_to_the_hard_limit() -> None:
    program = (
        "import resource as r; from zmesh._runtime.host.descriptors import raise_limit;"
        "hard = r.getrlimit(r.RLIMIT_NOFILE)[1]; r.setrlimit(r.RLIMIT_NOFILE, (64, hard)); raise_limit();"
        "assert r.getrlimit(r.RLIMIT_NOFILE)[0] == hard"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


def test_driver_can_do_other_work_while_its_node_starts(home: pathlib.Path) -> None:
    seen: list[bool] = []
    node = processes.start_node(
        {"do": "ready", "pid_file": str(home / "pid")},
        private=True,
        meanwhile=lambda: seen.append(until((home / "pid").exists)),
    )
    assert seen == [True]
    stop(node)

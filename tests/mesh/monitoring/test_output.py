"""Task output: every line reaches the driver, in order and with the right prefix, however slowly it is read."""

import contextlib
import os
import pathlib
import pty
import re
import select
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator

import pytest

import zmesh
from tests.mesh.nodes import Nodes

MIB = 1 << 20


@pytest.fixture(autouse=True)
def runtime(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Isolate the test from the user's own nodes."""
    directory = tmp_path / "own"
    directory.mkdir(mode=0o700)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(directory))
    yield
    zmesh.shutdown()


def program(tmp_path: pathlib.Path, code: str) -> list[str]:
    """Return the command line of a program in which the task `say` and the actor `Sayer` print their arguments."""
    script = tmp_path / "program.py"
    script.write_text(
        f"""
import os, signal, subprocess, sys, time, zmesh
@zmesh.remote
def say(*words, **how):
    print(*words, **how)
@zmesh.remote
class Sayer:
    def say(self, *words):
        print(*words)
{code}"""
    )
    return [sys.executable, str(script)]


def output(tmp_path: pathlib.Path, code: str) -> list[str]:
    """Run a program and return its stdout lines, with PIDs masked."""
    done = subprocess.run(program(tmp_path, code), stdout=subprocess.PIPE, text=True, timeout=120, check=True)
    return re.sub(r"pid=\d+", "pid=N", done.stdout).splitlines()


# Completeness.


def test_characters_that_the_driver_cannot_print_are_escaped(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONIOENCODING", "ascii")
    lines = output(tmp_path, 'zmesh.get(say.remote("caf\u00e9 \u20ac"))')
    assert lines == ["(say pid=N) caf\\xe9 \\u20ac"]


@pytest.mark.slow
def test_output_of_short_sessions_is_not_lost(nodes: Nodes, tmp_path: pathlib.Path) -> None:
    nodes.start()
    lines = output(
        tmp_path,
        """
for number in range(200):
    with zmesh.init("n0"):
        ref = say.remote(number)
        if number % 2:
            zmesh.get(ref)
        else:
            zmesh.wait([ref])
""",
    )
    assert lines == [f"(say pid=N) {number}" for number in range(200)]


@pytest.mark.expects_warnings("session.dropped_work")
def test_all_worker_output_is_flushed_when_the_driver_exits(tmp_path: pathlib.Path) -> None:
    """The program exits normally, with unread results and running tasks."""
    lines = output(
        tmp_path,
        """
zmesh.init(num_cpus=3)
actor = Sayer.remote()
actor.say.remote("actor")
list(zmesh.map(lambda x: print("map"), range(3)))
@zmesh.remote
def outer():
    zmesh.get(say.remote("inner"))
@zmesh.remote
def endless(path):
    print("endless")
    sys.stdout.write("unfinished")
    sys.stdout.flush()
    open(path, "w").close()
    time.sleep(600)
zmesh.wait([outer.remote()])
path = sys.argv[0] + ".started"
endless.remote(path)
while not os.path.exists(path):
    time.sleep(0.01)
""",
    )
    assert Counter(line.rsplit(" ", 1)[1] for line in lines) == Counter(
        ["actor", "inner", "endless", "unfinished", *["map"] * 3]
    )


def test_task_output_is_printed_before_get_returns(tmp_path: pathlib.Path) -> None:
    lines = output(
        tmp_path,
        """
actor = Sayer.remote()
@zmesh.remote
def outer(number):
    zmesh.get(say.remote("inner", number))
for number in range(10):
    zmesh.get(say.remote("task", number)); print("got", number, flush=True)
    zmesh.get(actor.say.remote("actor", number)); print("got", number, flush=True)
    zmesh.get(outer.remote(number)); print("got", number, flush=True)
""",
    )
    expected = []
    for number in range(10):
        for who, what in (("say", "task"), ("Sayer", "actor"), ("say", "inner")):
            expected += [f"({who} pid=N) {what} {number}", f"got {number}"]
    assert lines == expected


def test_output_of_a_killed_worker_is_shown(tmp_path: pathlib.Path) -> None:
    lines = output(
        tmp_path,
        """
@zmesh.remote(max_retries=0)
def die():
    print("last words")
    os.kill(os.getpid(), signal.SIGKILL)
try:
    zmesh.get(die.remote())
except zmesh.exceptions.WorkerCrashedError:
    pass
""",
    )
    assert lines == ["(die pid=N) last words"]


def test_replacing_or_closing_stdout_does_not_affect_later_tasks(tmp_path: pathlib.Path) -> None:
    lines = output(
        tmp_path,
        """
import io
zmesh.init(num_cpus=1)
def replace():
    sys.stdout = io.StringIO()
def close():
    sys.stdout.close()
for what in (replace, close):
    zmesh.get(zmesh.remote(what).remote())
    zmesh.get(say.remote(what.__name__))
""",
    )
    assert lines == ["(say pid=N) replace", "(say pid=N) close"]


@pytest.mark.slow
def test_output_from_other_hosts_is_forwarded(nodes: Nodes, tmp_path: pathlib.Path) -> None:
    a, b = nodes.start(), nodes.start()
    nodes.await_members(a, 2)
    lines = output(
        tmp_path,
        f"""
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy
there = NodeAffinitySchedulingStrategy({b.id!r})
for number in range(10):
    with zmesh.init("n0"):
        zmesh.wait([say.options(scheduling_strategy=there).remote(number)])
with zmesh.init("n0"):
    for number in range(10, 20):
        zmesh.get(say.options(scheduling_strategy=there).remote(number)); print("got", flush=True)
with zmesh.init({a.address!r}):
    for number in range(20, 30):
        zmesh.get(say.options(scheduling_strategy=there).remote(number)); print("got", flush=True)
    zmesh.wait([say.remote("guest")])
""",
    )
    expected = [f"(say pid=N) {number}" for number in range(10)]
    for number in range(10, 30):
        expected += [f"(say pid=N) {number}", "got"]
    assert lines == [*expected, "(say pid=N) guest"]


# Attribution.


def test_output_is_prefixed_with_the_task_name_however_it_is_written(tmp_path: pathlib.Path) -> None:
    lines = output(
        tmp_path,
        """
zmesh.init(num_cpus=1)
@zmesh.remote
def dots(last):
    print(".", end="")
@zmesh.remote
def shell(last):
    subprocess.run("echo shell; printf unfinished", shell=True, check=True)
@zmesh.remote
def raw(last):
    os.write(1, b"raw")
last = say.remote("hello")
for _ in range(20):
    for f in (dots, shell, raw):
        last = f.remote(last)  # so they run in this order
zmesh.wait([last])
""",
    )
    once = ["(dots pid=N) .", "(shell pid=N) shell", "(shell pid=N) unfinished", "(raw pid=N) raw"]
    assert lines == ["(say pid=N) hello", *once * 20]


def test_lines_of_threads_are_not_interleaved(tmp_path: pathlib.Path) -> None:
    lines = output(
        tmp_path,
        """
@zmesh.remote(max_concurrency=4)
class Talker:
    def talk(self, number):
        for _ in range(500):
            print("thread", number, "says so")
talker = Talker.remote()
zmesh.get([talker.talk.remote(number) for number in range(4)])
""",
    )
    assert Counter(lines) == Counter({f"(Talker pid=N) thread {number} says so": 500 for number in range(4)})


# Backpressure.


def test_a_flood_of_output_arrives_complete_and_in_order(tmp_path: pathlib.Path) -> None:
    """Two workers write 16 MB in short and long lines, far more than the pipes hold."""
    code = """
@zmesh.remote
def flood(name):
    for number in range(40):
        print(name, number, "x" * 200_000)
        for _ in range(50):
            print(name, number)
zmesh.init(num_cpus=2)
zmesh.get([flood.remote(name) for name in "ab"])
"""
    lines: dict[str, list[str]] = {"a": [], "b": []}
    for line in output(tmp_path, code):
        _, _, name, *rest = line.split(" ")
        lines[name].append(" ".join(rest))
    expected = [text for n in range(40) for text in (f"{n} {'x' * 200_000}", *[str(n)] * 50)]
    assert lines == {"a": expected, "b": expected}


@pytest.mark.slow
def test_more_than_a_hundred_megabytes_of_output_reach_the_driver(tmp_path: pathlib.Path) -> None:
    code = """
@zmesh.remote
def flood():
    for _ in range(60):
        print(("x" * 99 + "\\n") * 10_000, end="")
zmesh.init(num_cpus=2)
flood.remote(), flood.remote()
zmesh.get([flood.remote() for _ in range(2)])
"""
    with subprocess.Popen(program(tmp_path, code), stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        count = sum(line.endswith(b"x" * 99 + b"\n") for line in process.stdout)
    assert process.returncode == 0
    assert count >= 2 * 60 * 10_000
    assert count % 10_000 == 0


def resident(pid: int) -> int:
    return int(pathlib.Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGESIZE")


FLOOD = """
context = zmesh.init("local", num_cpus=2)
@zmesh.remote
def flood(path):
    count = os.open(path, os.O_CREAT | os.O_WRONLY)
    for number in range(100_000):
        os.write(count, b".")
        print("x" * 999)
zmesh.get([say.remote("warm") for _ in range(10)])
refs = [flood.remote(sys.argv[0] + name) for name in "ab"]
sys.stdout.write(f"node {context['pid']}\\n")  # in one piece: print() lets lines of tasks in between
sys.stdout.flush()
zmesh.wait(refs, num_returns=2, timeout=60)
"""


@pytest.mark.parametrize("stopped", [True, False], ids=["suspended", "not read"])
def test_unread_output_applies_backpressure_to_tasks(tmp_path: pathlib.Path, stopped: bool) -> None:
    """If the driver is suspended or its stdout is not read, tasks block and no process buffers the 200 MB."""
    process = subprocess.Popen(program(tmp_path, FLOOD), stdout=subprocess.PIPE)
    assert process.stdout is not None
    try:
        while not (line := process.stdout.readline()).startswith(b"node"):
            assert line
        pids = [int(line.split()[1]), process.pid]
        before = [resident(pid) for pid in pids]
        counts = [pathlib.Path(f"{tmp_path}/program.py{name}") for name in "ab"]
        deadline = time.monotonic() + 60
        while not all(path.exists() for path in counts):
            assert time.monotonic() < deadline
            time.sleep(0.01)
        if stopped:
            process.send_signal(signal.SIGSTOP)
        written, since = 0, time.monotonic()
        while time.monotonic() - since < 0.5:  # until the writers have stalled
            assert time.monotonic() < deadline
            now = sum(path.stat().st_size for path in counts)
            if now != written:
                written, since = now, time.monotonic()
            time.sleep(0.02)
        assert written < 4_000, "output is limited to the pipes and the messages in flight"
        assert all(resident(pid) - old < 8 * MIB for pid, old in zip(pids, before, strict=True))
    finally:
        process.kill()
        process.stdout.close()
        process.wait()


def test_a_driver_with_blocked_stdout_still_gets_results(tmp_path: pathlib.Path) -> None:
    """Its stdout is a full pipe. The remaining output arrives once the pipe is read."""
    code = """
zmesh.init(num_cpus=2)
refs = [say.remote("x" * 50_000) for _ in range(3)]
zmesh.wait(refs, num_returns=3)
total = sum(zmesh.get([zmesh.remote(abs).remote(-1) for _ in range(100)]))
print("total", total, file=sys.stderr, flush=True)
"""
    process = subprocess.Popen(program(tmp_path, code), stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    assert process.stdout is not None
    assert process.stderr is not None
    assert process.stderr.readline() == b"total 100\n"
    assert len(re.findall(rb"x{50000}\n", process.stdout.read())) == 3
    assert process.wait() == 0
    process.stdout.close()
    process.stderr.close()


@pytest.mark.slow
def test_output_reaches_a_terminal(tmp_path: pathlib.Path) -> None:
    code = 'zmesh.get([say.remote("line", number) for number in range(200)])\nprint("done")\n'
    pid, terminal = pty.fork()
    if not pid:
        command = program(tmp_path, code)
        os.execv(command[0], command)
    data = b""
    with contextlib.suppress(OSError):  # reading a closed terminal raises EIO
        while True:
            assert select.select([terminal], [], [], 60)[0]
            data += os.read(terminal, 4096)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
    os.close(terminal)
    lines = data.decode().split("\r\n")
    assert sorted(line.split(" line ")[1] for line in lines[:-2]) == sorted(map(str, range(200)))
    assert lines[-2:] == ["done", ""]


def test_a_closed_stdout_pipe_does_not_block_tasks(tmp_path: pathlib.Path) -> None:
    """As with `| head -1`: tasks keep running, and their output is discarded."""
    code = """
zmesh.init(num_cpus=1)
@zmesh.remote
def much():
    for _ in range(2_000):
        print("x" * 999)
    return 7
sys.exit(zmesh.get(much.remote()))
"""
    process = subprocess.Popen(program(tmp_path, code), stdout=subprocess.PIPE)
    assert process.stdout is not None
    process.stdout.readline()
    process.stdout.close()
    assert process.wait(60) in (7, 120)  # Python exits with 120 if it cannot flush stdout


def test_task_output_is_suppressed_when_logging_to_the_driver_is_disabled(tmp_path: pathlib.Path) -> None:
    code = """
zmesh.init("local", num_cpus=1, log_to_driver=False)
zmesh.get([say.remote("x" * 100_000) for _ in range(10)])
"""
    assert output(tmp_path, code) == []


# Partial lines.

GROWING = """
zmesh.init("local", num_cpus=2)
@zmesh.remote
def grow(how, path):
    for step, text in enumerate(how):
        sys.stdout.write(text); sys.stdout.flush()
        while not os.path.exists(f"{{path}}.{{step}}"):  # until it was seen
            time.sleep(0.01)
refs = [grow.remote(how, sys.argv[0]) for how in {how}]
print(*zmesh.wait(refs, num_returns=len(refs), timeout=60)[1], "over")
"""


def test_a_flushed_partial_line_is_shown_before_its_newline(tmp_path: pathlib.Path) -> None:
    command = program(tmp_path, GROWING.format(how='[("..", ".\\n")]'))
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        received = b""
        for step, end in enumerate((b") ..", b") ...\n")):
            while not received.endswith(end):
                assert select.select([process.stdout], [], [], 60)[0], received
                received += os.read(process.stdout.fileno(), 4096)
            (tmp_path / f"program.py.{step}").touch()
        assert process.stdout.read() == b"over\n"
    assert re.fullmatch(rb"\(grow pid=\d+\) \.\.\.\n", received)


@pytest.mark.slow
def test_task_progress_bars_update_in_a_terminal_and_are_cleared_when_the_driver_prints(tmp_path: pathlib.Path) -> None:
    command = program(tmp_path, GROWING.format(how='[("\\r1 %", "\\r2 %\\n"), ("\\r3 %", "\\r4 %\\n")]'))
    pid, terminal = pty.fork()
    if not pid:
        os.execv(command[0], command)
    data = b""
    with contextlib.suppress(OSError):  # reading a closed terminal raises EIO
        while True:
            assert select.select([terminal], [], [], 60)[0], data
            data += os.read(terminal, 4096)
            for step, states in enumerate(((b"1 %", b"3 %"), (b"2 %", b"4 %"))):
                if all(state in data for state in states):
                    (tmp_path / f"program.py.{step}").touch()
    os.close(terminal)
    os.waitpid(pid, 0)
    lines = [line.rpartition("\r\x1b[K")[2] for line in data.decode().split("\r\n")]
    assert sorted(line.rpartition(") ")[2] for line in lines) == ["", "2 %", "4 %", "over"]
    assert lines[-2:] == ["over", ""]

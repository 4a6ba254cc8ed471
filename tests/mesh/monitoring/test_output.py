"""What tasks print: every line reaches the user, in order, under the right name, however slowly the user reads."""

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
from tests.mesh.cluster.test_hosts import Nodes, nodes, on  # noqa: F401  # a fixture

MIB = 1 << 20


@pytest.fixture(autouse=True)
def runtime(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """No node of the user is met."""
    directory = tmp_path / "own"
    directory.mkdir(mode=0o700)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(directory))
    yield
    zmesh.shutdown()


def program(tmp_path: pathlib.Path, code: str) -> list[str]:
    """Return the command line of a program. `say` is a task, `Sayer` an actor class: both print what they are told."""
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
    """Run a program; returns the lines of its stdout, with the pids replaced."""
    done = subprocess.run(program(tmp_path, code), stdout=subprocess.PIPE, text=True, timeout=120, check=True)
    return re.sub(r"pid=\d+", "pid=N", done.stdout).splitlines()


# All of it.


def test_characters_that_the_program_cannot_print_are_escaped(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONIOENCODING", "ascii")
    found = output(tmp_path, 'zmesh.get(say.remote("caf\u00e9 \u20ac"))')
    assert found == ["(say pid=N) caf\\xe9 \\u20ac"]


@pytest.mark.slow
def test_programs_that_print_once_and_end_show_it(nodes: Nodes, tmp_path: pathlib.Path) -> None:  # noqa: F811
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


def test_what_every_kind_of_work_printed_is_there_at_the_end(tmp_path: pathlib.Path) -> None:
    """Results are taken or not; the program ends by itself, with work under way."""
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


def test_what_a_task_printed_comes_before_its_result(tmp_path: pathlib.Path) -> None:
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


def test_what_a_killed_worker_had_printed_is_shown(tmp_path: pathlib.Path) -> None:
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


def test_a_task_that_replaces_or_closes_stdout_mutes_no_other(tmp_path: pathlib.Path) -> None:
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
def test_output_of_other_hosts_is_there_too(nodes: Nodes, tmp_path: pathlib.Path) -> None:  # noqa: F811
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


# Under the right name.


def test_lines_bear_the_name_of_who_wrote_them_whatever_wrote_them(tmp_path: pathlib.Path) -> None:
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


def test_threads_do_not_break_each_others_lines(tmp_path: pathlib.Path) -> None:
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


# As fast as it is read.


def test_a_flood_arrives_whole_and_in_order(tmp_path: pathlib.Path) -> None:
    """Far more than pipes hold, of two workers at once; 16 MB in short lines and long ones."""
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
    found: dict[str, list[str]] = {"a": [], "b": []}
    for line in output(tmp_path, code):
        _, _, name, *rest = line.split(" ")
        found[name].append(" ".join(rest))
    expected = [text for n in range(40) for text in (f"{n} {'x' * 200_000}", *[str(n)] * 50)]
    assert found == {"a": expected, "b": expected}


@pytest.mark.slow
def test_more_than_a_hundred_megabytes_arrive(tmp_path: pathlib.Path) -> None:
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
def test_who_is_not_read_makes_its_tasks_wait(tmp_path: pathlib.Path, stopped: bool) -> None:
    """A program is suspended, or its output is not read: its tasks wait, and nobody keeps 200 MB."""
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
        while time.monotonic() - since < 0.5:  # until nobody has written for so long
            assert time.monotonic() < deadline
            now = sum(path.stat().st_size for path in counts)
            if now != written:
                written, since = now, time.monotonic()
            time.sleep(0.02)
        assert written < 4_000, "each worker fills a pipe and what is under way"
        assert all(resident(pid) - old < 8 * MIB for pid, old in zip(pids, before, strict=True))
    finally:
        process.kill()
        process.stdout.close()
        process.wait()


def test_a_program_whose_output_nobody_reads_still_serves_its_mesh(tmp_path: pathlib.Path) -> None:
    """Its stdout is a pipe that is full; results are got all the same, and the rest of the output once it is read."""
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
def test_a_terminal_shows_it_too(tmp_path: pathlib.Path) -> None:
    code = 'zmesh.get([say.remote("line", number) for number in range(200)])\nprint("done")\n'
    pid, terminal = pty.fork()
    if not pid:
        command = program(tmp_path, code)
        os.execv(command[0], command)
    data = b""
    with contextlib.suppress(OSError):  # so ends a terminal
        while True:
            assert select.select([terminal], [], [], 60)[0]
            data += os.read(terminal, 4096)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
    os.close(terminal)
    lines = data.decode().split("\r\n")
    assert sorted(line.split(" line ")[1] for line in lines[:-2]) == sorted(map(str, range(200)))
    assert lines[-2:] == ["done", ""]


def test_a_reader_that_goes_ends_the_matter(tmp_path: pathlib.Path) -> None:
    """As with `| head -1`: the tasks run on, and nobody waits for what cannot be shown."""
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
    assert process.wait(60) in (7, 120)  # Python's own code for a stdout that it could not flush


def test_nobody_sees_what_is_not_wanted(tmp_path: pathlib.Path) -> None:
    code = """
zmesh.init("local", num_cpus=1, log_to_driver=False)
zmesh.get([say.remote("x" * 100_000) for _ in range(10)])
"""
    assert output(tmp_path, code) == []


# Before a line ends.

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


def test_a_line_that_was_flushed_is_shown_before_it_ends(tmp_path: pathlib.Path) -> None:
    command = program(tmp_path, GROWING.format(how='[("..", ".\\n")]'))
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        told = b""
        for step, end in enumerate((b") ..", b") ...\n")):
            while not told.endswith(end):
                assert select.select([process.stdout], [], [], 60)[0], told
                told += os.read(process.stdout.fileno(), 4096)
            (tmp_path / f"program.py.{step}").touch()
        assert process.stdout.read() == b"over\n"
    assert re.fullmatch(rb"\(grow pid=\d+\) \.\.\.\n", told)


@pytest.mark.slow
def test_progress_bars_move_in_a_terminal_and_are_gone_when_the_program_prints(tmp_path: pathlib.Path) -> None:
    command = program(tmp_path, GROWING.format(how='[("\\r1 %", "\\r2 %\\n"), ("\\r3 %", "\\r4 %\\n")]'))
    pid, terminal = pty.fork()
    if not pid:
        os.execv(command[0], command)
    data = b""
    with contextlib.suppress(OSError):  # so ends a terminal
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

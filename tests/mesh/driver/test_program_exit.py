"""Program exit: actors and workers shut down gracefully, and unhandled errors and dropped tasks are reported."""

import os
import pathlib
import signal

import pytest

from tests.mesh.programs import run_program
from tests.until import until


def lines(tmp_path: pathlib.Path) -> list[str]:
    """Return the lines that the `Log` actor wrote."""
    return (tmp_path / "out.txt").read_text().split()


# Actors and workers.


@pytest.mark.parametrize("end", ["", "zmesh.shutdown()", "del log; zmesh.get(task.remote()); zmesh.shutdown()"])
def test_an_actors_open_file_is_flushed_at_exit(tmp_path: pathlib.Path, end: str) -> None:
    """Calls that are still queued at exit run first."""
    done = run_program(
        tmp_path,
        f"""
@zmesh.remote
def task():
    pass
log = Log.remote()
for i in range(100):
    log.write.remote(i)
{end}
""",
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert lines(tmp_path) == [str(i) for i in range(100)]


def test_an_actor_runs_its_finalizer_and_exit_handlers(tmp_path: pathlib.Path) -> None:
    """Their output reaches the driver."""
    done = run_program(
        tmp_path,
        """
@zmesh.remote
class Polite:
    def __init__(self):
        atexit.register(print, "exit handler")
    def __del__(self):
        print("finalizer")
polite = Polite.remote()
""",
    )
    assert [line.partition(") ")[2] for line in done.stdout.splitlines()] == ["finalizer", "exit handler"]


def test_actor_created_by_another_actor_flushes_its_file_at_exit(tmp_path: pathlib.Path) -> None:
    """It exits gracefully because its owner does."""
    run_program(
        tmp_path,
        """
@zmesh.remote
class Outer:
    def __init__(self):
        self.log = Log.remote()
    def write(self, line):
        self.log.write.remote(line)
        return zmesh.put(line)
outer = Outer.remote()
kept = zmesh.get([outer.write.remote(i) for i in range(10)])
""",
    )
    assert lines(tmp_path) == [str(i) for i in range(10)]


RELAYS = """
def send(target, lines):
    for line in lines:
        target.write.remote(line)
@zmesh.remote
class Relay:
    def __init__(self, target=None):
        self.target = target or slow_log()
    def write(self, line):
        time.sleep(0.01)
        self.last = self.target.write.remote(line)
@zmesh.remote
class SlowLog:
    def __init__(self):
        time.sleep(0.7)
        self.file = open("out.txt", "w")
    def write(self, line):
        self.file.write(f"{line}\\n")
slow_log, ten = SlowLog.remote, range(10)
"""


@pytest.mark.parametrize(
    "end",
    [
        "log = slow_log(); zmesh.get(zmesh.remote(send).remote(log, ten))",
        "zmesh.get(zmesh.remote(lambda: send(slow_log(), ten)).remote())",
        "relay = Relay.remote(); send(relay, ten)",
        "send(Relay.remote(Relay.remote(Relay.remote(Log.remote()))), ten)",
    ],
)
def test_calls_that_tasks_and_actors_have_not_waited_for_run_before_the_exit(tmp_path, end):
    done = run_program(tmp_path, RELAYS + end)
    assert (done.returncode, done.stderr) == (0, "")
    assert lines(tmp_path) == [str(i) for i in range(10)]


@pytest.mark.slow
@pytest.mark.expects_warnings("session.dropped_work")
def test_a_call_that_a_task_has_left_is_reported_if_it_outlasts_the_exit(tmp_path):
    done = run_program(
        tmp_path,
        """
@zmesh.remote
class Loop:
    def run(self):
        time.sleep(600)
loop = Loop.remote()
zmesh.get(zmesh.remote(lambda: loop.run.remote() and None).remote())
""",
    )
    assert done.returncode == 0
    assert "may have been dropped: 1 of Loop.run" in done.stderr


@pytest.mark.parametrize("pool", ["Pool", "zmesh.Executor"])
def test_a_pools_worker_that_is_still_starting_causes_no_warning(tmp_path, pool):
    done = run_program(
        tmp_path,
        f"""
import contextlib, zmesh._runtime.connect.shutdown
from zmesh.util.multiprocessing import Pool
zmesh._runtime.connect.shutdown.ACTORS_END_S = 0.3
pool = {pool}(1, initializer=time.sleep, initargs=[600])
with contextlib.suppress(zmesh.exceptions.SerializationError), pool:
    list(pool.map(id, [(n for n in ())]))
""",
    )
    assert (done.returncode, done.stderr) == (0, "")


def test_a_thread_of_an_actor_that_keeps_waiting_for_calls_does_not_hold_up_the_exit(tmp_path):
    done = run_program(
        tmp_path,
        """
import contextlib, threading
from zmesh._runtime.connect import shutdown
shutdown.ACTORS_END_S = 600
@zmesh.remote
class Poller:
    def start(self, log):
        def poll():
            with contextlib.suppress(zmesh.exceptions.ActorDiedError):
                while True:
                    zmesh.get(log.pid.remote())
        threading.Thread(target=poll, daemon=True).start()
        time.sleep(0.2)
poller, log = Poller.remote(), Log.remote()
zmesh.get(poller.start.remote(log))
""",
    )
    assert (done.returncode, done.stderr) == (0, "")


def test_a_module_level_file_is_flushed_at_shutdown(tmp_path: pathlib.Path) -> None:
    """A worker closes the files that its tasks left open."""
    (tmp_path / "journal.py").write_text(
        "import gzip, io\nfile = io.TextIOWrapper(gzip.open('out.gz', 'wb'))\ndef note(i): file.write(f'{i}\\n')\n"
    )
    done = run_program(
        tmp_path,
        """
import journal
@zmesh.remote
def note(i):
    journal.note(i)
zmesh.init(num_cpus=1)
zmesh.get([note.remote(i) for i in range(10)])
zmesh.shutdown()
import gzip
print(gzip.open("out.gz").read().split())
""",
    )
    assert done.stdout == f"{[str(i).encode() for i in range(10)]}\n"


@pytest.mark.slow
@pytest.mark.expects_warnings("session.dropped_work")
def test_an_actor_that_hangs_at_exit_is_killed(tmp_path: pathlib.Path) -> None:
    """The driver waits for it only for a limited time."""
    done = run_program(
        tmp_path,
        """
@zmesh.remote
class Loop:
    def run(self):
        while True:
            time.sleep(0.1)
loop = Loop.remote()
running = loop.run.remote()
log = Log.remote()
print(zmesh.get(log.pid.remote()))
log.write.remote("a")
""",
    )
    assert done.returncode == 0
    assert lines(tmp_path) == ["a"]
    with pytest.raises(ProcessLookupError):
        os.kill(int(done.stdout), signal.SIG_DFL)


TRAINER = """
@zmesh.remote
class Trainer:
    def __init__(self):
        atexit.register(print, "exit handler")
    def train(self, seconds):
        open("begun", "w").close()
        try:
            time.sleep(seconds)
        finally:
            time.sleep(0.7)
            print("checkpoint")
    def __del__(self):
        print("finalizer")
def begin(seconds):
    running = trainer.train.remote(seconds)
    while not os.path.exists("begun"):
        time.sleep(0.01)
    return running
trainer = Trainer.remote()
"""
CLEANUP_OUTPUT = ["checkpoint", "finalizer", "exit handler"]


def test_a_running_method_finishes_when_the_driver_raises(tmp_path: pathlib.Path) -> None:
    """This matches a normal exit."""
    done = run_program(tmp_path, f"{TRAINER}running = begin(0.1)\nraise RuntimeError('x')")
    assert done.returncode == 1
    assert [line.partition(") ")[2] for line in done.stdout.splitlines()] == CLEANUP_OUTPUT


@pytest.mark.slow
@pytest.mark.parametrize("where", ["zmesh.get(running)", "time.sleep(60)"])
def test_ctrl_c_interrupts_an_actor_method_and_lets_it_clean_up(tmp_path: pathlib.Path, where: str) -> None:
    """The driver may be waiting for the call or doing something else."""
    interrupt = "import signal, threading\nkey = lambda: os.kill(os.getpid(), signal.SIGINT)"
    done = run_program(
        tmp_path, f"{TRAINER}{interrupt}\nrunning = begin(600)\nthreading.Timer(0.3, key).start()\n{where}"
    )
    assert done.returncode == -signal.SIGINT
    assert [line.partition(") ")[2] for line in done.stdout.splitlines()] == CLEANUP_OUTPUT


@pytest.mark.slow
def test_ctrl_c_stops_a_threaded_actor_gracefully(tmp_path: pathlib.Path) -> None:
    """Its threads cannot be interrupted, but its exit handlers run."""
    threads = TRAINER.replace("Trainer.remote()", "Trainer.options(max_concurrency=2).remote()")
    done = run_program(tmp_path, f"{threads}import signal\nrunning = begin(600)\nos.kill(os.getpid(), signal.SIGINT)")
    assert done.returncode == -signal.SIGINT
    assert [line.partition(") ")[2] for line in done.stdout.splitlines()] == ["exit handler"]


@pytest.mark.slow
def test_a_second_ctrl_c_exits_immediately(tmp_path: pathlib.Path) -> None:
    """The method sends SIGINT to the driver when it starts, and again after it has ignored the interrupt."""
    done = run_program(
        tmp_path,
        """
import signal
@zmesh.remote
class Stubborn:
    def stay(self, program):
        open("pid", "w").write(str(os.getpid()))
        for _ in range(2):
            try:
                os.kill(program, signal.SIGINT)
                time.sleep(600)
            except KeyboardInterrupt:
                pass
        time.sleep(600)
stubborn = Stubborn.remote()
zmesh.get(stubborn.stay.remote(os.getpid()))
""",
    )
    assert done.returncode == -signal.SIGINT
    assert done.stderr.count("Traceback") == 1
    pid = int((tmp_path / "pid").read_text())
    assert until(lambda: not pathlib.Path(f"/proc/{pid}").exists())


# Unhandled errors and dropped tasks.

FAILING = """
@zmesh.remote
class Broken:
    def __init__(self):
        raise ValueError("no such model")
    def say(self, word):
        pass
@zmesh.remote
class Crashing:
    def crash(self):
        os._exit(3)
@zmesh.remote
def save(i):
    raise ValueError(f"no room for {i}")
"""


def test_unhandled_errors_are_reported_once(tmp_path: pathlib.Path) -> None:
    """The report has the first traceback and a count of the rest, including refs that are still in scope."""
    done = run_program(
        tmp_path,
        f"""{FAILING}
zmesh.init(num_cpus=1)
for i in range(10):
    save.remote(i)
kept = save.remote(10)
zmesh.wait([kept])
""",
    )
    assert done.stderr.count("Traceback") == 1
    assert 'program.py", line' in done.stderr
    assert "ValueError: no room for 0" in done.stderr
    assert "10 more calls of save failed with ValueError" in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    "look",
    [
        "try: zmesh.get([save.remote(i) for i in range(5)])\nexcept ValueError: pass",
        "refs = [save.remote(i) for i in range(5)]; zmesh.wait(refs, num_returns=5)\n"
        "try: zmesh.get(refs)\nexcept ValueError: pass",
        "try: zmesh.get(zmesh.remote(lambda value: value).remote(save.remote(1)))\nexcept ValueError: pass",
        "ref = save.remote(1); zmesh.cancel(ref)",
        "ref = save.remote(1); zmesh.wait([ref]); zmesh.cancel(ref)",
        "try: zmesh.get(Broken.remote().say.remote(1))\nexcept Exception: pass",
        "try: zmesh.get(Crashing.remote().crash.remote())\nexcept Exception: pass",
    ],
)
def test_retrieved_or_cancelled_errors_are_not_reported(tmp_path: pathlib.Path, look: str) -> None:
    done = run_program(tmp_path, FAILING + look)
    assert done.stderr == ""


def test_an_actor_crash_is_reported_once(tmp_path: pathlib.Path) -> None:
    done = run_program(tmp_path, f"{FAILING}\nactor = Crashing.remote()\nfor i in range(3): actor.crash.remote()")
    assert done.stderr.count("exited with code 3") == 1


def test_a_failed_actor_constructor_is_reported(tmp_path: pathlib.Path) -> None:
    """It is reported once, however many calls were made."""
    done = run_program(tmp_path, f"{FAILING}\nbroken = Broken.remote()\nfor i in range(3): broken.say.remote(i)")
    assert done.stderr.count("Traceback") == 1
    assert "no such model" in done.stderr


@pytest.mark.slow
@pytest.mark.expects_warnings("session.dropped_work")
def test_unfinished_tasks_are_reported_at_exit(tmp_path: pathlib.Path) -> None:
    """The report suggests a fix, and omits tasks that were waited for or whose refs are still held."""
    code = "zmesh.init(num_cpus=1)\nsleep = zmesh.remote(lambda s: time.sleep(s))\n"
    done = run_program(tmp_path, f"{code}for i in range(4): sleep.options(name='save').remote(60)")
    assert (done.returncode, done.stderr.count("\n")) == (0, 1)
    assert "4 of save" in done.stderr
    assert "zmesh.get(refs)" in done.stderr
    first = "refs = [sleep.remote(s) for s in (0, 60, 60)]\n    zmesh.wait(refs)"
    assert run_program(tmp_path, f"{code}def main():\n    {first}\nmain()").stderr == ""
    assert run_program(tmp_path, f"{code}refs = [sleep.remote(60)]").stderr == ""
    broken = run_program(tmp_path, f"{code}sleep.remote(60)\nraise ValueError")
    assert "dropped" not in broken.stderr


def test_a_generator_that_the_exit_stops_is_not_reported_as_failed(tmp_path: pathlib.Path) -> None:
    """The program has read all the items that it wants, and lives on until another worker has exited."""
    done = run_program(
        tmp_path,
        """
@zmesh.remote(max_retries=0, num_cpus=0.1)
def items():
    yield "last"
    time.sleep(1000)
@zmesh.remote(num_cpus=0.1)
def exits_slowly():
    atexit.register(time.sleep, 1)
print(zmesh.get(next(items.remote())))
zmesh.get(exits_slowly.remote())
""",
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "last\n", "")


@pytest.mark.slow
def test_a_worker_does_not_exit_with_results_that_a_suspended_program_lacks(tmp_path: pathlib.Path) -> None:
    """The items do not fit into the socket's buffer."""
    done = run_program(
        tmp_path,
        """
import signal, subprocess
program = os.getpid()
waker = subprocess.Popen(f"until [ -e stopped ]; do sleep 0.1; done; sleep 3; kill -CONT {program}", shell=True)
@zmesh.remote(max_calls=1, max_retries=0)
def items():
    os.kill(program, signal.SIGSTOP)
    open("stopped", "w").close()
    for _ in range(100):
        yield bytes(20_000)
print(len(zmesh.get(list(items.remote()))))
waker.wait()
""",
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "100\n", "")

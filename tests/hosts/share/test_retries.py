"""A task that has changed a file which it reads is not run again."""

import contextlib
import os
import signal
import textwrap

import pytest

from tests.hosts.share.machines import FULL, Machines
from tests.until import HANGS_S, until

pytestmark = pytest.mark.slow

COMMON = """
def die_once(name):
    if not os.path.exists(name):
        os.mkdir(name), os.kill(os.getpid(), 9)

def run(function, *args, **options):
    return zmesh.get(zmesh.remote(function).options(**options).remote(*args))

def increment(path="count"):
    write(path, str(int(read(path)) + 1))

write("count", "0")
"""
PROGRAMS = {
    "each way to change an input": """
        def move_first():
            os.rename("count", "old"), write("count", str(int(read("old")) + 1))
        def in_place():
            with open("count", "r+") as file:
                file.read(), file.seek(0), file.write("1")
        ways = [increment, move_first, in_place, lambda: os.system("sed -i s/1/2/\\\\;s/0/1/ count")]
        for number, change in enumerate(ways):
            write("count", "0")
            error = error_on(0, run, lambda: (change(), die_once(f"died{number}")))
            assert "It is not run again" in error and read("count") == "1"
    """,
    "swapping a directory": """
        def read_first():
            os.mkdir("new"), write("new/count", str(int(read("state/count")) + 1))
            os.rename("state", "old"), os.rename("new", "state")
        def move_first():
            os.rename("state", "old"), os.mkdir("state"), write("state/count", str(int(read("old/count")) + 1))
        for change in read_first, move_first:
            os.makedirs("state", exist_ok=True), write("state/count", "0"), shutil.rmtree("old", ignore_errors=True)
            error = error_on(0, run, lambda: (change(), die_once(change.__name__)))
            assert "It is not run again" in error and read("state/count") == "1"
    """,
    "a generator that reads before it yields": """
        def steps():
            value = int(read("count"))
            yield
            write("count", str(value + 1)), die_once("died")
        error_on(0, lambda: zmesh.get([*zmesh.remote(steps).remote()]))
        assert read("count") == "1"
    """,
    "the parent of such a task": """
        assert "It is not run again" in error_on(0, run, lambda: (on(2, increment), die_once("died")))
        assert read("count") == "1"
    """,
    "the items of a map": """
        for n in range(4):
            write(f"count{n}", "0")
        def work(n):
            increment(f"count{n}")
            if n == 3:
                die_once("died")
        error_on(0, lambda: [*zmesh.map(work, range(4), chunksize=4)])
        assert [read(f"count{n}") for n in range(4)] == ["1"] * 4
    """,
    "an import of an edited module": """
        import marshal, py_compile
        write("helper.py", "VALUE = 1"), py_compile.compile("helper.py"), write("helper.py", "VALUE = 22")
        run(lambda: (os.system("env -u PYTHONDONTWRITEBYTECODE python -c 'import helper'"), die_once("died")))
        assert 22 in marshal.loads(open(glob.glob("__pycache__/helper.*")[0], "rb").read()[16:]).co_consts
    """,
    "other tasks are retried": """
        from zmesh.util.checkpoint import Store
        def convert():
            write("part", read("count")), increment("part"), os.replace("part", "out")
            write("log", "0"), increment("log"), die_once("died")
        write("out", "old"), write("log", "old"), run(increment), run(convert)
        assert read("out") == "2"
        def resume(store):
            for step in range(store.load("step", 0), 9):
                store.save("step", step + 1)
                if step % 4 == 1:
                    die_once(f"died{step}")
        run(resume, Store("store"))
        run(lambda: (increment(), die_once("died again")), max_retries=-1)
        assert read("count") == "3"
    """,
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_after_the_death_of_a_worker(lab, name):
    process = lab.program(COMMON + textwrap.dedent(PROGRAMS[name]))
    output, errors = process.communicate(timeout=2 * HANGS_S)
    assert process.returncode == 0, output + errors


def test_a_shell_job_that_edits_the_output_of_an_earlier_one_is_not_repeated(lab):
    job = "case {} in 60) echo 0 >count;; 61) sed -i s/1/2/\\;s/0/1/ count; mkdir died && kill -9 $PPID;; esac"
    process = lab.start(0, f"seq 70 | zmesh map -j1 --retries 3 '{job}'", directory := lab.project(), ZMESH_SHARE=".")
    errors = process.communicate(timeout=2 * HANGS_S)[1]
    assert (lab.path(0, f"{directory}/count").read_text(), "It is not run again" in errors) == ("1\n", True), errors


@pytest.mark.parametrize("command", ["python main.py", "zmesh map --retries 3 {!r} ::: count"])
def test_after_the_death_of_a_host(command):
    job = "sed -i s/1/2/\\;s/0/1/ {}; [ -e host ] || (hostname >name; mv name host; sleep 99)"
    with Machines(FULL, FULL) as lab:
        directory = lab.project(f"zmesh.get(zmesh.remote(lambda: os.system({job.format('count')!r})).remote())")
        command = command.replace("{!r}", f"'{job}'")
        process = lab.start(0, f"printf 0 >count; {command}", directory, ZMESH_SHARE=".", ZMESH_NODE=both(lab))
        until(lab.path(0, f"{directory}/host").exists)
        for pid in lab.processes(int(lab.path(0, f"{directory}/host").read_text()[-2]), "python"):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        errors = process.communicate(timeout=2 * HANGS_S)[1]
        assert (process.returncode, lab.path(0, f"{directory}/count").read_text()) == (1, "1"), errors
        assert "It is not run again" in errors


def both(lab):
    return ",".join(f"{lab.address(host)}:27700" for host in (1, 2))

"""`zmesh map` in a stand-in of the node is the same command as in a process of its own."""

import json
import os
import pty
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.until import until
from zmesh.runtime.host import rundir
from zmesh.runtime.host.processes import children_of, open_pidfd, wait_exit
from zmesh.runtime.host.stacks import is_stopped

pytestmark = pytest.mark.slow

ZMESH = str(Path(sys.executable).with_name("zmesh"))
SLEEPER = [ZMESH, "map", "--line-buffer", "echo $$; exec sleep", ":::", "60"]


@pytest.fixture
def standby(monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    with tempfile.TemporaryDirectory(prefix="zm") as runtime:
        monkeypatch.setenv("XDG_RUNTIME_DIR", runtime)
        subprocess.run([ZMESH, "up", "--num-cpus", "2"], check=True, capture_output=True, timeout=60)
        record = rundir.find("default")
        assert record is not None
        until(has_stand_in)  # its imports may take longer than a command waits
        (forkserver,) = children_of(record["pid"])
        yield children_of(forkserver)[0]
        subprocess.run([ZMESH, "down"], check=False, capture_output=True, timeout=60)


def shell(line: str, **more: Any) -> Any:
    how = {"capture_output": True, "text": True, "timeout": 60, "stdin": subprocess.DEVNULL} | more
    return subprocess.run(["bash", "-c", line.replace("zmesh", ZMESH)], check=False, **how)


def has_stand_in(**more: Any) -> bool:
    """Return whether the process that reads the arguments is another one than that which the shell has started."""
    done = shell("echo $$; exec zmesh map -k echo :::: /proc/self/stat", **more)
    started, reader = (line.split()[0] for line in done.stdout.splitlines())
    return bool(started != reader)


def begun(standby: int) -> tuple[subprocess.Popen[bytes], int, int]:
    """Return a command whose job runs, the pid of its stand-in, and a pidfd of the job."""
    until(lambda: not children_of(standby))
    command = subprocess.Popen(SLEEPER, stdout=subprocess.PIPE, stderr=subprocess.PIPE, process_group=0)
    assert command.stdout is not None
    job = open_pidfd(int(command.stdout.readline()))
    assert job is not None
    (stand_in,) = children_of(standby)
    return command, stand_in, job


def test_a_stand_in_has_the_state_of_its_command(standby: int, tmp_path: Path) -> None:
    line = """umask 027; ulimit -S -c 7; exec 7< <(echo seven); export WORD=$'\\xff'
        nice -n 3 zmesh map --joblog log 'pwd; nice; ulimit -c; printf %s "$WORD" | od -An -tx1; echo' :::: /dev/fd/7"""
    assert has_stand_in(cwd=tmp_path)
    done = shell(line, cwd=tmp_path)
    assert (done.stdout.split(), done.stderr) == ([str(tmp_path), str(os.nice(0) + 3), "7", "ff", "seven"], "")
    assert (tmp_path / "log").stat().st_mode & 0o777 == 0o640


def test_exit_codes_and_errors_are_those_of_the_command(standby: int) -> None:
    assert shell("zmesh map exit ::: 1 0 5").returncode == 2
    wrong = shell("zmesh map --keep-ordre echo")
    assert wrong.returncode == 2
    assert wrong.stderr.startswith("Usage: zmesh map ")
    full = shell("zmesh map --dry-run echo ::: a > /dev/full")
    assert (full.returncode, full.stderr) == (1, "zmesh: write error: No space left on device\n")


def test_the_variables_of_a_command_do_not_count_as_changes_which_other_hosts_get() -> None:
    code = """import os
from zmesh.runtime.host.processes import stand_in_for
from zmesh.runtime.program.state import process_state
os.environ["SECRET"] = "1"
print(b"SECRET" in process_state()["environment"])
stand_in_for(os.getppid())
print(b"SECRET" in process_state()["environment"])"""
    variables = os.environ | {"SECRET": "1", "CODE": code}
    assert shell(f'env -u SECRET {sys.executable} -c "$CODE"; true', env=variables).stdout == "True\nFalse\n"


def test_a_module_of_the_user_ends_as_in_any_program(standby: int, tmp_path: Path) -> None:
    (tmp_path / "late.py").write_text(
        "import sys, threading\nf = str\nif 'click' in sys.modules: threading.Timer(0.5, print, ['late']).start()\n"
    )
    done = shell("zmesh map --call=late:f ::: a", cwd=tmp_path)
    assert sorted((done.stdout + done.stderr).split()) == ["a", "late"]


def test_a_command_that_is_unlike_the_standby_does_its_work_itself(standby: int, tmp_path: Path) -> None:
    assert not has_stand_in(env=os.environ | {"PYTHONPATH": str(tmp_path)})
    assert has_stand_in(env=os.environ | {"ZMESH_NODE": "default"})


@pytest.mark.parametrize("before", ["ulimit -Sn 256; exec 255</dev/null;", "env =nameless"])
def test_a_command_whose_state_cannot_be_taken_does_its_work_itself(standby: int, before: str) -> None:
    done = shell(f"{before} zmesh map echo ::: a")
    assert (done.stdout, done.stderr, done.returncode) == ("a\n", "", 0)


def test_the_locks_of_a_command_are_free_when_it_has_ended(standby: int, tmp_path: Path) -> None:
    done = shell("for _ in $(seq 20); do flock -n lock zmesh map true ::: a || echo held; done", cwd=tmp_path)
    assert (done.stdout, done.stderr) == ("", "")


def test_what_is_typed_is_read_by_the_command_itself(standby: int) -> None:
    ours, theirs = pty.openpty()
    try:
        assert not has_stand_in(stdin=theirs)
    finally:
        os.close(ours)
        os.close(theirs)


@pytest.mark.parametrize("number", [signal.SIGSTOP, signal.SIGKILL])
def test_commands_run_without_the_standby(standby: int, number: int) -> None:
    os.kill(standby, number)
    assert not has_stand_in()
    assert shell("zmesh map echo ::: a | cat").stdout == "a\n"


@pytest.mark.parametrize(
    ("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 130), (signal.SIGKILL, -signal.SIGKILL)]
)
def test_a_signal_for_the_command_ends_its_stand_in_and_its_jobs(standby: int, number: int, code: int) -> None:
    command, _, job = begun(standby)
    command.send_signal(number)
    assert command.communicate(timeout=30) == (b"", b"")  # the stand-in had these pipes
    assert command.returncode == code
    assert wait_exit(job, 30)
    os.close(job)


def test_a_command_whose_stand_in_is_killed_is_killed(standby: int) -> None:
    command, stand_in, job = begun(standby)
    os.kill(stand_in, signal.SIGKILL)
    command.communicate(timeout=30)
    assert command.returncode == -signal.SIGKILL
    assert wait_exit(job, 30)
    os.close(job)


def test_a_suspended_command_suspends_its_stand_in(standby: int) -> None:
    command, stand_in, job = begun(standby)
    for _ in range(2):
        command.send_signal(signal.SIGTSTP)
        until(lambda: is_stopped(command.pid) and is_stopped(stand_in))
        command.send_signal(signal.SIGCONT)
        until(lambda: not is_stopped(stand_in))
    command.kill()
    command.communicate(timeout=30)
    os.close(job)


def test_the_node_knows_the_command_and_its_stand_in_tells_of_the_death_of_the_node(standby: int) -> None:
    command, _, job = begun(standby)
    status = json.loads(shell("zmesh status --json").stdout)
    assert [one["pid"] for one in status["clients"] if one["kind"] == "driver"] == [command.pid]
    gone = open_pidfd(standby)
    assert gone is not None
    os.kill(status["pid"], signal.SIGKILL)
    assert b"the node of this program died" in command.communicate(timeout=30)[1]
    assert command.returncode == 1
    assert wait_exit(gone, 30)
    os.close(gone)
    os.close(job)

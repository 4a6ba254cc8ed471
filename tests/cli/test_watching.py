"""The monitoring commands, run against a node on which a program has already finished."""

import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from typing import Any

import pytest

from tests.until import until

ZMESH = [sys.executable, "-m", "zmesh_cli.main"]
PROGRAM = """
import zmesh
zmesh.init("auto")
@zmesh.remote(max_retries=0)
def load(number):
    print("row", number)
    return 1 / number
refs = [load.remote(number) for number in (1, 0, 2)]
zmesh.wait(refs, num_returns=3)
"""


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    with tempfile.TemporaryDirectory(prefix="zt-") as runtime, pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_RUNTIME_DIR", runtime)
        patch.delenv("ZMESH_NODE", raising=False)
        subprocess.run([*ZMESH, "up", "--num-cpus", "1"], capture_output=True, timeout=60, check=True)
        subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, timeout=60, check=True)
        yield
        subprocess.run([*ZMESH, "down"], capture_output=True, timeout=60, check=True)


def zmesh(*words: str) -> Any:
    return subprocess.run([*ZMESH, *words], capture_output=True, text=True, timeout=60, check=False)


KEYS = {
    "tasks": "task_id attempt name function state node pid job actor_id parent_id submitted_s started_s ended_s "
    "waits_for error_type error made_at",
    "failures": "function error_type at count first_s last_s nodes error task_id",
}


@pytest.mark.parametrize("command", KEYS)
def test_json_output_has_the_keys_that_scripts_rely_on(command: str) -> None:
    rows = json.loads(zmesh(command, "--json").stdout)
    assert rows
    assert all(set(KEYS[command].split()) <= set(row) for row in rows)


@pytest.mark.slow
def test_tasks_of_a_finished_driver_are_still_listed() -> None:
    table = zmesh("tasks").stdout.splitlines()
    assert [line.split()[0] for line in table] == ["STATE", "FAILED", "FINISHED", "FINISHED"]
    assert "ZeroDivisionError: division by zero" in table[1]
    assert zmesh("tasks", "--limit", "1").stdout.splitlines()[-1].startswith("... and 2 more")
    failures = zmesh("failures").stdout
    assert failures.startswith("1 x load: ZeroDivisionError at <string>:")
    task = json.loads(zmesh("tasks", "--state", "failed", "--json").stdout)[0]["task_id"]
    assert "division by zero" in zmesh("why", task).stdout
    short = re.search(r" ([0-9a-f]{6}-2)  Zero", table[1])  # IDs are abbreviated to fit into 80 columns
    assert short, table[1]
    assert "division by zero" in zmesh("why", short[1]).stdout
    assert ") row 0\n" in zmesh("logs", "--task", short[1]).stdout
    assert zmesh("logs").stdout.splitlines()[0].endswith(") row 1")
    assert "1 failed" in zmesh("top").stdout.splitlines()[0]


def test_timeline_command_writes_a_trace_to_the_output_path(tmp_path: Any) -> None:
    result = zmesh("timeline", "-o", str(tmp_path / "trace.json"), "--last", "1h")
    assert result.stdout.startswith(f"{tmp_path}/trace.json has 3 runs")
    trace = json.loads((tmp_path / "trace.json").read_text())
    assert sorted(event["name"] for event in trace["traceEvents"] if event["ph"] == "X") == ["load"] * 3
    if os.path.exists("/dev/full"):
        full = zmesh("timeline", "-o", "/dev/full")
        assert (full.returncode, full.stderr) == (1, "zmesh: write error: No space left on device\n")


@pytest.mark.parametrize(
    ("words", "code", "message"),
    [
        (["tasks", "--state", "nope"], 2, "use one of WAITING, QUEUED"),
        (["tasks", "--limit", "-1"], 2, "--limit"),
        (["tasks", "--node", "nope"], 1, "no node named 'nope'"),
        (["why", "x"], 2, "`zmesh tasks`"),
        (["why", "0" * 48], 2, "nothing in this mesh"),
        (["why", "abcdef-1"], 2, "no program"),
        (["logs", "--grep", "("], 2, "not a valid regular expression"),
        (["logs", "--since", "soon"], 2, "not a valid duration"),
        (["logs", "--on", "nope"], 2, "no node 'nope' is in this mesh"),
        (["stack", "0123456789"], 2, "task"),
        (["debug", "3"], 0, ""),
    ],
)
def test_invalid_arguments_are_explained_without_a_traceback(words: list[str], code: int, message: str) -> None:
    result = zmesh(*words)
    assert (result.returncode, message in result.stderr) == (code, True), result.stderr
    assert "Traceback" not in result.stderr


def test_tasks_of_a_killed_driver_count_as_cancelled_rather_than_failed() -> None:
    program = """
import os, signal, zmesh
zmesh.init("auto")
@zmesh.remote
def endless():
    os.kill(program, signal.SIGKILL)
    signal.pause()
program = os.getpid()
zmesh.get(endless.remote())
"""
    subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=60, check=False)

    def ended() -> list[str]:
        return [row["function"] for row in json.loads(zmesh("tasks", "--state", "cancelled", "--json").stdout)]

    until(lambda: ended() == ["endless"])
    assert "endless" not in zmesh("failures").stdout


def test_a_log_filter_with_catastrophic_backtracking_is_rejected():
    program = "import zmesh; zmesh.get(zmesh.remote(lambda: print('a' * 60 + '!\\nother')).remote())"
    subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=60, check=True)
    assert [line.split()[-1] for line in zmesh("logs", "--grep", "^(a+)!$").stdout.splitlines()] == ["a" * 60 + "!"]
    assert "took more than 2 s" in zmesh("logs", "--grep", "(a+)+$").stderr
    assert "not a valid regular expression" in zmesh("logs", "--grep", "a{99999999999999}").stderr


def test_terminal_control_characters_in_task_names_and_output_are_escaped():
    program = r"""
import zmesh
def task():
    print("before\x1b]0;text\a\tafter")
task.__name__ = task.__qualname__ = "odd\x1b]0;name\a\nline"
zmesh.get(zmesh.remote(task).remote())
"""
    own = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)
    assert r"(odd\x1b]0;name\x07\nline pid=" in own.stdout
    (line,) = zmesh("logs", "--grep", "before").stdout.splitlines()
    assert line.endswith("before\\x1b]0;text\\x07\tafter")
    for command in ("logs", "tasks", "workers", "top"):
        assert "\x1b" not in zmesh(command).stdout, command

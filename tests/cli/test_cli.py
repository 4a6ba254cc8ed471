"""The command `zmesh` as a user types it: in a shell, with pipes, wrong arguments and Ctrl-C."""

import json
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from cli.map.arguments.template import Template
from cli.map.halt import HaltPolicy
from cli.map.jobs.task import BatchJournal, Outcome, Task
from cli.map.runner import Job, Runner, RunOptions
from tests.until import HANGS_S, until
from zmesh.exceptions import ObjectLostError

ZMESH = [sys.executable, "-m", "zmesh_cli.main"]


@pytest.fixture(autouse=True)
def private_runtime(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """A runtime directory of the test's own, so that a user's running node is neither used nor stopped."""
    runtime = pathlib.Path(f"/tmp/zt-{os.getpid()}-{abs(hash(tmp_path)) % 10**6}")
    runtime.mkdir(mode=0o700)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(runtime))
    monkeypatch.delenv("ZMESH_NODE", raising=False)
    yield
    if any(runtime.glob("zmesh/*")):
        subprocess.run([*ZMESH, "down", "--all"], capture_output=True, timeout=60, check=False)
    left = [path for path in runtime.rglob("*") if path.is_socket() or path.name == "node.json"]
    subprocess.run(["rm", "-rf", str(runtime)], check=True)
    assert left == []


@pytest.fixture(scope="module")
def shared_node_runtime() -> Iterator[str]:
    with tempfile.TemporaryDirectory(prefix="zt-") as runtime:
        environment = os.environ | {"XDG_RUNTIME_DIR": runtime}
        subprocess.run([*ZMESH, "up", "--num-cpus", "2"], env=environment, capture_output=True, timeout=60, check=True)
        yield runtime
        subprocess.run([*ZMESH, "down"], env=environment, capture_output=True, timeout=60, check=True)


@pytest.fixture
def node(shared_node_runtime: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node that is already running: `zmesh map` need not start one of its own."""
    monkeypatch.setenv("XDG_RUNTIME_DIR", shared_node_runtime)


def zmesh(*words: str, stdin: str = "", timeout: float = HANGS_S) -> Any:
    return subprocess.run([*ZMESH, *words], input=stdin, capture_output=True, text=True, timeout=timeout, check=False)


@pytest.mark.parametrize(
    ("template", "argument", "expected"),
    [
        ("wc -l", "a b.txt", "wc -l 'a b.txt'"),
        ("cat {} {}", "x", "cat x x"),
        ("mv {} {.}.bak", "/d/a.txt", "mv /d/a.txt /d/a.bak"),
        ("echo {/} {//} {/.}", "/d/a.txt", "echo a.txt /d a"),
        ("echo {#}", "a", "echo 7"),
        ("echo {}", "{.}", "echo '{.}'"),
        ("echo {}", "$(rm -rf x)", "echo '$(rm -rf x)'"),
        ("echo {.}", "noext", "echo noext"),
    ],
)
def test_placeholders_are_replaced_and_arguments_quoted(template: str, argument: str, expected: str) -> None:
    assert Template([template]).fill([argument], 7) == expected


def test_map_runs_a_command_for_each_line_and_keeps_their_order(node: None) -> None:
    result = zmesh("map", "-k", "--tag", "sleep 0.{}; echo end {}", stdin="3\n1\n2\n")
    assert result.stdout == "3\tend 3\n1\tend 1\n2\tend 2\n"
    assert result.returncode == 0


def test_map_accepts_inline_arguments_and_exits_with_the_number_of_failed_jobs(node: None) -> None:
    result = zmesh("map", "exit {}", ":::", "0", "1", "0", "7")
    assert result.returncode == 2
    assert zmesh("map", "true", ":::").returncode == 0


@pytest.mark.slow
def test_map_caps_its_exit_code_at_101(node: None) -> None:
    assert zmesh("map", "false", ":::", *map(str, range(120))).returncode == 101


@pytest.mark.expects_warnings("map.lost_output")
def test_map_counts_a_job_with_lost_output_as_failed(caplog: pytest.LogCaptureFixture) -> None:
    class Lost(list[Any]):
        def __iter__(self) -> Iterator[Any]:
            raise ObjectLostError("its host has died")

    halt, job = HaltPolicy("never"), Job(1, ["a"], Task("true"))
    job.outcome = Outcome(0, 0, ":", 0.0, 0.0, out=Lost())
    Runner(iter(()), RunOptions(1), halt, lambda tasks: None, BatchJournal())._show(job)
    assert halt.exit_code == 1
    assert "the rest of its output is lost" in caplog.text


def test_map_does_not_interleave_large_outputs(node: None) -> None:
    command = "for i in $(seq 60000); do echo {}{}{}{}{}{}{}{}; done"
    lines = zmesh("map", "-j2", command, ":::", "a", "b").stdout.splitlines()
    assert len(lines) == 120_000
    assert lines[:60_000] == [lines[0]] * 60_000
    assert lines[60_000:] == [lines[-1]] * 60_000


@pytest.mark.slow
def test_a_missing_key_file_error_explains_how_to_create_it(tmp_path: pathlib.Path) -> None:
    path = tmp_path / "a typo.json"
    up = zmesh("up", "--key-file", str(path))
    assert up.returncode == 2
    assert f"`zmesh key create --key-file '{path}'` creates one" in up.stderr
    assert not path.exists()
    assert zmesh("key", "create", "--key-file", str(path)).returncode == 0
    assert zmesh("up", "--key-file", str(path)).returncode == 0


@pytest.mark.slow
def test_a_killed_node_is_reported_differently_from_a_stopped_one() -> None:
    assert zmesh("up").returncode == 0
    pid = json.loads(zmesh("status", "--json").stdout)["pid"]
    os.kill(pid, signal.SIGKILL)
    for words in (["status"], ["down"]):
        result = zmesh(*words)
        assert result.returncode == 1
        assert f"the last one (pid {pid}) was killed, or crashed; see " in result.stderr
    assert zmesh("up").returncode == 0
    assert zmesh("down").returncode == 0
    assert "killed" not in zmesh("status").stderr


@pytest.mark.slow
def test_map_exits_with_an_error_when_its_node_dies() -> None:
    assert zmesh("up").returncode == 0
    process = subprocess.Popen([*ZMESH, "map", "-u", "echo begun; sleep 60", ":::", "1"], stdout=-1, stderr=-1)
    assert process.stdout is not None
    process.stdout.readline()
    os.kill(json.loads(zmesh("status", "--json").stdout)["pid"], signal.SIGKILL)
    _, err = process.communicate(timeout=60)
    assert process.returncode == 1
    assert b"the node of this program died" in err
    assert zmesh("up").returncode == 0  # replaces the dead node's run directory


@pytest.mark.slow
def test_a_node_exits_when_its_run_directory_is_deleted_without_disturbing_its_successor() -> None:
    """systemd-logind deletes it at the last logout. The node would be unreachable, and a second one would start."""
    assert zmesh("up").returncode == 0
    runtime = pathlib.Path(os.environ["XDG_RUNTIME_DIR"])
    first = json.loads((runtime / "zmesh/default/node.json").read_text())["pid"]
    with open(runtime / "zmesh/default/log") as log:
        shutil.rmtree(runtime / "zmesh")
        assert zmesh("up").returncode == 0
        until(lambda: not pathlib.Path(f"/proc/{first}").exists())
        assert "was deleted, so programs cannot find this node, and it is stopping" in log.read()
    assert json.loads(zmesh("status", "--json").stdout)["pid"] != first
    assert zmesh("down").stdout == "node default is down\n"


@pytest.mark.slow
def test_an_unresponsive_node_is_reported() -> None:
    assert zmesh("up").returncode == 0
    pid = json.loads(zmesh("status", "--json").stdout)["pid"]
    os.kill(pid, signal.SIGSTOP)
    try:
        assert f"suspended by SIGSTOP or a debugger: `kill -CONT {pid}`" in zmesh("stack").stdout
        with ThreadPoolExecutor() as pool:  # in parallel, because each waits for 10 s
            for result in pool.map(zmesh, ("status", "up")):
                assert result.returncode == 1
                assert f"(pid {pid}) did not respond within 10 s" in result.stderr
    finally:
        os.kill(pid, signal.SIGCONT)


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["--name", "p-x"], "do not begin with a dot or `p-`"),
        (["--memory-limit", "1"], "memory_limit must be at least 16,777,216 bytes"),
    ],
)
def test_up_command_explains_invalid_settings(words: list[str], text: str) -> None:
    up = zmesh("up", *words)
    assert up.returncode == 2
    assert text in up.stderr


def test_the_list_of_commands_fits_into_80_columns() -> None:
    for words in (["--help"], ["key", "--help"]):
        help_text = zmesh(*words).stdout
        assert "..." not in help_text.partition("Options:")[2]
        assert max(map(len, help_text.splitlines())) <= 80


def test_map_forwards_the_stderr_of_a_job_to_its_own_stderr(node: None) -> None:
    result = zmesh("map", "echo out; echo err >&2; : {}", ":::", "1")
    assert (result.stdout, result.stderr) == ("out\n", "err\n")


def test_map_reads_its_input_lazily() -> None:
    """The input is infinite, but output appears, and closing the output pipe stops the run."""
    shell = f"yes x | {' '.join(ZMESH)} map 'echo {{}}' | head -3"
    result = subprocess.run(["bash", "-c", shell], capture_output=True, text=True, timeout=60, check=False)
    assert result.stdout == "x\nx\nx\n"
    assert "Traceback" not in result.stderr


def test_sigint_stops_map_and_all_its_jobs(tmp_path: pathlib.Path) -> None:
    mark = f"{os.getpid()}.{time.monotonic_ns() % 10**9}"
    process = subprocess.Popen([*ZMESH, "map", f"sleep {mark[-6:]}00", ":::", "1", "2"], stdout=subprocess.PIPE)
    until(lambda: len(_sleepers(mark)) >= 2)
    process.send_signal(signal.SIGINT)
    assert process.wait(timeout=60) == 130
    assert process.stdout is not None
    process.stdout.close()
    until(lambda: not _sleepers(mark))


def _sleepers(mark: str) -> list[str]:
    pgrep = subprocess.run(["pgrep", "-f", f"sleep {mark[-6:]}00"], capture_output=True, text=True, check=False)
    return [pid for pid in pgrep.stdout.split() if _is_sleep(pid)]


def _is_sleep(pid: str) -> bool:
    try:
        return pathlib.Path(f"/proc/{pid}/comm").read_text().strip() == "sleep"
    except OSError:
        return False


def test_up_status_and_down_commands_manage_the_node_lifecycle() -> None:
    assert "no node named" in zmesh("status").stderr
    up = zmesh("up", "--num-cpus", "3", "--resources", '{"disk": 2}')
    assert up.returncode == 0
    assert "zmesh down" in up.stdout
    for words in ([], ["--num-cpus", "3"], ["--resources", '{"disk": 2}', "--host", "127.0.0.1"]):
        again = zmesh("up", *words)
        assert (again.returncode, again.stderr) == (0, ""), "up is idempotent"
        assert "node default is already running: id " in again.stdout
    other = zmesh("up", "--num-cpus", "4", "--label", "a=b")
    assert other.returncode == 3, "not 2, which is for usage errors"
    assert (
        "with different settings: labels is {}, not {'a': 'b'}; num_cpus is 3.0, not 4.0. Stop it first" in other.stderr
    )
    assert zmesh("up", "--foreground").returncode == 3
    status = json.loads(zmesh("status", "--json").stdout)
    assert status["resources"]["total"]["CPU"] == 3
    assert status["resources"]["total"]["disk"] == 2
    status_text = zmesh("status").stdout
    assert "3 reserved" in status_text
    assert f"address {status['members'][0]['address']}\n" in status_text, "the address for --join"
    down = zmesh("down")
    assert (down.returncode, down.stdout) == (0, "node default is down\n")
    assert zmesh("down").returncode == 1


@pytest.mark.slow
def test_two_nodes_of_one_user_are_independent() -> None:
    zmesh("up", "--name", "one", "--num-cpus", "1")
    zmesh("up", "--name", "two", "--num-cpus", "2")
    code = "import zmesh; zmesh.init(); print(zmesh.cluster_resources()['CPU'])"
    for name, cpus in (("one", "1.0"), ("two", "2.0")):
        env = os.environ | {"ZMESH_NODE": name}
        result = subprocess.run([sys.executable, "-c", code], env=env, capture_output=True, text=True, check=True)
        assert result.stdout.strip() == cpus
    assert sorted(zmesh("down", "--all").stdout.splitlines()) == ["node one is down", "node two is down"]


def _start_foreground_node() -> "subprocess.Popen[str]":
    process = subprocess.Popen(
        [*ZMESH, "up", "--foreground"], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )
    assert process.stdout is not None
    assert "is up" in process.stdout.readline()
    return process


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_foreground_node_exits_cleanly_on_a_signal(number: int) -> None:
    process = _start_foreground_node()
    process.send_signal(number)
    out, err = process.communicate(timeout=60)
    assert process.returncode == 0
    assert out.endswith("node default is down\n")
    assert err == ""
    assert zmesh("status").returncode == 1


SIGNAL_TO_ANOTHER_THREAD = """
import signal, threading
from zmesh import lifecycle

def announce(node):
    threading.Timer(0.3, lambda: signal.pthread_kill(threading.get_ident(), signal.{})).start()

print(lifecycle.run("default", dict(num_cpus=1), announce).name)
"""


@pytest.mark.parametrize("name", ["SIGINT", "SIGTERM", "SIGHUP"])
def test_a_foreground_node_handles_a_signal_delivered_to_another_thread(name):
    argv = [sys.executable, "-c", SIGNAL_TO_ANOTHER_THREAD.format(name)]
    assert subprocess.run(argv, capture_output=True, text=True, timeout=60).stdout == "default\n"


@pytest.mark.slow
def test_a_foreground_node_exits_when_it_is_stopped_or_killed_externally() -> None:
    process = _start_foreground_node()
    assert zmesh("down").returncode == 0
    out, _ = process.communicate(timeout=60)
    assert (process.returncode, out.splitlines()[-1]) == (0, "node default is down")
    process = _start_foreground_node()
    os.kill(json.loads(zmesh("status", "--json").stdout)["pid"], signal.SIGKILL)
    _, err = process.communicate(timeout=60)
    assert process.returncode == 1
    assert "was killed" in err
    process = _start_foreground_node()
    shutil.rmtree(os.environ["XDG_RUNTIME_DIR"] + "/zmesh")
    _, err = process.communicate(timeout=60)
    assert (process.returncode, "was deleted, so programs" in err) == (0, True)
    process = _start_foreground_node()  # the previous nodes left nothing that prevents a start
    process.send_signal(signal.SIGINT)
    process.communicate(timeout=60)


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        (["up", "--resources", "{oops"], 2, "not valid JSON"),
        (["up", "--resources", "[1]"], 2, "JSON object"),
        (["up", "--resources", '{"CPU": 1}'], 2, "use the option num_cpus"),
        (["up", "--store-memory", "lots"], 2, "not a valid size"),
        (["up", "--store-memory", "1K"], 2, "at least"),
        (["up", "--store-memory", "999T"], 2, "this machine has"),
        (["up", "--resources", '{"disk": true}'], 2, "disk must be a number"),
        (["up", "--port", "70000"], 2, "range"),
        (["up", "--host", "203.0.113.7"], 2, "this machine does not have this address"),
        (["up", "--host", "no such host"], 2, "must be an address of this machine"),
        (["up", "--host", "0.0.0" + ".0"], 2, "also pass --advertise"),
        (["up", "--advertise", "300.1.1.1"], 2, "is not an address: use HOST:PORT"),
        (["up", "--join", "a:b:c"], 2, "is not an address: use HOST:PORT"),
        (["up", "--label", "zone"], 2, "KEY=VALUE"),
        (["up", "--name", "../x"], 2, "not a valid name for a node"),
        (["up", "--num-cpus", "-1"], 2, "range"),
        (["down", "--name", "nobody"], 1, "no node named"),
        (["down", "--node", "127.0.0.1:27700"], 2, "log in to that host"),
        (["status", "--node", "nobody"], 1, "no node named"),
        (["doctor", "--node", "nobody"], 1, "no node named"),
        (["status", "--node", "127.0.0.1:9"], 1, "nothing is listening"),
        (["status", "--node", "no-such-host.invalid:9"], 1, "the host name"),
        (["map", "--keep-ordr", "echo"], 2, "--keep-order"),
        (["map", "-j", "many", "echo", ":::", "1"], 2, "must be a value such as 8, 50%"),
        (["map", "--halt", "often", "echo", ":::", "1"], 2, "never, or now|soon"),
        (["map", "--timeout", "soon", "echo", ":::", "1"], 2, "not a valid duration"),
        (["map", "--resume", "echo", ":::", "1"], 2, "--joblog FILE"),
        (["map", "--pipe"], 2, "--pipe needs a command"),
        (["map", "--pipepart", "wc"], 2, "name it with -a"),
        (["map", "echo", "{= s/a/b/ =}", ":::", "1"], 2, "Perl"),
        (["map", "-a", "nosuchfile", "echo"], 2, "nosuchfile: No such file"),
        (["map", "--on", "nobody", "echo", ":::", "1"], 2, "no live, compatible member"),
        (["map", "--py", "x +", ":::", "1"], 2, "invalid syntax"),
        (["map", "--results", "r{%}", "echo", ":::", "1"], 2, "use the job number {#}"),
        (["map", "--py", "import re; x", ":::", "1"], 2, "modules need no import"),
        (["map", "--call", "os:nothing", ":::", "1"], 2, "no attribute"),
        (["frobnicate"], 2, "No such command"),
        (["mpa"], 2, "Did you mean map?"),
    ],
)
def test_invalid_arguments_are_explained_without_a_traceback(
    words: list[str], code: int, text: str, request: pytest.FixtureRequest
) -> None:
    if words[0] == "map":
        request.getfixturevalue("node")
    result = zmesh(*words)
    assert result.returncode == code, result.stderr
    assert text in result.stderr
    assert "Traceback" not in result.stderr


@pytest.mark.slow
def test_objects_are_listed_as_a_table_and_as_json(tmp_path: pathlib.Path) -> None:
    zmesh("up", "--num-cpus", "1", "--store-memory", "64M", "--spill-dir", str(tmp_path), "--spill-compression", "lz4")
    program = (
        "import zmesh, time; zmesh.init('auto'); ref = zmesh.put(bytes(1_000_000)); print(1, flush=True)\n"
        "input(); del ref; print(2, flush=True); time.sleep(60)"
    )
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", program], stdin=pipe, stdout=pipe, text=True) as driver:
        assert driver.stdout is not None
        assert driver.stdin is not None
        driver.stdout.readline()
        table, rows = zmesh("objects"), json.loads(zmesh("objects", "--json").stdout)
        driver.stdin.write("\n")
        driver.stdin.flush()
        driver.stdout.readline()
        later = zmesh("objects").stdout + zmesh("status").stdout
        driver.kill()
    assert [(row["function"], row["made_at"], row["owner_pid"]) for row in rows] == [("put", "<string>:1", driver.pid)]
    lines = table.stdout.splitlines()
    assert lines[1].split()[-4:] == [str(driver.pid), "put", "at", "<string>:1"]
    assert lines[-1].startswith("1 object(s), 977 KiB")
    assert "0 object(s), 0 B" in later
    assert "1 MiB of 64 MiB used by objects, or kept for the next" in later, "freed pages are kept for reuse"


def test_a_spill_directory_that_cannot_be_used_is_refused(tmp_path: pathlib.Path) -> None:
    (tmp_path / "file").touch()
    for directory in (str(tmp_path / "file"), "/proc"):  # root has write access to /proc, but cannot create files
        result = zmesh("up", "--spill-dir", directory)
        assert result.returncode == 2
        assert "spill_directory" in result.stderr


def test_up_reports_an_open_file_limit_that_is_too_low() -> None:
    result = subprocess.run(["sh", "-c", f"ulimit -n 20; {' '.join(ZMESH)} up"], capture_output=True, text=True)
    assert result.returncode == 2
    assert "a node needs at least 64 open files, and the limit is 20" in result.stderr


@pytest.mark.slow
def test_relative_paths_are_resolved_against_the_current_directory(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("XDG_CONFIG_HOME", "XDG_CACHE_HOME", "ZMESH_CACHE_DIR"):
        monkeypatch.setenv(name, name.lower())
    assert zmesh("key", "create", "--key-file", "mesh.json").returncode == 0
    assert zmesh("up", "--key-file", "mesh.json", "--spill-dir", "cold").returncode == 0
    assert (tmp_path / "cold").is_dir()
    assert zmesh("down").returncode == 0
    assert zmesh("up").returncode == 0
    assert (tmp_path / "xdg_config_home/zmesh/default/keyring.json").is_file()
    assert (tmp_path / "xdg_cache_home/zmesh").is_dir()
    program = (
        "import zmesh, os; zmesh.init('auto'); print(zmesh.get(zmesh.remote(os.getenv).remote('ZMESH_CACHE_DIR')))"
    )
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)
    assert result.stdout.strip() == str(tmp_path / "zmesh_cache_dir")


@pytest.mark.slow
def test_commands_handle_a_deleted_working_directory(tmp_path: pathlib.Path) -> None:
    program = "import zmesh; print(zmesh.get(zmesh.remote(abs).remote(-3)))"
    script = f"""
        mkdir {tmp_path}/gone; cd {tmp_path}/gone; rmdir {tmp_path}/gone
        {sys.executable} -c '{program}' && {" ".join(ZMESH)} up && {" ".join(ZMESH)} status && {" ".join(ZMESH)} down
        {" ".join(ZMESH)} up --key-file mesh.json
        {" ".join(ZMESH)} map echo ::: 1
    """
    result = subprocess.run(["bash", "-c", script], capture_output=True, text=True, timeout=60, check=False)
    assert result.stdout.startswith("3\nnode default is up")
    assert result.stdout.endswith("node default is down\n")
    assert result.stderr.splitlines() == [
        "zmesh: the relative path 'mesh.json' cannot be used, as the working directory of this program was deleted: "
        "give an absolute path",
        "zmesh: the current directory has been deleted, so jobs cannot run in it: change to another directory",
    ]


@pytest.mark.slow
@pytest.mark.parametrize("closed", ["<&- >&- 2>&-", "<&-", ">&- 2>&-"])
def test_a_node_starts_even_if_standard_streams_are_closed(closed: str) -> None:
    """Some supervisors close them, so the next files that are opened reuse descriptors 0 to 2."""
    result = subprocess.run(["bash", "-c", f"{' '.join(ZMESH)} up {closed}"], timeout=60, check=False)
    assert result.returncode == 0
    assert zmesh("down").returncode == 0


def test_stack_command_shows_a_worker_that_holds_the_gil(tmp_path: pathlib.Path) -> None:
    script = tmp_path / "program.py"
    script.write_text(
        "import zmesh, pathlib\n@zmesh.remote\ndef busy():\n    pathlib.Path('begun').touch()\n"
        "    return 3 ** 200_000_000 % 7\n"  # minutes in one call of C code
        "zmesh.get(busy.remote())\n"
    )
    with subprocess.Popen([sys.executable, str(script)], cwd=tmp_path) as program:
        try:
            deadline = time.monotonic() + 60
            while not (tmp_path / "begun").exists():
                assert time.monotonic() < deadline
                time.sleep(0.01)
            result = zmesh("stack")
        finally:
            program.kill()
    assert result.returncode == 0, result.stderr
    stacks = {section.split(" ")[0]: section for section in result.stdout.removeprefix("== ").split("\n== ")}
    assert {"node", "forkserver", "worker"} <= set(stacks)
    assert f'File "{script}", line 5 in busy' in result.stdout
    assert "node/main.py" in stacks["node"]


@pytest.mark.parametrize(
    ("line", "code", "text"),
    [
        ("map 'true {}' ::: 1 2>&-", 0, ""),
        ("map 'echo {} >&2' ::: 1 2>&-", 0, ""),
        ("map 'true {}' ::: 1 >&-", 0, ""),
        ("map 'echo {}' ::: 1 >&-", 1, "zmesh: write error: Bad file descriptor\n"),
        ("map 'echo {}' ::: 1 >/dev/full", 1, "zmesh: write error: No space left on device\n"),
        ("map echo <&-", 0, ""),
        ("--help >/dev/full", 1, "zmesh: write error: No space left on device\n"),
        ("stack >/dev/full", 1, "zmesh: write error: No space left on device\n"),
        ("stack >/dev/full 2>&1", 1, ""),
        ("key import <&-", 2, "zmesh: this is not a key: "),
        ("key import </bin/sh", 2, "zmesh: <stdin>, line 1: the text is not valid UTF-8"),
    ],
)
def test_an_unusable_standard_stream_causes_at_most_a_one_line_error(
    line: str, code: int, text: str, request: pytest.FixtureRequest
) -> None:
    if line.startswith("map"):
        request.getfixturevalue("node")
    result = subprocess.run(["sh", "-c", f"{' '.join(ZMESH)} {line}"], capture_output=True, text=True, timeout=60)
    assert result.returncode == code, result.stderr
    assert result.stderr.startswith(text)
    assert len(result.stderr.splitlines()) == bool(text)


def test_map_accepts_arguments_that_are_not_utf8(node: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONIOENCODING", "utf-8:strict")  # as in most locales
    result = subprocess.run([*ZMESH, "map", "--tag", "echo"], input=b"a\xff\n", capture_output=True, timeout=60)
    assert result.stdout == b"a\xff\ta\xff\n", result.stderr


def test_stack_command_reports_that_no_node_is_running() -> None:
    assert zmesh("stack").stdout == "you have no running nodes on this host\n"
    result = zmesh("stack", "--node", "x")
    assert result.returncode == 1
    assert "no node" in result.stderr


@pytest.mark.slow
def test_concurrent_up_commands_all_succeed_and_start_one_node() -> None:
    starts = [subprocess.Popen([*ZMESH, "up"], stdout=subprocess.PIPE, text=True) for _ in range(4)]
    outputs = [start.communicate(timeout=60)[0] for start in starts]
    assert [start.returncode for start in starts] == [0] * 4
    assert sorted("is already running" in text for text in outputs) == [False, True, True, True]


@pytest.mark.slow
def test_down_stops_a_suspended_node() -> None:
    assert zmesh("up").returncode == 0
    os.kill(json.loads(zmesh("status", "--json").stdout)["pid"], signal.SIGSTOP)
    down = zmesh("down")
    assert (down.returncode, down.stdout, down.stderr) == (0, "node default is down\n", "")

"""`zmesh map` beyond GNU parallel: --py and --call, resuming by command, terminals, full disks and stored files."""

import contextlib
import csv
import itertools
import json
import os
import pty
import re
import select
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from cli.map.arguments.blocks import RecordFormat, by_count, by_size, parts
from cli.map.arguments.template import Template
from cli.map.halt import HaltPolicy
from cli.map.jobs.inherited import InheritedState
from cli.map.jobs.process import Process
from cli.map.jobs.task import PART_BYTES, TIMED_OUT, BatchJournal, JobEnvironment, Outcome, Task
from cli.map.reporting.progress import describe
from cli.map.runner import HELD_BYTES, Job, Runner, RunOptions
from tests.until import until
from zmesh import put, remote
from zmesh.exceptions import ObjectLostError
from zmesh.testing import mesh

ZMESH = str(Path(sys.executable).with_name("zmesh"))


@pytest.fixture(scope="module", autouse=True)
def node() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch, tempfile.TemporaryDirectory(prefix="zm") as runtime:
        patch.setenv("XDG_RUNTIME_DIR", runtime)
        subprocess.run([ZMESH, "up", "--num-cpus", "2"], check=True, capture_output=True, timeout=60)
        yield
        subprocess.run([ZMESH, "down"], check=True, capture_output=True, timeout=60)


def zmesh(*words: str, text: str = "", **options: Any) -> Any:
    return subprocess.run(
        [ZMESH, *words], input=text, capture_output=True, text=True, timeout=60, check=False, **options
    )


@pytest.mark.parametrize(
    ("words", "text", "out"),
    [
        (["--py", "x.upper()"], "a\nb c\n", "A\nB C\n"),
        (["--py", "math.sqrt(int(x)) if int(x) > 3 else None"], "4\n1\n9\n", "2.0\n3.0\n"),
        (["--py", "[line.strip() for line in [x, _]]"], " a\n", "['a', 'a']\n"),
        (["--json", "--py", "{'n': x['n'] + 1}"], '{"n": 1}\n{"n": 2}\n', '{"n": 2}\n{"n": 3}\n'),
        (["--batch", "2", "--json", "--py", "numpy.array(x) * 2"], "1\n2\n3\n", "2\n4\n6\n"),
        (["--batch", "2", "--py", "len(x)"], "a\nb\nc\n", "2\n1\n"),
        (["--call", "os.path:basename"], "/a/b\n/c\n", "b\nc\n"),
        (["-C", ",", "--py", "x[1] + x[0]"], "a,b\nc,d\n", "ba\ndc\n"),
        (["--json", "--py", "[{x}, numpy.int64(x)]"], "1\n", "[[1], 1]\n"),
        (["--json", "--py", "len(x)"], '"\\ud800"\n', "1\n"),
        (["--py", "print(x) or x * 2"], "a\nb\n", "a\naa\nb\nbb\n"),
        (["--py", "(sign for sign in x)"], "ab\n", "a\nb\n"),
        (["--py", " xml.etree.ElementTree.fromstring(x).tag"], "<a/>\n", "a\n"),
        (["--py", "[this for this in x] + [x.count(x)]"], "a\n", "['a', 1]\n"),  # `import this` would print
        (["--py", "base64.b64encode(x.encode())"], "a\n", "YQ==\n"),
        (["--py", "asyncio.sleep(0, x)", "--shuf"], "a\n", "a\n"),
    ],
)
def test_the_py_flag_evaluates_python_code_for_each_input_line(words: list[str], text: str, out: str) -> None:
    result = zmesh("map", "-k", *words, text=text)
    assert (result.stdout, result.stderr, result.returncode) == (out, "", 0)


def test_worker_preloads_the_job_modules_but_not_the_click_library() -> None:
    """The fork server preloads the modules that run jobs, but not the command-line parser."""
    result = zmesh("map", "--py", "['zmesh_cli.map.jobs.shell' in sys.modules, 'click' in sys.modules]", text="x\n")
    assert result.stdout == "[True, False]\n"


def test_a_shell_job_imports_nothing_heavy() -> None:
    """The time until the first output is almost all spent on imports."""
    profiled = os.environ | {"PYTHONPROFILEIMPORTTIME": "1"}
    result = zmesh("map", "-k", "echo", text="a\n", env=profiled)
    imported = {line.rpartition("|")[2].strip() for line in result.stderr.splitlines()}
    assert result.stdout == "a\n"
    assert "zmesh._runtime.session.session" in imported
    heavy = {"asyncio", "cloudpickle", "concurrent", "logging", "numpy", "subprocess", "tempfile", "traceback"}
    heavy |= {"dataclasses"}
    unneeded = {
        "zmesh._core.actors.directory",
        "zmesh._core.scheduling.workers",
        "zmesh._core.tasks.execution",
        "zmesh._options.actors",
        "zmesh._options.environments",
        "zmesh._options.requirements",
        "zmesh._runtime.session.actors",
        "zmesh._runtime.session.groups",
        "zmesh._runtime.store.client",
        "zmesh._runtime.values.by_value",
        "zmesh._runtime.values.classes",
        "zmesh_cli.map.arguments.blocks",
        "zmesh_cli.map.reporting.joblog",
    }
    assert imported & (heavy | unneeded) == set()


def test_ctrl_c_while_the_session_is_imported_ends_the_command() -> None:
    program = """
import sys
from zmesh_cli import run

class Interrupt:
    def find_spec(self, name, path, target=None):
        if name == "zmesh._runtime.session.session":
            raise KeyboardInterrupt

sys.meta_path.insert(0, Interrupt())
sys.argv[1:] = ["map", "echo", ":::", "a"]
run()
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (130, "", "")


def test_a_worker_starts_before_the_first_job_and_is_not_held_without_input() -> None:
    def is_released() -> bool:
        status = json.loads(zmesh("status", "--json").stdout)
        drivers = [client["peer"] for client in status["clients"] if client["pid"] == process.pid]
        has_worker = any(worker["job"] in drivers for worker in status["workers"])
        return has_worker and status["resources"]["available"]["CPU"] == 2

    with subprocess.Popen([ZMESH, "map", "-j2", "echo"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        until(is_released)
        assert process.communicate(b"a\n", timeout=60) == (b"a\n", None)


def test_map_does_not_lose_data_on_nonblocking_pipes() -> None:
    """Node.js hands such pipes to its children."""
    (source, input_writer), (output_reader, target) = os.pipe(), os.pipe()
    os.set_blocking(source, False)
    os.set_blocking(target, False)
    unbuffered = os.environ | {"PYTHONUNBUFFERED": "1"}
    with subprocess.Popen([ZMESH, "map", "-k", "seq"], stdin=source, stdout=target, env=unbuffered) as process:
        os.close(target)
        with open(output_reader, "rb") as output:
            os.write(input_writer, b"1\n")
            assert output.readline() == b"1\n"
            os.write(input_writer, b"100000\n")
            os.close(input_writer)
            assert len(output.read().split()) == 100_000
    assert process.returncode == 0
    assert not os.get_blocking(source)
    os.close(source)


def test_a_partial_write_is_reported_as_an_error_even_with_unbuffered_output(tmp_path: Path) -> None:
    line = f"ulimit -f 1000; head -c 1023900 /dev/zero > out; {ZMESH} map --dry-run {'x' * 200} ::: a >> out"
    options = {"env": os.environ | {"PYTHONUNBUFFERED": "1", "ZMESH_NODE": "local"}, "cwd": tmp_path, "timeout": 60}
    result = subprocess.run(["bash", "-c", line], capture_output=True, check=False, **options)
    assert (result.stderr, result.returncode) == (b"zmesh: write error: File too large\n", 1)


def test_header_option_names_the_input_columns() -> None:
    assert zmesh("map", "--header", ":", "-C", ",", "--py", "x['b'] * 2", text="a,b\n1,2\n").stdout == "22\n"


def test_pipepart_option_repeats_the_header_in_each_block(tmp_path: Path) -> None:
    (tmp_path / "table").write_text("h\n" + "".join(f"{number}\n" for number in range(1, 7)))
    words = ["--pipepart", "--header", ":", "-a", "table", "--block", "4", "tr '\\n' ' '; echo"]
    assert zmesh("map", "-k", *words, cwd=tmp_path).stdout == "h 1 2 3 \nh 4 5 6 \n"


@pytest.mark.parametrize(
    ("words", "text", "message"),
    [
        (["--py", "x", "--timeout", "1", "--tag"], "", "only to commands: --timeout, --tag"),
        (["--py", "x", "-N2"], "", "only to commands: -N"),
        (["--py", "x", "--call", "os:stat"], "", "not both"),
        (["--timeout", "1h30x", "echo"], "", "is not a valid duration"),
        (["--json", "cat"], "", "require --py"),
        (["--colsep", "(", "echo"], "a\n", "--colsep ( is not a valid regular expression"),
        (["--pipe", "--block", "0", "cat"], "", "must be at least 1 byte"),
        (["--pipe", "--block", "100000G", "cat"], "", "must fit in memory"),
        (["-I", "", "echo"], "a\n", "-I requires a non-empty placeholder"),
        (["--pipepart", "-a", "/etc/passwd", "-N3", "wc"], "", "--pipepart splits by size"),
        (["--pipepart", "-a", "/etc/passwd", "-L4", "wc"], "", "--pipepart splits by size"),
        (["--pipepart", "-a", "/dev/stdin", "wc"], "a\n", "not a regular file"),
        (["--pipe", "grep {}", ":::", "a"], "a\n", "blocks to jobs, not arguments"),
        (["--pipe", "-a", "/etc/passwd", "wc"], "", "blocks to jobs, not arguments"),
        (["--pipe", "--recend", "", "-N2", "wc"], "a\n", "-N counts records"),
        (["--wd", "/proc/{//}", "pwd"], "a/b\n", "placeholders are not supported"),
        (["-C", "[[:space:]]", "echo"], "a b\n", "do not support [:classes:]"),
    ],
)
def test_invalid_flags_are_rejected(words: list[str], text: str, message: str) -> None:
    result = zmesh("map", *words, text=text)
    assert result.returncode == 2
    assert message in result.stderr


def test_a_job_that_times_out_is_reported() -> None:
    result = zmesh("map", "--timeout", "0.2", "sleep {}", ":::", "99")
    assert (result.returncode, result.stderr) == (1, "zmesh: this job was killed because it timed out:\nsleep 99\n")


def test_a_job_that_writes_continuously_still_times_out() -> None:
    job_env = JobEnvironment(on_origin=True, environment=dict(os.environb), inherited=InheritedState.of_this_process())
    reader, writer = os.pipe()
    with open(reader, "rb"), open(writer, "wb"), Process(Task("yes", timeout=0.05), job_env, writer, writer) as process:
        deadline = time.monotonic() + 5
        for _ in process.follow({reader: 1}):
            select.select([reader], [], [], 1)  # the job is faster than its reader
            assert time.monotonic() < deadline
        assert process.outcome(0).code == TIMED_OUT


def test_an_exception_reports_its_input_line_and_the_run_continues() -> None:
    result = zmesh("map", "-k", "--py", "1 / int(x)", text="1\n0\n2\n")
    assert (result.stdout, result.returncode) == ("1.0\n0.5\n", 1)
    assert result.stderr == "zmesh: '0': ZeroDivisionError: division by zero\n"


def test_sys_exit_affects_only_its_input_line() -> None:
    result = zmesh("map", "-k", "--py", "sys.exit(int(x)) if x.isdigit() else x", text="a\n3\n0\nc\n")
    assert (result.stdout, result.stderr, result.returncode) == ("a\nc\n", "zmesh: '3': SystemExit: 3\n", 1)


def test_resume_skips_completed_input_blocks(tmp_path: Path) -> None:
    log = ["--joblog", str(tmp_path / "log")]
    assert zmesh("map", "--pipe", "-N1", "-k", *log, "cat", text="1\n2\n").stdout == "1\n2\n"
    assert zmesh("map", "--pipe", "-N1", "-k", *log, "--resume", "cat", text="1\n2\n3\n").stdout == "3\n"


@pytest.mark.parametrize("mode", [["--pipe"], ["--pipepart", "-a", "lines"]])
@pytest.mark.parametrize("done", ["1", "2", "4"])
def test_resume_refuses_other_blocks_before_it_runs_any(tmp_path: Path, mode: list[str], done: str) -> None:
    text = "".join(f"{number}\n" for number in range(100, 200))
    (tmp_path / "lines").write_text(text)
    words = ["-k", *mode, "--joblog", "log", "cat"]
    whole = zmesh("map", "--block", "100", *words, text=text, cwd=tmp_path)
    header, *entries = (tmp_path / "log").read_text().splitlines(keepends=True)
    (tmp_path / "log").write_text(header + entries[int(done) - 1])
    for block in ("60", "200", "1000"):
        other = zmesh("map", "--resume", "--block", block, *words, text=text, cwd=tmp_path)
        assert (other.stdout, other.returncode) == ("", 2)
        assert "not split as in the job log" in other.stderr
    rest = zmesh("map", "--resume", "--block", "100", *words, text=text, cwd=tmp_path).stdout
    sizes = [int(entry.split("\t")[4]) for entry in entries]
    assert (whole.stdout, rest) == (text, text[: sum(sizes[: int(done) - 1])] + text[sum(sizes[: int(done)]) :])


def test_resume_accepts_other_blocks_if_none_is_done(tmp_path: Path) -> None:
    words = ["-k", "--pipe", "--joblog", "log", "--resume-failed", "test -e mended && cat"]
    zmesh("map", "-N1", *words, text="a\nb\nc\n", cwd=tmp_path)
    (tmp_path / "mended").touch()
    assert zmesh("map", "-N2", *words, text="a\nb\nc\n", cwd=tmp_path).stdout == "a\nb\nc\n"


def test_retry_failed_refuses_jobs_that_had_input(tmp_path: Path) -> None:
    zmesh("map", "--pipe", "--joblog", "log", "cat > out; false", text="a\n", cwd=tmp_path)
    result = zmesh("map", "--joblog", "log", "--retry-failed", cwd=tmp_path)
    assert (result.returncode, (tmp_path / "out").read_text()) == (2, "a\n")
    assert "--resume-failed" in result.stderr


@pytest.mark.parametrize("slots", ["1", "2", "7"])
def test_resume_groups_arguments_as_the_earlier_run_did(tmp_path: Path, slots: str) -> None:
    words = ["-k", "-X", "--joblog", "log", "--resume", "echo", ":::", *"abcdefghij"]
    assert zmesh("map", "-j3", *words, cwd=tmp_path).stdout == "a b c d\ne f g h\ni j\n"
    header, _, second, _ = (tmp_path / "log").read_text().splitlines(keepends=True)
    (tmp_path / "log").write_text(header + second)
    assert zmesh("map", "-j", slots, *words, cwd=tmp_path).stdout == "a b c d\ni j\n"


@pytest.mark.parametrize(
    ("arguments", "out", "warns"),
    [
        ("new a 1 b 1 c", "new a\n1 b\n1 c\n", True),
        ("a 1 b 1 c d", "c d\n", True),
        ("new 1 a 1 b 1 c", "new 1\n", False),
        ("x y", "x y\n", False),
        ("b 1 c", "", False),
    ],
)
@pytest.mark.expects_warnings("map.regrouped")
def test_resume_reports_arguments_that_it_repeats_in_other_groups(tmp_path, arguments, out, warns):
    words = ["map", "-k", "-n2", "--joblog", "log", "--resume", "echo", ":::"]
    zmesh(*words, *"a1b1c", cwd=tmp_path)
    result = zmesh(*words, *arguments.split(), cwd=tmp_path)
    assert (result.stdout, result.stderr.count("repeats arguments")) == (out, warns)


def test_resume_runs_the_jobs_that_have_no_result_of_their_own(tmp_path: Path) -> None:
    """These are logged with the host "?". A job whose worker was killed has failed, like any killed job."""
    ends = {"lost": "? -1 9", "unplaced": "? 1 0", "killed": "? 0 9", "late": "b -1 15", "rerun": "? -1 9"}
    rows = [(number, name, *end.split()) for number, (name, end) in enumerate(ends.items(), 1)]
    rows.append((5, "rerun", ":", 0, 0))
    lines = (
        f"{number}\t{host}\t1\t1\t0\t0\t{code}\t{signal}\techo {name}\n" for number, name, host, code, signal in rows
    )
    (tmp_path / "log").write_text("".join(lines))
    result = zmesh("map", "-k", "--joblog", "log", "--resume", "echo", ":::", *ends, cwd=tmp_path)
    assert result.stdout == "lost\nunplaced\n"


def test_resume_repairs_a_log_with_a_truncated_last_line(tmp_path: Path) -> None:
    log = tmp_path / "log"
    zmesh("map", "-k", "--joblog", str(log), "echo", text="a\nb\n")
    log.write_bytes(log.read_bytes()[:-3])
    for again in "b\n", "":
        assert zmesh("map", "--joblog", str(log), "--resume", "echo", text="a\nb\n").stdout == again


def test_a_truncated_log_line_does_not_count_as_a_job(tmp_path: Path) -> None:
    zmesh("map", "--joblog", "log", "echo", ":::", "10", cwd=tmp_path)
    (tmp_path / "log").write_bytes((tmp_path / "log").read_bytes()[:-2])
    assert zmesh("map", "--joblog", "log", "--resume", "echo", ":::", "1", cwd=tmp_path).stdout == "1\n"


def test_a_failed_job_stays_failed_when_resume_reuses_its_sequence_number(tmp_path: Path) -> None:
    words = ["map", "--joblog", "log", "--results", "all.csv", "--resume", "echo {}; test {} = new", ":::"]
    zmesh(*words, "a", cwd=tmp_path)
    zmesh(*words, "new", "a", cwd=tmp_path)
    assert [row["V1"] for row in csv.DictReader((tmp_path / "all.csv").read_text().splitlines())] == ["a", "new"]
    assert zmesh("map", "--joblog", "log", "--retry-failed", cwd=tmp_path).stdout == "a\n"


@pytest.mark.parametrize("words", [["test -e {} && echo yes"], ["--py", "'yes' * os.path.exists(x)"]])
def test_jobs_run_in_a_directory_whose_name_is_not_utf8(tmp_path: Path, words: list[str]) -> None:
    here = tmp_path / os.fsdecode(b"d\xff")
    (here / "there").mkdir(parents=True)
    assert zmesh("map", *words, ":::", "there", cwd=here).stdout == "yes\n"


@pytest.mark.parametrize("flag", ["-X", "-n20000"])
def test_no_command_is_longer_than_the_system_allows(flag: str) -> None:
    result = zmesh("map", flag, "/bin/echo", text="Müller_Öz_Çelik\n" * 20_000)
    assert (len(result.stdout.split()), result.stderr) == (20_000, "")


def test_a_long_header_is_repeated_in_full_in_each_input_block() -> None:
    text = "# a long header\n" * 6000 + "1\n2\n"
    assert zmesh("map", "--pipe", "--header", r"(#.*\n)*", "-N1", "wc -l", text=text).stdout == "6001\n6001\n"


def test_jobs_blocked_by_a_slow_reader_release_their_cpus() -> None:
    with subprocess.Popen([ZMESH, "map", "--lb", "yes", ":::", "a", "b"], stdout=subprocess.PIPE) as endless:
        assert endless.stdout is not None
        until(lambda: "2 blocked" in zmesh("status").stdout)
        assert zmesh("map", "echo", ":::", "beside").stdout == "beside\n"
        endless.stdout.close()


def test_a_completed_job_is_not_rerun_when_resume_reuses_its_sequence_number(tmp_path: Path) -> None:
    words = ["map", "-k", "--joblog", str(tmp_path / "log"), "--resume", "echo"]
    assert [zmesh(*words, text=text).stdout for text in ("a\n", "new\na\n", "new\na\n")] == ["a\n", "new\n", ""]


@pytest.mark.parametrize("flags", [["echo {}; : {%}"], ["--pipe", "-N1", "cat; : {%}"]])
def test_resume_skips_a_completed_job_even_if_its_slot_number_changes(tmp_path: Path, flags: list[str]) -> None:
    words = ["map", "-k", "--joblog", str(tmp_path / "log"), "--resume"]
    assert zmesh(*words, "-j2", *flags, text="a\nb\n").stdout == "a\nb\n"
    assert zmesh(*words, "-j1", *flags, text="a\nb\nc\n").stdout == "c\n"


@pytest.mark.parametrize("flag", ["--line-buffer", "-u"])
def test_result_files_are_saved_even_when_output_is_printed_live(tmp_path: Path, flag: str) -> None:
    zmesh("map", flag, "--results", "out", "echo", ":::", "a", cwd=tmp_path)
    assert (tmp_path / "out/1/a/stdout").read_text() == "a\n"


def test_result_paths_may_contain_placeholders(tmp_path: Path) -> None:
    zmesh("map", "--results", "out/{/.}.txt", "echo", ":::", "x/a.b", cwd=tmp_path)
    assert (tmp_path / "out/a.txt").read_text() == "x/a.b\n"


def test_results_can_be_saved_as_json_lines(tmp_path: Path) -> None:
    zmesh("map", "-k", "--results", "out.json", "echo {}; exit {}", ":::", "0", "3", cwd=tmp_path)
    rows = map(json.loads, (tmp_path / "out.json").read_text().splitlines())
    assert [(row["V"], row["Exitval"], row["Stdout"]) for row in rows] == [(["0"], 0, "0\n"), (["3"], 3, "3\n")]


def test_the_py_flag_imports_modules_from_the_current_directory(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text("def twice(x): return 2 * x")
    assert zmesh("map", "--py", "mine.twice(x)", text="a\n", cwd=tmp_path).stdout == "aa\n"


@pytest.mark.parametrize("words", [["--call", "mine:f"], ["--py", "mine.f(x)"]])
@pytest.mark.parametrize(("code", "message"), [("def f() ::", "SyntaxError"), ("raise SystemExit", "mine exits")])
def test_an_import_failure_is_reported_in_one_line(tmp_path: Path, words: list[str], code: str, message: str) -> None:
    (tmp_path / "mine.py").write_text(code)
    result = zmesh("map", *words, text="a\n", cwd=tmp_path)
    assert (result.returncode, result.stderr.count("\n")) == (2, 1)
    assert message in result.stderr


@pytest.mark.parametrize(
    "line",
    [
        "nice -n 5 MAP 'nice #' ::: a b c",
        "taskset -c 0 MAP 'nproc #' ::: a",
        "ulimit -S -v 8000000 -s 4096; MAP 'ulimit -v -s #' ::: a",
        "MAP -k cat ::: <(echo a) <(echo b)",
        "rm -f log; { MAP -j1 'echo {} >&3' ::: a b; echo c >&3; } 3>> log; cat log",
    ],
)
def test_jobs_inherit_the_same_process_attributes_as_in_a_shell_loop(tmp_path: Path, line: str) -> None:
    """The reference is a shell loop that runs the same commands as its own children."""
    loop = tmp_path / "loop"
    references = 'for x in "${@:3}"; do eval "${command/"{}"/$x}"; done'
    loop.write_text(f'[[ $1 = -* ]] && shift; command=$1; [[ $1 = *{{}}* ]] || command="$1 {{}}"; {references}')
    ours, theirs = (
        subprocess.check_output(["bash", "-c", line.replace("MAP", runs)], cwd=tmp_path, timeout=60)
        for runs in (f"{ZMESH} map", f"bash {loop}")
    )
    assert ours == theirs != b""


def test_a_results_path_that_ends_in_a_slash_is_a_directory(tmp_path: Path) -> None:
    zmesh("map", "--results", "out/{}/", "echo", ":::", "a", cwd=tmp_path)
    assert (tmp_path / "out/a/stdout").read_text() == "a\n"


def test_exported_functions_of_the_calling_shell_are_available(tmp_path: Path) -> None:
    """This holds even if $SHELL names another shell, as under cron."""
    line = f"f() {{ echo f $1; }}; export -f f; SHELL=/bin/sh {ZMESH} map f ::: a; :"  # `:` prevents an exec
    environment = {name: value for name, value in os.environ.items() if name != "PARALLEL_SHELL"}
    result = subprocess.run(["bash", "-c", line], capture_output=True, text=True, timeout=60, env=environment)
    assert result.stdout == "f a\n", result.stderr


def test_an_input_line_that_crashes_its_worker_is_reported() -> None:
    lines = [f"{number}\n" for number in range(1000)]
    result = zmesh("map", "-k", "--py", "x if x != '500' else os._exit(1)", text="".join(lines))
    assert (result.returncode, result.stdout) == (1, "".join(lines[:500]))
    assert "exited with code 1" in result.stderr
    assert "item 500 of the input: '500'" in result.stderr


def test_resume_tolerates_added_and_removed_input_lines(tmp_path: Path) -> None:
    log = str(tmp_path / "log")
    assert zmesh("map", "-k", "--joblog", log, "test {} != b; echo {}", text="a\nb\nc\n").stdout == "a\nb\nc\n"
    assert (
        zmesh("map", "-k", "--joblog", log, "--resume", "test {} != b; echo {}", text="new\nc\na\n").stdout == "new\n"
    )


def test_retrying_failed_jobs_preserves_line_breaks_in_arguments(tmp_path: Path) -> None:
    text = "two\nlines\0a\rb\0"
    command = ["--joblog", "log", "-k", "printf %s- {}; test -e there"]
    assert zmesh("map", "-0", *command, text=text, cwd=tmp_path).returncode == 2
    (tmp_path / "there").touch()
    again = subprocess.run([ZMESH, "map", "-k", "--joblog", "log", "--retry-failed"], cwd=tmp_path, capture_output=True)
    assert (again.stdout, again.returncode) == (b"two\nlines-a\rb-", 0)
    assert zmesh("map", "-0", "--resume", *command, text=text, cwd=tmp_path).stdout == ""


def test_the_joblog_can_be_written_to_a_pipe() -> None:
    command = ["bash", "-c", f"{ZMESH} map --joblog >(cat >&2) true ::: a"]
    log = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stderr
    assert re.fullmatch("Seq\t.*\n1\t.*\ttrue a\n", log), log


@pytest.mark.slow
def test_files_are_transferred_and_cleanup_keeps_the_originals(tmp_path: Path) -> None:
    """If the other node shares the directory, as with a shared home directory, its files are the originals."""
    (tmp_path / "here").mkdir()
    assert zmesh("up", "--name", "other", "--join", "default").returncode == 0
    try:
        for workdir, flags in itertools.product(("here", "there"), ([], ["--line-buffer"])):
            (tmp_path / "here" / "a.txt").write_text("text")
            (tmp_path / "here" / "a.up").unlink(missing_ok=True)
            words = [
                "--on",
                "other",
                "--wd",
                str(tmp_path / workdir),
                "--trc",
                "{.}.up",
                "tr a-z A-Z < {} > {.}.up; pwd",
            ]
            result = zmesh("map", *flags, *words, ":::", "a.txt", cwd=tmp_path / "here")
            assert (result.stdout, result.stderr) == (f"{tmp_path / workdir}\n", "")
            assert {file.name: file.read_text() for file in (tmp_path / "here").iterdir()} == {
                "a.txt": "text",
                "a.up": "TEXT",
            }
        assert os.listdir(tmp_path / "there") == []
        (tmp_path / "here" / "tool").write_text("#!/bin/sh\necho $1\n")
        (tmp_path / "here" / "tool").chmod(0o755)
        words = ["--on", "other", "--wd", str(tmp_path / "there"), "--tf", "tool", "./tool", ":::", "works"]
        assert zmesh("map", *words, cwd=tmp_path / "here").stdout == "works\n"
    finally:
        zmesh("down", "--node", "other")


@pytest.fixture
def other() -> Iterator[int]:
    """Start a second node, and yield its process ID."""
    assert zmesh("up", "--name", "other", "--join", "default", "--num-cpus", "2").returncode == 0
    yield json.loads(zmesh("status", "--json", "--node", "other").stdout)["pid"]
    zmesh("down", "--node", "other")
    until(lambda: zmesh("exec", "--all", "echo").stdout.count("\n") == 1)


@pytest.mark.usefixtures("other")
def test_cleanup_keeps_an_input_file_until_its_last_job_finishes(tmp_path: Path) -> None:
    (tmp_path / "large").write_bytes(bytes(5 * PART_BYTES))
    remote_flags = ["--on", "other", "--wd", str(tmp_path / "there"), "--joblog", "log", "-j2"]
    # The first job waits for the second to start. The second reads the file only after the first has been logged.
    first, second = "until [ -e ../begun ]; do sleep .01; done", "touch ../begun; until grep -q ^1 ../log; do :; done"
    result = zmesh(
        "map", *remote_flags, "--tf", "large", "--cleanup", "{}; wc -c < large", ":::", first, second, cwd=tmp_path
    )
    assert (result.stdout.split(), os.listdir(tmp_path / "there")) == (2 * [str(5 * PART_BYTES)], [])


@pytest.mark.usefixtures("other")
@pytest.mark.expects_warnings("map.missing_output")
def test_the_return_flag_fetches_matching_files_with_their_modes_and_reports_missing_files(tmp_path: Path) -> None:
    return_flags = ["--return", "*.sh", "--return", "folder", "--return", "absent", "--env", "make"]
    make = {
        "BASH_FUNC_make%%": "() { mkdir folder; touch folder/a $1.sh; chmod 700 $1.sh; }",
        "PARALLEL_SHELL": "/bin/bash",
    }
    words = ["--on", "other", "--wd", str(tmp_path / "there"), *return_flags, "make", ":::", "x"]
    result = zmesh("map", *words, cwd=tmp_path, env=os.environ | make)
    assert result.stderr.startswith("zmesh: job 1 did not create absent on ")
    assert ((tmp_path / "x.sh").stat().st_mode & 0o777, os.listdir(tmp_path / "folder")) == (0o700, ["a"])


@pytest.mark.usefixtures("other")
def test_the_return_and_cleanup_flags_preserve_originals_and_symlink_targets(tmp_path: Path) -> None:
    (tmp_path / "kept").mkdir()
    for name in ("s.txt", "kept/genome"):
        (tmp_path / name).write_text("old")
    command = "mkdir run; ln -s ../../kept run/db; ln -s ../kept latest; cp {} s.out; printf edited > ../{}"
    return_flags = ["--return", "s.*", "--return", "run/*", "--return", "latest", "--cleanup"]
    zmesh("map", "--on", "other", "--wd", "there", "--tf", "{}", *return_flags, command, ":::", "s.txt", cwd=tmp_path)
    assert [(tmp_path / name).read_text() for name in ("s.txt", "s.out", "kept/genome")] == ["edited", "old", "old"]


@pytest.mark.usefixtures("other")
def test_the_return_flag_does_not_overwrite_a_newer_local_file_with_an_older_one(tmp_path: Path) -> None:
    jobs = ["printf whole > a.out", "printf half > a.out; touch -d '1 minute ago' a.out"]
    zmesh("map", "--on", "other", "--wd", "there", "-j1", "--return", "*.out", ":::", *jobs, cwd=tmp_path)
    assert [(tmp_path / name).read_text() for name in ("a.out", "there/a.out")] == ["whole", "half"]


@pytest.mark.usefixtures("other")
def test_the_return_flag_works_with_the_pipe_flag(tmp_path: Path) -> None:
    words = ["--on", "other", "--wd", str(tmp_path / "there"), "--pipe", "-N1", "--return", "{#}.out", "cat > {#}.out"]
    zmesh("map", *words, text="a\nb\n", cwd=tmp_path)
    assert [(tmp_path / name).read_text() for name in ("1.out", "2.out")] == ["a\n", "b\n"]


@pytest.mark.usefixtures("other")
def test_transfer_return_cleanup_flag_handles_the_files_of_every_job_argument(tmp_path: Path) -> None:
    (tmp_path / "out").mkdir()
    for name in "ab":
        (tmp_path / name).write_text(name)
    words = ["--on", "other", "--wd", str(tmp_path / "there"), "-n2", "--trc", "out/@", "cp @ out/", ":::", "a", "b"]
    assert zmesh("map", "-I@", *words, cwd=tmp_path).stderr == ""
    assert [(tmp_path / "out" / name).read_text() for name in "ab"] == ["a", "b"]


@pytest.mark.usefixtures("other")
def test_jobs_with_inherited_descriptors_run_locally_and_local_modules_have_their_paths(tmp_path: Path) -> None:
    line = f"{ZMESH} map -k -j4 cat ::: <(echo a) <(echo b) <(echo c) <(echo d)"
    assert subprocess.check_output(["bash", "-c", line], timeout=60).split() == [b"a", b"b", b"c", b"d"]
    (tmp_path / "mine.py").write_text("def where(x): return __file__")
    module_path = zmesh("map", "--call", "mine:where", text="a\n", cwd=tmp_path).stdout
    assert module_path == f"{tmp_path}/mine.py\n"


@pytest.mark.expects_warnings("map.rerun")
def test_jobs_move_to_the_remaining_selected_hosts_if_one_dies(other: int) -> None:
    command = f"[ {{}} = 3 ] && kill -9 {other} 2> /dev/null; echo {{}}"
    result = zmesh("map", "-k", "--on", "other,default", command, text="".join(f"{n}\n" for n in range(20)))
    assert (result.stdout.split(), result.returncode) == ([*map(str, range(20))], 0)


def test_exec_command_finishes_on_the_other_hosts_if_one_host_dies(other: int, tmp_path: Path) -> None:
    """On the other node, the command kills that node. On this one, it runs until the death has been reported."""
    is_on_other = (
        f'p=$$; while [ $p -gt 1 -a $p != {other} ]; do p=$(cut -d" " -f4 /proc/$p/stat); done; [ $p = {other} ]'
    )
    command = (
        f"if {is_on_other}; then kill -9 {other}; sleep 60; fi; until [ -s stderr ]; do sleep .01; done; echo ended"
    )
    with open(tmp_path / "stderr", "w") as stderr:
        words = [ZMESH, "exec", "--all", "--", command]
        result = subprocess.run(words, stdout=subprocess.PIPE, stderr=stderr, cwd=tmp_path, timeout=60, check=False)
    assert (result.stdout, result.returncode) == (b"default\tended\n", 1)


@pytest.mark.expects_warnings("map.rerun")
def test_a_job_is_rerun_if_its_host_dies_with_unread_output(other: int, tmp_path: Path) -> None:
    first = f"until [ -e done ]; do sleep .01; done; sleep .2; kill -9 {other}"
    words = ["--on", "default,other", "-k", "--line-buffer", ":::", first, "seq 300000; touch done"]
    result = zmesh("map", *words, cwd=tmp_path)
    assert (result.stdout.split()[-300000:], result.returncode) == ([str(n) for n in range(1, 300001)], 0)
    assert "rerunning job 2" in result.stderr


@pytest.mark.usefixtures("other")
def test_a_remote_job_finds_the_name_of_its_node_in_an_environment_variable() -> None:
    assert zmesh("map", "--on", "other", "echo $ZMESH_NODE", ":::", "x").stdout == "other x\n"


@pytest.mark.parametrize("flags", [[], ["--line-buffer"]])
def test_a_job_waits_for_its_process_substitutions(flags: list[str], tmp_path: Path) -> None:
    after_the_shell = "while [ $(cut -d' ' -f3 /proc/$$/stat) != Z ]; do :; done"
    command = f"echo {{}} | tee >({after_the_shell}; seq 200000 | sort > {{}}; echo late)"
    bash = os.environ | {"PARALLEL_SHELL": "/bin/bash"}
    result = zmesh("map", "-k", *flags, f"{command}; true", ":::", "a", "b", cwd=tmp_path, env=bash)
    assert result.stdout.split() == ["a", "late", "b", "late"]
    assert [(tmp_path / name).read_text().count("\n") for name in "ab"] == [200000, 200000]


@pytest.mark.parametrize("flags", [[], ["--line-buffer"]])
def test_an_output_tag_can_contain_the_job_slot_number(flags: list[str]) -> None:
    lines = zmesh("map", "-j2", *flags, "--tagstring", "gpu{%}", "echo {%}", text="a\nb\nc\n").stdout.splitlines()
    assert len(lines) == 3
    assert set(lines) <= {"gpu1\t1", "gpu2\t2"}


@pytest.mark.expects_warnings("map.rerun")
def test_retries_stop_when_all_selected_hosts_are_dead(other: int, tmp_path: Path) -> None:
    words = ["--on", "other", "--wd", str(tmp_path), "-j1", "--retries", "0", f"kill -9 {other}; sleep 60; echo"]
    result = zmesh("map", *words, ":::", "a", "b")
    assert (result.stdout, result.returncode) == ("", 2)
    assert "job 2: " in result.stderr


def test_a_missing_transfer_file_is_an_error(tmp_path: Path) -> None:
    result = zmesh("map", "--transferfile", "{}", "echo", ":::", "absent", cwd=tmp_path)
    assert (result.stdout, result.returncode != 0) == ("", True)
    assert "job 1 needs absent" in result.stderr


def test_jobs_get_slot_numbers_from_one_to_the_job_limit() -> None:
    result = zmesh("map", "-j2", "--tag", "echo {%}; sleep 0.1; echo {%}", text="1\n2\n3\n4\n5\n")
    slots = Counter(line.split("\t")[1] for line in result.stdout.splitlines())
    assert set(slots) == {"1", "2"}


def test_a_job_runs_without_waiting_for_the_next_input_line(tmp_path: Path) -> None:
    with subprocess.Popen([ZMESH, "map", "echo"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        for line in (b"a\n", b"b\n"):
            process.stdin.write(line)
            assert process.stdout.read(2) == line


@pytest.mark.slow
def test_short_jobs_are_not_blocked_by_a_long_job(tmp_path: Path) -> None:
    command = "if [ {} = 150 ]; then until [ -e last ]; do sleep 0.01; done; fi; [ {} != 300 ] || touch last; echo {}"
    lines = "".join(f"{number}\n" for number in range(1, 301))
    assert zmesh("map", "-k", command, text=lines, cwd=tmp_path).stdout == lines


def test_a_worker_death_fails_only_one_job_of_its_batch(tmp_path: Path) -> None:
    lines = "".join(f"{number}\n" for number in range(1, 201))
    result = zmesh("map", "echo {} >> ran; [ {} != 150 ] || kill -9 $PPID", text=lines, cwd=tmp_path)
    assert (result.returncode, result.stderr.count("job 150: the worker")) == (1, 1)
    assert sorted(map(int, (tmp_path / "ran").read_text().split())) == list(range(1, 201))


@pytest.mark.parametrize(
    "command",
    [
        *("script", "wc", "expr 1 +", "nosuchprogram", "echo -e", "echo 'a  b'", "true", "printf '%q\\n' 'a b'"),
        *("printenv _ SHLVL PWD", "time true", "exit", "VARIABLE=1 printenv VARIABLE", "./script"),
    ],
)
def test_commands_that_bypass_the_shell_give_the_same_results_as_in_bash(tmp_path: Path, command: str) -> None:
    (tmp_path / "script").write_text("echo script $1\n")
    (tmp_path / "script").chmod(0o755)
    environment = {
        **os.environ,
        "PARALLEL_SHELL": "/bin/bash",
        "BASH_FUNC_wc%%": "() { echo function $1; }",
        "PATH": f".:{os.environ['PATH']}",
    }
    lines = "".join(f"{number}\n" for number in range(8))
    result = zmesh("map", "-k", "-j1", command, text=lines, env=environment, cwd=tmp_path)
    references = [
        subprocess.run(["/bin/bash", "-c", f"{command} {line}"], env=environment, cwd=tmp_path, capture_output=True)
        for line in lines.split()
    ]
    assert result.stdout == b"".join(reference.stdout for reference in references).decode()
    assert result.returncode == sum(reference.returncode != 0 for reference in references)
    if "time" not in command:
        assert result.stderr == b"".join(reference.stderr for reference in references).decode()


@pytest.mark.parametrize("where", [["--joblog", "/dev/full"], ["--results", "full.csv"]])
def test_a_full_disk_is_reported_and_stops_the_run(tmp_path: Path, where: list[str]) -> None:
    (tmp_path / "full.csv").symlink_to("/dev/full")
    result = zmesh("map", *where, "echo", ":::", "1", cwd=tmp_path)
    assert result.returncode == 1
    assert result.stderr == f"zmesh: {where[1]}: No space left on device\n"
    assert "Traceback" not in result.stderr


@pytest.mark.skipif(os.geteuid() != 0, reason="only root mounts file systems")
def test_a_job_fails_if_its_output_fills_the_disk(tmp_path: Path) -> None:
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=200k", "none", tmp_path], check=True)
    try:
        result = zmesh("map", "head -c 300000 /dev/zero; true", ":::", "1", env=os.environ | {"TMPDIR": str(tmp_path)})
        # The node's workers have the TMPDIR of the run.
        assert (result.returncode, result.stdout) == (1, "")
        assert f"its output is incomplete because {tmp_path} on host" in result.stderr
    finally:
        subprocess.run(["umount", "-l", tmp_path], check=True)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root mounts file systems")
def test_a_job_that_lost_output_fails_even_if_space_is_freed_before_it_exits(tmp_path: Path) -> None:
    small = tmp_path / "small"
    small.mkdir()
    for name in ("filled", "tried"):
        os.mkfifo(tmp_path / name)
    jobs = [
        "head -c 300000 /dev/zero; echo > filled; read _ < tried",
        "read _ < filled; head -c 9000 /dev/zero; echo > tried; "
        "until head -c 99999 /dev/zero > small/x; do :; done; echo end",
    ]
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=200k", "none", small], check=True)
    try:
        result = zmesh("map", "-j2", ":::", *jobs, cwd=tmp_path, env=os.environ | {"TMPDIR": str(small)})
        assert result.returncode == 2
        assert result.stdout == "end\n"
        assert f"{small} was full while this job ran: some of its output may be missing" in result.stderr
    finally:
        subprocess.run(["umount", "-l", small], check=True)


def test_large_output_is_complete(tmp_path: Path) -> None:
    size = 2 * PART_BYTES + 5
    result = zmesh("map", "-k", f"seq 1000000 | head -c {size} #", ":::", "1", "2")
    whole = subprocess.run(["sh", "-c", f"seq 1000000 | head -c {size}"], capture_output=True, text=True).stdout
    assert result.stdout == 2 * whole


@pytest.mark.slow
@pytest.mark.parametrize("where", ["", "--on default"])
def test_map_can_be_nested(where: str) -> None:
    """The inner jobs must not wait for the node's CPUs, which the outer jobs hold."""
    result = zmesh("map", "-k", f"{ZMESH} map {where} -k echo {{}} ::: x y", ":::", "a", "b")
    assert result.stdout == "a x\na y\nb x\nb y\n"


@pytest.mark.slow
def test_zmesh_map_inside_zmesh_exec_uses_the_same_mesh() -> None:
    """`zmesh exec` holds no CPU, so a nested `zmesh map` needs no private node."""
    node = zmesh("status", "--json").stdout
    result = zmesh("exec", "default", "--", f"{ZMESH} map --py 'zmesh.get_runtime_context().get_node_id()' ::: 1")
    assert result.stdout.strip() in node
    assert result.stdout.strip(), result.stderr


def test_a_terminal_shows_the_progress_bar() -> None:
    leader, follower = pty.openpty()
    result = subprocess.run(
        [ZMESH, "map", "--bar", "exit {}", ":::", "0", "1"], stderr=follower, timeout=60, check=False
    )
    os.close(follower)
    screen = os.read(leader, 10_000).decode()
    os.close(leader)
    assert result.returncode == 1
    assert "100% 2/2, 1 failed" in screen.rstrip().split("\r")[-1]


def test_job_output_does_not_share_a_line_with_the_progress_bar() -> None:
    leader, follower = pty.openpty()
    command = [ZMESH, "map", "--bar", "-k", "echo out-{}", ":::", "0", "1"]
    subprocess.run(command, stdout=follower, stderr=follower, timeout=60, check=True)
    os.close(follower)
    screen = ""
    with contextlib.suppress(OSError):  # the end of a terminal's output
        while data := os.read(leader, 10_000):
            screen += data.decode(errors="replace")
    os.close(leader)
    assert re.findall(r"(?:^|[\r\n])(out-.)\r\n", screen.replace("\x1b[K", "")) == ["out-0", "out-1"]


def test_results_of_python_code_are_flushed_to_a_terminal_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    leader, follower = pty.openpty()
    run = subprocess.Popen([ZMESH, "map", "-k", "--py", "time.sleep(int(x)) or x", ":::", "0", "99"], stdout=follower)
    os.close(follower)
    screen = os.read(leader, 1) if select.select([leader], [], [], 20)[0] else b""
    run.terminate()
    run.wait(60)
    os.close(leader)
    assert screen == b"0"


@pytest.mark.expects_warnings("map.overloaded")
def test_waiting_for_free_memory_is_reported() -> None:
    leader, follower = pty.openpty()
    run = subprocess.Popen([ZMESH, "map", "--memfree", "9000T", "true", ":::", "1"], stderr=follower)
    os.close(follower)
    screen = os.read(leader, 1000).decode()
    run.terminate()
    assert run.wait(60) == 130
    os.close(leader)
    assert screen.startswith("zmesh: no job will start until this host has 9,437,184,000 MiB of free memory; it has ")


@pytest.mark.slow
def test_map_advises_rerunning_the_command_when_its_node_dies(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZMESH_NODE", "mortal")
    zmesh("up")
    pid = json.loads(zmesh("status", "--json").stdout)["pid"]
    result = zmesh("map", f"kill -9 {pid}; sleep 60", ":::", "1")
    assert result.returncode == 1
    assert "run the command again" in result.stderr
    assert "zmesh.init" not in result.stderr


def test_reading_arguments_from_a_terminal_prints_a_hint() -> None:
    leader, follower = pty.openpty()
    os.write(leader, b"a\n\x04")
    result = subprocess.run([ZMESH, "map", "echo"], stdin=follower, capture_output=True, timeout=60, check=False)
    os.close(follower)
    os.close(leader)
    assert result.stdout == b"a\n"
    assert b"from the terminal" in result.stderr


def test_a_file_stored_with_zmesh_put_is_available_until_zmesh_drop(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("some\ntext\n")
    name = zmesh("put", "file", cwd=tmp_path).stdout.strip()
    assert zmesh("cat", name, name).stdout == "some\ntext\n" * 2
    assert "the file store of `zmesh put`" in zmesh("status").stdout
    assert "File exists" in zmesh("get", name, cwd=tmp_path).stderr
    assert name in zmesh("put", "--list").stdout
    assert zmesh("get", name, "-o", "copy", cwd=tmp_path).returncode == 0
    assert (tmp_path / "copy").read_text() == "some\ntext\n"
    assert zmesh("drop", name).returncode == 0
    assert f"no stored file is named {name}" in zmesh("cat", name).stderr


@pytest.mark.slow
def test_listing_stored_files_does_not_start_an_actor() -> None:
    other = os.environ | {"ZMESH_NODE": "empty"}
    zmesh("up", env=other)
    try:
        result = zmesh("put", "--list", env=other)
        assert (result.stdout, result.stderr, result.returncode) == ("", "", 0)
        assert "zmesh put" not in zmesh("status", env=other).stdout
    finally:
        zmesh("down", env=other)


@pytest.mark.slow
def test_a_command_runs_once_on_each_host() -> None:
    result = zmesh("exec", "default", "--", "echo $((6 * 7)); exit 3")
    assert (result.stdout, result.returncode) == ("42\n", 3)
    first = subprocess.run(["sh", "-c", f"{ZMESH} exec default -- yes | head -n1"], capture_output=True, timeout=60)
    assert first.stdout == b"y\n"
    assert zmesh("exec", "default", "echo", "a  b", "it's", "*").stdout == "a  b it's *\n"
    result = zmesh("exec", "--all", "--", "printf 'a\\nb'; exit 3")
    assert (result.stdout, result.returncode) == ("default\ta\ndefault\tb\n", 1)
    assert result.stderr == "zmesh: default: the command failed with exit code 3\n"


@pytest.mark.slow
def test_hosts_with_the_same_name_are_shown_by_address() -> None:
    address = json.loads(zmesh("status", "--json").stdout)["members"][0]["address"]
    with tempfile.TemporaryDirectory(prefix="zm") as runtime:
        second_host = os.environ | {"XDG_RUNTIME_DIR": runtime}
        assert zmesh("up", "--host", "127.0.0.2", "--join", address, env=second_host).returncode == 0
        try:
            assert sorted(zmesh("exec", "--all", "echo").stdout.splitlines()) == ["127.0.0.1\t", "127.0.0.2\t"]
            assert zmesh("exec", "127.0.0.2", "--", "echo $XDG_RUNTIME_DIR").stdout == f"{runtime}\n"
            assert "of node 127.0.0.2\n" in zmesh("stack", "--all").stdout
        finally:
            assert zmesh("down", env=second_host).returncode == 0


# Unit tests, which start no processes.


@pytest.mark.parametrize("words", [["echo"], ["a{}b"], ["a{}b{}", "x"], ["{1}", "{}"], ["'x {}'", "c{.}"], ["{}{#}"]])
@pytest.mark.parametrize("quoting", ["arguments", "words"])
def test_the_predicted_length_of_an_argument_matches_what_it_adds_to_a_command(words: list[str], quoting: str) -> None:
    template = Template(words, quoting=quoting, repeat=True)
    for argument in ("x", "a b", "it's", "", "long.name"):
        longer = len(template.fill([argument] * 2)) - len(template.fill([argument]))
        assert template.length_of(argument) == longer


@pytest.mark.parametrize("size", [1, 2, 5, 9, 100])
@pytest.mark.parametrize(
    "records", [RecordFormat(), RecordFormat(start=b"3", end=b""), RecordFormat(lines=3), RecordFormat(end=b"\n1")]
)
def test_splitting_input_into_blocks_never_cuts_or_loses_a_record(
    tmp_path: Path, size: int, records: RecordFormat
) -> None:
    text = b"".join(b"%d\n" % number for number in range(40)) + b"end"
    path = tmp_path / "text"
    path.write_bytes(text)
    with path.open("rb") as file:
        blocks = [bytes(block) for block in by_size(file, size, records)]
    with path.open("rb") as file:
        counted = list(by_count(file, size, records))
    ranges = [text[begin : begin + length] for begin, length in parts(str(path), size, records)]
    for split in (blocks, counted, ranges):
        assert b"".join(split) == text
        for block, after in itertools.pairwise(split):
            assert block.endswith(records.end)
            assert after.startswith(records.start)


@pytest.mark.parametrize(
    ("when", "codes", "soon", "now", "code"),
    [
        ("never", [1, 0, 1], False, False, 2),
        ("now,fail=2", [1, 0, 7], True, True, 2),
        ("soon,success=1", [1, 0], True, False, 0),
        ("soon,fail=50%", [1, 1], False, False, 2),
        ("soon,fail=1", [7, 0, 2], True, False, 7),
        ("soon,fail=50%", [0, 1, 1], True, False, 67),
        ("now,fail=256", [1] * 256, True, True, 101),
        ("now,done=256", [1] * 256, True, True, 101),
        ("now,done=1", [7], True, True, 7),
        ("now,success=50%", [3, 0, 0], True, True, 0),
        ("now,done=50%", [0, 0, 0], True, True, 0),
        ("now,done=50%", [0, 3, 0], True, True, 34),
    ],
)
def test_the_halt_policy_determines_the_exit_code_and_when_to_stop(
    when: str, codes: list[int], soon: bool, now: bool, code: int
) -> None:
    halt = HaltPolicy(when)
    for job_code in codes:
        halt.record_exit(job_code)
    assert (halt.soon, halt.now, halt.exit_code) == (soon, now, code)


@pytest.mark.expects_warnings("map.lost_output", "map.rerun")
def test_a_job_is_rerun_if_its_output_is_lost_with_its_host(
    caplog: pytest.LogCaptureFixture, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    """If the output is too large to fetch at once, the job fails instead, and its partial line is terminated."""

    @remote
    def gone() -> bytes:
        raise ObjectLostError("its host died")

    @remote
    def end(outcome: Outcome) -> Iterator[list[Outcome]]:
        yield [outcome]

    def submit(tasks: Sequence[Task]) -> Any:
        (task,) = tasks
        submitted.append(task.command)
        text = f"{task.command} whole\n".encode()
        out = {"short": [gone.remote()], "long": [put(b"begun"), *[gone.remote()] * (HELD_BYTES // PART_BYTES)]}
        lost = submitted.count(task.command) == 1 and task.command in out
        return end.remote(Outcome(0, 0, "far", 0.0, 0.0, out=out[task.command] if lost else text))

    submitted: list[str] = []
    with mesh():
        jobs = (Job(number, [], Task(command)) for number, command in enumerate(("short", "long", "last"), 1))
        assert Runner(jobs, RunOptions(slots=1), HaltPolicy("never"), submit, BatchJournal()).run() == 1
    out, _ = capfdbinary.readouterr()
    assert (submitted, out) == (["short", "short", "long", "last"], b"short whole\nbegun\nlast whole\n")
    assert "rerunning job 1: its output is lost: its host died" in caplog.text
    assert "job 2: the rest of its output is lost" in caplog.text


def test_the_progress_display_fits_the_line_width() -> None:
    for width in (10, 40, 80, 200):
        for total in (None, 7):
            assert len(describe(3, 1, total, 5.0, width)) <= width
    assert describe(5, 0, 10, 60.0, 80).endswith("50% 5/10, 1:00 left")


@pytest.mark.parametrize("results", ["out", "out/1/{}/"])
def test_parent_directory_argument_cannot_escape_the_results_directory(tmp_path, results):
    zmesh("map", "--results", results, "printf %s", ":::", "..", "\\..", cwd=tmp_path)
    saved = {str(path.parent.relative_to(tmp_path)): path.read_text() for path in tmp_path.rglob("stdout")}
    assert saved == {r"out/1/\..": "..", r"out/1/\\..": r"\.."}


def test_results_directory_keeps_the_output_of_every_pipe_job(tmp_path):
    zmesh("map", "-k", "--pipe", "-N1", "--results", "out", "cat", text="a\nb\n", cwd=tmp_path)
    saved = [(tmp_path / "out" / name).read_text() for name in ("1/stdout", "2/stdout", "stdout")]
    assert saved == ["a\n", "b\n", "b\n"]

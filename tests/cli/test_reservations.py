"""Commands reserve CPUs, GPUs and memory, and see only their own GPUs."""

import signal
import subprocess
import tempfile

import pytest

from tests.cli.test_map import ZMESH, zmesh
from zmesh_cli.map.amounts import jobs_that_fit

ALONE = (
    "mkdir held$CUDA_VISIBLE_DEVICES && sleep 0.2 && rmdir held$CUDA_VISIBLE_DEVICES && echo $CUDA_VISIBLE_DEVICES #"
)


@pytest.fixture(scope="module", autouse=True)
def node():
    with pytest.MonkeyPatch.context() as patch, tempfile.TemporaryDirectory(prefix="zm") as runtime:
        patch.setenv("XDG_RUNTIME_DIR", runtime)
        patch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
        resources = ["--num-cpus", "4", "--num-gpus", "2", "--memory-limit", "4G"]
        subprocess.run([ZMESH, "up", *resources], check=True, capture_output=True, timeout=60)
        yield
        subprocess.run([ZMESH, "down"], check=True, capture_output=True, timeout=60)


@pytest.mark.parametrize("flags", ["--num-gpus 1", "--num-gpus 1 -j 4", "--num-cpus 3", "--memory 3G -j 2"])
def test_no_two_jobs_hold_the_same_resource(tmp_path, flags):
    done = zmesh("map", *flags.split(), ALONE, ":::", *"abcd", cwd=tmp_path)
    assert (done.returncode, done.stderr, len(done.stdout.splitlines())) == (0, "", 4)
    assert set(done.stdout.splitlines()) <= ({"0", "1"} if "gpus" in flags else {""})


@pytest.mark.parametrize(
    ("flags", "reason"), [("--num-gpus 3", "no host has"), ("--memory 1T", "no host has"), ("--num-cpus x", "a number")]
)
def test_an_impossible_reservation_is_refused(flags, reason):
    done = zmesh("map", *flags.split(), "echo", ":::", "a")
    assert (done.returncode, done.stdout, reason in done.stderr) == (2, "", True)


def test_a_job_sees_the_gpus_that_it_has_reserved(tmp_path):
    done = zmesh("run", "--num-gpus", "1", "--memory", "1G", "--", "echo $CUDA_VISIBLE_DEVICES", cwd=tmp_path)
    assert (done.returncode, done.stdout) in ((0, "0\n"), (0, "1\n"))


def test_the_scarcest_resource_limits_the_jobs_of_a_node():
    totals = {"CPU": 8, "GPU": 1, "memory": 100}
    cases = [{"GPU": 0.2}, {"GPU": 0.1}, {"CPU": 3}, {"memory": 60}, {"CPU": 0}, {"CPU": 9}]
    assert [jobs_that_fit(needs, totals) for needs in cases] == [5, 8, 2, 1, 8, 0]


def test_exec_waits_for_its_gpu(tmp_path):
    command = [ZMESH, "exec", "--num-gpus", "1", "--", ALONE]
    started = [subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) for _ in "abc"]
    assert {(process.communicate(timeout=60)[0], process.returncode) for process in started} <= {
        (b"0\n", 0),
        (b"1\n", 0),
    }
    done = zmesh("exec", "--num-gpus", "2", "default", "--", "echo $CUDA_VISIBLE_DEVICES")
    assert (done.returncode, done.stdout) == (0, "0,1\n")
    for words in ("--num-gpus 3 -- true", "--all --num-cpus 1 -- true"):
        assert zmesh("exec", *words.split()).returncode == 2


def test_exec_passes_on_streams_and_the_exit_code(tmp_path):
    text = "a line\n" * 100_000
    done = zmesh("exec", "--", "cat; echo end >&2; exit 3", text=text, cwd=tmp_path)
    assert (done.returncode, done.stdout == text, done.stderr) == (3, True, "end\n")
    done = zmesh("exec", "--num-cpus", "4", "--", ZMESH, "exec", "--", "head", "-1", text=text, cwd=tmp_path)
    assert (done.returncode, done.stdout, done.stderr) == (0, "a line\n", "")


def test_exec_passes_on_signals(tmp_path):
    script = "trap 'echo got' USR1; echo ready; while :; do sleep 0.05 & wait; done"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([ZMESH, "exec", "--", script], cwd=tmp_path, **pipes) as process:
        assert process.stdout.readline() == b"ready\n"
        process.send_signal(signal.SIGUSR1)
        assert process.stdout.readline() == b"got\n"
        process.terminate()
        assert process.wait(60) == 128 + signal.SIGTERM


def test_exec_runs_a_command_with_a_process_substitution_here(tmp_path):
    command = ["bash", "-c", '"$0" exec -- cat <(echo text)', ZMESH]
    done = subprocess.run(command, cwd=tmp_path, stdin=subprocess.DEVNULL, capture_output=True, timeout=60)
    assert (done.returncode, done.stdout) == (0, b"text\n")

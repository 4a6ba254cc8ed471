"""Jobs on real nodes: they survive the loss of their submitter and hosts, and their output arrives complete."""

import json
import os
import pathlib
import shutil
import signal
import subprocess
import sys
from typing import Any

import pytest

import zmesh
from tests.mesh.nodes import ZMESH, Nodes, nodes  # noqa: F401  # a fixture
from tests.processes import gone
from tests.until import until
from zmesh import lifecycle
from zmesh.exceptions import ConfigError
from zmesh.job_submission import JobStatus, JobSubmissionClient
from zmesh.util.state import list_jobs

pytestmark = pytest.mark.slow


def run_zmesh(*arguments: str, code: int = 0) -> str:
    """Run the `zmesh` command, check its exit code, and return its output."""
    result = subprocess.run([*ZMESH, *arguments], capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == code, result.stderr
    return result.stdout


def job_row(job: str, node: str) -> dict[str, Any]:
    """Return a job's row in `zmesh job list`, or {} if it is missing because a holder is just dying."""
    return next((row for row in json.loads(run_zmesh("job", "list", "--json", "--node", node)) if row["id"] == job), {})


def members(node: str) -> list[dict[str, Any]]:
    """Return a node's list of members."""
    return lifecycle.status(node)["members"]


def test_a_job_outlives_its_submitter_and_the_hosts_that_ran_and_led_it(nodes: Nodes, tmp_path: pathlib.Path) -> None:  # noqa: F811
    started = [nodes.start() for _ in range(4)]
    for node in started:
        nodes.await_members(node, 4)
    log = tmp_path / "log"
    command = f"echo $ZMESH_NODE >> {log}; echo begun; while [ ! -e {tmp_path}/end ]; do sleep 0.1; done; exit 7"
    job = run_zmesh("job", "submit", "--node", "n0", "--restarts", "2", "--name", "long", "--", command).split()[-1]
    for deaths in range(2):
        assert until(lambda: log.exists() and len(log.read_text().split()) == deaths + 1)  # noqa: B023  # called immediately
        runs_on = log.read_text().split()[-1]
        (node,) = [node for node in started if node.name == runs_on]
        os.kill(node.pid, signal.SIGKILL)
        started.remove(node)
    survivor = started[0].name
    assert until(lambda: len(log.read_text().split()) == 3)
    assert until(lambda: job_row(job, survivor).items() >= {"state": "RUNNING", "attempt": 2}.items())
    (tmp_path / "end").touch()
    assert run_zmesh("job", "wait", job, "--node", survivor, code=7) == ""
    logs = run_zmesh("job", "logs", job, "--node", started[1].name)
    assert logs.endswith("[zmesh: its host died; restarting the job]\nbegun\n")
    # No host stays busy after the job has finished, so an autoscaler could remove them.
    assert until(lambda: [member["busy"] for member in members(survivor) if member["state"] == "alive"] == [0, 0])
    run_zmesh("job", "delete", job, "--node", survivor)
    assert json.loads(run_zmesh("job", "list", "--json", "--node", survivor)) == []


def test_a_job_gets_sigterm_and_moves_when_its_host_leaves(nodes: Nodes, tmp_path: pathlib.Path) -> None:  # noqa: F811
    started = {node.name: node for node in (nodes.start(), nodes.start())}
    nodes.await_members(started["n0"], 2)
    log = tmp_path / "log"
    command = f"trap 'sleep 0.5; echo saved | tee -a {log}; exit 1' TERM; echo $ZMESH_NODE >> {log}; sleep 600 & wait"
    job = run_zmesh("job", "submit", "--node", "n0", "--restarts", "1", "--", command).split()[-1]
    assert until(lambda: log.exists() and job_row(job, "n0").get("state") == "RUNNING")
    first = log.read_text().split()[0]
    assert lifecycle.stop(started.pop(first).name).notes == []
    (second,) = started
    assert until(lambda: log.read_text().split() == [first, "saved", second])
    assert until(lambda: job_row(job, second).get("state") == "RUNNING")
    assert "started again 1 time(s)" in run_zmesh("job", "list", "--node", second)
    moved = "[zmesh: its host left; restarting the job]\n"
    assert run_zmesh("job", "logs", job, "--node", second) == f"saved\n{moved}"
    for stops in (1, 2):  # now it is the only host
        lifecycle.stop(second)
        lifecycle.start(second, {"num_cpus": 1, "store_bytes": 1 << 28})
        assert until(lambda: job_row(job, second).items() >= {"state": "RUNNING", "attempt": stops + 1}.items())  # noqa: B023  # called immediately
    assert run_zmesh("job", "logs", job, "--node", second).count(moved) == 3


def test_fetching_a_job_that_ran_in_the_users_own_directory_succeeds(nodes, tmp_path, monkeypatch):  # noqa: F811
    node = ("--node", nodes.start(num_cpus=1).name)
    monkeypatch.chdir(tmp_path)
    job = run_zmesh("job", "submit", *node, "--", "touch made").strip()
    run_zmesh("job", "wait", *node, job)
    run_zmesh("job", "fetch", *node, job)
    assert (tmp_path / "made").exists()


def test_run_follows_its_command_and_the_client_submits_stops_and_deletes_jobs(nodes, tmp_path):  # noqa: F811
    node = nodes.start(num_cpus=1)  # a job that connects to the mesh must release its CPU for its own tasks
    (tmp_path / "work").mkdir()
    (tmp_path / "work" / "note").write_text("it came along\n")
    options = ("--node", node.name, "--working-dir", str(tmp_path / "work"))
    assert run_zmesh("run", *options, "--", "cat note; exit 3", code=3) == "it came along\n"
    program = "import zmesh; print(zmesh.get(zmesh.remote(abs).remote(-5)))"
    assert run_zmesh("run", "--node", node.name, "--", sys.executable, "-c", program).split() == ["5"]
    assert run_zmesh("run", "--node", node.name, "--", *ZMESH, "map", "echo", ":::", "6").split() == ["6"]
    command = [*ZMESH, "run", "--node", node.name, "--", "echo begun; sleep 600"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "begun\n"
        process.terminate()
        process.terminate()  # the `timeout` command sends SIGTERM twice
        assert process.wait(60) == 128 + signal.SIGTERM
    zmesh.init(node.name)
    client = JobSubmissionClient()
    assert client.list_jobs()[-1].status == JobStatus.STOPPED
    job = client.submit_job(entrypoint="echo $A; sleep 600", submission_id="mine", runtime_env={"env_vars": {"A": "b"}})
    with pytest.raises(ConfigError, match="got ' '"):
        client.submit_job(entrypoint=" ")
    with pytest.raises(ConfigError, match="must be a directory"):
        client.submit_job(entrypoint="true", runtime_env={"working_dir": __file__})
    with pytest.raises(ConfigError, match="got nan"):
        client.submit_job(entrypoint="true", entrypoint_num_cpus=float("nan"))
    with pytest.raises(ConfigError, match="'N' of a job must be a string"):
        client.submit_job(entrypoint="true", runtime_env={"env_vars": {"N": 1}})
    with pytest.raises(ValueError, match="already"):
        client.submit_job(entrypoint="true", submission_id="mine")
    assert until(lambda: client.get_job_logs(job) == "b\n")
    with pytest.raises(RuntimeError, match="has not finished"):
        client.delete_job(job)
    assert client.stop_job(job)
    assert until(lambda: client.get_job_status(job).is_terminal())
    details = client.get_job_info(job)
    assert (details.status, details.entrypoint) == (JobStatus.STOPPED, "echo $A; sleep 600")
    assert until(lambda: [row["state"] for row in list_jobs([("id", "=", "mine")])] == ["STOPPED"])
    assert client.delete_job(job)
    assert len(client.list_jobs()) == 4
    large = client.submit_job(entrypoint="true", entrypoint_num_cpus=9)
    assert until(lambda: "no host has more than 1" in client.get_job_info(large).message)


def test_run_keeps_stdout_and_stderr_separate(nodes: Nodes) -> None:  # noqa: F811
    node = nodes.start().name
    command = "echo early >&2; seq 200000; for n in 1 2 3; do echo e$n > /dev/stderr; echo o$n; done; exit 3"
    result = subprocess.run([*ZMESH, "run", "--node", node, command], capture_output=True, text=True, timeout=120)
    assert result.returncode == 3
    assert result.stdout.split() == [*map(str, range(1, 200001)), "o1", "o2", "o3"]
    announcement, *errors = result.stderr.splitlines()
    assert errors == ["early", "e1", "e2", "e3"]
    log = run_zmesh("job", "logs", announcement.split()[3].rstrip(";"), "--node", node)
    assert len(log) == len(result.stdout) + len("early e1 e2 e3 ")


def test_run_keeps_the_order_of_stdout_and_stderr_if_they_share_a_pipe(nodes: Nodes) -> None:  # noqa: F811
    command = [*ZMESH, "run", "--node", nodes.start().name, "echo 1 >&2; echo 2; echo 3 >&2; echo 4"]
    output = subprocess.check_output(command, stderr=subprocess.STDOUT, text=True, timeout=120)
    assert output.splitlines()[1:] == ["1", "2", "3", "4"]


def test_a_job_resumes_by_itself_after_a_reboot_and_its_old_files_are_removed(nodes, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    node, starts, files = nodes.start(), tmp_path / "starts", tmp_path / "files"
    files.mkdir()
    (files / "job.sh").write_text(f"touch made; pwd >> {starts}; sleep 600")
    with zmesh.init("n0"):
        JobSubmissionClient().submit_job(entrypoint="sh job.sh", runtime_env={"working_dir": str(files)}, restarts=1)
    until(lambda: starts.exists() and starts.read_text())
    processes = [node.pid, *(worker["pid"] for worker in lifecycle.status("n0")["workers"] if worker["pid"])]
    os.kill(node.pid, signal.SIGKILL)
    until(lambda: all(map(gone, processes)))
    shutil.rmtree(pathlib.Path(os.environ["XDG_RUNTIME_DIR"], "zmesh"))
    assert "resumes the unfinished job job-" in lifecycle.start("n0", {"num_cpus": 1}).warning
    until(lambda: len(starts.read_text().split()) == 2)
    assert [os.path.exists(path) for path in starts.read_text().split()] == [False, True]
    assert [path.name for path in tmp_path.glob("zmesh-job-files-*/*")] == ["made"]


def test_large_logs_are_kept_whole_and_their_directory_is_recreated(nodes, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    nodes.start()
    size, command = 70 << 20, f"head -c {70 << 20} /dev/zero"
    assert len(run_zmesh("run", "--node", "n0", "--", command)) == size
    (logs,) = tmp_path.glob("zmesh-job-logs-*")
    shutil.rmtree(logs)
    job = run_zmesh("job", "submit", "--node", "n0", "--", command).split()[-1]
    run_zmesh("job", "wait", job, "--node", "n0")
    assert len(run_zmesh("job", "logs", job, "--node", "n0")) == size
    (logs / f"{job}.0@0").unlink()  # as log rotation would
    notice, _, rest = run_zmesh("job", "logs", job, "--node", "n0").partition("\n")
    assert notice[:100] == f"[zmesh: {size - len(rest):,} bytes of output are lost]"
    assert 32 << 20 <= len(rest) == sum(file.stat().st_size for file in logs.iterdir())

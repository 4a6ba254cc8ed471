"""Jobs from a laptop whose directory the host may lack, and the return of their files."""

import os
import shutil
import signal
import sys
import time
from pathlib import Path

import pytest

from tests.hosts.cluster import ZMESH, Cluster
from tests.hosts.namespaces import why_not
from tests.until import until
from zmesh._core.roles.waiting_files import CHECK_INTERVAL_S
from zmesh._install import switch

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted")]

HOST, LAPTOP = 0, 1
MAIN = """
import pathlib, zmesh
zmesh.get(zmesh.remote(lambda: pathlib.Path("results/task.txt").write_text(open("input.txt").read())).remote())
with open("notes.txt", "a") as notes:
    notes.write("+job")
"""


@pytest.fixture(scope="module")
def cluster():
    with Cluster(2) as cluster:
        cluster.up(HOST)
        yield cluster


class Project:
    def __init__(self, cluster, name):
        self.hosts, self.path = cluster.hosts, f"/tmp/{name}"
        self.there, self.here = (Path(self.hosts.directory_of(machine) + self.path) for machine in (HOST, LAPTOP))
        (self.here / "results").mkdir(parents=True)
        for file, text in {"main.py": MAIN, "input.txt": "1", "notes.txt": "mine"}.items():
            (self.here / file).write_text(text)

    def zmesh(self, *words, status=0, **variables):
        done = self.hosts.run(
            LAPTOP, [ZMESH, *words], cwd=self.path, env={"ZMESH_NODE": self.hosts.address(HOST)} | variables
        )
        assert done.returncode == status, done.stdout + done.stderr
        return (done.stderr if status else done.stdout).strip()

    def finish(self, *words):
        job = self.zmesh("job", "submit", *words)
        self.zmesh("job", "wait", job)
        return job

    def texts(self):
        return [(self.here / name).read_text() for name in ("results/task.txt", "notes.txt")]


def test_run_returns_the_files_of_the_job_and_its_tasks_each_time(cluster):
    project = Project(cluster, "twice")
    project.there.mkdir()  # as `zmesh map` leaves it
    project.zmesh("run", "--", "python", "main.py")
    assert project.texts() == ["1", "mine+job"]
    (project.here / "input.txt").write_text("2")
    project.zmesh("run", "--working-dir", ".", "--", "python main.py; exit 3", status=3)
    assert project.texts() == ["2", "mine+job+job"]


def test_a_job_shares_its_copy_in_place_of_the_laptops_directory(cluster):
    project = Project(cluster, "shared")
    project.zmesh("run", "--", '[ "$ZMESH_SHARE" = "$PWD" ] && python main.py', ZMESH_SHARE=f"~root/..{project.path}")
    assert project.texts() == ["1", "mine+job"]


@pytest.mark.expects_warnings("jobs.omitted_files")
def test_a_job_runs_in_the_directory_of_a_host_that_has_it(cluster):
    project = Project(cluster, "both")
    shutil.copytree(project.here, project.there)
    (project.here / "new.py").touch()
    project.zmesh("run", "--", "cp main.py new.py.tmp && mv new.py.tmp new.py && python new.py")
    assert [(side / "notes.txt").read_text() for side in (project.here, project.there)] == ["mine", "mine+job"]
    (project.here / "input.txt").write_text("2")
    os.utime(project.there / "new.py", (0, 0))
    assert "lacks your version of input.txt, new.py, and" in project.zmesh("run", "--", "false", status=1)


def test_absolute_paths_in_the_command_lead_into_the_copy(cluster):
    project = Project(cluster, "absolute")
    project.zmesh("run", "--", "python", f"{project.path}/main.py")
    command = f"echo {project.path}2 host:{project.path} | cat - '{project.path}/input.txt' >{project.path}/out"
    project.zmesh("run", "--", command)
    assert project.texts() == ["1", "mine+job"]
    assert (project.here / "out").read_text() == f"{project.path}2 host:{project.path}\n1"


def test_an_upload_names_the_inputs_that_gitignore_excludes(cluster):
    project = Project(cluster, "ignored")
    (project.here / ".gitignore").write_text("input.txt\nresults\n")
    assert "and input.txt, which .gitignore" in project.zmesh("run", "--", "cat input.txt", status=1)
    (project.here / ".zmeshignore").write_text("notes.txt")
    assert ".gitignore" not in project.zmesh("run", "--", "cat input.txt && cat notes.txt; exit 3", status=3)


@pytest.mark.parametrize("options", [(), ("--working-dir", ".")])
def test_a_copy_has_the_times_and_links_of_the_original(cluster, options):
    project = Project(cluster, f"times{len(options)}")
    os.utime(project.here / "input.txt", (1000, 1000))
    (project.here / "link").symlink_to("input.txt")
    output = project.zmesh("run", *options, "--", "stat -c %Y input.txt && readlink link && [ ! -e .zmesh-layout ]")
    assert output.split() == ["1000", "input.txt"]


@pytest.mark.expects_warnings("files.conflict", "files.left_on_host")
def test_run_fails_without_its_files_unless_they_never_return(cluster):
    project = Project(cluster, "incomplete")
    project.zmesh("run", "--", "mkdir .git; touch .git/HEAD")
    (project.here / ".mine").write_text("mine")
    (project.here / ".zmeshignore").write_text(".mine")
    assert "zmesh job fetch job-" in project.zmesh("run", "--", "echo job > .mine", status=1)
    project.zmesh("run", "--working-dir", ".", "--", "echo job > .mine")
    command = ["sh", "-c", f"{ZMESH} run -- 'while echo; do sleep 0.1; done' | true"]
    done = cluster.hosts.run(LAPTOP, command, cwd=project.path, env={"ZMESH_NODE": cluster.hosts.address(HOST)})
    assert "zmesh job fetch job-" in done.stderr


@pytest.mark.expects_warnings("files.conflict")
def test_an_unsent_output_is_replaced_only_by_a_later_job(cluster):
    project = Project(cluster, "nights")
    (project.here / ".zmeshignore").write_text("model")
    rival = project.finish("--", "echo rival > model")
    for night in "12":
        project.zmesh("run", "--working-dir", ".", "--", f"[ ! -e model ] && echo {night} > model")
    project.zmesh("job", "fetch", rival, status=1)
    assert (project.here / "model").read_text() == "2\n"


def test_a_copy_outlasts_a_fetch_into_another_directory_but_not_its_job(cluster):
    project, other = Project(cluster, "owner"), Project(cluster, "colleague")
    job = project.finish("--", "touch result")
    shutil.rmtree(project.here)
    for _ in range(2):
        other.zmesh("job", "fetch", job)
        (other.here / "result").unlink()
    other.zmesh("job", "delete", job)
    assert "does not exist" in other.zmesh("job", "fetch", job, status=1)


def test_an_interrupted_attempt_is_fetched_after_the_last(cluster):
    project = Project(cluster, "attempts")
    command = "if mkdir /tmp/once; then touch first; kill -9 $PPID; else touch last; fi"
    job = project.finish("--restarts", "1", "--", command)
    project.zmesh("job", "fetch", job)
    assert [(project.here / name).exists() for name in ("first", "last")] == [False, True]
    assert "attempt 1, which was interrupted" in project.zmesh("job", "fetch", job, status=1)
    assert (project.here / "first").exists()


@pytest.mark.expects_warnings("files.conflict")
def test_files_are_fetched_after_a_reboot_and_never_replace_an_edit(cluster):
    project = Project(cluster, "later")
    job = project.zmesh("job", "submit", "--", "python", "main.py")
    project.zmesh("job", "wait", job)
    assert not (project.here / "results/task.txt").exists()
    (project.here / "notes.txt").write_text("edited")
    os.kill(cluster.pid(HOST), signal.SIGKILL)
    until(lambda: not cluster.hosts.pids(HOST))
    for path in [*project.there.parent.glob("zmesh-job-*"), Path(cluster.hosts.runtime(HOST), "zmesh")]:
        shutil.rmtree(path)
    cluster.up(HOST)
    project.zmesh("job", "fetch", job, status=1)
    assert project.texts() == ["1", "edited"]
    assert [path.read_text() for path in Path(cluster.hosts.home(LAPTOP)).rglob(".zmesh-returned/*/*/notes.txt")] == [
        "mine+job"
    ]
    assert "fetched already" in project.zmesh("job", "fetch", job, status=1)


def test_the_program_of_a_job_fetches_beyond_the_total_limit(cluster):
    project = Project(cluster, "large")
    (project.here / "main.py").write_text(
        f"import zmesh._runtime.files.returning.downloads as d; d.TOTAL_BYTES_MAX = 0{MAIN}"
    )
    variables = {"ZMESH_NODE": cluster.hosts.address(HOST), "ZMESH_JOB": "job"}
    cluster.hosts.run(LAPTOP, [sys.executable, "main.py"], cwd=project.path, env=variables).check_returncode()
    assert project.texts() == ["1", "mine+job"]


@pytest.mark.expects_warnings("files.left_on_host")
def test_a_host_counts_as_busy_until_the_files_that_can_return_are_fetched():
    with Cluster(2) as cluster:
        cluster.up(HOST)
        project = Project(cluster, "kept")
        job = project.finish("--", "mkdir .venv; touch .venv/package result")
        time.sleep(3 * CHECK_INTERVAL_S)
        assert cluster.status(HOST)["members"][0]["busy"]
        project.zmesh("job", "fetch", job)
        until(lambda: not cluster.status(HOST)["members"][0]["busy"])


def test_an_equal_directory_on_the_host_causes_no_warning(cluster):
    project = Project(cluster, "equal")
    shutil.copytree(project.here, project.there)
    assert "lacks" not in project.zmesh("run", "--", "false", status=1)


STUCK = """
import pathlib, time, zmesh
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy
write = zmesh.remote(num_cpus=0)(lambda name: pathlib.Path(name).write_text("x"))
for i, node in enumerate(zmesh.nodes()):
    there = NodeAffinitySchedulingStrategy(node["NodeID"], False)
    zmesh.get(write.options(scheduling_strategy=there).remote(f"out{i}"))
print("ready")
time.sleep(1000)
"""


def test_a_stopped_job_returns_what_its_tasks_wrote_on_other_hosts():
    with Cluster(3) as cluster:
        cluster.up(HOST)
        cluster.up(2, HOST)
        project = Project(cluster, "stuck")
        for folder in (".", "results"):
            (project.here / folder / "stuck.py").write_text(STUCK)
            job = project.zmesh("job", "submit", "--", f"cd {folder}; python stuck.py")
            until(lambda job=job: "ready" in project.zmesh("job", "logs", job))
            assert "== worker" in project.zmesh("stack")
            assert job in str([switch._notes_on_jobs(cluster.pid(host)) for host in (HOST, 2)])
            project.zmesh("job", "stop", job)
            project.zmesh("job", "fetch", job)
            assert sorted(path.name for path in (project.here / folder).glob("out*")) == ["out0", "out1"]


@pytest.mark.parametrize("has_crashed", [False, True])
def test_a_second_fetch_gets_the_files_of_a_host_that_was_down(has_crashed):
    with Cluster(3) as cluster:
        cluster.up(HOST)
        project = Project(cluster, "down")
        (project.here / "stuck.py").write_text(STUCK)
        job = project.zmesh("job", "submit", "--", "echo; until [ -e /tmp/go ]; do sleep 0.1; done; python stuck.py")
        until(lambda: "running" in project.zmesh("job", "list").lower())
        cluster.up(2, HOST)
        cluster.await_members(HOST, 2)
        (project.there.parent / "go").touch()
        until(lambda: "ready" in project.zmesh("job", "logs", job))
        project.zmesh("job", "stop", job)
        if has_crashed:
            os.kill(cluster.pid(2), signal.SIGKILL)
            cluster.await_members(HOST, 1)
            assert "fetch again later" in project.zmesh("job", "fetch", job, status=1)
        else:
            cluster.hosts.run(2, [ZMESH, "down"]).check_returncode()
            project.zmesh("job", "fetch", job)
        assert len([*project.here.glob("out*")]) == 1
        cluster.up(2, HOST)
        cluster.await_members(HOST, 2)
        project.zmesh("job", "fetch", job)
        assert sorted(path.name for path in project.here.glob("out*")) == ["out0", "out1"]

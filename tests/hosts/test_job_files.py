"""Jobs from a laptop whose directory the host may lack, and the return of their files."""

import os
import shutil
import signal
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

    def run(self, *words, status=0, **variables):
        done = self.hosts.run(
            LAPTOP, [ZMESH, *words], cwd=self.path, env={"ZMESH_NODE": self.hosts.address(HOST)} | variables
        )
        assert done.returncode == status, done.stdout + done.stderr
        return done

    def zmesh(self, *words, status=0, **variables):
        done = self.run(*words, status=status, **variables)
        return (done.stderr if status else done.stdout).strip()

    def finish(self, *words):
        job = self.zmesh("job", "submit", *words)
        self.zmesh("job", "wait", job)
        return job

    def texts(self):
        return [(self.here / name).read_text() for name in ("results/task.txt", "notes.txt")]


def test_run_returns_the_files_of_the_job_and_its_tasks_each_time(cluster):
    project = Project(cluster, "twice")
    project.zmesh("run", "--", "python", "main.py")
    assert project.texts() == ["1", "mine+job"]
    (project.here / "input.txt").write_text("2")
    project.zmesh("run", "--working-dir", ".", "--", "python main.py; exit 3", status=3)
    assert project.texts() == ["2", "mine+job+job"]


def test_a_job_has_all_its_directories_at_their_paths(cluster):
    project = Project(cluster, "paths")
    (data := project.here.parent / "data").mkdir()
    (data / "large").write_bytes(os.urandom(70 << 20))
    for name, text in {".gitignore": "input.txt", ".env": "secret", "../data/.env": "named"}.items():
        (project.here / name).write_text(text)
    os.utime(project.here / "input.txt", (1000, 1000))
    (project.here / "link").symlink_to("/tmp/data/large")
    command = "pwd; stat -Lc %s link; stat -c %Y input.txt; cat .env ../data/.env; wc -c <link >/tmp/data/size; rm link"
    done = project.run("run", "--share", "../data", "--", command)
    assert done.stdout.split() == [project.path, str(70 << 20), "1000", "named"]
    assert "zmesh: uploading, 70 MiB" in done.stderr
    assert ((data / "size").read_text(), (project.here / "link").is_symlink()) == (f"{70 << 20}\n", False)
    assert not project.there.exists()

    with (data / "large").open("r+b") as file:
        file.write(b"new")
    done = project.run("run", "--", "head -c 3 /tmp/data/large", ZMESH_SHARE="/tmp/data")
    assert (done.stdout, "zmesh: uploading, 4 MiB" in done.stderr) == ("new", True)


def test_a_hosts_own_directory_at_the_same_path_is_neither_used_nor_changed(cluster):
    project = Project(cluster, "both")
    shutil.copytree(project.here, project.there)
    (project.here / "input.txt").write_text("2")
    project.zmesh("run", "--", "python", "main.py")
    assert (project.texts(), (project.there / "notes.txt").read_text()) == (["2", "mine+job"], "mine")


def test_a_host_that_has_the_very_directory_uses_it(cluster):
    project = Project(cluster, "member")
    shutil.copytree(project.here, project.there)
    submit = [ZMESH, "job", "submit", "--", "echo here >>notes.txt"]
    job = cluster.hosts.run(HOST, submit, cwd=project.path).stdout.strip()
    project.zmesh("job", "wait", job)
    assert (project.there / "notes.txt").read_text() == "minehere\n"
    assert "nothing to fetch" in project.run("job", "fetch", job).stderr


def test_a_job_from_a_directory_that_is_never_shared_starts_in_an_empty_one(cluster):
    project = Project(cluster, "public")
    project.here.chmod(0o777)
    assert project.zmesh("run", "--", "ls; echo new >new") == ""
    assert (project.here / "new").read_text() == "new\n"
    assert "which is not shared" in project.zmesh("run", "--", "cat input.txt", status=1)
    assert project.zmesh("run", "--working-dir", ".", "--", "cat input.txt") == "1"


def test_files_that_fit_on_no_host_are_refused_before_they_are_read(cluster):
    project = Project(cluster, "huge")
    with (project.here / "sparse").open("wb") as file:
        file.truncate(2 * shutil.disk_usage(project.here).total)
    error = project.zmesh("run", "--", "true", status=2)
    assert ("do not fit on any host" in error, "/tmp/huge/sparse" in error, "reading" in error) == (True, True, False)


def test_all_files_go_into_a_new_folder_if_one_has_changed_here(cluster):
    project = Project(cluster, "rivals")
    first, second = (project.finish("--", f"echo {n} >model; echo {n} >log{n}; rm input.txt") for n in "12")
    project.zmesh("job", "fetch", first)
    assert f"is in {project.path}/{second}" in project.zmesh("job", "fetch", second, status=1)
    assert [(project.here / name).read_text() for name in ("model", f"{second}/model")] == ["1\n", "2\n"]
    assert [(project.here / name).exists() for name in ("log2", f"{second}/log2")] == [False, True]
    (project.here / ".zmeshignore").write_text("model")
    assert "none of your files was changed" in project.zmesh("run", "--", "echo 3 >model", status=1)


def test_an_interrupted_run_names_the_command_that_fetches(cluster):
    project = Project(cluster, "interrupted")
    command = ["sh", "-c", f"{ZMESH} run -- 'while echo; do sleep 0.1; done' | true"]
    done = cluster.hosts.run(LAPTOP, command, cwd=project.path, env={"ZMESH_NODE": cluster.hosts.address(HOST)})
    assert "zmesh job fetch job-" in done.stderr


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
    assert (project.here / "notes.txt").read_text() == "edited"
    assert [(project.here / job / name).read_text() for name in ("results/task.txt", "notes.txt")] == ["1", "mine+job"]
    assert "fetched already" in project.zmesh("job", "fetch", job, status=1)


def test_a_host_counts_as_busy_until_the_files_that_can_return_are_fetched():
    with Cluster(2) as cluster:
        cluster.up(HOST)
        project = Project(cluster, "kept")
        job = project.finish("--", "touch result")
        time.sleep(3 * CHECK_INTERVAL_S)
        assert cluster.status(HOST)["members"][0]["busy"]
        project.zmesh("job", "fetch", job)
        until(lambda: not cluster.status(HOST)["members"][0]["busy"])


STUCK = """
import pathlib, time, zmesh
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy
write = zmesh.remote(num_cpus=0)(lambda name: pathlib.Path(name).write_text(open("/tmp/stuck/input.txt").read()))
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


def test_a_job_restarts_with_its_files_after_all_hosts_that_got_them_are_gone():
    with Cluster(3) as cluster:
        cluster.up(HOST)
        project = Project(cluster, "moved")
        command = "echo started; until [ -e /tmp/go ]; do sleep 0.1; done; cp input.txt out"
        job = project.zmesh("job", "submit", "--restarts", "1", "--", command)
        until(lambda: "started" in project.zmesh("job", "logs", job))
        cluster.up(2, HOST)
        other = Path(cluster.hosts.directory_of(2))
        (other / "tmp/go").touch()
        until(lambda: len(list(Path(cluster.hosts.home(2)).glob(".cache/zmesh/unlocked/job-contents/*"))) == 4)
        os.kill(cluster.pid(HOST), signal.SIGKILL)
        for verb in "wait", "fetch":
            project.zmesh("job", verb, job, ZMESH_NODE=cluster.hosts.address(2))
        assert (project.here / "out").read_text() == "1"

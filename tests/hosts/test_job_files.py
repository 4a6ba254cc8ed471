"""Jobs from a laptop whose directory the host may lack, and the return of their files."""

import os
import shutil
import signal
from pathlib import Path

import pytest

from tests.hosts.cluster import ZMESH, Cluster
from tests.hosts.namespaces import why_not
from tests.until import until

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
    project.zmesh("run", "--", '[ "$ZMESH_SHARE" = "$PWD" ] && python main.py', ZMESH_SHARE=project.path)
    assert project.texts() == ["1", "mine+job"]


def test_a_job_runs_in_the_directory_of_a_host_that_has_it(cluster):
    project = Project(cluster, "both")
    shutil.copytree(project.here, project.there)
    project.zmesh("run", "--", "python", "main.py")
    assert [(side / "notes.txt").read_text() for side in (project.here, project.there)] == ["mine", "mine+job"]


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
    project.zmesh("job", "fetch", job)
    assert project.texts() == ["1", "edited"]
    assert [path.read_text() for path in project.here.glob(".zmesh-returned/*/notes.txt")] == ["mine+job"]
    assert "fetched already" in project.zmesh("job", "fetch", job, status=1)

"""The files that tasks read and write, on hosts that share no directory. The program runs on host 0."""

import itertools
import pathlib
import signal
import sys
from subprocess import PIPE

import pytest

from tests.hosts.cluster import Cluster
from tests.hosts.namespaces import why_not

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted")]

PREAMBLE = """
import os, pathlib, subprocess, sys, time
import zmesh

def save(name, text="task"):
    pathlib.Path(name).write_text(text)

def on(host, function, **options):
    return zmesh.remote(function).options(resources={f"h{host}": 0.01}, **options)
"""
_numbers = itertools.count()


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


class Project:
    """A new directory that only one host has."""

    def __init__(self, cluster, files=(), host=0):
        self.cluster, self.host = cluster, host
        self.path = f"/tmp/project-{next(_numbers)}"
        self.here = pathlib.Path(cluster.hosts.directory_of(host) + self.path)  # as this process sees it
        self.here.mkdir()
        for name, text in dict(files).items():
            write(self.here / name, text)

    def start(self, code, env=None):
        write(self.here / "main.py", PREAMBLE + code)
        argv = [sys.executable, "main.py"]
        return self.cluster.hosts.popen(
            self.host, argv, env=env, cwd=self.path, stdin=PIPE, stdout=PIPE, stderr=PIPE, text=True
        )

    def run(self, code, status=0, env=None):
        """Run a program, and return its standard error."""
        with self.start(code, env) as process:
            _, err = process.communicate(timeout=120)
        assert process.returncode == status, err
        return err

    def files(self):
        paths = (path for path in self.here.rglob("*") if "__pycache__" not in path.parts and path.is_file())
        return {str(path.relative_to(self.here)): path.read_text() for path in paths if path.name != "main.py"}


def start(cluster):
    cluster.up(0, None, "--num-cpus", "0")
    for host in range(1, cluster.count):
        cluster.up(host, 0, "--resources", f'{{"h{host}": 1}}')
    for host in range(cluster.count):
        cluster.await_members(host, cluster.count)
    return cluster


@pytest.fixture(scope="module")
def cluster():
    with Cluster(3) as cluster:
        yield start(cluster)


@pytest.mark.parametrize("role", ["member without CPUs", "member", "client"])
def test_files_of_tasks_actors_and_subprocesses_arrive(cluster, role):
    project = Project(cluster, {"trial.txt": "sent"}, host=int(role == "member"))
    code = """
os.makedirs("results")

class Logger:
    def __init__(self):
        self.file = open("actor.log", "w")
    def log(self):
        self.file.write("never closed")

def at_exit():
    import atexit
    atexit.register(save, "exit.txt")

actor = on(2, Logger).remote()
zmesh.get([
    actor.log.remote(),
    on(2, save).remote("trial.txt"),
    on(1, lambda: zmesh.get(on(2, save).remote("nested.txt"))).remote(),
    on(2, lambda: subprocess.check_call("echo shell > shell.txt", shell=True)).remote(),
    on(2, at_exit).remote(),
])
list(zmesh.map(save, [f"results/{number}" for number in range(20)]))
"""
    err = project.run(code, env={"ZMESH_NODE": f"{cluster.hosts.address(1)}:27700"} if role == "client" else None)
    names = ["trial.txt", "nested.txt", "exit.txt", *(f"results/{number}" for number in range(20))]
    assert project.files() == dict.fromkeys(names, "task") | {"actor.log": "never closed", "shell.txt": "shell\n"}
    assert err == ""


@pytest.mark.parametrize(
    ("ending", "status"),
    [
        ("zmesh.shutdown(); assert os.path.exists('last'); os._exit(0)", 0),
        ("1 / 0", 1),
        ("sys.exit(3)", 3),
        ("os.kill(os.getpid(), 2); time.sleep(60)", -signal.SIGINT),
    ],
)
def test_the_last_file_arrives_however_the_program_ends(cluster, ending, status):
    project = Project(cluster)
    project.run(f"zmesh.init(log_to_driver=False); zmesh.get(on(1, save).remote('last'))\n{ending}", status)
    assert project.files() == {"last": "task"}


def test_a_program_in_a_shared_directory_ends_after_the_exit_handlers_of_its_workers(cluster):
    project = Project(cluster)
    project.path = f"{cluster.hosts.config_home}/shared"
    project.here = pathlib.Path(project.path)
    code = """
def at_exit():
    import atexit
    atexit.register(lambda: (time.sleep(1), save("late"), print("goodbye", file=sys.stderr)))
zmesh.get(on(1, at_exit).remote())
"""
    assert "goodbye" in project.run(code)
    assert project.files() == {"late": "task"}


def test_new_actors_and_pools_get_the_current_files(cluster):
    code = """
def read(name):
    return open(name).read()
Reader = on(1, type("Reader", (), {"read": staticmethod(read)}))
named = Reader.options(name="reader", get_if_exists=True)
def in_pool(name):
    with zmesh.Executor(1, options={"resources": {"h1": 0.01}}) as executor:
        return executor.submit(read, name).result()
for reader in in_pool, *(lambda name, cls=cls: zmesh.get(cls.remote().read.remote(name)) for cls in (Reader, named)):
    for name, text in ("params", "a"), ("params", "b"), (f"new-{id(reader)}", "c"):
        save(name, text)
        assert reader(name) == text
        while zmesh.util.list_named_actors():
            time.sleep(0.01)
for text, cls in ("1", Reader), ("2", named), ("1", Reader):
    save("params", text)
    assert zmesh.get(cls.remote().read.remote("params")) == text
"""
    assert Project(cluster).run(code) == ""


def test_the_files_of_a_forked_program_arrive_although_its_threads_end_late(cluster):
    code = """
import multiprocessing, threading

def child():
    ref = on(1, save).remote("first")
    threading.Timer(0.5, lambda: zmesh.get([ref, on(1, save).remote("late")])).start()

multiprocessing.get_context("fork").Process(target=child).start()
"""
    project = Project(cluster)
    project.run(code)
    assert project.files() == {"first": "task", "late": "task"}

"""A laptop that sleeps or is offline. These are also the rows for that in the matrix of interfaces."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.hosts.cluster import ZMESH, Cluster
from tests.hosts.namespaces import why_not
from tests.mesh.interfaces import program
from tests.until import HANGS_S, until
from zmesh._runtime.network.guest_sockets import NO_MEMBERS_S

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted"),
]

HOST, LAPTOP = 0, 1
AWAY_S = 40  # longer than the mesh waits for a client that was killed
# A call leaves a line when it starts, and another when it has printed more than a pipe holds.
CALL = (
    "echo >>/tmp/started; until [ -e /tmp/go ]; do sleep 0.5; done; seq -f %0999g 300; echo >>/tmp/finished; echo done"
)
MAIN = f"""
import subprocess, sys, zmesh, program
def call(item):
    return subprocess.call({CALL!r}, shell=True) + item
assert program.PYTHON[sys.argv[1]](call, [7]) == [7]
"""


class Site:
    def __init__(self, cluster):
        self.cluster, self.hosts = cluster, cluster.hosts
        cluster.up(HOST)
        self.file("project", LAPTOP).mkdir()

    def file(self, name, machine=HOST):
        return Path(self.hosts.directory_of(machine), "tmp", name)

    def count(self, name):
        return self.file(name).read_text().count("\n") if self.file(name).exists() else 0

    def start(self, name, *argv, **variables):
        directory = self.file(f"project/{name}", LAPTOP)
        directory.mkdir()
        (directory / "program.py").write_text(Path(program.__file__).read_text())
        (directory / "main.py").write_text(MAIN)
        variables["ZMESH_NODE"] = self.hosts.address(HOST)
        with self.file(name, LAPTOP).open("w") as log:
            options = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            return self.hosts.popen(LAPTOP, argv, env=variables, cwd=f"/tmp/project/{name}", **options)

    def output(self, name):
        return self.file(name, LAPTOP).read_text()

    def signal(self, number):
        for pid in self.hosts.pids(LAPTOP):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    @contextlib.contextmanager
    def away(self, *, sleeps):
        if sleeps:
            self.signal(signal.SIGSTOP)
        self.hosts.link_down(LAPTOP)
        back = time.monotonic() + AWAY_S
        yield
        time.sleep(max(0.0, back - time.monotonic()))
        self.hosts.link_up(LAPTOP)
        self.signal(signal.SIGCONT)


@pytest.fixture
def site():
    with Cluster(2, cpus=16) as cluster:
        yield Site(cluster)


@pytest.mark.parametrize("sleeps", [True, False], ids=["sleeps", "offline"])
def test_every_interface_loses_nothing_while_the_client_is_away(site, sleeps):
    commands = {name: [sys.executable, "main.py", name] for name in program.PYTHON}
    commands |= {
        "jobs": [ZMESH, "run", "--", "sh", "-c", CALL],
        "zmesh map": [ZMESH, "map", CALL + "; : {}", ":::", "true"],
    }
    assert list(commands) == [*program.PYTHON, *program.COMMANDS]
    processes = {}
    for name, argv in commands.items():  # they all share one absence
        processes[name] = process = site.start(name, *argv)
        until(lambda process=process: site.count("started") == len(processes) or process.poll() is not None)
        assert process.poll() is None, site.output(name)
    with site.away(sleeps=sleeps):
        site.file("go").touch()
        until(lambda: site.count("finished") == len(processes))
        until(lambda: f"main.py (pid {processes['tasks'].pid})" in site.hosts.run(HOST, [ZMESH, "status"]).stdout)
        until(lambda: site.cluster.status(HOST)["resources"]["available"]["CPU"] >= 15)  # Train may have a group
    failed = {name: site.output(name)[-1500:] for name, process in processes.items() if process.wait(HANGS_S)}
    assert not failed, "\n".join(failed.values())
    assert site.count("started") == len(processes)
    for name in processes:
        assert site.output(name).count("0" * 990) == 300, name
        warnings = [line for line in site.output(name).splitlines() if "[zmesh." in line and "outside" not in line]
        assert all("this machine is offline" in line and not sleeps for line in warnings), f"{name}: {warnings}"


MOVING = f"""
import os, pathlib, subprocess, zmesh
zmesh.init(share=".")
@zmesh.remote
class Keeper:
    def draw(self):
        self.value = os.urandom(1 << 20)
        return self.value
    def save(self):
        subprocess.check_call({CALL!r}, shell=True, cwd="/")
        pathlib.Path("saved").write_bytes(self.value)
keeper = Keeper.remote()
drawn = keeper.draw.remote()
zmesh.get(keeper.save.remote())
assert zmesh.get(drawn) == pathlib.Path("saved").read_bytes()
assert zmesh.get(zmesh.remote(lambda value: len(value)).remote(zmesh.put(bytes(1 << 20)))) == 1 << 20
"""


@pytest.mark.parametrize("sleeps", [True, False], ids=["sleeps", "offline"])
def test_actors_results_and_shared_directories_are_there_on_a_return_from_another_address(site, sleeps):
    process = site.start("moving", sys.executable, "-c", MOVING)
    until(lambda: site.count("started") or process.poll() is not None)
    with site.away(sleeps=sleeps):
        site.hosts.move(LAPTOP)
        site.file("go").touch()
    assert process.wait(HANGS_S) == 0, site.output("moving")[-1500:]
    assert site.count("started") == 1
    assert site.output("moving").count("0" * 990) == 300


@pytest.mark.expects_warnings("connect.offline")
def test_a_program_that_exceeds_its_limit_is_told_what_it_lost(site):
    process = site.start("actors", sys.executable, "main.py", "actors", ZMESH_OFFLINE_LIMIT="0")
    until(lambda: site.count("started"))
    with site.away(sleeps=True):
        until(lambda: not site.cluster.status(HOST)["workers"])
    assert process.wait(HANGS_S) == 1
    assert "Caller (1), and any stored results" in site.output("actors")
    assert "this machine was offline" in site.output("actors").splitlines()[-1]
    assert "is gone" not in site.output("actors")


def test_a_program_that_is_killed_together_with_its_node_is_not_waited_for(site):
    site.start("tasks", sys.executable, "main.py", "tasks")
    until(lambda: site.count("started"))
    site.signal(signal.SIGSTOP)
    site.signal(signal.SIGKILL)
    until(lambda: not site.cluster.status(HOST)["workers"])


def test_a_program_does_not_wait_for_a_mesh_that_has_crashed(site):
    process = site.start("tasks", sys.executable, "main.py", "tasks")
    until(lambda: site.count("started"))
    node = site.cluster.pid(HOST)
    assert node in site.hosts.pids(HOST)
    os.kill(node, signal.SIGKILL)
    assert process.wait(NO_MEMBERS_S + HANGS_S) == 1
    assert "no host runs a node" in site.output("tasks")


ASKING = """
import sys, zmesh
from zmesh._base.files import aws
zmesh.init(namespace="asking")
@zmesh.remote(lifetime="detached", name="asker", get_if_exists=True, num_cpus=1)
class Asker:
    def ask(self):
        return aws.is_driver_running()
asker = Asker.remote()
print(zmesh.get(asker.ask.remote()))
if sys.argv[1] == "last":
    zmesh.kill(asker)
"""


@pytest.mark.parametrize("machine", [HOST, LAPTOP], ids=["member", "remote client"])
def test_a_detached_actor_knows_whether_its_program_can_still_test_an_s3_endpoint(site, machine):
    variables = {"ZMESH_NODE": site.hosts.address(HOST)} if machine == LAPTOP else {}
    runs = [site.hosts.run(machine, [sys.executable, "-c", ASKING, run], env=variables) for run in ("first", "last")]
    assert [run.stdout for run in runs] == ["True\n", "False\n"], runs

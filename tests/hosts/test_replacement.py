"""Every host of a mesh is replaced while it runs tasks, a job, a detached actor and a Serve application."""

import json
import os
import pathlib
import signal

import pytest

from tests.hosts.cluster import ZMESH, Cluster
from tests.hosts.namespaces import why_not
from tests.hosts.workloads import Job, deploy, fetch
from tests.processes import gone
from tests.until import until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted")]
pytest.importorskip("uvicorn", reason="in the extra `libraries`")

HOSTS = 4
CREATE = """
from zmesh.util.checkpoint import Store

@zmesh.remote(lifetime="detached", max_restarts=-1, checkpoint=Store(FOLDER + "/states"), checkpoint_s=INTERVAL)
class Counter:
    count = 0
    def add(self):
        time.sleep(0.05)
        self.count += 1
        return self.count
    def __zmesh_save__(self):
        return self.count
    def __zmesh_restore__(self, count):
        self.count = count

print(zmesh.get(Counter.options(name="counter").remote().add.remote()))
"""
CLIENT = """
@zmesh.remote
def block(number):
    time.sleep(0.1)
    return np.full(20_000, number)

total = zmesh.remote(lambda array: int(array.sum()))
zmesh.init(ADDRESS)
counter, counts, failed = zmesh.get_actor("counter"), [], 0
while not os.path.exists(FOLDER + "/end"):
    calls = [counter.add.remote() for _ in range(5)]
    assert zmesh.get([total.remote(block.remote(n)) for n in range(5)]) == [20_000 * n for n in range(5)]
    for call in calls:
        try:
            counts.append(zmesh.get(call))
        except zmesh.exceptions.ActorUnavailableError:
            failed += 1
    with open(FOLDER + "/rounds", "a") as file:
        file.write(".")
print(json.dumps([counts, failed]))
"""
USER = """
counter = zmesh.get_actor("counter")
zmesh.get(counter.__zmesh_call__.remote(lambda self: None))
print("used", flush=True)
while not os.path.exists(FOLDER + "/end"):
    time.sleep(0.1)
"""


def create_counter(cluster, interval_s):
    assert cluster.ask(0, f"FOLDER, INTERVAL = {cluster.hosts.config_home!r}, {interval_s}{CREATE}", 120) == 1


@pytest.mark.parametrize("how", ["drain", "kill"])
@pytest.mark.expects_warnings("serve.host_failed")  # if a host is killed just as an application starts there
def test_actors_jobs_and_deployments_survive_the_replacement_of_every_host(how):
    def await_progress():
        before = len(rounds.read_text())
        until(lambda: len(rounds.read_text()) > before + 2 or client.poll() is not None)
        assert client.poll() is None, client.communicate()[1]
        until(lambda: job.pids() and not gone(job.pids()[-1]))

    with Cluster(2 * HOSTS + 1, cpus=2, store="100M") as cluster:
        for host in range(HOSTS):
            cluster.up(host, 0 if host else None)
        cluster.await_members(0, HOSTS)
        create_counter(cluster, 1000 if how == "drain" else 0.001)  # saved only when its host leaves, or at each call
        job = Job(cluster, restarts=1 if how == "drain" else HOSTS)
        deploy(cluster, 0, "served", 2)
        rounds = job.folder / "rounds"
        rounds.touch()
        code = f"FOLDER, ADDRESS = {str(job.folder)!r}, '{cluster.hosts.address(0)}:27700'{CLIENT}"
        client = cluster.start_program(2 * HOSTS, code)
        await_progress()
        for old, new in enumerate(range(HOSTS, 2 * HOSTS)):
            if how == "drain":
                done = cluster.hosts.run(old, [ZMESH, "down"], timeout=120)
                assert done.returncode == 0, done.stderr
                assert not [word for word in ("lost", "did not", "counter") if word in done.stderr], done.stderr
            else:
                os.kill(cluster.pid(old), signal.SIGKILL)
            cluster.up(new, old + 1)
            until(lambda new=new: fetch(cluster, new) == "served")
            await_progress()
        (job.folder / "end").touch()
        output, errors = client.communicate(timeout=120)
        assert client.returncode == 0, errors
        job.zmesh(HOSTS, "wait", job.id, code=7)
    counts, failed = json.loads(output.splitlines()[-1])
    if how == "drain":
        assert (counts, failed) == (list(range(2, len(counts) + 2)), 0)
    else:  # each death may fail the calls in flight, which may have run, and lose the one after the last checkpoint
        assert failed <= 5 * HOSTS
        assert counts == sorted(counts)
        assert len(counts) - HOSTS <= counts[-1] - 1 <= len(counts) + failed


@pytest.mark.expects_warnings("connect.actor_replaced")
def test_one_instance_of_a_detached_actor_remains_after_a_partition():
    def add(host):
        call = 'zmesh.get_actor("counter").add.options(max_task_retries=-1).remote()'
        return cluster.ask(host, f"print(zmesh.get({call}))", 120)

    def instances():
        return [row["actor_id"] for host in range(3) for row in cluster.status(host)["detached"]]

    def isolate(host, others):
        cluster.hosts.partition([host], others)
        cluster.await_members(host, 1)
        cluster.await_members(others[0], 2)

    def heal():
        cluster.hosts.heal()
        for host in range(3):
            cluster.await_members(host, 3)

    with Cluster(3, store="100M") as cluster:
        cluster.start()
        create_counter(cluster, 0.001)
        original = instances()
        isolate(2, [0, 1])
        assert add(1) == 2
        heal()
        assert (add(2), instances()) == (3, original)
        isolate(0, [1, 2])
        until(lambda: len(instances()) == 2)
        user = cluster.start_program(0, f"FOLDER = {cluster.hosts.config_home!r}{USER}")
        assert user.stdout.readline() == "used\n"
        assert add(1) == 4  # last, because the newer instance may restart from the latest checkpoint
        heal()
        until(lambda: len(remaining := instances()) == 1 and remaining != original)
        assert [add(host) for host in range(3)] == [5, 6, 7]
        (log,) = pathlib.Path(cluster.hosts.runtime(0)).glob("zmesh/*/detached.log")
        assert log.read_text().count(f"the detached actor 'counter' ({original[0]}) is stopped") == 1
        pathlib.Path(cluster.hosts.config_home, "end").touch()
        assert user.communicate(timeout=120)[1].count(f"has used ({original[0]}) was replaced") == 1

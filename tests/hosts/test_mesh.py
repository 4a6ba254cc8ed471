"""Real nodes on separate hosts: joining, work stealing, object transfer, and host and network failures."""

import json
import os
import pathlib
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from subprocess import PIPE

import pytest

from tests.hosts.cluster import PREAMBLE, ZMESH, Cluster
from tests.hosts.namespaces import why_no_loss, why_not
from tests.until import HANGS_S, until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted")]


@pytest.fixture
def three() -> Iterator[Cluster]:
    with Cluster(3) as cluster:
        cluster.start()
        yield cluster


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[Cluster]:
    """Three shared hosts for tests that do not modify them."""
    with Cluster(3) as cluster:
        cluster.start()
        yield cluster


def test_hosts_of_a_mesh_share_tasks_and_exchange_arrays(shared_cluster: Cluster) -> None:
    ids = [shared_cluster.node_id(host) for host in range(3)]
    assert shared_cluster.ask(1, "print(json.dumps(work_on(3, 10)))") == sorted(ids)
    code = """
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy as On
@zmesh.remote
def make(n): return np.arange(n, dtype=float)
@zmesh.remote
def total(a): return float(a.sum()), zmesh.get_runtime_context().get_node_id()
far, near = IDS
there = make.options(scheduling_strategy=On(far)).remote(4_000_000)
summed = total.options(scheduling_strategy=On(near)).remote(there)
print(json.dumps([float(zmesh.get(there).sum()), *zmesh.get(summed)]))
""".replace("IDS", repr((ids[2], ids[0])))
    whole = 4_000_000 * 3_999_999 / 2
    assert shared_cluster.ask(1, code) == [whole, whole, ids[0]]


def test_class_variables_follow_serial_python_from_a_host_without_cpus() -> None:
    generator = pathlib.Path(__file__).parents[1] / "mesh/user_code/generated_assignments.py"
    with Cluster(3) as cluster:
        cluster.up(0, None, "--num-cpus", "0")
        for host in (1, 2):
            cluster.up(host, 0)
        cluster.await_members(0, 3)
        done = cluster.hosts.run(0, [sys.executable, str(generator), "1000", "20", "auto"], timeout=280)
    assert done.stdout == "20 of 20 agree\n", done.stdout + done.stderr


def test_map_runs_a_command_on_all_hosts_and_returns_its_complete_output(shared_cluster: Cluster) -> None:
    """The other hosts have neither the caller's files nor its working directory."""
    directory = f"{shared_cluster.hosts.directory_of(0)}/work"
    os.mkdir(directory)
    met = f"{shared_cluster.hosts.config_home}/met"  # a shared barrier: one job on each host waits for the others
    wait = f"mkdir -p {met}; touch {met}/$(hostname); until [ $(ls {met} | wc -l) = 3 ]; do sleep 0.05; done"
    command = f"{wait}; hostname; pwd; seq 400000; : {{}}"
    argv = [ZMESH, "map", "--tag", command, ":::", *"abcdefghi"]
    done = shared_cluster.hosts.run(0, argv, timeout=60, cwd=directory)
    assert (done.returncode, done.stderr) == (0, "")
    lines = done.stdout.splitlines()
    jobs = [lines[at : at + 400_002] for at in range(0, len(lines), 400_002)]
    assert sorted(job[0][0] for job in jobs) == list("abcdefghi")
    for job in jobs:
        assert job[1:] == [f"{job[0][0]}\t{rest}" for rest in (directory, *range(1, 400_001))]
    assert {job[0][2:] for job in jobs} == {"host-0", "host-1", "host-2"}


@pytest.mark.expects_warnings("map.rerun")
def test_map_jobs_of_a_dead_host_are_rerun_and_logged(three: Cluster) -> None:
    directory, release, pid = three.hosts.directory_of(0), f"{three.hosts.config_home}/go-on", three.pid(2)
    command = f"touch /tmp/runs-{{}}; until [ -e {release} ]; do sleep 0.05; done; hostname"
    argv = [ZMESH, "map", "-k", "--joblog", f"{directory}/log", command, ":::", *"abcdef"]
    process = three.hosts.popen(0, argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, cwd=directory)
    there = f"{three.hosts.directory_of(2)}/tmp"
    until(lambda: [name for name in os.listdir(there) if name.startswith("runs-")])
    os.kill(pid, signal.SIGKILL)
    pathlib.Path(release).touch()
    out, err = process.communicate(timeout=90)
    assert process.returncode == 0, err
    assert len(out.splitlines()) == 6
    assert "host-2" not in out
    assert "rerunning job" in err
    with open(f"{directory}/log") as log:
        rows = [line.split("\t") for line in log][1:]
    lost = [row for row in rows if row[6] == "-1"]
    assert lost
    assert sorted(row[0] for row in rows if row[6] == "0") == list("123456")


def test_tasks_reading_one_array_on_eight_hosts_finish_although_three_nodes_are_killed() -> None:
    with Cluster(8, store="100M") as cluster:
        cluster.start()
        pids = [cluster.pid(host) for host in (0, 5, 6)]
        assert len(cluster.ask(3, "print(json.dumps(work_on(8, 1)))")) == 8
        code = """
@zmesh.remote
def total(a, seconds):
    time.sleep(seconds)
    return float(a.sum())
ref = zmesh.put(np.ones(2_000_000))
print('started', flush=True)
print(json.dumps(zmesh.get([total.remote(ref, 0.2) for _ in range(80)], timeout=60)))
"""
        with cluster.program(3, code) as program:
            assert program.stdout is not None
            assert program.stdout.readline() == "started\n"
            time.sleep(0.8)
            for pid in pids:
                os.kill(pid, signal.SIGKILL)
            out, err = program.communicate(timeout=90)
        assert program.returncode == 0, err
        assert out.count("2000000.0") == 80
        for host in (1, 2, 3, 4, 7):
            cluster.await_members(host, 5)


@pytest.mark.parametrize("victim", [0, 2], ids=["joined through", "another"])
def test_a_killed_node_is_detected_everywhere_and_its_tasks_are_retried(three: Cluster, victim: int) -> None:
    code = """
refs = [where.remote(0.1) for _ in range(80)]
print('started', flush=True)
print(json.dumps(zmesh.get(refs, timeout=60)))
"""
    pid = three.pid(victim)
    with three.program(1, code) as program:
        assert program.stdout is not None
        assert program.stdout.readline() == "started\n"
        time.sleep(1.0)
        os.kill(pid, signal.SIGKILL)
        for host in {0, 1, 2} - {victim}:
            three.await_members(host, 2)
        out, _ = program.communicate(timeout=60)
    assert program.returncode == 0
    assert len(out) > 80 * 16
    three.up(victim, 1)
    for host in range(3):
        three.await_members(host, 3)


def test_a_killed_worker_is_reported_and_a_killed_driver_leaves_no_workers(shared_cluster: Cluster) -> None:
    code = """
@zmesh.remote
def suicide(): os.kill(os.getpid(), signal.SIGKILL)
try:
    zmesh.get([suicide.options(max_retries=1).remote() for _ in range(6)])
except zmesh.exceptions.WorkerDiedError as error:
    print(json.dumps(error.signal_name))
"""
    assert shared_cluster.ask(0, code) == "SIGKILL"
    with shared_cluster.program(0, "refs = [where.remote(600) for _ in range(6)]; time.sleep(600)") as driver:
        until(lambda: all(shared_cluster.status(host)["workers"] for host in range(3)))
        driver.kill()
    until(lambda: not any(shared_cluster.status(host)["workers"] for host in range(3)))


def test_both_sides_of_a_partition_keep_working_and_merge_again(three: Cluster) -> None:
    three.hosts.partition([0], [1, 2])
    three.await_members(0, 1)
    three.await_members(1, 2)
    assert three.ask(0, "print(json.dumps(len(zmesh.get([where.remote() for _ in range(20)]))))") == 20
    assert three.ask(2, "print(json.dumps(len(zmesh.get([where.remote(0.05) for _ in range(20)]))))") == 20
    three.hosts.heal()
    for host in range(3):
        three.await_members(host, 3)
    assert len(three.ask(0, "print(json.dumps(work_on(3, 1)))")) == 3


def test_tasks_and_members_survive_a_four_second_partition(three: Cluster) -> None:
    code = """
refs = [where.remote(0.1) for _ in range(150)]
print('started', flush=True)
print(json.dumps(zmesh.get(refs)))
"""
    with three.program(1, code) as program:
        assert program.stdout is not None
        program.stdout.readline()
        three.hosts.partition([2], [0, 1])
        time.sleep(4.0)
        three.hosts.heal()
        assert len(three.living(0)) == 3, "a false death"  # dead members are contacted again only after 10 s
        out, err = program.communicate(timeout=60)
    assert program.returncode == 0, err[-2000:]
    assert len(out) > 150 * 16
    assert len(three.living(2)) == 3


@pytest.mark.skipif(bool(why_no_loss()), reason=why_no_loss() or "packet loss can be had")
def test_ten_percent_packet_loss_loses_no_task_or_member(three: Cluster) -> None:
    for host in range(3):
        three.hosts.loss(host, 0.1)
    results = three.ask(1, "print(json.dumps(zmesh.get([where.remote(0.05) for _ in range(100)])))", seconds=120)
    assert len(results) == 100
    assert all(len(three.living(host)) == 3 for host in range(3))


def test_files_next_to_a_script_reach_a_host_that_lacks_them(shared_cluster: Cluster) -> None:
    code = """
import beside, traceback
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy as On
@zmesh.remote
def reads():
    import late
    return beside.VALUE, late.VALUE, open("data.txt").read(), os.getcwd()
@zmesh.remote
def fails(): import not_there
results = [zmesh.get(reads.options(scheduling_strategy=On(node)).remote()) for node in IDS]
try:
    zmesh.get(fails.options(scheduling_strategy=On(IDS[1])).remote())
except ModuleNotFoundError as error:
    print(json.dumps([results, "".join(traceback.format_exception(error))]))
""".replace("IDS", repr([shared_cluster.node_id(0), shared_cluster.node_id(2)]))
    files = {"beside.py": "VALUE = 7", "late.py": "VALUE = 8", "data.txt": "some data", "program.py": PREAMBLE + code}
    write = f"import os; os.mkdir('/tmp/job'); [open('/tmp/job/' + name, 'w').write(t) for name, t in {files}.items()]"
    assert shared_cluster.hosts.run(0, [sys.executable, "-c", write]).returncode == 0
    done = shared_cluster.hosts.run(0, ["sh", "-c", f"cd /tmp/job && {sys.executable} program.py"])
    assert done.returncode == 0, done.stderr
    (here, there), trace = json.loads(done.stdout)
    assert here == [7, 8, "some data", "/tmp/job"]
    assert there == here
    assert trace.count("on the host host-2") == 1


def test_a_remote_client_needs_to_reach_only_one_member_at_a_time() -> None:
    """The guest can reach only the first member, then only another, yet its tasks and arrays reach all of them."""
    code = """
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy as On
@zmesh.remote
class Counter:
    def __init__(self): self.count = 0
    def add(self): self.count += 1; return self.count
@zmesh.remote
def total(a, seconds=0.0):
    time.sleep(seconds)
    return float(a.sum()), zmesh.get_runtime_context().get_node_id()
zmesh.init(ADDRESS)
array = zmesh.put(np.ones(2_000_000))
counter = Counter.options(scheduling_strategy=On(NODES[2])).remote()
def everywhere(nodes):
    there = [total.options(scheduling_strategy=On(node)).remote(array) for node in nodes]
    return [sum(value for value, _ in zmesh.get(there)), [node for _, node in zmesh.get(there)] == nodes]
print(json.dumps([everywhere(NODES), zmesh.get(counter.add.remote())]), flush=True)
late = [total.remote(array, 0.1) for _ in range(40)]
sys.stdin.readline()
results = zmesh.get(late)
print(json.dumps([sum(n for n, _ in results), everywhere(NODES[1:]), zmesh.get(counter.add.remote())]), flush=True)
"""
    with Cluster(4) as cluster:
        cluster.up(0)
        for host in (1, 2):
            cluster.up(host, 0)
        for host in range(3):
            cluster.await_members(host, 3)
        nodes = [cluster.node_id(host) for host in range(3)]
        cluster.hosts.partition([3], [1, 2])
        code = code.replace("ADDRESS", repr(f"{cluster.hosts.address(0)}:27700")).replace("NODES", repr(nodes))
        argv = [sys.executable, "-c", PREAMBLE + code]
        with cluster.hosts.popen(3, argv, stdin=PIPE, stdout=PIPE, stderr=PIPE, text=True) as program:
            assert program.stdin is not None
            assert program.stdout is not None
            assert json.loads(program.stdout.readline()) == [[6e6, True], 1]
            cluster.hosts.heal()
            cluster.hosts.partition([3], [0, 2])
            os.kill(cluster.pid(0), signal.SIGKILL)
            out, err = program.communicate("go on\n", timeout=HANGS_S)
        assert program.returncode == 0, err
        assert json.loads(out) == [80e6, [4e6, True], 2], "the actor on a surviving host keeps its state"

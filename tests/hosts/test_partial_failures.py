"""Hosts that are alive, but behind a firewall, at another address, or with other files than the program's."""

import json
import sys

import pytest

from tests.hosts.cluster import PREAMBLE, ZMESH, Cluster
from tests.hosts.namespaces import why_not

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted")]

FIREWALL = """
import subprocess
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy as On

def drop(rule):
    chain = "add table ip f; add chain ip f c { type filter hook input priority 0; }"
    subprocess.run(["nft", f"{chain}; add rule ip f c {rule} drop"], check=True)
"""


def shell(cluster, host, command):
    done = cluster.hosts.run(host, ["sh", "-c", command])
    assert done.returncode == 0, done.stderr
    return done


@pytest.mark.parametrize(
    ("rule", "port", "client"),
    [
        ("ip saddr {}", 27700, "member"),
        ("ip saddr {}", 27700, "remote client"),
        ("ip saddr {} tcp dport 27700-27702", None, "member"),
        ("ip saddr {} tcp sport 27702", 27702, "member"),
    ],
)
def test_tasks_and_objects_are_routed_around_a_blocked_link(rule, port, client):
    with Cluster(3) as cluster:
        cluster.start()
        code = f"""{FIREWALL}
zmesh.init("{"auto" if client == "member" else cluster.hosts.address(0) + ":27700"}")
there = dict(scheduling_strategy=On("{cluster.node_id(1)}", soft=False), max_retries=0)
double = zmesh.remote(lambda array: 2 * array).options(**there)
zmesh.get(where.options(**there).remote())
running = where.options(**there).remote(2)
drop("{rule.format(cluster.hosts.address(1))}")
zmesh.get(running)
actors = [zmesh.remote(type("A", (), {{}})).options(name=f"a{{n}}", num_cpus=0).remote() for n in range(5)]
print(int(zmesh.get(double.remote(np.arange(500_000))).sum()))
"""
        assert cluster.ask(0, code, 150) == 2 * sum(range(500_000))
        if port:
            log = shell(cluster, 0, "cat $XDG_RUNTIME_DIR/zmesh/default/log").stdout
            assert f"cannot connect to {cluster.hosts.address(1)}:{port}" in log


@pytest.mark.parametrize(("port", "unreachable"), [("dport", 0), ("sport", 1)])
def test_an_unreachable_member_is_reported_and_its_tasks_move(port, unreachable):
    with Cluster(2) as cluster:
        cluster.start()
        code = f"""{FIREWALL}
work_on(2, 1)
outer = zmesh.remote(lambda: zmesh.get([where.remote(0.5) for _ in range(20)]))  # workers have no direct links
ref = outer.options(scheduling_strategy=On("{cluster.node_id(0)}", soft=False)).remote()
time.sleep(3)
drop("tcp {port} 27700")
print(len(zmesh.get(ref, timeout=120)))
"""
        with cluster.program(0, code) as program:
            output, errors = program.communicate()
        assert output == "20\n", errors
        assert f"cannot connect to {cluster.hosts.address(unreachable)}:27700" in errors


def test_doctor_reports_that_the_host_no_longer_has_the_ip_address_of_its_node():
    with Cluster(1) as cluster:
        cluster.start()
        shell(cluster, 0, f"ip address flush to {cluster.hosts.address(0)}")
        done = cluster.hosts.run(0, [ZMESH, "doctor"])
        assert done.returncode == 1
        assert f"{cluster.hosts.address(0)}, which this host no longer has" in done.stdout


@pytest.mark.parametrize("rate_there", [1, 2])
def test_tasks_see_the_drivers_files_even_if_their_host_has_different_files_at_that_path(rate_there):
    with Cluster(2) as cluster:
        cluster.start()
        for host, rate in enumerate([2, rate_there]):
            shell(cluster, host, f"mkdir -p /tmp/job/lab; cd /tmp/job; echo RATE = {rate} | tee lab/rates.py >data")
        shell(cluster, 1, "echo large >/tmp/job/lab/local")
        code = f"""{PREAMBLE}{FIREWALL}
import lab.rates
read = zmesh.remote(lambda: [lab.rates.RATE, open("data").read(), os.path.exists("lab/local"), os.getcwd()])
print(json.dumps(zmesh.get(read.options(scheduling_strategy=On("{cluster.node_id(1)}", soft=False)).remote())))
"""
        done = cluster.hosts.run(0, ["env", "-C", "/tmp/job", sys.executable, "-c", code])
        assert json.loads(done.stdout or "0") == [2, "RATE = 2\n", False, "/tmp/job"], done.stderr


def test_an_outdated_module_outside_the_working_directory_on_a_remote_host_is_replaced():
    with Cluster(2) as cluster:
        cluster.start()
        for host in range(2):
            shell(cluster, host, f"mkdir /tmp/job /tmp/lib; cd /tmp/lib; echo RATE = {host} >rates.py; touch same.py")
        code = f"""{PREAMBLE}{FIREWALL}
import same, rates
rate = zmesh.remote(lambda: rates.RATE)
print(zmesh.get(rate.options(scheduling_strategy=On("{cluster.node_id(1)}", soft=False)).remote()))
"""
        done = cluster.hosts.run(0, ["env", "-C", "/tmp/job", "PYTHONPATH=/tmp/lib", sys.executable, "-c", code])
        assert done.stdout == "0\n", done.stderr


def test_a_job_of_a_member_never_uses_another_hosts_outdated_copy():
    with Cluster(2) as cluster:
        cluster.up(0, None, "--num-cpus", "0")
        cluster.up(1, 0)
        cluster.await_members(0, 2)
        for rates in ((1, 1), (2, 1)):
            for host, rate in enumerate(rates):
                shell(cluster, host, f"mkdir -p /tmp/job/lib; echo RATE = {rate} >/tmp/job/lib/rates.py")
            done = cluster.hosts.run(0, ["env", "-C", "/tmp/job", ZMESH, "run", "--", "cat lib/*"])
            assert done.stdout == f"RATE = {rates[0]}\n"


@pytest.mark.parametrize("port", ["sport 27702", "dport 27700"], ids=["objects", "messages"])
def test_a_network_path_that_drops_large_packets_is_reported(port):
    with Cluster(2) as cluster:
        cluster.start()
        code = f"""{FIREWALL}
here, there = (dict(scheduling_strategy=On(node, soft=False)) for node in {[cluster.node_id(0), cluster.node_id(1)]})
make = zmesh.remote(os.urandom).options(**there)
read = zmesh.remote(lambda: len(zmesh.get([make.remote(50_000), make.remote(500_000)]))).options(**here)
zmesh.get(read.remote())
drop("tcp {port} meta length > 1200")
zmesh.wait([read.remote()], timeout=40)
"""
        with cluster.program(0, code) as program:
            assert "check the MTU" in program.communicate()[1]

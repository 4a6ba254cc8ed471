"""An autoscaling pool of separate hosts: each is a network namespace that the start command enters."""

import json
import pathlib
import shlex

import pytest

from tests.hosts.cluster import ZMESH, Cluster
from tests.hosts.namespaces import why_not
from tests.until import until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted")]

POOL = """
name = "far"
start = '''{enter} {{up}} --num-cpus 1 --store-memory 100M --resources '{{"lamp": 1}}' '''
stop = "{enter} zmesh down --node {{id}} || true"
hosts = ["1", "2"]
resources = {{CPU = 1, lamp = 1}}
idle_s = 2
"""
SHINE = """
lit = zmesh.remote(resources={"lamp": 1})(lambda: (time.sleep(1), os.uname().nodename)[1])
print(json.dumps(sorted(set(zmesh.get([lit.remote() for _ in range(2)])))))
"""


def test_hosts_of_an_autoscaling_pool_join_over_the_network_and_leave() -> None:
    with Cluster(3) as cluster:
        cluster.up(0)
        shared = cluster.hosts.config_home
        for host in (1, 2):
            pathlib.Path(shared, f"enter-{host}").write_text(f'exec {shlex.join(cluster.hosts.entry(host))} "$@"\n')
        pathlib.Path(shared, "pool.toml").write_text(POOL.format(enter=f"sh {shared}/enter-{{host}}"))

        def zmesh(*arguments: str) -> str:
            done = cluster.hosts.run(0, [ZMESH, "pool", *arguments], timeout=120)
            assert done.returncode == 0, done.stderr
            output: str = done.stdout
            return output

        assert zmesh("apply", f"{shared}/pool.toml") == "pool far: 0 to 2 hosts\n"
        assert set(cluster.ask(0, SHINE, seconds=120)) <= {"host-1", "host-2"}
        addresses = {f"{cluster.hosts.address(host)}:27700" for host in (1, 2)}
        assert {row["address"] for row in cluster.status(0)["members"][1:]} <= addresses
        until(lambda: not json.loads(zmesh("list", "--json"))[0]["members"])
        assert cluster.living(0) == [f"{cluster.hosts.address(0)}:27700"]

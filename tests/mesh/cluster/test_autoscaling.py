"""Autoscaling with a pool of local nodes, which start for pending work and stop when idle."""

import os
import pathlib
import signal
import subprocess
import tempfile
import time
from typing import Any

import numpy
import pytest

import zmesh
from tests.hosts import slurm
from tests.mesh.nodes import Nodes
from tests.until import until
from zmesh import lifecycle, pools
from zmesh.exceptions import ConfigError
from zmesh.util.placement_group import placement_group

POOL: dict[str, Any] = {
    "name": "local",
    "start": "{up} --num-cpus 1 --store-memory 100M --resources '{\"lamp\": 1}'",
    "stop": "zmesh down --node {id} || true",
    "resources": {"CPU": 1, "lamp": 1},
    "max": 2,
    "boot_s": 60,
    "idle_s": 2,
}


@zmesh.remote(resources={"lamp": 1})
def shine(seconds: float) -> str:
    time.sleep(seconds)
    return zmesh.get_runtime_context().get_node_id()


def hosts(node: lifecycle.RunningNode) -> list[str]:
    """Return the hosts of all pools, as reported by a node."""
    return [host["id"] for pool in pools.list_pools(node.name) for host in pool["members"]]


@pytest.mark.slow
def test_autoscaler_starts_a_host_for_an_infeasible_task_even_if_its_leader_is_killed(
    nodes: Nodes, tmp_path: pathlib.Path
) -> None:
    first, second, third = nodes.start(), nodes.start(), nodes.start()
    nodes.await_members(first, 3)
    applied = pools.apply(POOL | {"start": f"touch {tmp_path}/begun; {POOL['start']}"}, first.name)
    assert (applied["decides"], applied["members"]) == (first.id, [])
    until(lambda: [pool["name"] for pool in pools.list_pools(third.name)] == ["local"])
    zmesh.init(second.name)
    ref = shine.remote(0.1)
    until((tmp_path / "begun").exists)
    ordered = hosts(second)
    os.kill(first.pid, signal.SIGKILL)
    assert zmesh.get(ref, timeout=120) not in (first.id, second.id, third.id)
    until(lambda: [pool["decides"] for pool in pools.list_pools(third.name)] in ([second.id], [third.id]))
    assert hosts(second) in (ordered, []), "no second host was requested"
    zmesh.shutdown()
    until(lambda: not [name for name in lifecycle.running() if name.startswith("local")])
    until(lambda: not hosts(second))
    pools.remove("local", second.name)
    assert pools.list_pools(second.name) == []


@pytest.mark.slow
def test_demand_from_a_remote_client_makes_the_autoscaler_start_hosts(nodes: Nodes) -> None:
    first = nodes.start()
    pools.apply(POOL, first.name)
    zmesh.init(first.address)
    assert zmesh.get(shine.remote(0.1), timeout=120) != first.id


@zmesh.remote(max_retries=0)
def fill(number: int) -> Any:
    time.sleep(0.05)
    return numpy.full(50_000, number)


@pytest.mark.slow
def test_tasks_are_not_lost_when_busy_hosts_are_scaled_down(nodes: Nodes) -> None:
    first = nodes.start()
    pools.apply(POOL | {"max": 0}, first.name)
    zmesh.init(first.name)
    for _ in range(4):
        pools.resize("local", first.name, least=1, most=1)
        until(lambda: [host["state"] for host in pools.list_pools(first.name)[0]["members"]] == ["up"])
        refs = [fill.remote(number) for number in range(60)]
        zmesh.wait(refs, num_returns=20)
        pools.resize("local", first.name, least=0, most=0)
        until(lambda: not hosts(first))
        assert [int(zmesh.get(ref)[-1]) for ref in refs] == list(range(60))


PROVIDER = """
import subprocess

class Here:
    def start(self, id, up):
        subprocess.run(f"{up} --num-cpus 1 --store-memory 100M --resources '{{\\"lamp\\": 1}}'", shell=True, check=True)

    def stop(self, id):
        subprocess.run(["zmesh", "down", "--node", id])
"""


@pytest.mark.slow
def test_a_custom_provider_starts_hosts_for_a_placement_group_and_stops_them_at_mesh_shutdown(
    nodes: Nodes, tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "my_hosts.py").write_text(PROVIDER)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    first = nodes.start()
    settings = {key: value for key, value in POOL.items() if key not in ("start", "stop")}
    pools.apply(settings | {"provider": "my_hosts:Here"}, first.name)
    zmesh.init(first.name)
    group = placement_group([{"lamp": 1}] * 2)
    assert group.wait(120)
    assert len(hosts(first)) == 2
    zmesh.shutdown()
    assert not [note for note in lifecycle.stop(first.name).notes if "pool" in note]
    assert lifecycle.running() == []


@pytest.mark.slow
@pytest.mark.skipif(not slurm.IS_AVAILABLE, reason="there is no SLURM")
def test_an_autoscaling_pool_starts_and_stops_nodes_as_slurm_jobs(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    with tempfile.TemporaryDirectory(prefix="zt-") as folder, slurm.cluster(pathlib.Path(folder)) as config:
        monkeypatch.setenv("SLURM_CONF", config)  # the node inherits it
        first = nodes.start()
        job = "exec {up} --foreground --num-cpus 1 --store-memory 100M --resources '\\''{\"lamp\": 1}'\\''"
        start = f"sbatch -J {{id}} -o {folder}/out --signal=B:TERM@90 --wrap '{job}'"
        pools.apply(POOL | {"start": start, "stop": "scancel -n {id}"}, first.name)
        zmesh.init(first.name)
        assert zmesh.get(shine.remote(0.1), timeout=120) != first.id
        zmesh.shutdown()
        until(lambda: not hosts(first))
        until(lambda: not subprocess.run(["squeue", "-h"], capture_output=True, check=True, timeout=60).stdout)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"name": "Two Words"}, "a pool name must"),
        ({"maximum": 3}, "unknown pool setting 'maximum'"),
        ({"min": 5}, "0 <= min <= max"),
        ({"resources": {"CPU": "many"}}, "must be non-negative numbers"),
        ({"idle_s": float("nan")}, "idle_s must be between"),
        ({"start": ""}, "missing required settings: start"),
        ({"stop": "ssh {host} zmesh down"}, "set `hosts`"),
        ({"provider": "my_hosts:Spot"}, "both a provider and start"),
        ({"provider": "Spot", "start": "", "stop": ""}, "module:name"),
    ],
)
def test_invalid_pool_settings_are_rejected(change: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        pools.apply(POOL | change)

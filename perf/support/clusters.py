"""Starts several nodes of zmesh or Ray on this machine. The last node has the resource `far`."""

import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from types import ModuleType


@contextlib.contextmanager
def zmesh_cluster(nodes: int, cpus: int, store_bytes: int) -> Iterator[ModuleType]:
    """Start the nodes of zmesh, connect, and yield its module."""
    import zmesh

    command = os.path.join(os.path.dirname(sys.executable), "zmesh")

    def up(node: int) -> "subprocess.Popen[bytes]":
        options = ["--name", f"n{node}", "--host", "127.0.0.1", "--port", str(27700 + 10 * node)]
        options += ["--num-cpus", str(cpus), "--store-memory", str(store_bytes)]
        options += ["--join", "127.0.0.1:27700"] if node else []
        options += ["--resources", '{"far": 4}'] if node == nodes - 1 else []
        return subprocess.Popen([command, "up", *options], stdout=subprocess.DEVNULL)

    try:
        assert up(0).wait() == 0
        assert not any([process.wait() for process in [up(node) for node in range(1, nodes)]])  # noqa: C419
        with zmesh.init("n0"):
            while len(zmesh.nodes()) < nodes:
                time.sleep(0.02)
            yield zmesh
    finally:
        for node in range(nodes):
            subprocess.run([command, "down", "--name", f"n{node}"], capture_output=True, check=False)


@contextlib.contextmanager
def ray_cluster(nodes: int, cpus: int, store_bytes: int) -> Iterator[ModuleType]:
    """Start the nodes of Ray, connect, and yield its module."""
    import ray
    from ray.cluster_utils import Cluster

    options = {"num_cpus": cpus, "object_store_memory": store_bytes}
    cluster = Cluster(initialize_head=True, head_node_args=options | {"include_dashboard": False})
    try:
        for node in range(1, nodes):
            cluster.add_node(wait=False, resources={"far": 4} if node == nodes - 1 else {}, **options)
        cluster.wait_for_nodes(120)
        ray.init(cluster.address, logging_level="ERROR")
        yield ray
    finally:
        ray.shutdown()
        cluster.shutdown()


def run_isolated(*arguments: str) -> dict[str, float]:
    """Run a command in a network namespace and a runtime directory of its own, and return its last line as JSON."""
    with tempfile.TemporaryDirectory(prefix="zp-") as folder:
        variables = dict.fromkeys(("XDG_RUNTIME_DIR", "XDG_CONFIG_HOME", "RAY_TMPDIR"), folder)
        isolate = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
        command = [*isolate, *arguments]
        output = subprocess.check_output(command, env=os.environ | variables | {"RAY_USAGE_STATS_ENABLED": "0"})
    return json.loads(output.splitlines()[-1])


CLUSTERS = {"zmesh": zmesh_cluster, "ray": ray_cluster}

"""Measures the latency of scaling up and of failover, and prints the medians over the rounds.

Three nodes on this machine act as hosts. The pool's start command only records when it ran.
"""

import argparse
import contextlib
import os
import pathlib
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable

import zmesh
from zmesh import lifecycle, pools
from zmesh.job_submission import JobSubmissionClient

RESULTS = 1000
GRAPH = f"""
import sys, time, zmesh
zmesh.init(sys.argv[1], memo=sys.argv[2])

@zmesh.remote(memo=True)
def step(number):
    return number

zmesh.get(zmesh.remote(abs).remote(-1))
wall, cpu = time.perf_counter(), time.process_time()
zmesh.get([step.remote(number) for number in range({RESULTS})])
print(time.perf_counter() - wall, time.process_time() - cpu)
"""


def until(condition: Callable[[], object]) -> float:
    """Return how many seconds pass until something holds."""
    began = time.monotonic()
    while not condition():
        time.sleep(0.01)
    return time.monotonic() - began


class Mesh:
    """Three nodes, each of which may be killed."""

    def __init__(self) -> None:
        first = lifecycle.start("grow0", {"num_cpus": 1})
        self._join = {"num_cpus": 1, "join": [lifecycle.parse_address(first.address)]}
        self.nodes = [first, *(lifecycle.start(f"grow{index}", self._join) for index in (1, 2))]
        until(lambda: len(lifecycle.status("grow0")["members"]) == 3)

    def kill(self, node_id: str) -> str:
        """Kill a node, and return the name of one that lives."""
        node = next(one for one in self.nodes if one.id == node_id)
        os.kill(node.pid, signal.SIGKILL)
        self.nodes.remove(node)
        return self.nodes[0].name

    def close(self) -> None:
        """Stop all."""
        for node in self.nodes:
            with contextlib.suppress(zmesh.exceptions.NotRunningError):
                lifecycle.stop(node.name, now=True)


def measure(folder: pathlib.Path) -> dict[str, float]:
    """Measure all of it once."""
    mesh, told, found = Mesh(), folder / "ordered", {}
    try:
        settings = {
            "name": "none",
            "start": f"touch {told}",
            "stop": "true",
            "resources": {"CPU": 1, "lamp": 1},
            "max": 1,
        }
        decides = pools.apply(settings, "grow0")["decides"]
        zmesh.init("grow0")
        waits = zmesh.remote(resources={"lamp": 1})(abs).remote(-1)
        found["a host is ordered after there is work for it, s"] = until(told.exists)
        zmesh.cancel(waits)
        client = JobSubmissionClient()
        client.submit_job(entrypoint="true")  # makes what keeps records
        began = time.monotonic()
        job = client.submit_job(entrypoint="sleep 1000", restarts=1)
        found["three hosts know a job after, s"] = time.monotonic() - began
        until(lambda: client.get_job_info(job).status == "RUNNING")
        found["it runs after, s"] = time.monotonic() - began
        runner = client.get_job_info(job).driver_node_id or ""
        zmesh.shutdown()
        name = mesh.kill(decides)
        found["another node decides for a pool after `kill -9`, s"] = until(
            lambda: pools.list_pools(name)[0]["decides"] != decides
        )
        zmesh.init(name)
        if runner != decides:
            zmesh.shutdown()
            name = mesh.kill(runner)
            zmesh.init(name)
        client = JobSubmissionClient()
        took = until(lambda: client.get_job_info(job).driver_node_id not in (runner, None, ""))
        if runner != decides:
            found["another host runs a job after `kill -9`, s"] = took
        client.stop_job(job)
        zmesh.shutdown()
        for _ in range(2):
            words = [sys.executable, "-c", GRAPH, name, str(folder / "memo")]
            printed = subprocess.run(words, capture_output=True, text=True, check=True).stdout.split()
        found[f"{RESULTS:,} kept results are there after, s"] = float(printed[0])
        found["CPU time of that, s"] = float(printed[1])
    finally:
        mesh.close()
    return found


def main() -> None:
    """Measure, and print."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    rows: dict[str, list[float]] = {}
    for _ in range(parser.parse_args().rounds):
        with tempfile.TemporaryDirectory() as folder:
            for name, value in measure(pathlib.Path(folder)).items():
                rows.setdefault(name, []).append(value)
    for name, values in rows.items():
        print(f"| {name} | {statistics.median(values):,.2f} |")


if __name__ == "__main__":
    main()

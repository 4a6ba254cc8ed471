"""zmesh, Ray and Dask on eight nodes of four declared CPUs.

    python -m perf.benchmarks.eight_nodes [--peers PYTHON]      PYTHON has Ray and Dask installed. Needs root

Each system runs in a network namespace that has only a loopback interface. Tasks sleep, so the cores of this machine
limit only the rates of no-op tasks and of transfers.
"""

import argparse
import contextlib
import json
import os
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

from perf.support.clusters import CLUSTERS, run_isolated
from perf.support.table import print_table

NODES, CPUS = 8, 4
SLOTS = NODES * CPUS
ARRAY_BYTES = 200_000
STORE_BYTES = 500 << 20
ROWS = {
    "start": "Start of the cluster, s",
    "first_wave": "First wave of 1 s tasks, s",
    "busy_1s": "Workers busy with tasks of 1 s, %",
    "busy_50ms": "Workers busy with tasks of 50 ms, %",
    "noops": "No-op tasks on all nodes, tasks/s",
    "stage": "A stage of 1 s after one with another `num_cpus`, s",
    "get_100": "`get` of 100 arrays of 200 kB from one node, s",
    "get_300": "`get` of 300 such arrays, s",
}


def seconds(function: Callable[[], object]) -> float:
    """Return how long a call takes."""
    started = time.perf_counter()
    function()
    return time.perf_counter() - started


def median_seconds(function: Callable[[], object], rounds: int = 3) -> float:
    """Return the median time of several calls."""
    return statistics.median(seconds(function) for _ in range(rounds))


class RayApi:
    """A cluster of zmesh or Ray. The last node has the resource `far`."""

    def __init__(self, module: Any) -> None:
        import numpy as np

        self._module = module
        self._sleep = module.remote(lambda duration: time.sleep(duration) if duration else None)
        self._array = module.remote(resources={"far": 1})(lambda: np.frombuffer(os.urandom(ARRAY_BYTES), np.uint8))

    def wave(self, count: int, duration: float, cpus: int = 1) -> None:
        """Run sleeping tasks."""
        function = self._sleep.options(num_cpus=cpus)
        self._module.get([function.remote(duration) for _ in range(count)])

    def fetch_seconds(self, count: int) -> float:
        """Return how long it takes to get arrays that another node stores."""
        refs = [self._array.remote() for _ in range(count)]
        self._module.wait(refs, num_returns=count, fetch_local=False)
        return seconds(lambda: self._module.get(refs))


class DaskApi:
    """A cluster of Dask, with a thread for each CPU."""

    def __init__(self, client: Any) -> None:
        self._client = client

    def wave(self, count: int, duration: float, cpus: int = 1) -> None:
        """Run sleeping tasks."""
        needs = {"resources": {"CPU": cpus}} if cpus > 1 else {}
        self._client.gather(self._client.map(lambda _: time.sleep(duration), range(count), pure=False, **needs))

    def fetch_seconds(self, count: int) -> float:
        """Return how long it takes to get arrays that one worker stores."""
        import distributed
        import numpy as np

        worker = next(iter(self._client.scheduler_info()["workers"]))
        futures = self._client.map(
            lambda _: np.frombuffer(os.urandom(ARRAY_BYTES), np.uint8), range(count), pure=False, workers=[worker]
        )
        distributed.wait(futures)
        return seconds(lambda: self._client.gather(futures))


@contextlib.contextmanager
def start_cluster(system: str) -> Iterator[RayApi | DaskApi]:
    """Start the nodes of zmesh or Ray, or the workers of Dask."""
    if system in CLUSTERS:
        with CLUSTERS[system](NODES, CPUS, STORE_BYTES) as module:
            yield RayApi(module)
        return
    from distributed import Client

    options = {"resources": {"CPU": CPUS}, "dashboard_address": None, "host": "127.0.0.1"}
    with Client(n_workers=NODES, threads_per_worker=CPUS, **options) as client:
        yield DaskApi(client)


def cluster_figures(system: str) -> Iterator[tuple[str, float]]:
    """Yield the figures of eight nodes."""
    started = time.perf_counter()
    with start_cluster(system) as cluster:
        yield "start", time.perf_counter() - started
        yield "first_wave", seconds(lambda: cluster.wave(SLOTS, 1.0))
        cluster.wave(2 * SLOTS, 1.0)
        yield "busy_1s", 100 * 5 / seconds(lambda: cluster.wave(5 * SLOTS, 1.0))
        yield "busy_50ms", 100 * 2 / median_seconds(lambda: cluster.wave(40 * SLOTS, 0.05))
        yield "noops", 3000 / median_seconds(lambda: cluster.wave(3000, 0))
        stages = []
        for _ in range(3):
            cluster.wave(SLOTS, 1.0)
            stages.append(seconds(lambda: cluster.wave(SLOTS // 2, 1.0, cpus=2)))
        yield "stage", statistics.median(stages)
        for count in (100, 300):
            yield f"get_{count}", statistics.median(cluster.fetch_seconds(count) for _ in range(3))


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--peers", default=sys.executable, metavar="PYTHON")
    parser.add_argument("--system", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.system:
        print(json.dumps({ROWS[key]: value for key, value in cluster_figures(options.system)}))
        return
    pythons = {"zmesh": sys.executable, "Ray": options.peers, "Dask": options.peers}
    script = ["-m", __spec__.name, "--system"]
    print_table([{name: run_isolated(python, *script, name.lower()) for name, python in pythons.items()}])


if __name__ == "__main__":
    main()

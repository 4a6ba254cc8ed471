"""The programs of perf/benchmarks/network.py for clusters that are not uniform. It runs this file on the driver's host.

    python uneven_programs.py SYSTEM ADDRESS [PROGRAM ...]

They have the form of those in network_programs.py. Each belongs to one setting:

    items    equal hosts on unlimited links, and items of unequal cost
    hosts    links of 10 MB/s, but host 1 computes four times as slowly, and the link of host 2 carries 1 MB/s
    distant  the driver is a remote client, whose link carries 5 MB/s and has a round trip of 40 ms
    fast     unlimited links between hosts that share no memory; the ideal is a link of 10 Gbit/s
"""

import importlib
import os
import random
import socket
import sys
import time
from collections.abc import Callable
from typing import Any

try:
    import network_programs as base
except ImportError:  # the benchmark imports this module for its table
    from perf.workloads import network_programs as base

Steps, WORKERS = base.Steps, base.WORKERS
SLOW_HOST, SLOWDOWN = "host-1", 4
SETTINGS: dict[str, dict[str, tuple[Callable[[], Steps], float, tuple[str, ...]]]] = {
    name: {} for name in ("items", "hosts", "distant", "fast")
}


def program(setting: str, ideal_s: float, systems: tuple[str, ...] = base.ALL, name: str = "") -> Callable[..., None]:
    """Register a program."""
    return lambda function: SETTINGS[setting].update({name or function.__name__: (function, ideal_s, systems)})


def work(seconds: float) -> int:
    """Take this long on a normal host."""
    time.sleep(
        seconds * (SLOWDOWN if os.getenv("UNEVEN_SETTING") == "hosts" and socket.gethostname() == SLOW_HOST else 1)
    )
    return 1


def slow_block(megabytes: float, seconds: float) -> Any:
    """Work, and return a block."""
    return base.block(megabytes, work(seconds))


def library(name: str) -> Any:
    """Return a module of the system."""
    return importlib.import_module(f"{base.system}.{name}")


def through_interfaces(setting: str, name: str, ideal_s: float, costs: list[float]) -> None:
    """Register programs that work on the same items with tasks, a pool, joblib and a dataset."""

    @program(setting, ideal_s, name=f"{name}_as_tasks")
    def as_tasks() -> Steps:
        submit = base.task(work)
        yield
        base.check([submit(cost) for cost in costs], len(costs))

    @program(setting, ideal_s, base.WITH_ACTORS, f"{name}_in_a_pool")
    def in_a_pool() -> Steps:
        with library("util.multiprocessing").Pool(WORKERS) as pool:
            pool.map(time.sleep, [0.5] * WORKERS)
            yield
            assert sum(pool.map(work, costs)) == len(costs)

    @program(setting, ideal_s, name=f"{name}_in_joblib")
    def in_joblib() -> Steps:
        import joblib

        if base.system != "dask":
            library("util.joblib").register_ray()
        backend = joblib.parallel_config("dask" if base.system == "dask" else "ray")
        with backend, joblib.Parallel(WORKERS) as parallel:
            parallel(joblib.delayed(time.sleep)(0.5) for _ in range(WORKERS))
            yield
            assert sum(parallel(map(joblib.delayed(work), costs))) == len(costs)

    @program(setting, ideal_s, base.WITH_ACTORS if setting != "distant" else ("zmesh",), f"{name}_in_a_dataset")
    def in_a_dataset() -> Steps:
        rows = warm_data().from_items([{"cost": float(cost)} for cost in costs])
        yield
        assert rows.map(lambda row: {"done": work(row["cost"])}).sum("done") == len(costs)


class Model:
    """A class, for which a dataset starts actors."""

    def __call__(self, row: dict[str, float]) -> dict[str, int]:
        """Work on a row."""
        return {"done": work(row["cost"])}


def warm_data() -> Any:
    """Return the data library, after every worker has imported it."""
    data = library("data")
    data.range(WORKERS, override_num_blocks=WORKERS).map(lambda row: {"done": work(0.5)}).sum("done")
    return data


_rng = random.Random(0)
_HEAVY_TAIL = [min(1.0, 0.03 * _rng.paretovariate(1.2)) for _ in range(400)]
through_interfaces("items", "heavy_tail", sum(_HEAVY_TAIL) / WORKERS + 0.3, _HEAVY_TAIL)
through_interfaces("items", "rising_costs", 3.0 + 0.1, [item / 800 for item in range(240)])
through_interfaces("items", "slow_items_in_a_row", 3.0, [0.0] * 500 + [0.25] * 144 + [0.0] * 500)
through_interfaces("hosts", "equal_items", 3.0 + 0.1, [0.1] * 315)
through_interfaces("distant", "short_items", 3.0 + 0.1, [0.025] * 1440)


@program("items", 3.0, base.WITH_ACTORS)
def a_model_for_each_group() -> Steps:
    """`map_groups` on a small table."""
    table = warm_data().from_items([{"key": row % 180} for row in range(1800)]).materialize()
    yield
    assert table.groupby("key").map_groups(lambda group: {"done": [work(0.2)]}).sum("done") == 180


@program("items", 6.0, base.WITH_ACTORS)
def slow_items_in_a_row_in_actors() -> Steps:
    """The time includes the start of the actors."""
    rows = warm_data().from_items([{"cost": cost} for cost in [0.0] * 4000 + [0.2] * 300])
    yield
    assert rows.map(Model, concurrency=WORKERS - 2).sum("done") == 4300


@program("hosts", 2 * 0.4 + 23 * 0.1)
def narrow_rounds() -> Steps:
    """Fewer tasks than CPUs. Two rounds show which host is slow."""
    submit = base.task(work)
    yield
    for _ in range(25):
        base.check([submit(0.1) for _ in range(9)], 9)


@program("hosts", 3.0 + 0.1)
def results_of_200_kb() -> Steps:
    """The driver's link is full, and one host's is ten times as slow."""
    submit = base.task(slow_block)
    yield
    assert base.labels(0, *base.mesh.get([submit(0.2, 0.1) for _ in range(150)])) == 150


@program("distant", 2.4 + 0.4)
def upload_of_12_mb() -> Steps:
    """One object for all hosts."""
    data, read = base.block(12), base.task(base.labels)
    yield
    ref = base.mesh.put(data)
    base.check([read(0.4, ref) for _ in range(WORKERS)], WORKERS)


@program("distant", 2.4 + 0.1)
def results_one_by_one() -> Steps:
    """A loop of `get`."""
    submit = base.task(slow_block)
    yield
    assert sum(base.labels(0, base.mesh.get(ref)) for ref in [submit(0.08, 0.05) for _ in range(150)]) == 150


@program("distant", 20 * (0.1 + 0.04))
def rounds() -> Steps:
    """Each round waits for the one before."""
    submit = base.task(work)
    yield
    for _ in range(20):
        base.check([submit(0.1) for _ in range(WORKERS)], WORKERS)


def between_hosts(name: str, count: int, megabytes: float) -> None:
    """Register a program in which a task reads arrays of another host."""

    @program("fast", count * megabytes / 1250, name=name)
    def run() -> Steps:
        blocks = base.finished([base.task(base.block, 0)(megabytes) for _ in range(count)])
        yield
        base.check([base.task(base.labels, 1)(0, *blocks)], count)


between_hosts("one_array_of_500_mb", 1, 500)
between_hosts("another_array_of_500_mb", 1, 500)
between_hosts("arrays_of_1_mb", 500, 1)

if __name__ == "__main__":
    if sys.argv[1] == "ray":  # it sends no modules
        for pickler in "cloudpickle", "ray.cloudpickle":
            importlib.import_module(pickler).register_pickle_by_value(base)
    base.main(SETTINGS[os.environ["UNEVEN_SETTING"]])

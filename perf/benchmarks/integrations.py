"""Compares zmesh with the usual backends of `concurrent.futures`, joblib and dask.

Each turn is a fresh interpreter with two workers, which warms up first. All take turns in each round.

    pip install -e '.[libraries,perf]'
    python -m perf.benchmarks.integrations [--rounds 7] [--only joblib]
"""

import argparse
import os
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from time import perf_counter
from typing import Any

from perf.support.table import Round, print_table, rotated

os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1")

NO_OPS = 10_000
TASKS = 10_000
TASK_S = 1e-4
READERS = 100


def nothing(value: int) -> int:
    """Return the value."""
    return value


def work(_: int) -> None:
    """Keep a core busy."""
    end = perf_counter() + TASK_S
    while perf_counter() < end:
        pass


def read(array: Any, index: int) -> float:
    """Read one number."""
    return float(array[index])


def timed(function: Callable[[], Any]) -> float:
    """Return how many seconds a call takes."""
    begun = perf_counter()
    function()
    return perf_counter() - begun


def executor(name: str) -> float:
    """Map a function that does nothing."""
    from concurrent.futures import ProcessPoolExecutor

    import zmesh

    make: Any = zmesh.Executor if name == "zmesh" else ProcessPoolExecutor
    with make(max_workers=2) as pool:
        list(pool.map(nothing, range(1000)))
        return timed(lambda: list(pool.map(nothing, range(NO_OPS))))


def joblib(name: str, calls: Callable[[Any], Iterable[Any]]) -> float:
    """Run calls in a `Parallel` whose workers are there already."""
    import joblib

    from zmesh.util.joblib import register

    register()
    with joblib.parallel_config(backend=name, n_jobs=2):
        joblib.Parallel()(joblib.delayed(nothing)(value) for value in range(1000))
        return timed(lambda: joblib.Parallel()(calls(joblib.delayed)))


def short_calls(name: str) -> float:
    """Run many short calls."""
    return joblib(name, lambda delayed: (delayed(work)(index) for index in range(TASKS)))


def large_array(name: str) -> float:
    """Hand an array of 100 MB to many calls."""
    import numpy

    array = numpy.ones(12_500_000)
    return joblib(name, lambda delayed: (delayed(read)(array, index) for index in range(READERS)))


@contextmanager
def dask_scheduler(name: str) -> Iterator[Any]:
    """Start what runs graphs of dask, and return what `compute` takes as `scheduler`."""
    if name == "zmesh":
        import zmesh
        from zmesh.util.dask import get

        with zmesh.init("local", num_cpus=2):
            yield get
    else:
        import distributed

        cluster = distributed.LocalCluster(n_workers=2, threads_per_worker=1, dashboard_address=None)
        with cluster, distributed.Client(cluster) as client:
            yield client


def reduction(name: str) -> float:
    """Reduce an array that is larger than one task should have."""
    import dask.array

    with dask_scheduler(name) as scheduler:
        dask.array.ones((2000, 2000), chunks=1000).std().compute(scheduler=scheduler)
        array = dask.array.random.default_rng(1).random((10_000, 10_000), chunks=1000)
        return timed(lambda: (array - array.mean(axis=0)).std().compute(scheduler=scheduler))


def small_tasks(name: str) -> float:
    """Sum many small numbers in a tree: what the scheduler itself takes."""
    import dask

    with dask_scheduler(name) as scheduler:
        dask.delayed(nothing)(1).compute(scheduler=scheduler)
        level = [dask.delayed(nothing)(value) for value in range(4000)]
        while len(level) > 1:
            level = [dask.delayed(sum)(level[index : index + 4]) for index in range(0, len(level), 4)]
        return timed(lambda: level[0].compute(scheduler=scheduler))


MEASURES: dict[str, tuple[Callable[[str], float], str]] = {  # {title: (function, peer)}
    f"`Executor.map`, {NO_OPS:,} no-ops": (executor, "ProcessPoolExecutor"),
    f"joblib, {TASKS:,} calls of 0.1 ms": (short_calls, "loky"),
    f"joblib, 100 MB to {READERS} calls": (large_array, "loky"),
    "`dask.array`, standard deviation of 800 MB": (reduction, "Dask"),
    "`dask.delayed`, 5,334 small tasks": (small_tasks, "Dask"),
}


def turn(title: str, name: str) -> float:
    """Measure in a fresh interpreter."""
    done = subprocess.run(
        [sys.executable, "-m", __spec__.name, "--turn", title, name],
        capture_output=True,
        text=True,
        check=False,
        timeout=600,
    )
    if done.returncode:
        sys.exit(done.stderr)
    return float(done.stdout.splitlines()[-1])


def main() -> None:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--only", default="", help="part of the title of a measure")
    parser.add_argument("--turn", nargs=2, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.turn:
        title, name = given.turn
        print(MEASURES[title][0](name))
        return
    rounds: list[Round] = [{} for _ in range(given.rounds)]
    for title, (_, peer) in MEASURES.items():
        for number, figures in enumerate(rounds if given.only in title else []):
            for name in rotated(["zmesh", peer], number):
                figures.setdefault(name, {})[f"{title}, ms"] = 1e3 * turn(title, name)
    print_table(rounds)


if __name__ == "__main__":
    main()

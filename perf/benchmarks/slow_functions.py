"""Measures how well a dataset spreads a slow function over small inputs, and what that costs a fast function.

The slow functions sleep, so the workers need not have a CPU each. The ideal is the total duration of the calls divided
by the number of workers. The CPU time is that of all processes, for one run of a pipeline on 1,000 rows.

    python -m perf.benchmarks.slow_functions [--workers 6]
"""

import argparse
import contextlib
import os
import pathlib
import random
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from typing import Any

import zmesh
from perf.support.processes import descendants_of
from zmesh import data

IDEAL_S = 4.0
FAST_RUNS = 40


def work(row: dict[str, Any]) -> dict[str, Any]:
    """Take the time that a row states."""
    time.sleep(row["cost"])
    return row


def work_on_all(batch: dict[str, Any]) -> dict[str, Any]:
    """Take the time that all rows state."""
    time.sleep(float(batch["cost"].sum()))
    return batch


def csv_files(folder: pathlib.Path, costs: list[float], count: int = 1) -> data.Dataset:
    """Write rows with these costs into a number of files, and return their dataset."""
    path = pathlib.Path(tempfile.mkdtemp(dir=folder))
    lines = [f"{number // 2},{cost:.8f}\n" for number, cost in enumerate(costs)]
    for number in range(count):
        rows = lines[len(lines) * number // count : len(lines) * (number + 1) // count]
        (path / f"{number:04}.csv").write_text("".join(["key,cost\n", *rows]))
    return data.read_csv(path)


def slow_programs(folder: pathlib.Path, workers: int) -> Iterator[tuple[str, data.Dataset]]:
    """Yield datasets whose calls take IDEAL_S on each worker."""

    def scaled(weights: list[float]) -> list[float]:
        factor = IDEAL_S * workers / sum(weights)
        return [weight * factor for weight in weights]

    rng, rows = random.Random(0), 80 * workers
    even, clustered = scaled([1.0] * rows), scaled([0.0] * 500 + [1.0] * (16 * workers) + [0.0] * 500)
    yield "one CSV file", csv_files(folder, even).map(work)
    yield "rows in memory", data.from_items([{"cost": cost} for cost in even]).map(work)
    yield "60 small files", csv_files(folder, even, 60).map(work)
    yield "rising costs", csv_files(folder, scaled([*map(float, range(rows))])).map(work)
    yield "heavy tail", csv_files(folder, scaled([min(30, rng.paretovariate(1.2)) for _ in range(rows)])).map(work)
    yield "slow rows in a row", data.from_items([{"cost": cost} for cost in clustered]).map(work)
    yield "batches after a filter", csv_files(folder, even).filter(bool).map_batches(work_on_all, batch_size=4)
    yield "groups", csv_files(folder, even).groupby("key").map_groups(work_on_all)
    yield "one row expanded", csv_files(folder, even[:1]).flat_map(lambda row: [row] * rows).map(work)
    yield "two slow functions", csv_files(folder, even[::2]).map(work).map_batches(work_on_all, batch_size=2)


def cpu_seconds() -> float:
    """Return the CPU time of this process and its descendants."""
    nanoseconds = 0
    for pid in (os.getpid(), *descendants_of(os.getpid())):
        for path in pathlib.Path(f"/proc/{pid}/task").glob("*/schedstat"):
            with contextlib.suppress(OSError):  # the thread has ended
                nanoseconds += int(path.read_text().split()[0])
    return nanoseconds / 1e9


def cpu_ms(run: Callable[[], object]) -> float:
    """Return the mean CPU time of a run, after a first one."""
    run()
    before = cpu_seconds()
    for _ in range(FAST_RUNS):
        run()
    return 1000 * (cpu_seconds() - before) / FAST_RUNS


def main() -> None:
    """Print the results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--workers", type=int, default=6)
    workers = parser.parse_args().workers
    with zmesh.init("local", num_cpus=workers), tempfile.TemporaryDirectory() as temporary:
        folder = pathlib.Path(temporary)
        csv_files(folder, [0.5] * 4 * workers).map(work).sort("cost").count()  # start all workers
        ratios = []
        for name, dataset in slow_programs(folder, workers):
            began = time.perf_counter()
            dataset.materialize()
            ratios.append((time.perf_counter() - began) / IDEAL_S)
            print(f"{name}: {ratios[-1]:.2f} times the ideal", flush=True)
        print(f"geometric mean: {statistics.geometric_mean(ratios):.2f}")
        for name, source in ("CSV", csv_files(folder, [0.0] * 1000)), ("range", data.range(1000)):
            print(f"a fast function on {name}: {cpu_ms(source.map(dict).take_all):.1f} CPU ms")


if __name__ == "__main__":
    main()

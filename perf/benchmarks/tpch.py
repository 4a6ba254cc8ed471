"""Runs the TPC-H queries with zmesh and polars, and checks the rows of zmesh against DuckDB.

    pip install tpchgen-cli && tpchgen-cli parquet -s 1 --output-dir DIR
    python -m perf.benchmarks.tpch DIR

Both engines get the same filters and join order. CPU time and memory are summed over this process and its descendants.
The figures are not comparable to published TPC-H results.
"""

import argparse
import contextlib
import math
import statistics
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial, partialmethod
from types import SimpleNamespace
from typing import Any

import psutil

import zmesh
from perf.workloads import tpch_queries

SAMPLE_INTERVAL_S = 0.2
TABLES = ("customer", "lineitem", "nation", "orders", "part", "partsupp", "region", "supplier")
AGGREGATES = {"Sum": "sum", "Mean": "mean", "Min": "min", "Count": "count", "CountDistinct": "n_unique"}


def zmesh_namespace(folder: str) -> SimpleNamespace:
    """Return what the queries need, from zmesh."""
    from zmesh.data import aggregate
    from zmesh.data.expressions import Expr, col, when

    def aggregation(kind: str, on: Any, name: str) -> Any:
        return getattr(aggregate, kind)(on, ignore_nulls=True, alias_name=name)

    return SimpleNamespace(
        **{name: zmesh.data.read_parquet(f"{folder}/{name}.parquet") for name in TABLES},
        **{kind: partial(aggregation, kind) for kind in AGGREGATES},
        col=col,
        when=when,
        between=Expr.between,
        real=lambda name: col(name).cast("float64"),
        matches=lambda name, pattern: col(name).str.match_regex(pattern),
    )


class _PolarsDataset:
    """A lazy frame with the methods of `Dataset` that the queries use."""

    def __init__(self, frame: Any) -> None:
        self.frame = frame

    def _call(self, method: str, *args: Any, **options: Any) -> "_PolarsDataset":
        return _PolarsDataset(getattr(self.frame, method)(*args, **options))

    def _reduce(self, method: str, name: str) -> Any:
        return getattr(self.frame.select(name), method)().collect().item()

    filter, limit = partialmethod(_call, "filter"), partialmethod(_call, "limit")
    select_columns, rename_columns = partialmethod(_call, "select"), partialmethod(_call, "rename")
    sum, max, mean = partialmethod(_reduce, "sum"), partialmethod(_reduce, "max"), partialmethod(_reduce, "mean")

    def count(self) -> int:
        return self._reduce("count", self.frame.collect_schema().names()[0])

    def with_column(self, name: str, value: Any) -> "_PolarsDataset":
        return self._call("with_columns", value.alias(name))

    def sort(self, keys: Any, descending: bool | list[bool] = False) -> "_PolarsDataset":
        return self._call("sort", keys, descending=descending)

    def join(self, other: "_PolarsDataset", how: str, on: Any, right_on: Any) -> "_PolarsDataset":
        how = how.removesuffix("_outer").removeprefix("left_")
        return self._call("join", other.frame, how=how, left_on=on, right_on=right_on or on)

    def groupby(self, keys: Any) -> SimpleNamespace:
        apply = self.frame.select if keys is None else self.frame.group_by(keys).agg
        return SimpleNamespace(aggregate=lambda *values: _PolarsDataset(apply(values)))

    def materialize(self) -> "_PolarsDataset":
        return _PolarsDataset(self.frame.collect().lazy())

    def take_all(self) -> list[dict[str, Any]]:
        return self.frame.collect().to_dicts()


def polars_namespace(folder: str) -> SimpleNamespace:
    """Return what the queries need, from polars."""
    import polars as pl

    def aggregation(method: str, on: Any, name: str) -> Any:
        return (pl.len() if on is None else getattr(pl.col(on) if isinstance(on, str) else on, method)()).alias(name)

    return SimpleNamespace(
        **{name: _PolarsDataset(pl.scan_parquet(f"{folder}/{name}.parquet")) for name in TABLES},
        **{kind: partial(aggregation, method) for kind, method in AGGREGATES.items()},
        col=pl.col,
        when=pl.when,
        between=pl.Expr.is_between,
        real=lambda name: pl.col(name).cast(pl.Float64),
        matches=lambda name, pattern: pl.col(name).str.contains(pattern),
    )


def expected_rows(folder: str, query: Callable[..., Any]) -> list[tuple[Any, ...]]:
    """Return the result of DuckDB."""
    import duckdb

    with duckdb.connect() as database:
        for name in TABLES:
            columns = "*, l_extendedprice * (1 - l_discount) AS net" if name == "lineitem" else "*"
            database.read_parquet(f"{folder}/{name}.parquet").project(columns).create_view(name)
        return database.sql(query.__doc__).fetchall()


def check(folder: str, query: Callable[..., Any], rows: list[dict[str, Any]]) -> None:
    """Exit unless DuckDB gives the same rows. Only floats may differ, by rounding."""
    for row, wanted in zip(rows, expected_rows(folder, query), strict=True):
        pairs = zip(row.values(), wanted, strict=True)
        if not all(math.isclose(one, other) if isinstance(one, float) else one == other for one, other in pairs):
            raise SystemExit(f"{query.__name__}: got {row}, but DuckDB has {wanted}")


def over_processes(read: Callable[[psutil.Process], float]) -> float:
    """Return the sum of a figure over this process and its descendants."""
    total = 0
    for process in (psutil.Process(), *psutil.Process().children(recursive=True)):
        with contextlib.suppress(psutil.NoSuchProcess):
            total += read(process)
    return total


def measure(
    query: Callable[..., Any], namespace: Callable[[], SimpleNamespace], runs: int
) -> tuple[list[dict[str, Any]], float, float]:
    """Return the rows, and the least CPU and wall seconds of several runs."""
    cpu_seconds = partial(over_processes, lambda process: sum(process.cpu_times()[:4]))
    cpu = wall = math.inf
    for _ in range(runs):
        used, began = cpu_seconds(), time.perf_counter()
        rows = query(namespace()).take_all()
        wall, cpu = min(wall, time.perf_counter() - began), min(cpu, cpu_seconds() - used)
    return rows, max(cpu, 0.01), wall


@contextlib.contextmanager
def sampling_memory() -> Iterator[list[float]]:
    """Yield a list to which a thread appends the memory of all processes, as their proportional set size."""
    samples, done = [], threading.Event()

    def sample() -> None:
        while not (samples and done.wait(SAMPLE_INTERVAL_S)):
            samples.append(over_processes(lambda process: process.memory_full_info().pss))

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield samples
    finally:
        done.set()
        thread.join()


def main() -> None:
    """Print a line for each query, and the geometric means."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder")
    parser.add_argument("--queries", type=int, nargs="+", default=range(1, 23))
    parser.add_argument("--runs", type=int, default=3, help="for the comparison with polars; 0 omits it")
    parser.add_argument("--address", default="local", help="of a running mesh, whose CPU and memory are not counted")
    parser.add_argument("--store", type=int, help="bytes of the object store")
    args = parser.parse_args()
    queries = [getattr(tpch_queries, f"q{number}") for number in args.queries]
    zmesh.init(args.address, object_store_memory=args.store)
    measure(tpch_queries.q22, partial(zmesh_namespace, args.folder), 1)  # starts the workers
    print("query  first run: CPU s  wall s  peak MB")
    results = []
    for query in queries:
        with sampling_memory() as samples:
            rows, cpu, wall = measure(query, partial(zmesh_namespace, args.folder), 1)
        results.append(rows)
        print(f"{query.__name__:5}{cpu:18.2f}{wall:8.2f}{max(samples) / 1e6:9.0f}", flush=True)
    for query, rows in zip(queries, results, strict=True):
        check(args.folder, query, rows)
    print("DuckDB gives the same rows")
    if not args.runs:
        return
    print("query  zmesh: CPU s  wall s   polars: CPU s  wall s   ratio: CPU   wall")
    ratios = []
    for query in queries:
        _, cpu, wall = measure(query, partial(zmesh_namespace, args.folder), args.runs)
        _, other_cpu, other_wall = measure(query, partial(polars_namespace, args.folder), args.runs)
        ratios.append((cpu / other_cpu, wall / other_wall))
        print(
            f"{query.__name__:5}{cpu:14.2f}{wall:8.2f}{other_cpu:16.2f}{other_wall:8.2f}"
            f"{ratios[-1][0]:13.1f}{ratios[-1][1]:7.1f}"
        )
    cpu, wall = map(statistics.geometric_mean, zip(*ratios, strict=True))
    print(f"geometric mean{cpu:50.1f}{wall:7.1f}")


if __name__ == "__main__":
    main()

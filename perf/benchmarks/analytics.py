"""Runs analytic queries other than TPC-H with zmesh and polars, and checks the rows of zmesh against DuckDB.

    python -m perf.benchmarks.analytics DIR --rows 3000000

The tables are generated if DIR does not exist. CPU time is summed over this process and its descendants. For
`map_groups`, the peer calls the same Python function on slices of sorted arrays, which is far quicker than polars' own
`map_groups`. Its preprocessing is written with its own expressions.
"""

import argparse
import itertools
import math
import statistics
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import duckdb
import numpy as np
import polars as pl

import zmesh
from perf.benchmarks.tpch import AGGREGATES, _PolarsDataset, measure
from perf.workloads import analytic_queries
from zmesh.data import Dataset, aggregate, preprocessors
from zmesh.data.expressions import col

TABLES = ("hits", "users")


def zmesh_namespace(folder: Path) -> SimpleNamespace:
    """Return what the queries need, from zmesh."""

    def aggregation(kind: str, on: Any, name: str) -> Any:
        return getattr(aggregate, kind)(on, ignore_nulls=True, alias_name=name)

    def sum_of_squares(rows: Dataset, numbers: list[str], category: str) -> Dataset:
        steps = preprocessors.Chain(
            preprocessors.StandardScaler(numbers),
            preprocessors.OneHotEncoder([category]),
            preprocessors.Concatenator([*numbers, category], "x", flatten=True),
        )
        batches = steps.fit_transform(rows).iter_batches(batch_size=4096)
        return zmesh.data.from_items([float(sum((batch["x"] ** 2).sum() for batch in batches))])

    return SimpleNamespace(
        **{name: zmesh.data.read_parquet(folder / name) for name in TABLES},
        **{kind: partial(aggregation, kind) for kind in (*AGGREGATES, "Std")},
        Median=partial(aggregation, "Quantile"),
        col=col,
        length=lambda name: col(name).str.len(),
        first_group=lambda name, pattern: col(name).str.replace_regex(pattern, r"\1"),
        whole_hour=lambda name: col(name).dt.floor("hour"),
        map_groups=lambda rows, key, function: rows.groupby(key).map_groups(function),
        sum_of_squares=sum_of_squares,
    )


def polars_namespace(folder: Path) -> SimpleNamespace:
    """Return what the queries need, from polars."""

    def aggregation(method: str, on: Any, name: str) -> Any:
        return (pl.len() if on is None else getattr(pl.col(on) if isinstance(on, str) else on, method)()).alias(name)

    def map_groups(rows: _PolarsDataset, key: str, function: Callable[..., Any]) -> _PolarsDataset:
        arrays = {column.name: column.to_numpy() for column in rows.frame.sort(key).collect()}
        places = itertools.pairwise([0, *np.flatnonzero(np.diff(arrays[key])) + 1, None])
        results = [function({name: values[start:end] for name, values in arrays.items()}) for start, end in places]
        return _PolarsDataset(pl.LazyFrame({name: np.concatenate([one[name] for one in results]) for name in arrays}))

    def sum_of_squares(rows: _PolarsDataset, numbers: list[str], category: str) -> _PolarsDataset:
        values = pl.col(numbers)
        frame = rows.frame.with_columns((values - values.mean()) / values.std(0)).collect().to_dummies(category)
        squares = sum((batch.to_numpy() ** 2).sum() for batch in frame.iter_slices(4096))
        return _PolarsDataset(pl.LazyFrame({"item": [squares]}))

    methods = AGGREGATES | {"Std": "std", "Median": "median"}
    return SimpleNamespace(
        **{name: _PolarsDataset(pl.scan_parquet(folder / name)) for name in TABLES},
        **{kind: partial(aggregation, method) for kind, method in methods.items()},
        col=pl.col,
        length=lambda name: pl.col(name).str.len_chars(),
        first_group=lambda name, pattern: pl.col(name).str.replace(pattern, "$1"),
        whole_hour=lambda name: pl.col(name).dt.truncate("1h"),
        map_groups=map_groups,
        sum_of_squares=sum_of_squares,
    )


def check(folder: Path, query: Callable[..., Any], rows: list[dict[str, Any]]) -> None:
    """Exit unless DuckDB gives the same rows. Only floats may differ, by rounding."""
    with duckdb.connect() as database:
        for name in TABLES:
            database.read_parquet(f"{folder}/{name}/*.parquet").create_view(name)
        expected = database.sql(query.__doc__).fetchall()
    for row, wanted in zip(rows, expected, strict=True):
        pairs = zip(row.values(), wanted, strict=True)
        if not all(math.isclose(one, other) if isinstance(one, float) else one == other for one, other in pairs):
            raise SystemExit(f"{query.__name__}: got {row}, but DuckDB has {wanted}")


def main() -> None:
    """Print a line for each query, and the geometric mean."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--rows", type=int, default=3_000_000)
    parser.add_argument("--queries", nargs="+", choices=[query.__name__ for query in analytic_queries.QUERIES])
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--no-check", action="store_true", help="omit the comparison with DuckDB")
    args = parser.parse_args()
    if not args.folder.exists():
        analytic_queries.generate(args.folder, args.rows)
    own, other = partial(zmesh_namespace, args.folder), partial(polars_namespace, args.folder)
    zmesh.init("local")
    measure(analytic_queries.time_range, own, 2)  # starts the workers
    print(f"{'query':22}zmesh: CPU s  wall s   polars: CPU s  wall s   ratio of CPU")
    ratios = []
    for query in analytic_queries.QUERIES:
        if args.queries is None or query.__name__ in args.queries:
            (rows, cpu, wall), (_, other_cpu, other_wall) = (measure(query, one, args.runs) for one in (own, other))
            if not args.no_check:
                check(args.folder, query, rows)
            ratios.append(cpu / other_cpu)
            figures = f"{cpu:12.2f}{wall:8.2f}{other_cpu:16.2f}{other_wall:8.2f}{ratios[-1]:15.1f}"
            print(f"{query.__name__:22}{figures}", flush=True)
    print(f"geometric mean{statistics.geometric_mean(ratios):67.2f}")


if __name__ == "__main__":
    main()

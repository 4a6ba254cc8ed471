"""Runs analytic queries other than TPC-H with zmesh and polars, and checks the rows of zmesh against DuckDB.

    python -m perf.benchmarks.analytics [DIR] --rows 3000000 [--growth]

The tables are generated unless DIR exists. CPU time is summed over this process and its descendants. For
`map_groups`, the peer calls the same Python function on slices of sorted arrays, which is far quicker than polars' own
`map_groups`. Its preprocessing is written with its own expressions.
"""

import argparse
import itertools
import math
import statistics
import tempfile
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import duckdb
import numpy as np
import polars as pl

import zmesh
from perf.benchmarks.tpch import AGGREGATES, _PolarsDataset, measure
from perf.support.table import OURS, Round, markdown, print_table, rotated, with_spread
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


def compare(folder: Path, queries: Sequence[Callable[..., Any]], rounds: int, *, checks: bool) -> None:
    """Print the CPU times of both engines, after a run of each that is not counted."""
    engines = {OURS: partial(zmesh_namespace, folder), "polars": partial(polars_namespace, folder)}
    figures: list[Round] = [{name: {} for name in engines} for _ in range(rounds)]
    for query in queries:
        rows, _ = (query(engine()).take_all() for engine in engines.values())
        if checks:
            check(folder, query, rows)
        for number, times in enumerate(figures):
            for name in rotated(engines, number):
                _, times[name][f"`{query.__name__}`, CPU s"], _ = measure(query, engines[name], 1)
    for times in (times for by_engine in figures for times in by_engine.values()):
        times["Geometric mean, CPU s"] = statistics.geometric_mean(times.values())
    print_table(figures)


def growth(small: Path, large: Path, queries: Sequence[Callable[..., Any]], rounds: int) -> None:
    """Print how many times as long zmesh takes for the large tables: on average, and for the worst query."""
    ratios: list[list[float]] = [[] for _ in range(rounds)]
    for query in queries:
        query(zmesh_namespace(small)).take_all()
        for of_round in ratios:
            (*_, small_s), (*_, large_s) = (measure(query, partial(zmesh_namespace, at), 1) for at in (small, large))
            of_round.append(large_s / small_s)
    summaries = {"Geometric mean": statistics.geometric_mean, "Worst query": max}
    rows = [[title, with_spread([*map(summary, ratios)], "x")] for title, summary in summaries.items()]
    print(markdown([["", "Elapsed time for ten times the rows"], *rows]))


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, nargs="?", help="where to keep the tables")
    parser.add_argument("--rows", type=int, default=3_000_000)
    parser.add_argument("--queries", nargs="+", choices=[query.__name__ for query in analytic_queries.QUERIES])
    parser.add_argument("--rounds", "--runs", type=int, default=3)
    parser.add_argument("--growth", action="store_true", help="compare with a tenth of the rows instead of with polars")
    parser.add_argument("--no-check", action="store_true", help="omit the comparison with DuckDB")
    args = parser.parse_args()
    queries = [query for query in analytic_queries.QUERIES if args.queries is None or query.__name__ in args.queries]
    with tempfile.TemporaryDirectory() as scratch:
        folder = args.folder or Path(scratch, "tables")
        if not folder.exists():
            analytic_queries.generate(folder, args.rows)
        zmesh.init("local")
        if args.growth:
            analytic_queries.generate(small := Path(scratch, "small"), args.rows // 10)
            growth(small, folder, queries, args.rounds)
        else:
            compare(folder, queries, args.rounds, checks=not args.no_check)


if __name__ == "__main__":
    main()

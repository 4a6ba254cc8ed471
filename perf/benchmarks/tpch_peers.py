"""Runs the TPC-H queries with zmesh, polars, Dask and Ray Data, checks all rows against DuckDB, and prints a table.

    pip install tpchgen-cli "ray[data]" "dask[dataframe,distributed]"
    python -m perf.benchmarks.tpch_peers --scale 0.1

Dask and Ray get a copy of the data with floats in place of decimals, and read only the columns that a query names. The
data is kept in build/tpch. Ray probes outside addresses, so run this without a network, as `perf.report` does.
"""

import argparse
import contextlib
import functools
import inspect
import math
import multiprocessing
import operator
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from decimal import Decimal
from functools import partial, partialmethod
from multiprocessing.connection import Connection
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pyarrow as pa
import pyarrow.parquet as pq

import zmesh
from perf.benchmarks import tpch
from perf.support.table import LEAD, OURS, format_number, lead, markdown, rotated, with_spread
from perf.workloads import tpch_queries

DATA = Path(__file__).resolve().parents[2] / "build/tpch"
TITLES = {OURS: OURS, "polars": "polars", "dask": "Dask", "ray": "Ray Data"}
START_LIMIT_S, STOP_LIMIT_S = 180, 20
POLARS_TOLERANCE = 1e-5  # it rounds decimal products to cents
Outcome = float | str  # seconds, or why there are none


class _Dataset:
    """What both engines share of the methods of `zmesh.data.Dataset` that the queries use."""

    def __init__(self, rows: Any) -> None:
        self.rows = rows

    def _call(self, method: str, *args: Any, **options: Any) -> Any:
        return type(self)(getattr(self.rows, method)(*args, **options))

    def groupby(self, keys: Any) -> SimpleNamespace:
        def aggregate(*aggregates: tuple[str, Any, str]) -> Any:
            source, wanted = self, []
            for kind, on, name in aggregates:
                is_computed = not isinstance(on, str | None)
                source = source.with_column(f"_{name}", on.cast(self.FLOAT)) if is_computed else source
                wanted.append((kind, f"_{name}" if is_computed else on, name))
            return type(self)(source.aggregate(keys, wanted))

        return SimpleNamespace(aggregate=aggregate)

    def _reduce(self, kind: str, name: str | None = None) -> Any:
        return self.groupby(None).aggregate((kind, name, "value")).take_all()[0]["value"]

    sum, max = partialmethod(_reduce, "Sum"), partialmethod(_reduce, "Max")
    mean, count = partialmethod(_reduce, "Mean"), partialmethod(_reduce, "Count")


def _names(keys: Any) -> list[str]:
    return [keys] if isinstance(keys, str) else keys


class _RayDataset(_Dataset):
    def __getattr__(self, method: str) -> Any:
        return partial(self._call, method)

    def filter(self, condition: Any) -> Any:
        return self._call("filter", expr=condition)

    def join(self, other: Any, how: str, on: Any, right_on: Any) -> Any:
        keys = {"on": tuple(_names(on)), "right_on": tuple(_names(right_on or on))}
        return self._call("join", other.rows, how, num_partitions=os.cpu_count(), **keys)

    def aggregate(self, keys: Any, wanted: list[Any]) -> Any:
        from ray.data import aggregate

        made = [getattr(aggregate, kind)(on, ignore_nulls=bool(on), alias_name=name) for kind, on, name in wanted]
        return self.rows.groupby(keys, num_partitions=os.cpu_count()).aggregate(*made)

    def take_all(self) -> list[dict[str, Any]]:
        return self.rows.take_all()


class _Deferred:
    """An expression for Dask: a function of a frame."""

    ALIASES = (("is_in", "isin"), ("starts_with", "startswith"), ("ends_with", "endswith"), ("cast", "astype"))

    def __init__(self, evaluate: Callable[[Any], Any]) -> None:
        self.evaluate = evaluate

    def apply(self, function: Callable[..., Any], *others: Any) -> "_Deferred":
        def value(operand: Any, frame: Any) -> Any:
            return operand.evaluate(frame) if isinstance(operand, _Deferred) else operand

        return _Deferred(lambda frame: function(*(value(operand, frame) for operand in (self, *others))))

    def __getattr__(self, name: str) -> "_Deferred":
        return self.apply(getattr, dict(self.ALIASES, match_regex="contains").get(name, name))

    def __call__(self, *args: Any) -> "_Deferred":
        return self.apply(operator.call, *args) if args else self  # `dt.year` is a property

    def __rsub__(self, other: Any) -> "_Deferred":
        return self.apply(lambda own: other - own)

    def __rmul__(self, other: Any) -> "_Deferred":
        return self * other

    def __radd__(self, other: Any) -> "_Deferred":
        return self + other


for _name in ("add", "sub", "mul", "truediv", "lt", "le", "gt", "ge", "eq", "ne", "and", "or", "invert"):
    setattr(_Deferred, f"__{_name}__", partialmethod(_Deferred.apply, getattr(operator, f"__{_name}__")))


class _DaskDataset(_Dataset):
    FLOAT = "float64"
    select_columns, materialize = partialmethod(_Dataset._call, "__getitem__"), partialmethod(_Dataset._call, "persist")
    limit = partialmethod(_Dataset._call, "head", npartitions=-1, compute=False)

    def filter(self, condition: _Deferred) -> Any:
        return _DaskDataset(self.rows[condition.evaluate(self.rows)])

    def with_column(self, name: str, value: _Deferred) -> Any:
        return self._call("assign", **{name: value.evaluate(self.rows)})

    def rename_columns(self, names: dict[str, str]) -> Any:
        return self._call("rename", columns=names)

    def sort(self, keys: Any, descending: Any = False) -> Any:
        ascending = not descending if isinstance(descending, bool) else [not down for down in descending]
        return self._call("sort_values", keys, ascending=ascending)

    def join(self, other: Any, how: str, on: Any, right_on: Any) -> Any:
        right = other.rows[[right_on]].drop_duplicates() if how in ("left_semi", "left_anti") else other.rows
        kind = "left" if how in ("left_outer", "left_anti") else "inner"
        rows = self.rows.merge(right, how=kind, left_on=on, right_on=right_on or on)
        return _DaskDataset(rows[rows[right_on].isna()] if how == "left_anti" else rows)

    def aggregate(self, keys: Any, wanted: list[Any]) -> Any:
        groups = self.rows.assign(_all=0, _row=1).groupby(keys or "_all")
        if wanted[0][0] == "CountDistinct":
            return groups[wanted[0][1]].nunique().rename(wanted[0][2]).reset_index()
        return groups.agg(**{name: (on or "_row", kind.lower()) for kind, on, name in wanted}).reset_index(
            drop=not keys
        )

    def take_all(self) -> list[dict[str, Any]]:
        return self.rows.compute().to_dict("records")


@contextlib.contextmanager
def start_ray() -> Iterator[tuple[Any, Any, Any]]:
    """Run Ray, and yield its dataset class, `read_parquet` and `col`."""
    import ray
    from ray.data.expressions import DataType, col

    _RayDataset.FLOAT = DataType.float64()
    with ray.init(address="local", include_dashboard=False, log_to_driver=False, logging_level="ERROR"):
        ray.data.DataContext.get_current().enable_progress_bars = False
        yield _RayDataset, ray.data.read_parquet, col


@contextlib.contextmanager
def start_dask() -> Iterator[tuple[Any, Any, Any]]:
    """As `start_ray`, with a worker process for each CPU."""
    import dask.dataframe
    from distributed import Client

    read = partial(dask.dataframe.read_parquet, blocksize="64MB")
    with Client(n_workers=os.cpu_count(), threads_per_worker=1, dashboard_address=None):
        yield _DaskDataset, read, lambda name: _Deferred(operator.itemgetter(name))


def namespace(folder: str, query: Callable[..., Any], dataset: Any, read: Any, col: Any) -> SimpleNamespace:
    """Return what a query needs, from one engine."""
    text, tables = inspect.getsource(query).replace("net(t)", "l_extendedprice l_discount"), {}
    for table in tpch.TABLES:
        path = f"{folder}/{table}.parquet"
        if names := [name for name in pq.read_schema(path).names if name in text]:
            tables[table] = dataset(read(path, columns=names))

    def when(condition: Any) -> SimpleNamespace:  # the queries only use `otherwise(0)`
        weight = condition.cast(dataset.FLOAT)
        return SimpleNamespace(then=lambda value: SimpleNamespace(otherwise=lambda zero: weight * value))

    return SimpleNamespace(
        **tables,
        **{kind: lambda on, name, kind=kind: (kind, on, name) for kind in tpch.AGGREGATES},
        col=col,
        real=col,
        when=when,
        between=lambda value, lower, upper: (value >= float(lower)) & (value <= float(upper)),
        matches=lambda name, pattern: col(name).str.match_regex(pattern),
    )


def copy_with_floats(source: str, target: str) -> None:
    """Copy the tables, with floats in place of decimals."""
    import duckdb

    for table in tpch.TABLES:
        path = f"{source}/{table}.parquet"
        columns = [f"{one.name}{'::DOUBLE' * pa.types.is_decimal(one.type)} {one.name}" for one in pq.read_schema(path)]
        duckdb.read_parquet(path).project(", ".join(columns)).write_parquet(f"{target}/{table}.parquet")


def generate(scale: float) -> str:
    """Return the directory with the tables of a scale factor, and create it if necessary."""
    folder = DATA / f"{scale:g}"
    if not (folder / "complete").exists():
        (folder / "floats").mkdir(parents=True, exist_ok=True)
        subprocess.run(["tpchgen-cli", "parquet", "-s", str(scale), "--output-dir", folder], check=True, stdout=2)
        copy_with_floats(str(folder), f"{folder}/floats")
        (folder / "complete").touch()
    return str(folder)


@contextlib.contextmanager
def start(engine: str, folder: str) -> Iterator[Callable[[Any], SimpleNamespace]]:
    """Run an engine, and yield a function that returns the namespace for a query."""
    if engine == "polars":
        yield lambda query: tpch.polars_namespace(folder)
    elif engine == OURS:
        with zmesh.init("local"):
            yield lambda query: tpch.zmesh_namespace(folder)
    else:
        with {"ray": start_ray, "dask": start_dask}[engine]() as parts:
            yield lambda query: namespace(f"{folder}/floats", query, *parts)


def serve(engine: str, folder: str, connection: Connection) -> None:
    """Answer each query with its rows and seconds, or with None if it fails."""
    os.dup2(2, 1)  # only the table goes to the standard output
    with start(engine, folder) as namespace_of:
        for query in iter(connection.recv, None):
            began = time.perf_counter()
            try:
                connection.send((query(namespace_of(query)).take_all(), time.perf_counter() - began))
            except Exception as error:
                print(f"{engine} {query.__name__}: {error!r:.1000}", flush=True)
                connection.send(None)


@contextlib.contextmanager
def engine_process(engine: str, folder: str) -> Iterator[Connection]:
    """Yield the connection to a warmed-up engine in a new process. After an exception, its processes are killed."""
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    process = context.Process(target=serve, args=(engine, folder, theirs))
    process.start()
    theirs.close()
    try:
        try:
            ask(ours, tpch_queries.q14, START_LIMIT_S)
        except OSError, EOFError:
            raise SystemExit(f"{engine} did not start") from None
        yield ours
        ours.send(None)
        process.join(STOP_LIMIT_S)
    finally:
        if process.is_alive():
            parent = psutil.Process(process.pid)
            for member in (parent, *parent.children(recursive=True)):
                with contextlib.suppress(psutil.NoSuchProcess):
                    member.kill()
        process.join()


def ask(connection: Connection, query: Callable[..., Any], limit: float) -> Any:
    """Return the answer of `serve`, or raise TimeoutError."""
    connection.send(query)
    if not connection.poll(limit):
        raise TimeoutError
    return connection.recv()


expected_rows = functools.cache(tpch.expected_rows)


def is_correct(engine: str, rows: list[dict[str, Any]], expected: list[tuple[Any, ...]]) -> bool:
    """Return whether rows are those of DuckDB, apart from the rounding of floats and of the decimals of polars."""

    def agree(one: Any, other: Any) -> bool:
        if engine == "polars" and isinstance(one, float | Decimal):
            return math.isclose(one, other, rel_tol=POLARS_TOLERANCE)
        return math.isclose(one, other) if isinstance(one, float) and other is not None else one == other

    return [*map(len, rows)] == [*map(len, expected)] and all(
        all(map(agree, row.values(), wanted, strict=False)) for row, wanted in zip(rows, expected, strict=True)
    )


def run_queries(engine: str, folder: str, names: Sequence[str], limit: float) -> dict[str, Outcome]:
    """Run each query once. The engine is restarted after one that exceeds the limit or ends its process."""
    outcomes: dict[str, Outcome] = {}
    while pending := names[len(outcomes) :]:
        try:
            with engine_process(engine, folder) as connection:
                for name in pending:
                    query, outcomes[name] = getattr(tpch_queries, name), "failed"
                    if answer := ask(connection, query, limit):
                        rows, seconds = answer
                        outcomes[name] = seconds if is_correct(engine, rows, expected_rows(folder, query)) else "wrong"
                    print(engine, name, outcomes[name], file=sys.stderr, flush=True)
        except TimeoutError:
            outcomes[name] = f"over {limit:g}"
        except EOFError, ConnectionError:
            print(engine, name, "ended the process", file=sys.stderr, flush=True)
    return outcomes


def geometric_mean(outcomes: Sequence[Outcome], limit: float) -> Outcome:
    """Return the mean of all queries. It is a lower bound if one was stopped, and blank if one has no valid result."""
    if "failed" in outcomes or "wrong" in outcomes:
        return ""
    seconds = [limit if isinstance(one, str) else one for one in outcomes]
    mean = statistics.geometric_mean(seconds)
    return mean if seconds == outcomes else f"over {format_number(mean)}"


def main() -> None:
    """Print a row for each query, and the geometric means."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--scale", type=float, default=1)
    parser.add_argument("--peers", default="polars,dask,ray")
    parser.add_argument("--queries", type=int, nargs="+", default=range(1, 23))
    parser.add_argument("--limit", type=float, default=60, help="seconds for each query")
    parser.add_argument("--rounds", type=int, default=1)
    args = parser.parse_args()
    engines, names = [OURS, *args.peers.split(",")], [f"q{number}" for number in dict.fromkeys(args.queries)]
    rows, folder = [["", *(TITLES[engine] for engine in engines), LEAD]], generate(args.scale)
    rounds = [
        {engine: run_queries(engine, folder, names, args.limit) for engine in rotated(engines, number)}
        for number in range(args.rounds)
    ]
    for outcomes in (own for one in rounds for own in one.values()):
        outcomes["geometric mean"] = geometric_mean([*outcomes.values()], args.limit)
    for name in rounds[0][OURS]:
        columns = {engine: [one[engine][name] for one in rounds] for engine in engines}
        reasons = {engine: one for engine, values in columns.items() for one in values if isinstance(one, str)}
        cells = [reasons[engine] if engine in reasons else with_spread(values) for engine, values in columns.items()]
        rows.append([f"Scale {args.scale:g}, {name}, s", *cells, lead(name, cells[0], cells[1:])])
    print(markdown(rows))
    if any(isinstance(outcome, str) for one in rounds for outcome in one[OURS].values()):
        raise SystemExit("zmesh did not return the rows of DuckDB in time")


if __name__ == "__main__":
    main()

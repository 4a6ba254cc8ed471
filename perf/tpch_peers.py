"""Runs the queries of `tpch.py` once with Ray Data or Dask, and checks their rows against DuckDB.

    pip install "ray[data]" "dask[dataframe,distributed]"
    python -m perf.tpch_peers DIR ray

Both get a copy of the data with floats in place of decimals, and read only the columns that a query names.
"""

import argparse
import contextlib
import inspect
import operator
import os
import signal
import tempfile
from collections.abc import Callable, Iterator
from functools import partial, partialmethod
from types import SimpleNamespace
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from perf import tpch, tpch_queries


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
    with ray.init(address="local", include_dashboard=False, log_to_driver=False):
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


class _TimeLimit(BaseException):
    """Not an Exception, so that no engine catches it."""


def _interrupt(*_: Any) -> None:
    raise _TimeLimit


def main() -> None:
    """Print a line for each query. The engine is restarted after one that exceeds the limit."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder")
    parser.add_argument("engine", choices=("ray", "dask"))
    parser.add_argument("--queries", type=int, nargs="+", default=range(1, 23))
    parser.add_argument("--limit", type=int, default=60, help="seconds for each query")
    args = parser.parse_args()
    signal.signal(signal.SIGALRM, _interrupt)
    pending = [getattr(tpch_queries, f"q{number}") for number in args.queries]
    with tempfile.TemporaryDirectory() as folder:
        copy_with_floats(args.folder, folder)
        print("query   CPU s  wall s")
        while pending:
            with {"ray": start_ray, "dask": start_dask}[args.engine]() as engine:
                namespace(folder, tpch_queries.q2, *engine).supplier.take_all()  # starts the workers
                while pending:
                    query = pending.pop(0)
                    signal.alarm(args.limit)
                    try:
                        rows, cpu, wall = tpch.measure(query, partial(namespace, folder, query, *engine), 1)
                        signal.alarm(0)
                        tpch.check(args.folder, query, rows)
                        print(f"{query.__name__:5}{cpu:8.2f}{wall:8.2f}", flush=True)
                    except _TimeLimit:
                        print(f"{query.__name__:5} over {args.limit} s", flush=True)
                        break
                    except (Exception, SystemExit) as error:
                        signal.alarm(0)
                        print(f"{query.__name__:5} failed: {error!r:.300}", flush=True)


if __name__ == "__main__":
    main()

"""Groups and aggregates the rows of one table with polars.

Mergeable aggregations run in two phases, `aggregate_block` and `merge_aggregates`. Holistic ones, such as quantiles,
need all rows of a group in `aggregate_groups`.
"""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh.data._engine import aggregation, arrow_numpy, blocks
from zmesh.data._engine.aliases import Frame, Table
from zmesh.data._engine.batch_formats import to_rows
from zmesh.data._engine.kernels import as_frame, as_table, columns_with_nan, reject_objects, slices
from zmesh.data._engine.lazy_modules import pc, pl

MERGEABLE = ("count", "sum", "min", "max", "abs_max", "mean", "std")
HOLISTIC: dict[str, Callable[[Any, Any], Any]] = {  # {kind: the result, from all values of a group}
    "quantile": lambda value, aggregate: value.quantile(aggregate.q, interpolation="linear"),
    "unique": lambda value, aggregate: value.unique(maintain_order=True),
    "count_distinct": lambda value, aggregate: value.n_unique().cast(pl.Int64),
    "list": lambda value, aggregate: value,
    "value_counter": lambda value, aggregate: pl.struct(
        values=value.unique(maintain_order=True).implode(), counts=value.unique_counts().cast(pl.Int64).implode()
    ),
    "missing_pct": lambda value, aggregate: value.is_null().mean() * 100,
    "zero_pct": lambda value, aggregate: value.eq_missing(0).mean() * 100,
    "approx_quantile": lambda value, aggregate: pl.concat_list([value.quantile(q) for q in aggregate.quantiles]),
    "topk_unique": lambda value, aggregate: _most_frequent(value, aggregate.k, "value").struct.field("value"),
    "approx_topk": lambda value, aggregate: _most_frequent(value, aggregate.k, aggregate.on),
}
NUMERIC = ("sum", "mean", "std", "abs_max", "quantile", "zero_pct", "approx_quantile")
INDEX_COLUMN = "zmesh.place"  # a column with the numbers of rows or groups; no key has this name


def _most_frequent(value: Any, k: int, name: str) -> Any:
    """Return the k most frequent values as structs with the fields `name` and "count"."""
    ordered = value.sort(nulls_last=True)
    counts = ordered.unique_counts().cast(pl.Int64)
    pairs = pl.struct(ordered.unique(maintain_order=True).alias(name), counts.alias("count"))
    return pairs.sort_by(counts, descending=True, maintain_order=True).head(k)


def _values(aggregate: Any, frame: Frame, with_nan: set[str]) -> Any:
    """Return the column of an aggregate. NaN becomes null."""
    value, kind = pl.col(aggregate.on), frame[aggregate.on].dtype
    is_time = kind.is_temporal() and aggregate.kind == "std"
    if is_time or (aggregate.kind in NUMERIC and (kind.is_nested() or kind in (pl.String, pl.Binary))):
        raise TypeError(f"{aggregate.kind} requires numbers, but the column {aggregate.on!r} has the type {kind}")
    if kind == pl.Null and aggregate.kind == "std":
        return value.cast(pl.Float64)
    if kind.is_float():
        value = value.fill_nan(None) if aggregate.on in with_nan else value
        return value.cast(pl.Float64) if kind != pl.Float64 and aggregate.kind not in ("min", "max") else value
    return value.cast(pl.Int64) if kind == pl.Boolean and aggregate.kind in ("sum", "abs_max") else value


def aggregate_block(table: Table | Frame, keys: Sequence[str], aggregates: Sequence[Any]) -> Table:
    """Return the partial aggregates of each group of a block, in columns named `<number>.<total>`."""
    names = [one.on for one in aggregates if one.on is not None]
    blocks.check_columns(table, [*keys, *names])
    reject_objects(table, [*keys, *(one.on for one in aggregates if one.kind != "count")])
    if not (len(table) or keys):
        return pa.table({})
    frame = as_frame(table.select(list(dict.fromkeys([*keys, *names]))) if keys or names else _counted(table))
    wanted, with_nan = [], columns_with_nan(frame)
    for number, one in enumerate(aggregates):
        totals = {"count": pl.len()}
        if one.on is not None and (one.kind != "count" or one.ignore_nulls):
            value, column = _values(one, frame, with_nan), frame[one.on]
            if column.null_count() or one.on in with_nan:
                totals["count"] = value.count()
            if not one.ignore_nulls:
                totals["nulls"] = value.null_count()
            totals |= aggregation.partial_expressions(one.kind, value, column)
        wanted += [total.alias(f"{number}.{what}") for what, total in totals.items()]
    return as_table(_grouped(frame, keys, wanted) if keys else frame.select(wanted))


def _counted(table: Table | Frame) -> Any:
    return pa.table({"rows": pa.nulls(len(table), pa.int8())})


def _grouped(frame: Frame, keys: Sequence[str], wanted: list[Any]) -> Frame:
    """Return a row for each group; without keys all rows are one."""
    if keys:
        return frame.group_by(list(keys), maintain_order=True).agg(wanted)
    return frame.group_by(pl.lit(0).alias("all"), maintain_order=True).agg(wanted).drop("all")


def merge_aggregates(table: Table, keys: Sequence[str], aggregates: Sequence[Any]) -> Table:
    """Merge the partial aggregates of all blocks into the results of all groups, sorted by key.

    Raises:
        OverflowError: A result does not fit its type.
    """
    if not table.num_columns:
        return table
    frame = as_frame(table)
    merges = [aggregation.AggregateMerger(one, f"{number}.", frame.schema) for number, one in enumerate(aggregates)]
    found = _in_order(_grouped(frame, keys, [one for merge in merges for one in merge.expressions()]), keys)
    return as_table(pl.DataFrame([*(found[key] for key in keys), *(merge.result(found) for merge in merges)]))


def _in_order(frame: Frame, keys: Sequence[str]) -> Frame:
    return frame.sort(list(keys), nulls_last=True) if keys else frame


def aggregate_groups(table: Table, keys: Sequence[str], aggregates: Sequence[Any]) -> Table:
    """Return the results of all groups from all of their rows."""
    if not (len(table) or (keys and table.num_columns)):
        return pa.table({})
    blocks.check_columns(table, [*keys, *(one.on for one in aggregates if getattr(one, "on", None) is not None)])
    ours = [one for one in aggregates if one.kind in HOLISTIC]
    reject_objects(table, [*keys, *(one.on for one in ours)])
    mergeable = [one for one in aggregates if one.kind in MERGEABLE]
    frame = as_frame(table)
    with_nan = columns_with_nan(frame)
    columns = [_grouped(frame, keys, [_holistic_expression(one, frame, with_nan).alias(one.name) for one in ours])]
    if mergeable:
        results = as_frame(_unordered(table, keys, mergeable))
        columns.append(results.drop(list(keys)))
    own = [one for one in aggregates if one.kind == "python"]
    columns += [pl.DataFrame({one.name: _fold_groups(table, keys, one)}, strict=False) for one in own]
    together = pl.concat([one for one in columns if one.width], how="horizontal")
    return as_table(_in_order(together.select([*keys, *(one.name for one in aggregates)]), keys))


def _unordered(table: Table, keys: Sequence[str], aggregates: Sequence[Any]) -> Table:
    """Aggregate in both phases, and keep the groups in the order of their first appearance."""
    numbered = aggregate_block(table, keys, aggregates)
    number = arrow_numpy.array(np.arange(len(numbered)))
    result = merge_aggregates(numbered.append_column(INDEX_COLUMN, number), [*keys, INDEX_COLUMN], aggregates)
    return result.take(pc.sort_indices(result[INDEX_COLUMN])).drop_columns([INDEX_COLUMN])


def _holistic_expression(aggregate: Any, frame: Frame, with_nan: set[str]) -> Any:
    value = _values(aggregate, frame, with_nan)
    if getattr(aggregate, "encode_lists", False) and frame[aggregate.on].dtype == pl.List:
        value = value.filter(value.list.len().fill_null(1) > 0).explode()
    result = HOLISTIC[aggregate.kind](value.drop_nulls() if aggregate.ignore_nulls else value, aggregate)
    if aggregate.kind == "quantile" and not aggregate.ignore_nulls:
        return pl.when(value.null_count() == 0).then(result)
    return result


def _fold_groups(table: Table, keys: Sequence[str], aggregate: Any) -> list[Any]:
    """Return the results of a user's AggregateFn, with the groups in the order in which they appear."""
    results = []
    for group in split_by_key(table, keys, in_order=False):
        key = tuple(group[name][0].as_py() for name in keys)
        state = aggregate.init(key[0] if len(key) == 1 else key or None)
        for row in to_rows(group):
            state = aggregate.accumulate_row(state, row)
        results.append(aggregate.finalize(state))
    integers = [one for one in results if isinstance(one, int)] or [0]
    least, most = min(integers), max(integers)
    if least < -(2**63) or most >= 2 ** (63 if least < 0 else 64):  # polars would make nulls of some
        raise OverflowError(f"overflow: {aggregate.name} does not fit 64 bits; return a float, a Decimal or a string")
    return results


def split_by_key(table: Table, keys: Sequence[str], *, in_order: bool = True) -> list[Table]:
    """Return a table for each group of rows with equal keys, in the order of the keys or in that of the rows."""
    if not keys or not len(table):
        return [table] if len(table) else []
    blocks.check_columns(table, keys)
    frame = as_frame(table.select(list(dict.fromkeys(keys)))).with_row_index(INDEX_COLUMN)
    found = frame.group_by(list(keys), maintain_order=True).agg(pl.col(INDEX_COLUMN))
    if in_order:
        found = found.sort(list(keys), nulls_last=True)
    # Moved once: a take for each group would put the chunks of texts together each time.
    moved = table.take(found[INDEX_COLUMN].explode().to_arrow())
    ends = found[INDEX_COLUMN].list.len().cum_sum().to_list()
    return slices(moved, [0, *ends])

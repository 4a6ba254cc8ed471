"""Groups and aggregates the rows of one table with polars.

Mergeable aggregations run in two phases, `aggregate_block` and `merge_aggregates`. Holistic ones, such as quantiles,
need all rows of a group in `aggregate_groups`.
"""

import re
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh.data._engine.base.aliases import Frame, Table
from zmesh.data._engine.base.lazy_modules import pc, pl
from zmesh.data._engine.computation import aggregation, kernels, key_runs
from zmesh.data._engine.computation.kernels import as_frame, as_table, columns_with_nan, reject_objects, slices
from zmesh.data._engine.computation.queries import Query, UnsupportedError
from zmesh.data._engine.conversion import arrow_numpy, categories, polars_types
from zmesh.data._engine.conversion.batch_formats import to_rows
from zmesh.data._engine.conversion.block_builder import build_column
from zmesh.data._engine.tables import blocks
from zmesh.exceptions import SchemaError

Reorder = Callable[[Frame, int], Frame]  # takes the groups and the number of key columns, and orders the groups

CODED_ROWS_MIN = 20_000  # for fewer rows, combining the keys into one integer costs more than it saves
SAMPLE_ROWS = 8192  # the size of the sample that shows whether the keys of a scan are nearly unique
SAMPLED_ROWS_MIN = 200_000  # for a shorter scan, sampling costs more than it is likely to save
MERGEABLE = ("count", "sum", "min", "max", "abs_max", "mean", "std")
HOLISTIC: dict[str, Callable[[Any, Any], Any]] = {  # {kind: builds the expression over all values of a group}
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
    "topk_unique": lambda value, aggregate: _most_frequent(value, aggregate.k).struct.field("value"),
    "approx_topk": lambda value, aggregate: _most_frequent(value, aggregate.k),
}
NUMERIC = ("sum", "mean", "std", "abs_max", "quantile", "zero_pct", "approx_quantile")
COLLECTING = ("unique", "list", "value_counter", "topk_unique", "approx_topk")  # their results contain input values


def _most_frequent(value: Any, k: int) -> Any:
    """Return the k most frequent values as structs with the fields "value" and "count"."""
    ordered = value.sort(nulls_last=True)
    counts = ordered.unique_counts().cast(pl.Int64)
    pairs = pl.struct(ordered.unique(maintain_order=True).alias("value"), counts.alias("count"))
    return pairs.sort_by(counts, descending=True, maintain_order=True).head(k)


def _input_frame(table: Table | Frame, keys: Sequence[str], aggregates: Sequence[Any]) -> Frame:
    """Return a frame with the keys as `key0`, `key1` and so on, and each aggregate's input named by its index."""
    blocks.check_columns(table, [*keys, *(aggregate.on for aggregate in aggregates if aggregate.on is not None)])
    reject_objects(table, [*keys, *(aggregate.on for aggregate in aggregates if aggregate.kind != "count")])
    series = kernels.key_frame(table, keys).get_columns() if keys else []
    for number, aggregate in enumerate(aggregates):
        if aggregate.on is None:
            continue
        if not isinstance(table, pa.Table):
            series.append(table[aggregate.on].alias(str(number)))
            continue
        column = table[aggregate.on] if aggregate.kind == "count" else kernels.column(table, aggregate.on)
        column = categories.decode(column) if aggregate.kind in (*NUMERIC, "count") else column
        if aggregate.kind in ("count", "missing_pct") and not pa.types.is_floating(column.type):
            column = pc.or_kleene(column.is_valid(), pa.nulls(1, pa.bool_())[0])  # only validity matters
        elif aggregate.kind in NUMERIC and isinstance(column.type, pa.BaseExtensionType):
            raise TypeError(
                f"{aggregate.kind} requires numbers, but the column {aggregate.on!r} has the type {column.type}"
            )
        series.append(as_frame(pa.table({str(number): column})).to_series())
    return pl.DataFrame(series) if series else as_frame(pa.table({"rows": pa.nulls(len(table), pa.int8())}))


def _values(aggregate: Any, series: Any, with_nan: set[str]) -> Any:
    """Return the expression for the input of an aggregate, in which NaN becomes null."""
    value, kind = pl.col(series.name), series.dtype
    is_time = kind.is_temporal() and aggregate.kind == "std"
    if is_time or (aggregate.kind in NUMERIC and (kind.is_nested() or kind in (pl.String, pl.Binary))):
        hint = "; if it comes from CSV, explain() shows why it is text" if kind == pl.String else ""
        raise TypeError(f"{aggregate.kind} requires numbers, but the column {aggregate.on!r} has the type {kind}{hint}")
    if kind == pl.Null and aggregate.kind in ("std", "quantile", "approx_quantile", "count_distinct"):
        return value.cast(pl.Float64)
    if kind.is_float():
        value = value.fill_nan(None) if series.name in with_nan else value
        return value.cast(pl.Float64) if kind != pl.Float64 and aggregate.kind not in ("min", "max") else value
    return value.cast(pl.Int64) if kind == pl.Boolean and aggregate.kind in ("sum", "abs_max") else value


def partial_keys(keys: Sequence[str]) -> list[str]:
    """Return the key names for a table of partial aggregates, escaped so that none collides with a total."""
    return [f" {name}" if re.fullmatch(r" *\d+\.[a-z]+", name) else name for name in keys]


def aggregate_block(table: Table | Frame, keys: Sequence[str], aggregates: Sequence[Any]) -> Table:
    """Return the `partial_keys` of each group of a block, and its totals in columns named `<number>.<total>`."""
    frame = _input_frame(table, keys, aggregates)
    if not (len(table) or keys):
        return pa.table({})
    expressions = _totals(aggregates, frame, has_rows=True)
    groups = as_table(_grouped(frame, len(keys), expressions) if keys else frame.select(expressions))
    columns = dict(zip(partial_keys(keys), _key_columns(groups, table, keys), strict=True))
    columns |= {name: groups[name] for name in groups.column_names[len(keys) :]}
    for name, aggregate in _extremes(aggregates).items():
        columns[name] = kernels.restore(groups[name], table, aggregate.on)
    return pa.table(columns)


def aggregate_query(keys: Sequence[str], aggregates: Sequence[Any], query: Query) -> Table:
    """Like `aggregate_block`, but for a lazy query, whose rows are then never all in memory at once."""
    frame = _input_frame(query.empty, keys, aggregates)
    if any(aggregate.kind == "std" for aggregate in aggregates) or any(
        kind.is_nested() or kind == pl.Null for kind in frame.dtypes
    ):
        raise UnsupportedError  # a deviation takes two passes over the rows
    names = [*keys, *(aggregate.on for aggregate in aggregates if aggregate.on is not None)]
    inputs = [pl.col(name).alias(alias) for name, alias in zip(names, frame.columns, strict=False)]
    rows, expressions = query.lazy.select(inputs or pl.first()), _totals(aggregates, frame, has_rows=False)
    if not keys:
        totals = rows.select(*expressions, rows=pl.len()).collect()
        return as_table(totals.drop("rows")) if totals["rows"][0] else pa.table({})
    groups = _partial_groups(query, rows, frame.columns[: len(keys)], expressions)
    return groups.rename_columns([*partial_keys(keys), *groups.column_names[len(keys) :]])


def _partial_groups(query: Query, rows: Any, keys: Sequence[str], expressions: list[Any]) -> Table:
    """Return totals for the lazy rows of a query. If few rows share their keys, grouping them is left to the merge."""
    if (
        query.is_scan
        and query.rows >= SAMPLED_ROWS_MIN
        and _is_nearly_unique(rows.select(keys).head(SAMPLE_ROWS).collect(), query.rows)
    ):
        frame = rows.collect()  # keys that repeat in a long cycle also look unique, so sample at random
        sample = np.random.default_rng(0).choice(len(frame), min(len(frame), SAMPLE_ROWS), replace=False)
        if _is_nearly_unique(frame.select(keys)[sample], len(frame)):
            return as_table(key_runs.aggregate_rows(frame, keys, expressions))
        rows = frame.lazy()
    grouped = rows.group_by(keys).agg(expressions).collect()
    if len(keys) == 1 and grouped.dtypes[0].is_integer():  # sorting these is cheap, and speeds up the merge
        return as_table(_in_order(grouped, 1))
    groups = as_table(grouped)
    # A result that may be split needs a reproducible order, so that a recomputed block has the same groups.
    return groups if groups.nbytes <= query.whole_bytes else as_table(_in_hash_order(grouped, len(keys)))


def _is_nearly_unique(sample: Frame, rows: int) -> bool:
    """Estimate from a sample whether, on average, a row shares its key with less than one other row."""
    repeats = len(sample) - key_runs.hashes(sample).n_unique()
    return bool(2 * repeats * rows < len(sample) ** 2)  # the number of equal pairs grows quadratically


def _totals(aggregates: Sequence[Any], frame: Frame, *, has_rows: bool) -> list[Any]:
    """Return the expressions for the totals of an `_input_frame`. Unless `has_rows`, they handle any values."""
    expressions, with_nan = [], columns_with_nan(frame) if has_rows else {*frame.columns}
    for number, aggregate in enumerate(aggregates):
        totals = {"count": pl.len()}
        if aggregate.on is not None and (aggregate.kind != "count" or aggregate.ignore_nulls):
            column = frame[str(number)]
            value = _values(aggregate, column, with_nan)
            if column.null_count() or column.name in with_nan:
                totals["count"] = value.count()
            if not aggregate.ignore_nulls:
                totals["nulls"] = value.null_count()
            totals |= aggregation.partial_expressions(aggregate.kind, value, column, has_rows=has_rows)
        expressions += [total.alias(f"{number}.{suffix}") for suffix, total in totals.items()]
    return expressions


def _extremes(aggregates: Sequence[Any]) -> dict[str, Any]:
    """Return {name of the total: aggregate} for those whose result is one of the input values."""
    return {
        f"{number}.{aggregate.kind}": aggregate
        for number, aggregate in enumerate(aggregates)
        if aggregate.kind in ("min", "max")
    }


def _key_columns(groups: Table, table: Table | Frame, keys: Sequence[str]) -> list[Any]:
    return [kernels.restore(groups[number], table, name) for number, name in enumerate(keys)]


def _grouped(frame: Frame, key_count: int, expressions: list[Any], *, order: Reorder | None = None) -> Frame:
    """Group by the first columns. Without keys, all rows are one group.

    Args:
        order: Orders the groups, unless integer keys sort them. By default they are in the order of their first rows.
    """
    if not key_count:
        return frame.group_by(pl.lit(0).alias("all"), maintain_order=True).agg(expressions).drop("all")
    keys = frame.columns[:key_count]
    columns, is_large = frame.select(keys), len(frame) >= CODED_ROWS_MIN
    code = key_runs.integer_codes(columns) if is_large else None
    if order is None:
        if code is None:
            return frame.group_by(keys, maintain_order=True).agg(expressions)
        # polars needs no hash table for a key that it knows to be sorted.
        frame = frame.with_columns(code=code.set_sorted() if code.is_sorted() else code)
        return frame.group_by("code", maintain_order=True).agg(pl.first(*keys), *expressions).drop("code")
    if code is not None:
        return key_runs.aggregate_runs(frame, keys, code, expressions, verifies=False)
    if is_large and not any(kind.is_nested() or kind.is_float() or kind == pl.Null for kind in columns.dtypes):
        groups = key_runs.aggregate_runs(frame, keys, key_runs.hashes(columns), expressions, verifies=True)
        if groups is not None:
            return groups if order is _in_hash_order else order(groups, key_count)
    # The in-memory engine sums the floats of a group in row order, so the result is reproducible.
    return order(frame.lazy().group_by(keys).agg(expressions).collect(engine="in-memory"), key_count)


def _in_order(groups: Frame, key_count: int) -> Frame:
    keys = [name for name in groups.columns[:key_count] if groups[name].dtype != pl.Null]
    return groups.sort(keys, nulls_last=True) if keys else groups


def _in_hash_order(groups: Frame, key_count: int) -> Frame:
    """Return groups in an order that depends only on their keys. For strings, this is 10 times as fast as a sort."""
    keys = groups.select(groups.columns[:key_count])
    if any(kind.is_nested() or kind == pl.Null for kind in keys.dtypes):
        return _in_order(groups, key_count)
    return groups.rechunk()[key_runs.hashes(keys).arg_sort()]


def check_orders(schemas: Sequence[pa.Schema], aggregates: Sequence[Any]) -> None:
    """Raise SchemaError if some blocks computed a minimum or maximum by category order, and others by value."""
    for name, aggregate in _extremes(aggregates).items():
        kinds = [schema.field(name).type for schema in schemas]
        if len({categories.is_ordered(kind) for kind in kinds if kind != pa.null()}) > 1:
            raise SchemaError(
                f"{aggregate.name} is ambiguous, because the blocks have different categories; cast the column"
            )


def merge_aggregates(table: Table, keys: Sequence[str], aggregates: Sequence[Any]) -> Table:
    """Return `merge_groups` as a table that is sorted by key."""
    return as_table(merge_groups(table, keys, aggregates, sorts=True))


def merge_groups(table: Table, keys: Sequence[str], aggregates: Sequence[Any], *, sorts: bool) -> Table | Frame:
    """Merge the partial aggregates of all blocks into the results of all groups.

    Args:
        sorts: Sort them by key. Otherwise they have some reproducible order.

    Raises:
        OverflowError: A result does not fit its type.
    """
    if not table.num_columns:
        return table
    names = partial_keys(keys)
    frame = as_frame(table.drop_columns(names))
    frame = kernels.key_frame(table, names).hstack(frame) if keys else frame
    mergers = [
        aggregation.AggregateMerger(aggregate, f"{number}.", frame) for number, aggregate in enumerate(aggregates)
    ]
    expressions = [expression for merger in mergers for expression in merger.expressions()]
    if not keys and len(frame) == 1:  # the totals of a small dataset, for which grouping takes most of the time
        merged = frame.select(expressions)
    else:
        merged = _grouped(frame, len(keys), expressions, order=_in_order if sorts else _in_hash_order)
    merged = pl.DataFrame([*merged.get_columns()[: len(keys)], *(merger.result(merged) for merger in mergers)])
    outputs = [*keys, *(aggregate.name for aggregate in aggregates)]
    if len(merged) >= CODED_ROWS_MIN and kernels.fits_frame(table) and all(map(polars_types.is_plain_name, outputs)):
        # The next step may drop most groups before their strings are copied.
        return pl.DataFrame([series.alias(name) for series, name in zip(merged.get_columns(), outputs, strict=True)])
    groups = as_table(merged)
    columns = dict(zip(keys, _key_columns(groups, table, names), strict=True))
    columns |= zip((aggregate.name for aggregate in aggregates), groups.columns[len(keys) :], strict=True)
    for name, aggregate in _extremes(aggregates).items():
        columns[aggregate.name] = kernels.restore(columns[aggregate.name], table, name)
    return pa.table(columns)


def aggregate_groups(table: Table, keys: Sequence[str], aggregates: Sequence[Any]) -> Table:
    """Return the results of all groups from all of their rows, sorted by key."""
    if not (len(table) or (keys and table.num_columns)):
        return pa.table({})
    holistic = [aggregate for aggregate in aggregates if aggregate.kind in HOLISTIC]
    if keys and len(holistic) < len(aggregates):  # sorted rows are faster to group repeatedly
        table, _ = _sort_by_integers(table, keys) or (table, None)
    frame = _input_frame(table, keys, holistic)
    with_nan = columns_with_nan(frame)
    expressions = [
        _holistic_expression(aggregate, frame[str(index)], with_nan).alias(str(index))
        for index, aggregate in enumerate(holistic)
    ]
    groups = as_table(_in_order(_grouped(frame, len(keys), expressions), len(keys)))
    columns = dict(zip(keys, _key_columns(groups, table, keys), strict=True))
    for aggregate, values in zip(holistic, groups.columns[len(keys) :], strict=True):
        columns[aggregate.name] = (
            _restore_collected(blocks.single_chunk(values), table, aggregate)
            if aggregate.kind in COLLECTING
            else values
        )
    if mergeable := [aggregate for aggregate in aggregates if aggregate.kind in MERGEABLE]:
        merged = merge_aggregates(aggregate_block(table, keys, mergeable), keys, mergeable)
        columns |= {aggregate.name: merged[aggregate.name] for aggregate in mergeable}
    for aggregate in aggregates:
        if aggregate.kind == "python":
            columns[aggregate.name] = _column_of_results(_fold_groups(table, keys, aggregate), aggregate.name)
    return pa.table({name: columns[name] for name in (*keys, *(aggregate.name for aggregate in aggregates))})


def _column_of_results(results: list[Any], name: str) -> Any:
    """Convert what an AggregateFn has returned for each group."""
    if any(isinstance(result, dict) for result in results):
        return build_column(results, name, "AggregateFn")
    return as_table(pl.DataFrame({"result": results}, strict=False))[0]


def _restore_collected(results: pa.Array, table: Table, aggregate: Any) -> pa.Array:
    """Give the values within the results of a `COLLECTING` aggregate the type of its column."""
    lists = results.field("values") if aggregate.kind == "value_counter" else results
    values = lists.values.field("value") if aggregate.kind == "approx_topk" else lists.values
    kind = table[aggregate.on].type
    is_exploded = getattr(aggregate, "encode_lists", False) and isinstance(kind, pa.ListType | pa.LargeListType)
    if not (is_exploded or isinstance(kind, pa.FixedShapeTensorType | blocks.RaggedTensor)):
        values = categories.decode(kernels.restore(values, table, aggregate.on))
    if aggregate.kind == "approx_topk":
        values = pa.StructArray.from_arrays(
            [values, lists.values.field("count")], blocks.deduplicate_names([aggregate.on, "count"])
        )
    lists = pa.ListArray.from_arrays(lists.offsets, values)
    if aggregate.kind == "value_counter":
        return pa.StructArray.from_arrays([lists, results.field("counts")], ["values", "counts"])
    return lists


def _holistic_expression(aggregate: Any, series: Any, with_nan: set[str]) -> Any:
    value = _values(aggregate, series, with_nan)
    if getattr(aggregate, "encode_lists", False) and series.dtype == pl.List:
        value = value.filter(value.list.len().fill_null(1) > 0).explode()
    result = HOLISTIC[aggregate.kind](value.drop_nulls() if aggregate.ignore_nulls else value, aggregate)
    if aggregate.kind == "quantile" and not aggregate.ignore_nulls:
        return pl.when(value.null_count() == 0).then(result)
    return result


def _fold_groups(table: Table, keys: Sequence[str], aggregate: Any) -> list[Any]:
    """Return the results of a user's AggregateFn, sorted by key."""
    results = []
    for group in split_by_key(table, keys):
        key = tuple(group[name][0].as_py() for name in keys)
        state = aggregate.init(key[0] if len(key) == 1 else key or None)
        for row in to_rows(group):
            state = aggregate.accumulate_row(state, row)
        results.append(aggregate.finalize(state))
    integers = [result for result in results if isinstance(result, int)] or [0]
    lowest, highest = min(integers), max(integers)
    if lowest < -(2**63) or highest >= 2 ** (63 if lowest < 0 else 64):  # polars would turn some into nulls
        raise OverflowError(f"overflow: {aggregate.name} does not fit 64 bits; return a float, a Decimal or a string")
    return results


def split_by_key(table: Table, keys: Sequence[str]) -> list[Table]:
    """Return a table for each group of rows with equal keys, sorted by key."""
    return slices(*sort_by_key(table, keys))


def sort_by_key(table: Table, keys: Sequence[str]) -> tuple[Table, list[int]]:
    """Return the rows ordered by group, and the row offset of each group followed by the total row count."""
    if not keys or not len(table):
        return table, [0, len(table)] if len(table) else [0]
    if (result := _sort_by_integers(table, keys)) is not None:
        return result
    frame = kernels.key_frame(table, keys).with_columns(row=pl.int_range(pl.len(), dtype=pl.UInt32))
    groups = _in_order(_grouped(frame, len(keys), [pl.col("row")]), len(keys))
    # A single `take`, because one per group would concatenate the chunks of string columns every time.
    ordered = table.take(groups["row"].explode().to_arrow())
    ends = groups["row"].list.len().cum_sum().to_list()
    return ordered, [0, *ends]


def _sort_by_integers(table: Table, keys: Sequence[str]) -> tuple[Table, list[int]] | None:
    """Return `sort_by_key` for many rows with integer keys, and otherwise None."""
    blocks.check_columns(table, keys)
    if len(table) < CODED_ROWS_MIN or not all(pa.types.is_signed_integer(table[name].type) for name in keys):
        return None
    if (code := key_runs.integer_codes(kernels.key_frame(table, keys))) is None:
        return None
    codes = code.to_numpy()
    order = key_runs.stable_order(codes)
    starts = np.flatnonzero(np.diff(codes[order])) + 1
    return table.take(arrow_numpy.array(order)), [0, *starts.tolist(), len(table)]

"""Sort, group and cut one table. With `joins.py` the only place that knows polars.

Texts are copied on the way between Arrow and polars. So what polars has read or made stays its frame until something
else than these functions needs it; `as_table` makes a table of it.
"""

import base64
import functools
import itertools
import math
import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh.data.engine import arithmetic, blocks, totals
from zmesh.data.engine.imports import without_pandas
from zmesh.data.engine.imports.later import pc, pl

Key = tuple[Any, ...]  # the values of the key columns of a row


def as_frame(table: Any) -> Any:
    """Return a table as a frame of polars. Tensors go as their storage, as it does not know them."""
    if not isinstance(table, pa.Table):
        return table
    columns = []
    for one in table.columns:
        if isinstance(one.type, pa.BaseExtensionType):
            one = pa.chunked_array([chunk.storage for chunk in one.chunks], one.type.storage_type)
        elif pa.types.is_dictionary(one.type):  # in each block the numbers mean other words
            one = one.cast(one.type.value_type)
        elif pa.types.is_decimal256(one.type):  # as blocks with unlike scales become
            with arithmetic.overflow_errors():
                one = one.cast(pa.decimal128(totals.DIGITS_MAX, one.type.scale))
        elif _has_offset(one.type):
            one = one.cast(pa.timestamp(one.type.unit, "UTC"))
        columns.append(one)
    frame = pl.from_arrow(pa.table(columns, names=table.column_names))
    if "" in table.column_names:  # which it has given another name
        frame.columns = table.column_names
    return frame


def _has_offset(kind: Any) -> bool:
    """Return whether it is the type of times with a zone such as +05:30, which polars refuses."""
    return bool(pa.types.is_timestamp(kind) and (kind.tz or "").startswith(("+", "-")))


def as_table(frame: Any, kinds: dict[str, Any] | None = None) -> Any:
    """Return a frame as a table; a table as it is. `kinds` has those types of its columns that polars does not keep."""
    if isinstance(frame, pa.Table):
        return frame
    table = blocks.plain(frame.to_arrow())
    for name, kind in (kinds or {}).items():
        if name in table.column_names:
            cells = table[name].cast(getattr(kind, "storage_type", kind)).chunks
            if isinstance(kind, pa.BaseExtensionType):
                cells = [pa.ExtensionArray.from_storage(kind, chunk) for chunk in cells]
            table = table.set_column(table.column_names.index(name), name, pa.chunked_array(cells, kind))
    return table


def foreign_types(*tables: Any) -> dict[str, Any]:
    """Return {column: type} of tensors and others that polars does not keep. A frame has none."""
    known = [field for table in tables if isinstance(table, pa.Table) for field in table.schema]
    return {field.name: field.type for field in known if _is_foreign(field.type)}


def _is_foreign(kind: Any) -> bool:
    return isinstance(kind, pa.BaseExtensionType | pa.Decimal256Type) or kind == pa.date64() or _has_offset(kind)


def _check_values(table: Any, names: Sequence[str]) -> None:
    """Raise a TypeError if one of these columns has objects: polars sees only their pickles."""
    for name, kind in foreign_types(table).items():
        if name in names and isinstance(kind, blocks.Objects):
            raise TypeError(f"the column {name!r} has Python objects: make numbers or texts of them in a map before")


def unite(tables: Sequence[Any], places: Sequence[str] | None = None) -> Any:
    """Return one table or frame with the rows of all; see blocks.unite."""
    if len(tables) > 1 and not any(isinstance(one, pa.Table) or one.schema != tables[0].schema for one in tables):
        return pl.concat(tables)
    return tables[0] if len(tables) == 1 else blocks.unite([*map(as_table, tables)], places)


def column(table: Any, name: str) -> Any:
    """Return a column as Arrow has it."""
    blocks.check_columns(table, [name])
    return table[name] if isinstance(table, pa.Table) else as_table(table.select([name]))[name]


def keep(table: Any, wanted: Any) -> Any:
    """Return the rows for which an array of Arrow is true."""
    return table.filter(wanted if isinstance(table, pa.Table) else pl.Series(wanted))


def read_parquet(path: str, columns: Sequence[str] | None, start: int, rows: int) -> Any:
    """Return rows of a file of parquet on this machine, as a frame; None if polars cannot read all of them."""
    source = pl.scan_parquet(path, glob=False, hive_partitioning=False).slice(start, rows)
    try:
        # Unlike `collect`, this keeps long texts that repeat once: to write them takes a quarter less. It is marked as
        # unstable, so other versions may lack it; 1.34 returns fewer rows where others raise an error.
        found = list((source if columns is None else source.select(columns)).collect_batches())
    except (AttributeError, pl.exceptions.PolarsError):
        return None
    return pl.concat(found, rechunk=False) if found and sum(map(len, found)) == rows else None


def write_parquet(frame: Any, stream: Any) -> None:
    """Write a frame as a file of parquet. Others read from it the types that `as_table` gives, not those of polars."""
    schema = base64.b64encode(as_table(frame.clear()).schema.serialize()).decode()
    # As a lazy frame it goes through the writer in small parts, which takes a tenth less than `write_parquet`.
    try:
        frame.lazy().sink_parquet(stream, compression="snappy", metadata={"ARROW:schema": schema})
    except pl.exceptions.PolarsError as error:
        found = re.search(r"\[Errno (\d+)\] (.*)", str(error))  # of the stream's error polars keeps only the text
        if found is None:
            raise
        raise OSError(int(found[1]), found[2]) from None


# Sort


def sort(table: Any, keys: Sequence[str], descending: Sequence[bool]) -> Any:
    """Return the rows in the order of the keys; NaN and then nulls are last. Equal rows keep their order."""
    if not len(table):
        return table
    blocks.check_columns(table, keys)
    _check_values(table, keys)
    by_arrow = foreign_types(table)  # it keeps these types, and moves large cells once
    # Rows of many chunks are moved in twice the time.
    frame = as_frame(table.select(list(dict.fromkeys(keys))) if by_arrow else table).rechunk()
    with_nan = columns_with_nan(frame.select(list({key for key, falls in zip(keys, descending, strict=True) if falls})))
    by = [-pl.col(key) if key in with_nan else key for key in keys]  # for polars NaN is the greatest number
    falling = [falls and key not in with_nan for key, falls in zip(keys, descending, strict=True)]
    how = {"descending": falling, "nulls_last": True, "maintain_order": True}
    if by_arrow:
        return table.take(frame.select(pl.arg_sort_by(by, **how)).to_series().to_arrow())
    return frame.sort(by, **how)


def sort_lists(cells: Any, order: str = "ascending", null_placement: str = "at_end") -> Any:
    """Return a column of lists, each of them sorted."""
    frame = as_frame(pa.table({"cells": cells}))
    how = {"descending": order == "descending", "nulls_last": null_placement == "at_end"}
    return as_table(frame.select(pl.col("cells").list.sort(**how)))["cells"]


def sample(table: Any, keys: Sequence[str], number: int, count: int, begin: float) -> list[Key]:
    """Return the keys of `count` rows at even distances; the first is at this share of the first distance.

    Each key ends with the `number` of the block and that of the row, so that a border may lie among equal keys.
    """
    blocks.check_columns(table, keys)
    step = max(1, len(table) // count)
    places = list(range(int(begin * step), len(table), step))
    rows = table.select(list(keys)).take(without_pandas.array(np.array(places, "int64")))
    return list(zip(*(one.to_pylist() for one in rows.columns), itertools.repeat(number), places, strict=False))


def compare(one: Key, other: Key, descending: Sequence[bool]) -> int:
    """Return -1, 0 or 1: which of two keys comes first. NaN and then nulls are last, as in `sort`."""
    # A border may have the first key only, or the numbers of a block and a row after all keys.
    for left, right, falls in zip(one, other, (*descending, False, False), strict=False):
        if left == right or (left != left and right != right):
            continue
        if left is None or right is None:
            return 1 if left is None else -1
        if left != left or right != right:
            return 1 if left != left else -1
        return 1 if (left > right) != falls else -1
    return 0


def borders(samples: list[Key], parts: int, descending: Sequence[bool]) -> list[Key]:
    """Return the keys at which to cut, so that `parts` parts have about as many of the samples each."""

    def order(one: Key, other: Key) -> int:
        return compare(one, other, descending)

    ordered = sorted(samples, key=functools.cmp_to_key(order))
    return [ordered[len(ordered) * part // parts] for part in range(1, parts)] if ordered else []


def cut_at(table: Any, keys: Sequence[str], descending: Sequence[bool], at: Sequence[Key], number: int) -> list[Any]:
    """Return the parts of a sorted block between the borders. A row that is equal to a border is behind it.

    At a border of the program, which has only the first key, such a row is with those that are greater.
    """
    columns = [table[name] for name in keys]
    places = [0]
    for border in at:
        low, high = places[-1], len(table)
        while low < high:
            middle = (low + high) // 2
            key = (*(one[middle].as_py() for one in columns), number, middle)
            order = compare(key, border, descending)
            is_before = order < 0 or (order == 0 and len(border) < len(key) and descending[0])
            low, high = (middle + 1, high) if is_before else (low, middle)
        places.append(low)
    places.append(len(table))
    return slices(table, places)


# Cut


def slices(table: Any, places: Iterable[int]) -> list[Any]:
    """Return the rows from each place to the next, without a copy."""
    return [table.slice(start, end - start) for start, end in itertools.pairwise(places)]


def cut_by_place(table: Any, place: Any, parts: int) -> list[Any]:
    """Return `parts` tables; `place` is an array with the number of the table for each row."""
    place = place.astype(np.min_scalar_type(parts))  # up to 16 bits numpy sorts by radix
    order = np.argsort(place, kind="stable")
    ends = np.searchsorted(place[order], np.arange(parts + 1))
    moved = table.take(without_pandas.array(order))
    return slices(moved, ends)


def cut_by_hash(table: Any, keys: Sequence[str], parts: int) -> list[Any]:
    """Return `parts` tables; equal keys are in the same one, whatever their numeric type."""
    if not len(table):
        return [table] * parts
    blocks.check_columns(table, keys)
    frame = as_frame(table.select(list(dict.fromkeys(keys))))
    numeric = [pl.col(name).cast(pl.Float64) + 0.0 for name, kind in frame.schema.items() if kind.is_numeric()]
    place = (frame.with_columns(numeric).hash_rows(seed=0) % parts).to_numpy()
    return cut_by_place(table, place, parts)


# Group

MERGEABLE = ("count", "sum", "min", "max", "abs_max", "mean", "std")
WHOLE: dict[str, Callable[[Any, Any], Any]] = {  # {kind: the result, from all values of a group}
    "quantile": lambda value, aggregate: value.quantile(aggregate.q, interpolation="linear"),
    "unique": lambda value, aggregate: value.unique(maintain_order=True),
    "count_distinct": lambda value, aggregate: value.n_unique().cast(pl.Int64),
    "list": lambda value, aggregate: value,
}
NUMERIC = ("sum", "mean", "std", "abs_max", "quantile")
PLACE = "zmesh.place"  # a column with the numbers of rows or groups; no key has this name


def columns_with_nan(frame: Any) -> set[str]:
    """Return the columns that may have NaN: their sum is NaN. That is found in a quarter of the time of a query."""
    return {one.name for one in frame.get_columns() if one.dtype.is_float() and math.isnan(one.sum())}


def _values(aggregate: Any, frame: Any, with_nan: set[str]) -> Any:
    """Return the column of an aggregate. NaN becomes null."""
    value, kind = pl.col(aggregate.on), frame[aggregate.on].dtype
    is_time = kind.is_temporal() and aggregate.kind == "std"
    if is_time or (aggregate.kind in NUMERIC and (kind.is_nested() or kind in (pl.String, pl.Binary))):
        raise TypeError(f"{aggregate.kind} needs numbers, and the column {aggregate.on!r} has the type {kind}")
    if kind == pl.Null and aggregate.kind == "std":
        return value.cast(pl.Float64)
    if kind.is_float():
        value = value.fill_nan(None) if aggregate.on in with_nan else value
        return value.cast(pl.Float64) if kind != pl.Float64 and aggregate.kind not in ("min", "max") else value
    return value.cast(pl.Int64) if kind == pl.Boolean and aggregate.kind in ("sum", "abs_max") else value


def partial(table: Any, keys: Sequence[str], aggregates: Sequence[Any]) -> Any:
    """Return for each group of a block what `merged` needs: columns `<number>.<what>`."""
    names = [one.on for one in aggregates if one.on is not None]
    blocks.check_columns(table, [*keys, *names])
    _check_values(table, [*keys, *(one.on for one in aggregates if one.kind != "count")])
    if not (len(table) or keys):
        return pa.table({})
    frame = as_frame(table.select(list(dict.fromkeys([*keys, *names]))) if keys or names else _counted(table))
    wanted, with_nan = [], columns_with_nan(frame)
    for number, one in enumerate(aggregates):
        told = {"count": pl.len()}
        if one.on is not None and (one.kind != "count" or one.ignore_nulls):
            value, column = _values(one, frame, with_nan), frame[one.on]
            if column.null_count() or one.on in with_nan:
                told["count"] = value.count()
            if not one.ignore_nulls:
                told["nulls"] = value.null_count()
            told |= totals.of_block(one.kind, value, column)
        wanted += [told_value.alias(f"{number}.{what}") for what, told_value in told.items()]
    return as_table(_grouped(frame, keys, wanted) if keys else frame.select(wanted))


def _counted(table: Any) -> Any:
    return pa.table({"rows": pa.nulls(len(table), pa.int8())})


def _grouped(frame: Any, keys: Sequence[str], wanted: list[Any]) -> Any:
    """Return a row for each group; without keys all rows are one."""
    if keys:
        return frame.group_by(list(keys), maintain_order=True).agg(wanted)
    return frame.group_by(pl.lit(0).alias("all"), maintain_order=True).agg(wanted).drop("all")


def merged(table: Any, keys: Sequence[str], aggregates: Sequence[Any]) -> Any:
    """Return the results of all groups, in the order of the keys, from what `partial` gave for all blocks.

    Raises:
        OverflowError: a result does not fit its type.
    """
    if not table.num_columns:
        return table
    frame = as_frame(table)
    merges = [totals.Merge(one, f"{number}.", frame.schema) for number, one in enumerate(aggregates)]
    found = _in_order(_grouped(frame, keys, [one for merge in merges for one in merge.expressions()]), keys)
    return as_table(pl.DataFrame([*(found[key] for key in keys), *(merge.result(found) for merge in merges)]))


def _in_order(frame: Any, keys: Sequence[str]) -> Any:
    return frame.sort(list(keys), nulls_last=True) if keys else frame


def whole(table: Any, keys: Sequence[str], aggregates: Sequence[Any]) -> Any:
    """Return the results of all groups from all of their rows."""
    if not (len(table) or (keys and table.num_columns)):
        return pa.table({})
    blocks.check_columns(table, [*keys, *(one.on for one in aggregates if getattr(one, "on", None) is not None)])
    ours = [one for one in aggregates if one.kind in WHOLE]
    _check_values(table, [*keys, *(one.on for one in ours)])
    mergeable = [one for one in aggregates if one.kind in MERGEABLE]
    frame = as_frame(table)
    with_nan = columns_with_nan(frame)
    columns = [_grouped(frame, keys, [_of_all(one, frame, with_nan).alias(one.name) for one in ours])]
    if mergeable:
        results = as_frame(_unordered(table, keys, mergeable))
        columns.append(results.drop(list(keys)))
    own = [one for one in aggregates if one.kind == "python"]
    columns += [pl.DataFrame({one.name: _folded(table, keys, one)}, strict=False) for one in own]
    together = pl.concat([one for one in columns if one.width], how="horizontal")
    return as_table(_in_order(together.select([*keys, *(one.name for one in aggregates)]), keys))


def _unordered(table: Any, keys: Sequence[str], aggregates: Sequence[Any]) -> Any:
    """Return what `merged` does, with the groups in the order in which they appear."""
    numbered = partial(table, keys, aggregates)
    number = without_pandas.array(np.arange(len(numbered)))
    result = merged(numbered.append_column(PLACE, number), [*keys, PLACE], aggregates)
    return result.take(pc.sort_indices(result[PLACE])).drop_columns([PLACE])


def _of_all(aggregate: Any, frame: Any, with_nan: set[str]) -> Any:
    value = _values(aggregate, frame, with_nan)
    result = WHOLE[aggregate.kind](value.drop_nulls() if aggregate.ignore_nulls else value, aggregate)
    if aggregate.kind == "quantile" and not aggregate.ignore_nulls:
        return pl.when(value.null_count() == 0).then(result)
    return result


def _folded(table: Any, keys: Sequence[str], aggregate: Any) -> list[Any]:
    """Return the results of a user's AggregateFn, with the groups in the order in which they appear."""
    results = []
    for group in groups(table, keys, in_order=False):
        key = tuple(group[name][0].as_py() for name in keys)
        state = aggregate.init(key[0] if len(key) == 1 else key or None)
        for row in blocks.to_rows(group):
            state = aggregate.accumulate_row(state, row)
        results.append(aggregate.finalize(state))
    integers = [one for one in results if isinstance(one, int)] or [0]
    least, most = min(integers), max(integers)
    if least < -(2**63) or most >= 2 ** (63 if least < 0 else 64):  # polars would make nulls of some
        raise OverflowError(f"overflow: {aggregate.name} does not fit 64 bits; return a float, a Decimal or a string")
    return results


def groups(table: Any, keys: Sequence[str], *, in_order: bool = True) -> list[Any]:
    """Return a table for each group of rows with equal keys, in the order of the keys or in that of the rows."""
    if not keys or not len(table):
        return [table] if len(table) else []
    blocks.check_columns(table, keys)
    frame = as_frame(table.select(list(dict.fromkeys(keys)))).with_row_index(PLACE)
    found = frame.group_by(list(keys), maintain_order=True).agg(pl.col(PLACE))
    if in_order:
        found = found.sort(list(keys), nulls_last=True)
    # Moved once: a take for each group would put the chunks of texts together each time.
    moved = table.take(found[PLACE].explode().to_arrow())
    ends = found[PLACE].list.len().cum_sum().to_list()
    return slices(moved, [0, *ends])

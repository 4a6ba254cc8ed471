"""Sorts and partitions one table, and converts between Arrow and polars.

Converting copies strings. So what polars has read or computed stays a `Frame` until something needs a `Table`, and
calls `as_table`.
"""

import base64
import functools
import itertools
import math
import re
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh.data._engine import aggregation, arithmetic, arrow_numpy, blocks
from zmesh.data._engine.aliases import Column, Frame, Table
from zmesh.data._engine.lazy_modules import pl
from zmesh.data._engine.schemas import concat_tables

Key = tuple[Any, ...]  # the values of the key columns of a row


def as_frame(table: Table | Frame) -> Frame:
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
                one = one.cast(pa.decimal128(aggregation.DIGITS_MAX, one.type.scale))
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


def as_table(frame: Table | Frame, kinds: dict[str, Any] | None = None) -> Table:
    """Return a frame as a table; a table as it is. `kinds` has those types of its columns that polars does not keep."""
    if isinstance(frame, pa.Table):
        return frame
    table = blocks.canonicalize(frame.to_arrow())
    for name, kind in (kinds or {}).items():
        if name in table.column_names:
            cells = table[name].cast(getattr(kind, "storage_type", kind)).chunks
            if isinstance(kind, pa.BaseExtensionType):
                cells = [pa.ExtensionArray.from_storage(kind, chunk) for chunk in cells]
            table = table.set_column(table.column_names.index(name), name, pa.chunked_array(cells, kind))
    return table


def foreign_types(*tables: Table | Frame) -> dict[str, Any]:
    """Return {column: type} of tensors and others that polars does not keep. A frame has none."""
    known = [field for table in tables if isinstance(table, pa.Table) for field in table.schema]
    return {field.name: field.type for field in known if _is_foreign(field.type)}


def _is_foreign(kind: Any) -> bool:
    return isinstance(kind, pa.BaseExtensionType | pa.Decimal256Type) or kind == pa.date64() or _has_offset(kind)


def reject_objects(table: Table | Frame, names: Sequence[str]) -> None:
    """Raise a TypeError if one of these columns has objects: polars sees only their pickles."""
    for name, kind in foreign_types(table).items():
        if name in names and isinstance(kind, blocks.Objects):
            raise TypeError(
                f"the column {name!r} holds Python objects; first convert them to numbers or strings with map"
            )


def concat(tables: Sequence[Table | Frame], origins: Sequence[str] | None = None) -> Table | Frame:
    """Return one table or frame with the rows of all; see `concat_tables`."""
    if len(tables) > 1 and not any(isinstance(one, pa.Table) or one.schema != tables[0].schema for one in tables):
        return pl.concat(tables)
    return tables[0] if len(tables) == 1 else concat_tables([*map(as_table, tables)], origins)


def column(table: Table | Frame, name: str) -> Column:
    """Return a column as Arrow has it."""
    blocks.check_columns(table, [name])
    return table[name] if isinstance(table, pa.Table) else as_table(table.select([name]))[name]


def filter_rows(table: Table | Frame, wanted: Any) -> Table | Frame:
    """Return the rows for which an array of Arrow is true."""
    return table.filter(wanted if isinstance(table, pa.Table) else pl.Series(wanted))


def read_parquet(path: str, columns: Sequence[str] | None, start: int, rows: int) -> Frame | None:
    """Return rows of a Parquet file on this machine, as a frame; None if polars cannot read all of them."""
    source = pl.scan_parquet(path, glob=False, hive_partitioning=False).slice(start, rows)
    try:
        # Unlike `collect`, this keeps long texts that repeat once: to write them takes a quarter less. It is marked as
        # unstable, so other versions may lack it; 1.34 returns fewer rows where others raise an error.
        found = list((source if columns is None else source.select(columns)).collect_batches())
    except (AttributeError, pl.exceptions.PolarsError):
        return None
    return pl.concat(found, rechunk=False) if found and sum(map(len, found)) == rows else None


def write_parquet(frame: Frame, stream: Any) -> None:
    """Write a frame as a Parquet file. Others read from it the types that `as_table` gives, not those of polars."""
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


def sort(table: Table | Frame, keys: Sequence[str], descending: Sequence[bool]) -> Table | Frame:
    """Return the rows in the order of the keys; NaN and then nulls are last. Equal rows keep their order."""
    if not len(table):
        return table
    blocks.check_columns(table, keys)
    reject_objects(table, keys)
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


def sort_lists(cells: Column, order: str = "ascending", null_placement: str = "at_end") -> Column:
    """Return a column of lists, each of them sorted."""
    frame = as_frame(pa.table({"cells": cells}))
    how = {"descending": order == "descending", "nulls_last": null_placement == "at_end"}
    return as_table(frame.select(pl.col("cells").list.sort(**how)))["cells"]


def sample(table: Table, keys: Sequence[str], number: int, count: int, begin: float) -> list[Key]:
    """Return the keys of `count` rows at even distances; the first is at this share of the first distance.

    Each key ends with the `number` of the block and that of the row, so that a border may lie among equal keys.
    """
    blocks.check_columns(table, keys)
    step = max(1, len(table) // count)
    places = list(range(int(begin * step), len(table), step))
    rows = table.select(list(keys)).take(arrow_numpy.array(np.array(places, "int64")))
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


def range_boundaries(samples: list[Key], parts: int, descending: Sequence[bool]) -> list[Key]:
    """Return the keys that split the samples into `parts` ranges of about equal size."""

    def order(one: Key, other: Key) -> int:
        return compare(one, other, descending)

    ordered = sorted(samples, key=functools.cmp_to_key(order))
    return [ordered[len(ordered) * part // parts] for part in range(1, parts)] if ordered else []


def partition_by_range(
    table: Table, keys: Sequence[str], descending: Sequence[bool], at: Sequence[Key], number: int
) -> list[Table]:
    """Split a sorted block at the boundaries. A row equal to a boundary belongs to the later part.

    At a boundary given by the user, which has only the first key, such a row belongs with the greater values.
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


def slices(table: Table | Frame, places: Iterable[int]) -> list[Table]:
    """Return the rows from each place to the next, without a copy."""
    return [table.slice(start, end - start) for start, end in itertools.pairwise(places)]


def partition_by_index(table: Table, indices: Any, parts: int) -> list[Table]:
    """Split a table into `parts` tables. `indices` is an array with the partition of each row."""
    indices = indices.astype(np.min_scalar_type(parts))  # up to 16 bits numpy sorts by radix
    order = np.argsort(indices, kind="stable")
    ends = np.searchsorted(indices[order], np.arange(parts + 1))
    moved = table.take(arrow_numpy.array(order))
    return slices(moved, ends)


def partition_by_hash(table: Table, keys: Sequence[str], parts: int) -> list[Table]:
    """Return `parts` tables; equal keys are in the same one, whatever their numeric type."""
    if not len(table):
        return [table] * parts
    blocks.check_columns(table, keys)
    frame = as_frame(table.select(list(dict.fromkeys(keys))))
    numeric = [pl.col(name).cast(pl.Float64) + 0.0 for name, kind in frame.schema.items() if kind.is_numeric()]
    place = (frame.with_columns(numeric).hash_rows(seed=0) % parts).to_numpy()
    return partition_by_index(table, place, parts)


def columns_with_nan(frame: Frame) -> set[str]:
    """Return the columns that may have NaN: their sum is NaN. That is found in a quarter of the time of a query."""
    return {one.name for one in frame.get_columns() if one.dtype.is_float() and math.isnan(one.sum())}

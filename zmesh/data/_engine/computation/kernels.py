"""Partitions one table, and converts between Arrow and polars.

Conversion copies strings, so the output of polars stays a `Frame` until a consumer needs a `Table` and calls
`as_table`. A frame that leaves a step has only column names and types that polars preserves; see `fits_frame`.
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

from zmesh.data._engine.base.aliases import Column, Frame, Table
from zmesh.data._engine.base.lazy_modules import pl
from zmesh.data._engine.conversion import arrow_numpy, categories, polars_types
from zmesh.data._engine.conversion.batch_formats import with_structs
from zmesh.data._engine.tables import blocks
from zmesh.data._engine.tables.schemas import concat_tables


def fits_frame(table: Table) -> bool:
    """Return whether polars preserves the names and types of all columns."""
    return all(polars_types.is_plain_name(field.name) and polars_types.is_native(field.type) for field in table.schema)


def as_frame(table: Table | Frame) -> Frame:
    """Return a table as a frame, with the types of `polars_types.encode`."""
    if not isinstance(table, pa.Table):
        return table
    return pl.from_arrow(pa.table([*map(polars_types.encode, table.columns)], names=table.column_names))


def as_table(frame: Table | Frame) -> Table:
    """Return a frame as a table, and a table as it is."""
    return frame if isinstance(frame, pa.Table) else blocks.canonicalize(frame.to_arrow())


def empty_frame(lazy: Any) -> Frame:
    """Return a frame with the columns of a lazy frame and no rows."""
    return _empty_frame(tuple(lazy.collect_schema().items())).clone()


@functools.lru_cache(maxsize=64)
def _empty_frame(columns: tuple[tuple[str, Any], ...]) -> Frame:
    return pl.DataFrame(schema=dict(columns))  # cached because it is slow, and needed for every file and step


def key_frame(table: Table | Frame, names: Sequence[str]) -> Frame:
    """Return some columns as a frame, named `key0`, `key1` and so on."""
    blocks.check_columns(table, names)
    if isinstance(table, pa.Table):
        return as_frame(pa.table({f"key{number}": column(table, name) for number, name in enumerate(names)}))
    return pl.DataFrame([table[name].alias(f"key{number}") for number, name in enumerate(names)])


def restore(values: Column, table: Table | Frame, name: str) -> Column:
    """Convert values that polars has selected from a column back to the type of that column."""
    return polars_types.decode(values, column(table, name)) if isinstance(table, pa.Table) else values


def without_unordered_categories(table: Table) -> Table:
    """Decode unordered categories, because their dictionaries differ between blocks."""
    for index, field in enumerate(table.schema):
        if pa.types.is_dictionary(field.type) and not field.type.ordered:
            table = table.set_column(index, field.name, categories.decode(table[index]))
    return table


def reject_objects(table: Table | Frame, names: Sequence[str]) -> None:
    """Raise a TypeError if one of these columns has objects: polars sees only their pickles."""
    if not isinstance(table, pa.Table):
        return
    for field in table.schema:
        if field.name in names and isinstance(column(table, field.name).type, blocks.Objects):
            raise TypeError(
                f"the column {field.name!r} holds Python objects; first convert them to numbers or strings with map"
            )


def concat(tables: Sequence[Table | Frame], origins: Sequence[str] | None = None) -> Table | Frame:
    """Return one table or frame with the rows of all; see `concat_tables`."""
    if len(tables) > 1 and not any(isinstance(table, pa.Table) or table.schema != tables[0].schema for table in tables):
        return pl.concat(tables)
    return tables[0] if len(tables) == 1 else concat_tables([*map(as_table, tables)], origins)


def column(table: Table | Frame, name: str) -> Column:
    """Return a column as an Arrow array, with structs in place of pickled dicts."""
    blocks.check_columns(table, [name])
    return (with_structs(table.select([name])) if isinstance(table, pa.Table) else as_table(table[name].to_frame()))[0]


def take(table: Table | Frame, rows: Any) -> Table | Frame:
    """Return the rows whose indexes are in a polars series."""
    return table.take(rows.to_arrow()) if isinstance(table, pa.Table) else table[rows]


def distinct(table: Table | Frame, keys: Sequence[str]) -> Table | Frame:
    """Return the first row for each combination of keys."""
    frame = key_frame(table, keys)
    return take(table, frame.with_row_index("row").unique(frame.columns, keep="first", maintain_order=True)["row"])


def filter_rows(table: Table | Frame, is_kept: Any) -> Table | Frame:
    """Return the rows for which a boolean Arrow array is true."""
    if isinstance(table, pa.Table):
        return table.filter(is_kept)
    mask = pl.Series(is_kept)
    return pl.DataFrame([series.filter(mask) for series in table.get_columns()])  # without the fixed cost of a query


def collect_scan(source: Any, rows: int) -> Frame | None:
    """Return the frame of a Parquet scan, or None if polars cannot read all of its rows."""
    try:
        # Unlike `collect`, this stores a repeated long string only once, which makes writing 25% faster.
        batches = list(source.collect_batches())
    except pl.exceptions.PolarsError:
        return None
    return pl.concat(batches, rechunk=False) if batches and sum(map(len, batches)) == rows else None


def write_parquet(frame: Frame, stream: Any) -> None:
    """Write a frame as a Parquet file whose metadata has the types of `as_table`, rather than those of polars."""
    schema = base64.b64encode(as_table(frame.clear()).schema.serialize()).decode()
    # The lazy writer processes small batches, and is 10% faster than `write_parquet`.
    try:
        frame.lazy().sink_parquet(stream, compression="snappy", metadata={"ARROW:schema": schema})
    except pl.exceptions.PolarsError as error:
        match = re.search(r"\[Errno (\d+)\] (.*)", str(error))  # polars keeps only the message of an OSError
        if match is None:
            raise
        raise OSError(int(match[1]), match[2]) from None


def sort_lists(cells: Column, order: str = "ascending", null_placement: str = "at_end") -> Column:
    """Return a column of lists, each of them sorted."""
    table = pa.table({"cells": cells})
    frame = as_frame(table)
    options = {"descending": order == "descending", "nulls_last": null_placement == "at_end"}
    return restore(as_table(frame.select(pl.col("cells").list.sort(**options)))["cells"], table, "cells")


def slices(table: Table | Frame, offsets: Iterable[int]) -> list[Table]:
    """Return the zero-copy slices between consecutive row offsets."""
    return [table.slice(start, end - start) for start, end in itertools.pairwise(offsets)]


def partition_by_index(table: Table, indices: Any, parts: int) -> list[Table]:
    """Split a table into `parts` tables. `indices` is an array with the partition of each row."""
    indices = indices.astype(np.min_scalar_type(parts))  # NumPy uses radix sort for up to 16 bits
    order = np.argsort(indices, kind="stable")
    ends = np.searchsorted(indices[order], np.arange(parts + 1))
    # Each `take` would otherwise combine the chunks again. Slicing a single `take` is no faster, because a slice
    # must be copied before it is stored.
    table = table.combine_chunks()
    return [table.take(arrow_numpy.array(order[start:end])) for start, end in itertools.pairwise(ends)]


def partition_by_hash(table: Table, keys: Sequence[Column], parts: int) -> list[Table]:
    """Return `parts` tables by the hash of `keys`. Apart from numbers, these must have the same types in all blocks."""
    if not len(table):
        return [table] * parts
    frame = as_frame(pa.table({str(number): categories.decode(key) for number, key in enumerate(keys)}))
    numeric = [pl.col(name).cast(pl.Float64) + 0.0 for name, kind in frame.schema.items() if kind.is_numeric()]
    indices = (frame.with_columns(numeric).hash_rows(seed=0) % parts).to_numpy()
    return partition_by_index(table, indices, parts)


def columns_with_nan(frame: Frame) -> set[str]:
    """Return the columns that may contain NaN. Testing their sums is four times as fast as a query."""
    return {series.name for series in frame.get_columns() if series.dtype.is_float() and math.isnan(series.sum())}

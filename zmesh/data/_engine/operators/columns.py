"""Built-in steps on one table, such as `select_columns`, `sort` and `count`; and the public `Schema`."""

import itertools
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh.data._engine.base.aliases import Frame, Table
from zmesh.data._engine.base.lazy_modules import pl
from zmesh.data._engine.base.task_context import TaskContext
from zmesh.data._engine.computation import kernels
from zmesh.data._engine.computation.grouping import aggregate_block
from zmesh.data._engine.computation.queries import Query, UnsupportedError
from zmesh.data._engine.computation.sorting import Order
from zmesh.data._engine.conversion import arrow_numpy, categories
from zmesh.data._engine.conversion.batch_formats import to_batch
from zmesh.data._engine.conversion.block_builder import align, build_column, from_series
from zmesh.data._engine.tables import blocks
from zmesh.data._engine.tables.pieces import Block
from zmesh.data._engine.tables.schemas import conform, unify_schemas

TYPED_ROWS_MAX = 10_000  # `schema()` reads at most this many rows to find the type of an all-null column


class Schema:
    """The columns of a dataset.

    Attributes:
        base_schema: The underlying `pyarrow.Schema`.
        names: The column names, in order.
        types: The Arrow type of each column.
    """

    def __init__(self, base_schema: pa.Schema) -> None:
        self.base_schema = base_schema = blocks.arrow_schema(base_schema)
        self.names: list[str] = base_schema.names
        self.types: list[pa.DataType] = base_schema.types

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Schema) and self.base_schema == other.base_schema

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        width = max([6, *map(len, self.names)])
        rows = [("Column", "Type"), ("-" * 6, "-" * 4), *zip(self.names, map(str, self.types), strict=True)]
        return "\n".join(f"{name:{width}}  {kind}" for name, kind in rows)


def first_schema(run: Callable[[int], Iterator[Block]], rows_max: int) -> pa.Schema:
    """Return the schema of the first row. If it has nulls, further rows give the types, up to about `rows_max`.

    Args:
        run: Takes the number of rows that are needed, and yields the blocks of the dataset.
    """
    schema = next((block.schema for block in run(1) if len(block.schema)), pa.schema([]))
    if rows_max > 1 and pa.null() in schema.types:
        for block in run(rows_max):
            schema = unify_schemas([schema, block.schema]) if block.rows else schema
            rows_max -= block.rows
            if rows_max <= 0 or pa.null() not in schema.types:
                break
    return schema


def identity(table: Table | Frame, task: TaskContext) -> Table | Frame:
    """Return the table."""
    return table


def where(expression: Any, table: Table, task: TaskContext) -> Table:
    """Return the rows for which a pyarrow expression is true."""
    return table.filter(expression)


def select(names: Sequence[str], table: Table | Frame, task: TaskContext) -> Table | Frame:
    """Return only the named columns."""
    blocks.check_columns(table, names)
    return table.select(list(names)) if isinstance(table, pa.Table) else pl.DataFrame([table[name] for name in names])


def reorder(names: Sequence[str], table: Table, task: TaskContext) -> Table:
    """Return the table with these columns in this order; those that it lacks are null."""
    return pa.table({name: table[name] if name in table.column_names else pa.nulls(len(table)) for name in names})


def with_nulls(types: Mapping[str, pa.DataType], table: Table, task: TaskContext) -> Table:
    """Return the table with these columns first; those that it lacks are nulls of the given types."""
    schema = pa.schema({**types, **{field.name: field.type for field in table.schema}})
    return conform(table, schema)


def drop(names: Sequence[str], table: Table, task: TaskContext) -> Table:
    """Return the table without the named columns."""
    blocks.check_columns(table, names)
    return table.drop_columns(list(names))


def rename(names: Mapping[str, str] | Sequence[str], table: Table, task: TaskContext) -> Table:
    """Rename the columns in a mapping, or all columns by position."""
    if isinstance(names, Mapping):
        blocks.check_columns(table, list(names))
        new_names = [names.get(name, name) for name in table.column_names]
        duplicates = [name for name in new_names if new_names.count(name) > 1]
        if duplicates:
            raise ValueError(f"two columns would be named {duplicates[0]!r}; drop or rename the existing one")
        return table.rename_columns(new_names)
    if len(names) != table.num_columns:
        raise ValueError(f"expected {table.num_columns} column names; got {len(names)}: {', '.join(names)}")
    return table.rename_columns(list(names))


def project(function: Callable[[Table, TaskContext], Table], query: Query) -> Any:
    """Add `select`, `drop` or `rename` to a query. Applying it to a row of column indexes reveals the mapping."""
    names = query.empty.columns
    row = function(pa.table({name: arrow_numpy.array([number]) for number, name in enumerate(names)}), TaskContext())
    if not (kernels.fits_frame(row) and 0 < row.num_columns == len({*row.column_names})):
        raise UnsupportedError
    return query.lazy.select([pl.col(names[number]).alias(name) for name, (number,) in row.to_pydict().items()])


def add(name: str, function: Callable[[Any], Any], batch_format: str | None, table: Table) -> Table:
    """Add or replace a column with the values that a function computes from the table."""
    batch = to_batch(table, batch_format, writable=True)
    index = batch.index if batch_format == "pandas" else None
    values = function(batch)
    if hasattr(values, "iloc"):  # a pandas Series or DataFrame
        values = align(values, sys.modules["pandas"].RangeIndex(len(table)) if index is None else index)
        values = from_series(values) if values.ndim == 1 else values.to_numpy()
    elif not isinstance(values, list | tuple | pa.Array | pa.ChunkedArray) and np.ndim(values) == 0:
        values = np.full(len(table), values)
    column = build_column(values, name, "add_column")
    if name in table.column_names:
        return table.set_column(table.column_names.index(name), name, column)
    return table.append_column(name, column)


def split_group(fraction: float, is_last: bool, table: Table) -> Table:
    """Return the last `fraction` of the rows of a group if `is_last`, and otherwise the other rows."""
    last_rows = round(len(table) * fraction)
    return table.slice(len(table) - last_rows) if is_last else table.slice(0, len(table) - last_rows)


def split_indices(shares: Sequence[float], rows: int) -> list[int]:
    """Return the indices that split `rows` rows into these proportions, with at least one row in each part.

    Raises:
        ValueError: There are too few rows.
    """
    ends = [rows]
    for share_before in reversed(list(itertools.accumulate(shares))):
        ends.append(min(int(round(rows * share_before, 6)), ends[-1] - 1))  # as floats, 0.7 + 0.1 < 0.8
    if ends[-1] < 1:
        raise ValueError(f"proportions={list(shares)} would leave one part empty; the dataset has {rows} rows")
    return ends[:0:-1]


def distinct_rows(table: Table | Frame, task: TaskContext | None = None) -> Table | Frame:
    """Return the first of each set of equal rows."""
    names = blocks.column_names(table)
    kernels.reject_objects(table, names)
    return kernels.distinct(table, names) if names else blocks.table_without_columns(min(1, len(table)))


def count(table: Table | Frame, task: TaskContext) -> Table:
    """Return the number of rows, as a table."""
    return pa.table({"rows": arrow_numpy.array([len(table)])})


def top_rows(order: Order, count: int, table: Table | Frame, task: TaskContext) -> Table | Frame:
    """Drop the rows of a table that cannot be among the first `count` of a sort."""
    if isinstance(table, pa.Table) and any(
        categories.is_ordered(table[name].type) for name in order.keys if name in table.column_names
    ):
        return table  # their order depends on the categories of the other blocks
    return order.first_rows(count, table)


def partial_aggregates(
    keys: Sequence[str], aggregates: Sequence[Any], table: Table | Frame, task: TaskContext
) -> Table:
    """Return the partial aggregates of each group in a block."""
    return aggregate_block(table, keys, aggregates)

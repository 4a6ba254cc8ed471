"""Steps that need no function of yours: `select_columns`, `sort`, `count` and others, on one table; and schemas."""

import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh.data.engine import blocks, kernels
from zmesh.data.engine.chain import Task
from zmesh.data.engine.imports import without_pandas
from zmesh.data.engine.pieces import Block

TYPED_ROWS_MAX = 10_000  # `schema()` looks no further for a value: a column may have none in a million images


class Schema:
    """The columns of a dataset.

    Attributes:
        base_schema: the schema of Arrow.
        names, types: of the columns, in their order.
    """

    def __init__(self, base_schema: Any) -> None:
        self.base_schema = base_schema
        self.names: list[str] = base_schema.names
        self.types: list[Any] = base_schema.types

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Schema) and self.base_schema == other.base_schema

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        wide = max([6, *map(len, self.names)])
        rows = [("Column", "Type"), ("-" * 6, "-" * 4), *zip(self.names, map(str, self.types), strict=True)]
        return "\n".join(f"{name:{wide}}  {kind}" for name, kind in rows)


def first_schema(run: Callable[[int], Iterator[Block]], rows_max: int) -> Any:
    """Return the schema of the first row. If it has nulls, further rows give the types, up to about `rows_max`.

    Args:
        run: called with the number of rows that are enough, yields the blocks of a dataset.
    """
    found = next((block.schema for block in run(1) if len(block.schema)), pa.schema([]))
    if rows_max > 1 and pa.null() in found.types:
        for block in run(rows_max):
            found = blocks.union([found, block.schema]) if block.rows else found
            rows_max -= block.rows
            if rows_max <= 0 or pa.null() not in found.types:
                break
    return found


def same(table: Any, task: Task) -> Any:
    """Return the table."""
    return table


def where(expression: Any, table: Any, task: Task) -> Any:
    """Return the rows for which an expression of pyarrow is true."""
    return table.filter(expression)


def select(names: Sequence[str], table: Any, task: Task) -> Any:
    """Return these columns."""
    blocks.check_columns(table, names)
    return table.select(list(names))


def in_order(names: Sequence[str], table: Any, task: Task) -> Any:
    """Return the table with these columns in this order; those that it lacks are null."""
    return pa.table({name: table[name] if name in table.column_names else pa.nulls(len(table)) for name in names})


def drop(names: Sequence[str], table: Any, task: Task) -> Any:
    """Return the other columns."""
    blocks.check_columns(table, names)
    return table.drop_columns(list(names))


def rename(names: Mapping[str, str] | Sequence[str], table: Any, task: Task) -> Any:
    """Return the table with other names."""
    if isinstance(names, Mapping):
        blocks.check_columns(table, list(names))
        new = [names.get(name, name) for name in table.column_names]
        twice = [name for name in new if new.count(name) > 1]
        if twice:
            raise ValueError(f"two columns would be named {twice[0]!r}: drop or rename the other one, too")
        return table.rename_columns(new)
    if len(names) != table.num_columns:
        raise ValueError(f"there are {table.num_columns} columns, and {len(names)} new names: {', '.join(names)}")
    return table.rename_columns(list(names))


def add(name: str, function: Callable[[Any], Any], batch_format: str | None, table: Any) -> Any:
    """Return the table with the column that a function makes of it."""
    values = function(blocks.to_batch(table, batch_format, writable=True))
    if hasattr(values, "iloc"):  # of pandas
        values = blocks.of_series(values) if values.ndim == 1 else values.to_numpy()
    elif not isinstance(values, list | tuple | pa.Array | pa.ChunkedArray) and np.ndim(values) == 0:
        values = np.full(len(table), values)
    made = blocks.column(values, name, "add_column")
    if name in table.column_names:
        return table.set_column(table.column_names.index(name), name, made)
    return table.append_column(name, made)


def share(fraction: float, is_last: bool, table: Any) -> Any:
    """Return the last rows of a group, a share of them, or the others."""
    last = round(len(table) * fraction)
    return table.slice(len(table) - last) if is_last else table.slice(0, len(table) - last)


def ends_for(shares: Sequence[float], rows: int) -> list[int]:
    """Return where parts with these shares of the rows end. One that would be empty takes a row of those before.

    Raises:
        ValueError: these have too few.
    """
    ends = [rows]
    for share_before in reversed(list(itertools.accumulate(shares))):
        ends.append(min(int(round(rows * share_before, 6)), ends[-1] - 1))  # 0.7 + 0.1 is below 0.8
    if ends[-1] < 1:
        raise ValueError(f"proportions={list(shares)} leaves nothing of {rows} rows for one part")
    return ends[:0:-1]


def count(table: Any, task: Task) -> Any:
    """Return the number of rows, as a table."""
    return pa.table({"rows": without_pandas.array([len(table)])})


def sort(keys: Sequence[str], descending: Sequence[bool], table: Any, task: Task) -> Any:
    """Return the rows of a block in order."""
    return kernels.sort(table, keys, descending)


def partial_aggregates(keys: Sequence[str], aggregates: Sequence[Any], table: Any, task: Task) -> Any:
    """Return what aggregates need to know of each group of a block."""
    return kernels.partial(table, keys, aggregates)

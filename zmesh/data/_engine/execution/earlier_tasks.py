"""Functions to which the tasks of a 0.2.0 driver refer by name. Such tasks may run here during a rolling upgrade.

They must agree with the workers of that release, which sort all categories by their values.
"""

import itertools
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh.data._engine import grouping, kernels
from zmesh.data._engine.aliases import Frame, Table
from zmesh.data._engine.conversion import categories
from zmesh.data._engine.conversion.block_builder import build_column
from zmesh.data._engine.schemas import concat_tables
from zmesh.data._engine.sorting import KeyRows, Order

_BLOCK_STRIDE = 1 << 40  # combines a block number and a row number into one index


def _decoded(table: Table | Frame) -> Table:
    table = kernels.as_table(table)
    return pa.table([*map(categories.decode, table.columns)], table.column_names)


def sort_block(keys: Sequence[str], descending: Sequence[bool], table: Table | Frame, task: object) -> Table | Frame:
    """Sort one block."""
    return Order(keys, descending).sort(_decoded(table))


def merge_sorted(keys: Sequence[str], descending: Sequence[bool], *tables: Table) -> Iterator[Table | Frame]:
    """Sort a partition."""
    yield sort_block(keys, descending, concat_tables(tables), None)


def sample_keys(keys: Sequence[str], number: int, count: int, start: int, rows: int, table: Table) -> list[Any]:
    """Return a tuple (*keys, block number, row number) for each sampled row."""
    sample = Order(keys, ()).sample(table.slice(start, rows), 0, count)
    columns = (sample.keys[name].to_pylist() for name in keys)
    return list(zip(*columns, itertools.repeat(number), sample.indexes.tolist(), strict=False))


def partition_by_range(
    keys: Sequence[str], descending: Sequence[bool], boundaries: Sequence[Any], table: Table, number: int
) -> list[Table]:
    """Split a block at boundaries from `sample_keys`, and at user-defined ones, which are shorter tuples."""
    rows = [row for row in boundaries if len(row) > len(keys)]
    columns = {name: build_column([row[index] for row in rows], name, "sort") for index, name in enumerate(keys)}
    sampled = (
        KeyRows(pa.table(columns), np.array([row[-2] * _BLOCK_STRIDE + row[-1] for row in rows])) if rows else None
    )
    user_boundaries = [row for row in boundaries if len(row) <= len(keys)]
    return Order(keys, descending).partition(sampled, user_boundaries, _decoded(table), number * _BLOCK_STRIDE)


def split_groups(keys: Sequence[str], *tables: Table) -> list[Table]:
    """Return a table for each group."""
    return grouping.split_by_key(concat_tables(tables), keys)


def finish_aggregates(
    keys: Sequence[str], aggregates: Sequence[Any], is_partial: bool, *tables: Table
) -> Iterator[Table]:
    """Yield the results of all groups."""
    yield (grouping.merge_aggregates if is_partial else grouping.aggregate_groups)(
        concat_tables(tables), keys, aggregates
    )

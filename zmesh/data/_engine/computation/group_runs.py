"""Passes many small groups to a function without converting each from and to Arrow.

A run of groups is converted to arrays once, and each call gets slices of them. Results that have the same columns and
types are collected, and converted together. Anything less regular is converted group by group.
"""

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh.data._engine.base.aliases import Table
from zmesh.data._engine.computation import kernels
from zmesh.data._engine.conversion import arrow_numpy

GROWTH = 8  # each run has this many times the groups of the previous one, so a limit needs few calls
GROUPS_MAX = 4096  # the maximum number of groups in a run
ROWS_MAX = 1 << 16  # the maximum number of rows in a run of several groups, and in the buffered results
_PLAIN_CELLS = frozenset((str, bytes, int, float, bool, np.float32, np.float64, np.int32, np.int64))


@dataclass(frozen=True)
class GroupRun:
    """Consecutive groups. `places` holds the row offset of each group, followed by the total row count."""

    table: Table
    places: Sequence[int]

    @classmethod
    def of_one(cls, table: Table) -> "GroupRun":
        """Return a table as the input of one call."""
        return cls(table, (0, len(table)))

    def __len__(self) -> int:
        return len(self.table)

    @property
    def count(self) -> int:
        """The number of groups."""
        return len(self.places) - 1

    def tables(self, first: int = 0) -> list[Table]:
        """Return a table for each group, starting at the group with index `first`."""
        return kernels.slices(self.table, self.places[first:])

    @property
    def converts_at_once(self) -> bool:
        """Whether a slice of each column's array equals the array of that slice. With nulls, dtypes may differ."""
        return all(map(_converts_at_once, self.table.columns))


def _converts_at_once(column: pa.ChunkedArray) -> bool:
    kind = column.type.value_type if pa.types.is_dictionary(column.type) else column.type
    is_fixed = kind.id in arrow_numpy.DTYPES or kind in (pa.bool_(), pa.date32()) or pa.types.is_timestamp(kind)
    return kind in (pa.string(), pa.binary()) or (is_fixed and not column.null_count)


def group_runs(table: Table, offsets: Sequence[int]) -> Iterator[GroupRun]:
    """Divide the groups that the row offsets delimit into runs of growing length."""
    first, count, rows = 0, 1, np.asarray(offsets)
    while first < len(offsets) - 1:
        fitting = int(np.searchsorted(rows, offsets[first] + ROWS_MAX, "right")) - 1
        end = max(first + 1, min(first + count, fitting))
        yield GroupRun(
            table.slice(offsets[first], offsets[end] - offsets[first]), (rows[first : end + 1] - rows[first]).tolist()
        )
        first, count = end, min(GROWTH * count, GROUPS_MAX)


def layout_of(result: Any, batch: dict[str, Any]) -> tuple[Any, ...] | None:
    """Return a value that is equal for results that can be concatenated, or None if this result cannot be."""
    if type(result) is not dict:
        return None
    layout, lengths = [], set()
    for name, values in result.items():
        if type(values) is list:
            kinds: Any = frozenset(map(type, values))
            if len(kinds) > 1 or not kinds <= _PLAIN_CELLS:
                return None
        elif type(values) is not np.ndarray or values.ndim != 1:
            return None
        elif (kinds := values.dtype).kind in "OM":  # `BatchInput` may restore these by identity
            if values is not batch.get(name) and any(values is array for array in batch.values()):
                return None
            if kinds.kind == "O" and not {str, type(None)}.issuperset(map(type, values)):
                return None
        elif kinds.kind not in "biuf":
            return None
        layout.append((name, type(values), kinds))
        lengths.add(len(values))
    return tuple(layout) if len(lengths) == 1 else None


def concatenate(results: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Return one batch for results of the same layout."""
    columns = {name: [result[name] for result in results] for name in results[0]}
    return {
        name: [*itertools.chain.from_iterable(parts)] if type(parts[0]) is list else np.concatenate(parts)
        for name, parts in columns.items()
    }

"""Sorts one table, and partitions it by ranges of keys. All comparisons use `_sorted_indexes`, so they agree."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh.data._engine.base.aliases import Frame, Table
from zmesh.data._engine.base.lazy_modules import pl
from zmesh.data._engine.computation import kernels
from zmesh.data._engine.computation.queries import Query, UnsupportedError
from zmesh.data._engine.conversion import arrow_numpy, categories
from zmesh.data._engine.conversion.block_builder import build_column
from zmesh.data._engine.tables.schemas import concat_tables

SCAN_ROWS_PER_TOP_ROW = 100  # if a limit keeps a larger fraction of a scan, reading the key twice does not pay
NUMPY_ROWS_MAX = 20_000  # NumPy sorts this many numbers in a hundredth of the time that importing polars takes


@dataclass(frozen=True)
class KeyRows:
    """The keys of some rows, and the index of each in the dataset, which lets a boundary fall among equal keys."""

    keys: Table
    indexes: Any


@dataclass(frozen=True)
class Order:
    """An order of rows. NaN and then nulls are last in both directions, and equal rows keep their order."""

    keys: Sequence[str]
    descending: Sequence[bool]

    def _sort_keys(self, table: Table | Frame) -> tuple[list[Any], list[bool]]:
        """Return the series to sort by, and the direction of each."""
        kernels.reject_objects(table, self.keys)
        frame = kernels.key_frame(table, self.keys)
        with_nan = kernels.columns_with_nan(frame)  # for polars, NaN is the greatest number
        pairs = [
            (-key, False)
            if is_descending and key.name in with_nan
            else (key.cast(pl.Int8) if key.dtype == pl.Null else key, is_descending)
            for key, is_descending in zip(frame.get_columns(), self.descending, strict=True)
        ]
        return [key for key, _ in pairs], [is_descending for _, is_descending in pairs]

    def _sorted_indexes(self, table: Table) -> Any:
        if len(self.keys) == 1 and isinstance(table, pa.Table) and len(table) <= NUMPY_ROWS_MAX:
            key = kernels.column(table, self.keys[0])
            if not key.null_count and (pa.types.is_integer(key.type) or key.type in (pa.float32(), pa.float64())):
                values = arrow_numpy.to_numpy(key.combine_chunks())
                if self.descending[0]:
                    values = -values if values.dtype.kind == "f" else ~values
                return np.argsort(values, kind="stable")
        keys, descending = self._sort_keys(table)
        order = pl.arg_sort_by([key.name for key in keys], descending=descending, nulls_last=True, maintain_order=True)
        return pl.DataFrame(keys).select(order).to_series().to_numpy()

    def sort(self, table: Table) -> Table | Frame:
        """Return the rows in order."""
        if not len(table):
            return table
        table = kernels.without_unordered_categories(table)
        if not kernels.fits_frame(table):
            return table.take(arrow_numpy.array(self._sorted_indexes(table)))
        frame = kernels.as_frame(table).rechunk()  # gathering from a single chunk is twice as fast
        return frame[self._sorted_indexes(frame)]

    def first_rows(self, count: int, table: Table | Frame) -> Table | Frame:
        """Return at least the rows that are among the first `count` in this order, without sorting them."""
        if len(table) <= count:
            return table
        keys, descending = self._sort_keys(table)
        frame = pl.DataFrame(keys).with_row_index("row").lazy()
        best = frame.sort([*(key.name for key in keys), "row"], descending=[*descending, False], nulls_last=True)
        return kernels.take(table, best.head(count).collect()["row"].sort())

    def first_rows_of_scan(self, count: int, query: Query) -> Table:
        """Return `first_rows` of a query. Its first key is read in advance, so that few other values are decoded."""
        name, is_descending, kinds = self.keys[0], self.descending[0], query.empty.schema
        is_wide = query.is_scan and len(kinds) > 2 and count * SCAN_ROWS_PER_TOP_ROW <= query.rows
        if not (is_wide and {*self.keys} <= {*kinds}):
            raise UnsupportedError
        if not (kinds[name].is_integer() or kinds[name].is_float() or kinds[name] in (pl.Date, pl.Datetime)):
            raise UnsupportedError
        key, rows = pl.col(name), query.lazy
        values = rows.select(key.drop_nans() if kinds[name].is_float() else key).drop_nulls()
        best = values.sort(name, descending=is_descending).head(count).collect().to_series()
        if len(best) == count:
            threshold = pl.lit(best.to_physical()[-1], best.to_physical().dtype).cast(best.dtype)
            rows = rows.filter(key >= threshold if is_descending else key <= threshold)
        return kernels.as_table(self.first_rows(count, rows.collect()))

    def sample(self, table: Table, first: int, count: int) -> KeyRows:
        """Return a random row from each of `count` equal ranges. `first` is the index of the table's first row."""
        count = min(count, len(table))
        draws = np.random.default_rng(first).integers(0, len(table), count)
        rows = (np.arange(count) * len(table) + draws) // count
        return KeyRows(table.select(list(dict.fromkeys(self.keys))).take(arrow_numpy.array(rows)), first + rows)

    def boundaries(self, samples: Sequence[KeyRows], parts: int) -> KeyRows:
        """Return the rows that split the samples into `parts` ranges of about equal size."""
        keys = concat_tables([sample.keys for sample in samples])
        chosen = np.sort(self._sorted_indexes(keys)[len(keys) * np.arange(1, parts) // parts])
        return KeyRows(
            keys.take(arrow_numpy.array(chosen)), np.concatenate([sample.indexes for sample in samples])[chosen]
        )

    def partition(
        self, sampled: KeyRows | None, user_boundaries: Sequence[tuple[Any, ...]], table: Table, first: int
    ) -> list[Table]:
        """Split a table at all boundaries. A row equal to a user-defined boundary goes with the greater values."""
        cuts: list[int] = []
        if sampled is None:
            order = self._sorted_indexes(table)
        else:
            keys = concat_tables([table.select(sampled.keys.column_names), sampled.keys])
            for name in keys.column_names:  # the samples have the categories of all blocks
                if categories.is_ordered(table[name].type):
                    table = table.set_column(table.column_names.index(name), name, keys[name][: len(table)])
            order, cuts = self._locate(keys, np.clip(sampled.indexes - first, 0, len(table)))
        for width in {len(boundary) for boundary in user_boundaries}:
            prefix = Order(self.keys[:width], self.descending[:width])
            rows = [boundary for boundary in user_boundaries if len(boundary) == width]
            values = zip(prefix.keys, zip(*rows, strict=True), strict=False)
            boundary_keys = pa.table({name: _boundary_column(cells, table[name], name) for name, cells in values})
            keys = concat_tables(
                [table.select(boundary_keys.column_names), boundary_keys], ["the dataset", "boundaries="]
            )
            cuts += prefix._locate(keys, np.full(len(rows), len(table) * self.descending[0]))[1]
        return kernels.slices(table.take(arrow_numpy.array(order)), [0, *sorted(cuts), len(table)])

    def _locate(self, keys: Table, positions: Any) -> tuple[Any, list[int]]:
        """Return the order of the rows, and how many of them precede each boundary.

        Args:
            keys: The keys of the rows, followed by those of the boundaries.
            positions: The row before which each boundary is inserted, which breaks ties between equal keys.
        """
        rows = len(keys) - len(positions)
        merged = np.insert(np.arange(rows), positions, np.arange(rows, len(keys)))
        order = merged[self._sorted_indexes(keys.take(arrow_numpy.array(merged)))]
        return order[order < rows], (np.flatnonzero(order >= rows) - np.arange(len(positions))).tolist()


def _boundary_column(values: Sequence[Any], column: pa.ChunkedArray, name: str) -> Any:
    array = build_column(values, name, "sort")
    if not categories.is_ordered(column.type):
        return array
    dictionary = categories.dictionary_of(column)
    if not len(dictionary):
        return categories.from_ranks(arrow_numpy.array([0] * len(array)), array[:1], column.type)
    return categories.from_ranks(categories.ranks_in(array, dictionary), dictionary, column.type)

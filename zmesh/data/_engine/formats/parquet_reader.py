"""Reads the row groups of one Parquet file, and corrects what Arrow would lose: INT96 times, and a pandas index."""

import itertools
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh.data._engine.base.aliases import Table
from zmesh.data._engine.base.lazy_modules import pq
from zmesh.data._engine.conversion import arrow_numpy
from zmesh.data._engine.formats.parquet_footers import read_footer
from zmesh.data._engine.tables import blocks
from zmesh.exceptions import ConfigError

MICROSECONDS_MAX = 2**63 // 1000  # the range of timestamp[ns] around the epoch: the years 1677 to 2262


class ParquetReader:
    """One open Parquet file.

    Args:
        int96_unit: The unit in which INT96 timestamps are read.
        may_truncate: The user chose that unit, so finer digits are dropped.
    """

    def __init__(self, stream: Any, path: str, int96_unit: str = "ns", *, may_truncate: bool = False) -> None:
        self._stream, self._path, self._unit, self._may_truncate = stream, path, int96_unit, may_truncate
        self.footer = read_footer(stream)
        is_remote = isinstance(stream, pa.PythonFile)
        self._file = pq.ParquetFile(
            stream, metadata=self.footer.metadata, coerce_int96_timestamp_unit=int96_unit, pre_buffer=is_remote
        )
        self.schema = self._file.schema_arrow
        self._index, self._int96 = self.footer.index, self.footer.columns.int96
        self.names = [*self.schema.names, *self._index]

    def read(self, groups: Sequence[int], columns: Sequence[str] | None) -> Table:
        """Return these columns of some row groups; by default all.

        Raises:
            ConfigError: The unit does not hold an INT96 timestamp.
        """
        stored = None if columns is None else [name for name in columns if name not in self._index]
        table = blocks.without_metadata(self._file.read_row_groups(groups, stored, use_threads=False))
        if self._int96 and (self._unit == "ns" or not self._may_truncate):
            self._check_int96(groups, table)
        for name, values in self._index.items():
            if columns is None or name in columns:
                starts = [0, *itertools.accumulate(self.footer.lengths)]
                parts = [values[starts[number] : starts[number + 1]] for number in groups]
                arrays = [
                    arrow_numpy.array(np.arange(part.start, part.stop, part.step, dtype=np.int64)) for part in parts
                ]
                table = table.append_column(name, pa.chunked_array(arrays, pa.int64()))
        return table

    def exceeds_nanoseconds(self, group: int) -> bool:
        """Return whether a row group has an INT96 timestamp before 1677 or after 2262."""
        names = self._with_int96(self.schema.names)
        tables = self._read_in("ns", [group], names), self._read_in("us", [group], names)
        return any(is_wrapped for _, is_wrapped, _ in _compare_units(*tables))

    def _with_int96(self, names: Sequence[str]) -> list[str]:
        return [name for name in names if any(f"{path}.".startswith(f"{name}.") for path in self._int96)]

    def _read_in(self, unit: str, groups: Sequence[int], names: Sequence[str]) -> Table:
        file = pq.ParquetFile(self._stream, metadata=self.footer.metadata, coerce_int96_timestamp_unit=unit)
        return file.read_row_groups(groups, names, use_threads=False)

    def _check_int96(self, groups: Sequence[int], table: Table) -> None:
        names = self._with_int96(table.column_names)
        fine, coarse = (
            table.select(names) if unit == self._unit else self._read_in(unit, groups, names) for unit in ("ns", "us")
        )
        for name, is_wrapped, has_nanoseconds in _compare_units(fine, coarse):
            if is_wrapped if self._unit == "ns" else has_nanoseconds:
                problem = "times before 1677 or after 2262" if self._unit == "ns" else "nanoseconds"
                raise ConfigError(
                    f"{self._path}: the column {name!r} has {problem}, which timestamp[{self._unit}] cannot hold; "
                    "pass coerce_int96_timestamp_unit='us' to read all years, rounded down to microseconds"
                )


def _compare_units(fine: Table, coarse: Table) -> Iterator[tuple[str, bool, bool]]:
    """Yield (column, whether its nanoseconds have wrapped around, whether its microseconds have lost digits)."""
    for name in fine.column_names:
        for fine_leaf, coarse_leaf in zip(
            _leaves(fine[name].combine_chunks()), _leaves(coarse[name].combine_chunks()), strict=True
        ):
            if fine_leaf.type != coarse_leaf.type:
                nanos, micros = (
                    arrow_numpy.to_numpy(part.drop_null().view(pa.int64())) for part in (fine_leaf, coarse_leaf)
                )
                is_finer = nanos != micros * 1000  # both wrap around alike
                # A writer may store a negative time of day before 1970. Only the microseconds wrap around then.
                is_early = is_finer & (nanos < 0) & (micros > 0) & (micros <= 2 * MICROSECONDS_MAX + 1)
                yield name, bool(((abs(micros) > MICROSECONDS_MAX) & ~is_early).any()), bool(is_finer.any())


def _leaves(values: pa.Array) -> Iterator[pa.Array]:
    """Yield the arrays within lists, maps and structs."""
    if pa.types.is_struct(values.type):
        for part in values.flatten():
            yield from _leaves(part)
    elif pa.types.is_nested(values.type):
        yield from _leaves(values.values)
    else:
        yield values

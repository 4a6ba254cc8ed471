"""Parses the footers of Parquet files.

Planning a query and each of its tasks need the footer of a large file several times, so recent ones are kept. They are
looked up by their bytes, and so cannot be stale.
"""

import json
from typing import Any

import pyarrow as pa

from zmesh.data._engine.base.lazy_modules import pq

TAIL_BYTES = 64 << 10  # read in the hope that they include the whole footer, as Arrow does
CACHED_BYTES = 4 << 20  # of serialized footers; parsed, they take several times as much
CACHED_FOOTERS = 32
WIDTHS = {"BOOLEAN": 1, "INT32": 4, "FLOAT": 4}  # bytes per value in memory; on disk, repeated values take almost none

_cache: "dict[bytes, Footer]" = {}


class Columns:
    """The part of a footer that the files of a dataset usually share.

    Attributes:
        schema: The stored columns.
        paths: The dotted name of each leaf column.
        flat: {name: leaf number} of the columns that are not nested.
        int96: The paths of the timestamps of Spark, Hive and Impala.
        index: {name: values} of a named index that pandas has stored as a range in the metadata, not as a column.
    """

    def __init__(self, metadata: Any) -> None:
        self._stored, self._key_values, self._writer = metadata.schema, metadata.metadata, metadata.created_by
        self.schema = self._stored.to_arrow_schema()
        leaves = list(self._stored)
        self.paths = [leaf.path for leaf in leaves]
        self.flat = {leaf.name: number for number, leaf in enumerate(leaves) if leaf.path == leaf.name}
        self.int96 = [leaf.path for leaf in leaves if leaf.physical_type == "INT96"]
        try:
            (index,) = json.loads(self._key_values[b"pandas"])["index_columns"]
            name, values = index["name"], range(index["start"], index["stop"], index["step"])
        except KeyError, TypeError, ValueError:
            name = None
        self.index = {} if name is None or str(name) in self.schema.names else {str(name): values}

    def describes(self, metadata: Any) -> bool:
        """Return whether another file has the same flat columns. Arrow's `equals` only compares the leaves."""
        stored = metadata.schema
        return (
            stored.equals(self._stored)
            and (metadata.metadata, metadata.created_by) == (self._key_values, self._writer)
            and [stored.column(leaf).path for leaf in range(len(stored))] == list(self.flat)
        )


class Footer:
    """The metadata of one file. It shares the `Columns` of the footer `previous` if they are the same.

    Attributes:
        metadata: Arrow's `FileMetaData`.
        lengths: The number of rows in each row group.
        index: `Columns.index`, if its length matches. A slice of a DataFrame may carry the index of the whole.
    """

    def __init__(self, metadata: Any, previous: "Footer | None" = None) -> None:
        self.metadata = metadata
        self.columns: Columns = (
            previous.columns if previous and previous.columns.describes(metadata) else Columns(metadata)
        )
        self._groups = [metadata.row_group(number) for number in range(metadata.num_row_groups)]
        self.lengths = [group.num_rows for group in self._groups]
        self.index = {name: values for name, values in self.columns.index.items() if len(values) == metadata.num_rows}
        self._sizes: dict[int, list[int]] = {}
        self._bounds: dict[int, list[tuple[Any, Any] | None]] = {}

    def schema(self, int96_unit: str = "ns") -> pa.Schema:
        """Return the columns that `ParquetReader` reads."""
        schema = self.columns.schema
        if int96_unit != "ns":
            empty = pa.BufferReader(b"")
            schema = pq.ParquetFile(empty, metadata=self.metadata, coerce_int96_timestamp_unit=int96_unit).schema_arrow
        for name in self.index:
            schema = schema.append(pa.field(name, pa.int64()))
        return schema

    def sizes(self, leaf: int) -> list[int]:
        """Return the approximate bytes in memory of a column in each row group."""
        if leaf not in self._sizes:
            self._sizes[leaf] = [
                max(chunk.total_uncompressed_size, chunk.num_values * WIDTHS.get(chunk.physical_type, 8))
                for chunk in (group.column(leaf) for group in self._groups)
            ]
        return self._sizes[leaf]

    def bounds(self, leaf: int) -> list[tuple[Any, Any] | None]:
        """Return the minimum and maximum of a column in each row group, where they are recorded."""
        if leaf not in self._bounds:
            self._bounds[leaf] = [_min_max(group.column(leaf).statistics) for group in self._groups]
        return self._bounds[leaf]


def _min_max(statistics: Any) -> tuple[Any, Any] | None:
    try:
        if statistics is None or not statistics.has_min_max:
            return None
        low, high = statistics.min, statistics.max
    except OverflowError, ValueError:  # Python has no such value, as for the date "infinity"
        return None
    # A bound of NaN means nothing, and early writers ordered unsigned values as signed.
    return (low, high) if low is not None and high is not None and low <= high else None


def read_footer(stream: Any) -> Footer:
    """Return the footer of an open file."""
    size = stream.size()
    tail = stream.read_at(min(size, TAIL_BYTES), max(0, size - TAIL_BYTES))
    length = int.from_bytes(tail[-8:-4], "little") + 8  # the file ends in the length and the magic number
    if not tail.endswith(b"PAR1") or length > min(size, CACHED_BYTES):
        return Footer(pq.read_metadata(stream))  # too large to cache, or invalid, which Arrow then reports
    stored = tail[-length:] if length <= len(tail) else stream.read_at(length, size - length)
    footer = _cache.get(stored)
    if footer is None:
        previous = next(reversed(list(_cache.values())), None)
        reader = pq.ParquetReader()  # `read_metadata` also indexes the columns in Python, which is slow
        reader.open(pa.BufferReader(stored))
        footer = Footer(reader.metadata, previous)
        if len(_cache) >= CACHED_FOOTERS or length + sum(map(len, list(_cache))) > CACHED_BYTES:
            _cache.clear()
        _cache[stored] = footer
    return footer

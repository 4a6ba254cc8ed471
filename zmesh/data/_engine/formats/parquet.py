"""Reads Parquet files. Their footers give the schema, the row counts, and the row groups that become pieces."""

import itertools
import logging
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import pyarrow as pa

from zmesh.data._engine import arrow_numpy, blocks, kernels
from zmesh.data._engine.blocks import is_numeric
from zmesh.data._engine.formats.files import (
    PIECE_BYTES_MIN,
    describe_files,
    is_corruption,
    piece_bytes,
    read_files,
    try_read,
    whole_file_pieces,
)
from zmesh.data._engine.formats.parquet_reader import ParquetReader, int96_columns, schema_of
from zmesh.data._engine.formats.paths import File
from zmesh.data._engine.lazy_modules import pq
from zmesh.data._engine.pieces import Piece, SizeHints
from zmesh.data._engine.schemas import concat_tables, conform, unify_schemas
from zmesh.data._engine.task_context import record_skipped

_log = logging.getLogger("zmesh.data")
WIDTHS = {"BOOLEAN": 1, "INT32": 4, "FLOAT": 4}  # bytes of a value in memory; on disk equal ones take next to none
FOOTERS_MAX = 1000  # with more files, their sizes say enough
INT96_SAMPLE_ROWS, INT96_SAMPLE_FILES = 1_000_000, 16  # read by the driver to choose the unit of INT96 timestamps
POLARS_TYPES = {  # types that polars reads as Arrow does
    pa.int8(),
    pa.int16(),
    pa.int32(),
    pa.int64(),
    pa.uint8(),
    pa.uint16(),
    pa.uint32(),
    pa.uint64(),
    pa.float32(),
    pa.float64(),
    pa.bool_(),
    pa.string(),
    pa.binary(),
    pa.date32(),
    pa.large_string(),
    pa.large_binary(),  # as in files that polars wrote
}
NO_GROUP = -1  # in place of the number of a row group: only the columns


@dataclass(frozen=True)
class ParquetSource:
    """The Parquet files of one `read_parquet` call, and what to read from them.

    Attributes:
        columns: The columns to read. None means all, including partition columns.
        keep: A predicate. Row groups are skipped if their statistics show that it is false for every row.
        wanted: The number of pieces, or 0 to choose it by size.
        target_schema: The schema to convert all rows to. With None, each file keeps its own.
        int96_unit: The unit of INT96 timestamps. With None, it is chosen from the first rows.
        is_schema_given, is_unit_given: The user chose `target_schema` or `int96_unit`, so values may be rounded.
        by_group: Yield a separate table for each row group.
        names: The column names, filled in once the footers of all files have been read.
    """

    files: tuple[File, ...]
    columns: tuple[str, ...] | None = None
    keep: Any = None
    wanted: int = 0
    target_schema: Any = None
    int96_unit: str | None = None
    is_schema_given: bool = False
    is_unit_given: bool = False
    by_group: bool = False
    names: list[str] = field(default_factory=list, init=False)

    def count(self) -> int:
        """Return the number of rows, from the footers."""
        return sum(rows for file in self.files for _, rows, _, _ in self._groups(_footer(file)))

    def schema(self) -> Any:
        """Return the schema of all rows, from the footers; of very many files, those of the first."""
        footers = [(file, _footer(file)) for file in self.files[:FOOTERS_MAX]]
        return self._schema(footers, self._choose_unit(footers))

    def _choose_unit(self, footers: Iterable[tuple[File, Any]]) -> str:
        """Return the unit of INT96 timestamps: nanoseconds, unless the first rows have years that these lack."""
        if self.int96_unit is not None:
            return self.int96_unit
        rows = 0
        for file, footer in itertools.islice(footers, INT96_SAMPLE_FILES):
            for number in range(footer.num_row_groups if footer is not None and int96_columns(footer) else 0):
                if try_read(partial(_exceeds_nanoseconds, file, number)):
                    return "us"
                rows += footer.row_group(number).num_rows
                if rows >= INT96_SAMPLE_ROWS:
                    return "ns"
        return "ns"

    def is_numeric(self) -> bool:
        """Return whether the selected columns are all numeric, judging by the footer of the first file."""
        footer = try_read(partial(_footer, self.files[0])) if self.files else None
        schema = () if footer is None else footer.schema.to_arrow_schema()
        return is_numeric(pa.schema([one for one in schema if self.columns is None or one.name in self.columns]))

    def _schema(self, footers: Iterable[tuple[File, Any]], unit: str) -> Any:
        """Return the schema of the wanted columns.

        Raises:
            KeyError: no file has one of them.
            SchemaError: the types of a column do not fit together.
        """
        if not self.files:
            return pa.schema([])
        if self.target_schema is not None:
            merged = _extended(self.target_schema, self.files[0])
        else:
            own = [(file, pa.schema([]) if footer is None else schema_of(footer, unit)) for file, footer in footers]
            # Most files are like the one before them.
            runs = itertools.groupby(own, lambda one: (one[1], one[0].extra))
            unlike = [next(run) for _, run in runs]
            schemas = [_extended(blocks.canonical_schema(schema), file) for file, schema in unlike]
            merged = unify_schemas(schemas, [file.path for file, _ in unlike])
            if not self.names:
                _warn_of_spellings(merged.names, schemas, describe_files(self.files))
        if self.columns is not None:
            merged = pa.schema([merged.field(name) for name in self._names(merged.names)])
        if len(self.files) <= FOOTERS_MAX:
            self.names[:] = merged.names
        return merged

    def _names(self, there: Sequence[str]) -> list[str]:
        """Return the wanted columns, which should be among those that are there."""
        assert self.columns is not None
        blocks.check_names(there, self.columns, describe_files(self.files))
        return [*self.columns, *(["path"] if "path" in self.files[0].extra and "path" not in self.columns else [])]

    def pieces(self, sizes: SizeHints) -> list[Piece]:
        """Return pieces of row groups, as their sizes in memory ask for."""
        if len(self.files) > FOOTERS_MAX:
            unit = self._choose_unit((file, try_read(partial(_footer, file))) for file in self.files)
            schema = None if self.target_schema is None else self._schema((), unit)
            source = replace(self, target_schema=schema, int96_unit=unit)
            return whole_file_pieces(source.read_file, "parquet", self.files, self.wanted, sizes)
        footers = [(file, _footer(file)) for file in self.files]
        groups = [(file, *group) for file, footer in footers for group in self._groups(footer)]
        total = sum(group[3] for group in groups)
        by_group = bool(sizes.batches_bytes) and not self.wanted and total >= PIECE_BYTES_MIN * len(groups)
        each = piece_bytes(total, self.wanted, replace(sizes, target_bytes=sizes.batches_bytes) if by_group else sizes)
        together: list[list[Any]] = []
        full = 0.0
        for group in groups:
            if not together or full + group[3] / 2 > each:
                together.append([])
                full = 0.0
            together[-1].append(group)
            full += group[3]
        unit = self._choose_unit(footers)
        source = replace(self, files=(), target_schema=self._schema(footers, unit), int96_unit=unit, by_group=by_group)
        return [source._piece(some) for some in together]

    def _groups(self, footer: Any) -> list[tuple[int, int, int, int]]:
        """Return (number, rows, bytes in memory, number of the first row) of each row group."""
        found_ = []
        end = 0
        paths = [] if footer is None else [one.path for one in footer.schema]
        wanted = [n for n, path in enumerate(paths) if self.columns is None or path.partition(".")[0] in self.columns]
        for number in range(footer.num_row_groups if footer is not None else 0):
            group = footer.row_group(number)
            first, end = end, end + group.num_rows
            if self.keep is not None and not self.keep.may_hold(
                {path: _bounds(group.column(n)) for n, path in enumerate(paths)}
            ):
                continue
            sizes = [
                max(one.total_uncompressed_size, one.num_values * WIDTHS.get(one.physical_type, 8))
                for one in map(group.column, wanted)
            ]
            found_.append((number, group.num_rows, sum(sizes), first))
        if not found_:  # a file without rows has a schema; of a broken one a task notes the error
            found_.append((NO_GROUP, 0, 0, 0))
        return found_

    def _piece(self, groups: list[Any]) -> Piece:
        by_file: dict[str, tuple[File, int, list[int]]] = {}
        for file, number, _, _, first in groups:
            by_file.setdefault(file.path, (file, first, []))[2].append(number)
        files = tuple((file, first, tuple(numbers)) for file, first, numbers in by_file.values())
        rows, size = (sum(group[index] for group in groups) for index in (2, 3))
        where = describe_files([file for file, _, _ in files])
        return Piece(partial(self.read, files), (), rows, size, where, has_batches=self.by_group)

    def read(self, files: Sequence[tuple[File, int, Sequence[int] | None]]) -> Iterator[Any]:
        """Yield the tables of row groups: (file, number of their first row, numbers of the groups; None: all) each."""
        for file, first, numbers in files:
            for table in read_files(partial(self._read, numbers), (file,), first):
                if not isinstance(table, pa.Table):
                    yield table
                elif self.target_schema is not None:
                    yield conform(table, self.target_schema, may_round=self.is_schema_given)
                else:
                    yield table if self.columns is None else table.select(self._names(table.column_names))

    def read_file(self, file: File) -> Iterator[Any]:
        """Yield the tables of a file."""
        return self.read([(file, 0, None)])

    def _read(self, numbers: Sequence[int] | None, file: File) -> Iterator[Any]:
        with file.open() as stream:
            reader = ParquetReader(stream, file.path, self.int96_unit or "ns", may_truncate=self.is_unit_given)
            schema, footer, there = reader.schema, reader.footer, reader.names
            columns = None if self.columns is None else [one for one in self.columns if one in there]
            groups = [group[0] for group in self._groups(footer)] if numbers is None else numbers
            wanted = [number for number in groups if number != NO_GROUP]
            lengths = [footer.row_group(number).num_rows for number in range(max(wanted, default=-1) + 1)]
            table = None
            if file.is_local and reader.is_plain and wanted and columns != []:
                table = _read_with_polars(file.path, schema, lengths, wanted, columns)
            if table is None:
                try:
                    table = reader.read(wanted, columns)
                except (pa.ArrowException, OSError) as error:
                    if not is_corruption(error):
                        raise
                    table = _read_groups_separately(file, reader, wanted, columns)
            elif file.extra or not pa.schema([schema.field(one) for one in table.columns]).equals(self.target_schema):
                table = kernels.as_table(table)
        places = [0, *itertools.accumulate(lengths[number] for number in wanted)]
        is_complete = places[-1] == len(table)  # else a broken group was left out
        yield from kernels.slices(table, places) if self.by_group and is_complete else (table,)


def _exceeds_nanoseconds(file: File, group: int) -> bool:
    with file.open() as stream:
        return ParquetReader(stream, file.path).exceeds_nanoseconds(group)


def _warn_of_spellings(names: Sequence[str], schemas: Sequence[pa.Schema], source: str) -> None:
    """Warn of the first two columns that differ only in case, and that no file has both of."""
    first: dict[str, str] = {}
    for name in names:
        other = first.setdefault(name.casefold(), name)
        if other != name and not any({name, other} <= {*schema.names} for schema in schemas):
            _log.warning("%s: %r and %r differ only in case, and are two columns", source, other, name)
            return


def _read_groups_separately(
    file: File, reader: ParquetReader, groups: Sequence[int], columns: Sequence[str] | None
) -> Any:
    """Read one row group after the other, to say which is broken, or to leave only that out."""
    tables = [reader.read([], columns)]
    for number in groups:
        try:
            tables.append(reader.read([number], columns))
        except (pa.ArrowException, OSError) as error:
            if not is_corruption(error):
                raise
            located = type(error)(f"row group {number} (counted from 0): {error}")
            if not file.skips:
                raise located from None
            record_skipped(file.path, None, located)
    return concat_tables(tables)


def _read_with_polars(
    path: str, schema: pa.Schema, rows: list[int], groups: Sequence[int], columns: Sequence[str] | None
) -> Any:
    """Return a frame of row groups, which polars reads in half the time. None if it might give other types.

    Args:
        rows: of each group of the file, up to the last that is wanted.
    """
    kinds = [one.type for one in schema if columns is None or one.name in columns]
    if not all(kind in POLARS_TYPES for kind in kinds) or groups[-1] - groups[0] != len(groups) - 1:
        return None
    return kernels.read_parquet(path, columns, sum(rows[: groups[0]]), sum(rows[groups[0] :]))


def _bounds(column: Any) -> tuple[Any, Any] | None:
    """Return the least and the greatest value of a column of a row group, if its footer says them."""
    statistics = column.statistics
    return (statistics.min, statistics.max) if statistics is not None and statistics.has_min_max else None


def _extended(schema: pa.Schema, file: File) -> Any:
    """Return the schema that `_with_extra` makes of one."""
    extra = [
        pa.field(name, arrow_numpy.scalar(value).type) for name, value in file.extra.items() if name not in schema.names
    ]
    return pa.schema([*schema, *extra])


def _footer(file: File) -> Any:
    """Return the metadata of a file; None if it cannot be read and may be left out."""
    try:
        with file.open() as stream:
            return pq.read_metadata(stream)
    except (pa.ArrowException, OSError) as error:
        if file.skips and is_corruption(error):
            return None
        raise type(error)(f"{file.path}: {error}") from None

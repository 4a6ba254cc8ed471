"""Files to pieces, and pieces to tables: Parquet, text, bytes and arrays.

A large file is cut into pieces: Parquet by its row groups, text at line ends.
"""

import io
import itertools
import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple, TypeVar

import numpy as np
import pyarrow as pa

from zmesh.data.engine import blocks, kernels
from zmesh.data.engine.chain import leave_out, of_file
from zmesh.data.engine.formats import streams
from zmesh.data.engine.formats.paths import COMPRESSED, File, is_connection_lost
from zmesh.data.engine.imports import without_pandas
from zmesh.data.engine.imports.later import fs, pq
from zmesh.data.engine.pieces import Piece, Sizes
from zmesh.exceptions import ConfigError

LEAST_BYTES = 1 << 20  # smaller files are read together
STREAM_BYTES = 64 << 20  # a larger file that is not split makes several blocks
PER_CPU = 4  # pieces at least: with 2, a CPU that is done early waits for the others; with 8, it is no faster
PIECES_MAX = 4096  # rather than more of them there are larger ones, as one process starts all tasks
GROWS = {"parquet": 4, "csv": 1, "json": 1, "text": 2}  # {kind: bytes in memory for each on disk, about}
WIDTHS = {"BOOLEAN": 1, "INT32": 4, "FLOAT": 4}  # bytes of a value in memory; on disk equal ones take next to none
FOOTERS_MAX = 1000  # with more files, their sizes say enough
AS_IN_POLARS = {  # types that polars reads as Arrow does
    *(pa.int8(), pa.int16(), pa.int32(), pa.int64(), pa.uint8(), pa.uint16(), pa.uint32(), pa.uint64()),
    *(pa.float32(), pa.float64(), pa.bool_(), pa.string(), pa.binary(), pa.date32()),
    *(pa.large_string(), pa.large_binary()),  # as in files that polars wrote
}
NO_GROUP = -1  # in place of the number of a row group: only the columns


Reader = Callable[[File], Iterable[Any]]  # yields the tables of a file
Cut = Callable[[File, int], Sequence[int] | None]  # returns the offsets that split a file in about so many; None: none
Result = TypeVar("Result")
READ_ERRORS = (pa.ArrowException, ValueError, OSError)


class Span(NamedTuple):
    """The lines of a file that begin in a range of bytes. Without an end, the whole file as a stream."""

    start: int
    end: int | None


WHOLE = Span(0, None)

_log = logging.getLogger("zmesh.data")


# Pieces


def pieces(read: Reader, kind: str, files: Sequence[File], wanted: int, sizes: Sizes) -> list[Piece]:
    """Return pieces of whole files. Small files are read together, as long as there are enough pieces.

    Args:
        read: yields the tables of a file.
        wanted: how many pieces there should be; 0: as their size asks for.
    """
    each = piece_bytes(sum(file.size for file in files), wanted, sizes, GROWS.get(kind, 1))
    together: list[list[File]] = []
    size = 0.0
    for file in files:
        if not together or size + file.size > each:
            together.append([])
            size = 0.0
        together[-1].append(file)
        size += file.size
    return [
        Piece(partial(_read_all, read, tuple(some)), (), None, sum(one.size for one in some), named(some))
        for some in together
    ]


def named(files: Sequence[File]) -> str:
    """Return a name for some files."""
    return files[0].path if len(files) == 1 else f"{files[0].path} and {len(files) - 1} more files"


def piece_bytes(total: int, wanted: int, sizes: Sizes, grows: int = 1) -> float:
    """Return how many of `total` bytes go into a piece. In memory they become `grows` times as many."""
    if wanted:
        return total / wanted
    large = min(max(sizes.usual_bytes / grows, total / PIECES_MAX), sizes.most_bytes / grows)
    return min(max(LEAST_BYTES, total / (PER_CPU * sizes.cpus)), large)


def _read_all(read: Reader, files: Sequence[File], first: int | None = 0) -> Iterator[Any]:
    """Yield the tables of files. `first`: the number of the first row in its file; None: that is not known."""
    for file in files:
        try:
            for table in of_file(file.path, first, read(file)):
                yield _with_extra(table, file)
        except READ_ERRORS as error:
            if file.skips and _is_damage(error):
                leave_out(file.path, None, error)
                continue
            if file.path not in str(error):
                error.add_note(f"zmesh.data: while reading {file.path}")
            raise


def _is_damage(error: Exception) -> bool:
    """Return whether an error is the fault of one file, and not of the connection or of the plan for all files."""
    return not isinstance(error, ConfigError | MemoryError) and not is_connection_lost(error)


@contextmanager
def until_damaged() -> Iterator[None]:
    """Suppress the error of a damaged file. The run reports it when it gets there."""
    try:
        yield
    except READ_ERRORS as error:
        if not _is_damage(error):
            raise


def attempt(look: Callable[[], Result]) -> Result | None:
    """Return what a look at a file finds, or None if the file is damaged."""
    with until_damaged():
        return look()
    return None


def changed(file: File) -> ConfigError:
    """Return the error for rows that do not fit the schema found earlier."""
    return ConfigError(f"{file.path} has changed since its columns were determined; create the dataset again")


def _with_extra(table: Any, file: File) -> Any:
    for name, value in file.extra.items():
        if name not in table.column_names:
            table = table.append_column(name, pa.repeat(without_pandas.scalar(value), len(table)))
    return table


def spans(kind: str, files: Sequence[File], wanted: int, sizes: Sizes, cut: Cut) -> list[list[tuple[File, Span]]]:
    """Return the ranges of text files for each piece: large files are split, and small ones are read together."""
    each = max(1, piece_bytes(sum(file.size for file in files), wanted, sizes, GROWS[kind]))
    groups: list[list[tuple[File, Span]]] = []
    size = each
    for file in files:
        count = round(file.size / each)
        cuts = cut(file, count) if count > 1 else None
        if cuts is not None:
            groups += [[(file, Span(*pair))] for pair in itertools.pairwise([0, *cuts, file.size])]
            size = each
            continue
        if not groups or size + file.size > each:
            groups.append([])
            size = 0
        groups[-1].append((file, WHOLE))
        size += file.size
    return groups


def even_cuts(file: File, count: int) -> list[int]:
    """Return the offsets that split a file into equal parts."""
    return [file.size * part // count for part in range(1, count)]


def span_piece(read: Callable[[File, Span], Iterable[Any]], group: Sequence[tuple[File, Span]]) -> Piece:
    """Return the piece that reads ranges of files."""
    size = sum((file.size if span.end is None else span.end) - span.start for file, span in group)
    # One task reads a stream to its end: a second would have to read it from its start again.
    is_stream = any(
        span.end is None and (file.size > STREAM_BYTES or file.path.lower().endswith(COMPRESSED))
        for file, span in group
    )
    where = named([file for file, _ in group])
    return Piece(partial(_read_spans, read, tuple(group)), (), None, size, where, is_once=is_stream)


def line_pieces(
    read: Callable[[File, Span], Iterable[Any]], kind: str, cut: Cut, files: Sequence[File], wanted: int, sizes: Sizes
) -> list[Piece]:
    """Return the pieces of text files that need no survey."""
    return [span_piece(read, group) for group in spans(kind, files, wanted, sizes, cut)]


def _read_spans(read: Callable[..., Iterable[Any]], group: Sequence[tuple[File, Span]]) -> Iterator[Any]:
    for file, span in group:
        yield from _read_all(partial(read, span=span), (file,), None if span.start else 0)


# Readers


def cut_text(encoding: str | None, file: File, count: int) -> Sequence[int] | None:
    """Return where a large text file is split, or None if it is read as a stream."""
    storage = attempt(partial(streams.probe, file, encoding))
    return even_cuts(file, count) if storage and storage.can_split else None


def text_(encoding: str | None, drop_empty: bool, file: File, span: Span = WHOLE) -> Iterator[Any]:
    """Read lines."""
    storage = streams.probe(file, encoding)
    line, is_empty = None if span.start else 1, True
    for _, data in streams.chunks(file, storage, storage.start, *span):
        text = streams.to_utf8(data, file, storage, line).decode()
        lines = (text.replace("\r\n", "\r").replace("\r", "\n") if storage.newline == b"\r" else text).split("\n")
        if not lines[-1]:
            lines.pop()
        lines = [one.rstrip("\r") for one in lines]
        line, is_empty = line and line + data.count(storage.newline), False
        texts = without_pandas.array([one for one in lines if one.strip()] if drop_empty else lines)
        yield pa.table({"text": texts.cast(pa.string())})
    if is_empty:
        yield pa.table({"text": pa.nulls(0, pa.string())})


def binary(file: File) -> Iterator[Any]:
    """Read the bytes of a file as one row. A file whose name says that it is compressed is decompressed."""
    name = file.path.lower()
    is_compressed = name.endswith((*COMPRESSED, ".br")) and not name.endswith(".zip")
    compression = streams.compression_of(file, streams.first_bytes(file)) if is_compressed else None
    with streams.decompressed(file, compression) as stream:
        yield pa.table({"bytes": without_pandas.array([bytes(stream.read())])})


def array(file: File) -> Iterator[Any]:
    """Read a file of numpy: a row for each entry of its first dimension."""
    with file.open() as stream:
        yield pa.table({"data": blocks.column(np.load(io.BytesIO(stream.read())), "data", file.path)})


# Parquet


@dataclass(frozen=True)
class Parquet:
    """How files of parquet are read.

    Attributes:
        columns: None: all, and those from names of directories.
        keep: an expression: row groups in which it is true for no row, as their footer says, are left out.
        wanted: how many pieces; 0: as their size asks for.
        fits: the schema that the rows of all files get; None: each file has its own.
        by_group: each row group is a table by itself.
        names: of the columns, filled in when the footers of all files have been read.
    """

    files: tuple[File, ...]
    columns: tuple[str, ...] | None = None
    keep: Any = None
    wanted: int = 0
    fits: Any = None
    by_group: bool = False
    names: list[str] = field(default_factory=list, init=False)

    def count(self) -> int:
        """Return the number of rows, from the footers."""
        return sum(rows for file in self.files for _, rows, _, _ in self._groups(_footer(file)))

    def schema(self) -> Any:
        """Return the schema of all rows, from the footers; of very many files, those of the first."""
        return self._schema([(file, _footer(file)) for file in self.files[:FOOTERS_MAX]])

    def _schema(self, footers: Iterable[tuple[File, Any]]) -> Any:
        """Return the schema of the wanted columns.

        Raises:
            KeyError: no file has one of them.
            SchemaError: the types of a column do not fit together.
        """
        if not self.files:
            return pa.schema([])
        if self.fits is not None:
            merged = _extended(self.fits, self.files[0])
        else:
            own = [
                (file, pa.schema([]) if footer is None else footer.schema.to_arrow_schema()) for file, footer in footers
            ]
            # Most files are like the one before them.
            runs = itertools.groupby(own, lambda one: (one[1], one[0].extra))
            unlike = [next(run) for _, run in runs]
            schemas = [_extended(blocks.plain_schema(schema), file) for file, schema in unlike]
            merged = blocks.union(schemas, [file.path for file, _ in unlike])
            if not self.names:
                _warn_of_spellings(merged.names, schemas, named(self.files))
        if self.columns is not None:
            merged = pa.schema([merged.field(name) for name in self._names(merged.names)])
        if len(self.files) <= FOOTERS_MAX:
            self.names[:] = merged.names
        return merged

    def _names(self, there: Sequence[str]) -> list[str]:
        """Return the wanted columns, which should be among those that are there."""
        assert self.columns is not None
        blocks.check_names(there, self.columns, named(self.files))
        return [*self.columns, *(["path"] if "path" in self.files[0].extra and "path" not in self.columns else [])]

    def pieces(self, sizes: Sizes) -> list[Piece]:
        """Return pieces of row groups, as their sizes in memory ask for."""
        if len(self.files) > FOOTERS_MAX:
            source = self if self.fits is None else replace(self, fits=self._schema(()))
            return pieces(source.read_file, "parquet", self.files, self.wanted, sizes)
        footers = [(file, _footer(file)) for file in self.files]
        groups = [(file, *group) for file, footer in footers for group in self._groups(footer)]
        total = sum(group[3] for group in groups)
        by_group = bool(sizes.batches_bytes) and not self.wanted and total >= LEAST_BYTES * len(groups)
        each = piece_bytes(total, self.wanted, replace(sizes, usual_bytes=sizes.batches_bytes) if by_group else sizes)
        together: list[list[Any]] = []
        full = 0.0
        for group in groups:
            if not together or full + group[3] / 2 > each:
                together.append([])
                full = 0.0
            together[-1].append(group)
            full += group[3]
        source = replace(self, files=(), fits=self._schema(footers), by_group=by_group)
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
        where = named([file for file, _, _ in files])
        return Piece(partial(self.read, files), (), rows, size, where, has_batches=self.by_group)

    def read(self, files: Sequence[tuple[File, int, Sequence[int] | None]]) -> Iterator[Any]:
        """Yield the tables of row groups: (file, number of their first row, numbers of the groups; None: all) each."""
        for file, first, numbers in files:
            for table in _read_all(partial(self._read, numbers), (file,), first):
                if not isinstance(table, pa.Table):
                    yield table
                elif self.fits is not None:
                    yield blocks.conform(table, self.fits)
                else:
                    yield table if self.columns is None else table.select(self._names(table.column_names))

    def read_file(self, file: File) -> Iterator[Any]:
        """Yield the tables of a file."""
        return self.read([(file, 0, None)])

    def _read(self, numbers: Sequence[int] | None, file: File) -> Iterator[Any]:
        with file.open() as stream:
            reader = pq.ParquetFile(stream)
            schema, footer = reader.schema_arrow, reader.metadata
            there = schema.names
            columns = None if self.columns is None else [one for one in self.columns if one in there]
            groups = [group[0] for group in self._groups(footer)] if numbers is None else numbers
            wanted = [number for number in groups if number != NO_GROUP]
            lengths = [footer.row_group(number).num_rows for number in range(max(wanted, default=-1) + 1)]
            table = None
            if isinstance(file.filesystem, fs.LocalFileSystem) and wanted and columns != []:
                table = _by_polars(file.path, schema, lengths, wanted, columns)
            if table is None:
                try:
                    table = blocks.bare(reader.read_row_groups(wanted, columns, use_threads=False))
                except (pa.ArrowException, OSError) as error:
                    if not _is_damage(error):
                        raise
                    table = _whole_groups(file, reader, wanted, columns)
            elif file.extra or not pa.schema([schema.field(one) for one in table.columns]).equals(self.fits):
                table = kernels.as_table(table)
        places = [0, *itertools.accumulate(lengths[number] for number in wanted)]
        is_complete = places[-1] == len(table)  # else a broken group was left out
        yield from kernels.slices(table, places) if self.by_group and is_complete else (table,)


def _warn_of_spellings(names: Sequence[str], schemas: Sequence[Any], source: str) -> None:
    """Warn of the first two columns that differ only in case, and that no file has both of."""
    first: dict[str, str] = {}
    for name in names:
        other = first.setdefault(name.casefold(), name)
        if other != name and not any({name, other} <= {*schema.names} for schema in schemas):
            _log.warning("%s: %r and %r differ only in case, and are two columns", source, other, name)
            return


def _whole_groups(file: File, reader: Any, groups: Sequence[int], columns: Sequence[str] | None) -> Any:
    """Read one row group after the other, to say which is broken, or to leave only that out."""
    tables = [reader.read_row_groups([], columns)]
    for number in groups:
        try:
            tables.append(reader.read_row_group(number, columns, use_threads=False))
        except (pa.ArrowException, OSError) as error:
            if not _is_damage(error):
                raise
            told = type(error)(f"row group {number} (counted from 0): {error}")
            if not file.skips:
                raise told from None
            leave_out(file.path, None, told)
    return blocks.unite(tables)


def _by_polars(path: str, schema: Any, rows: list[int], groups: Sequence[int], columns: Sequence[str] | None) -> Any:
    """Return a frame of row groups, which polars reads in half the time. None if it might give other types.

    Args:
        rows: of each group of the file, up to the last that is wanted.
    """
    kinds = [one.type for one in schema if columns is None or one.name in columns]
    if not all(kind in AS_IN_POLARS for kind in kinds) or groups[-1] - groups[0] != len(groups) - 1:
        return None
    return kernels.read_parquet(path, columns, sum(rows[: groups[0]]), sum(rows[groups[0] :]))


def _bounds(column: Any) -> tuple[Any, Any] | None:
    """Return the least and the greatest value of a column of a row group, if its footer says them."""
    told = column.statistics
    return (told.min, told.max) if told is not None and told.has_min_max else None


def _extended(schema: Any, file: File) -> Any:
    """Return the schema that `_with_extra` makes of one."""
    extra = [
        pa.field(name, without_pandas.scalar(value).type)
        for name, value in file.extra.items()
        if name not in schema.names
    ]
    return pa.schema([*schema, *extra])


def _footer(file: File) -> Any:
    """Return the metadata of a file; None if it cannot be read and may be left out."""
    try:
        with file.open() as stream:
            return pq.read_metadata(stream)
    except (pa.ArrowException, OSError) as error:
        if file.skips and _is_damage(error):
            return None
        raise type(error)(f"{file.path}: {error}") from None

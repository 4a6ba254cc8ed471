"""Files to pieces, and pieces to tables: parquet, JSON, texts, images, arrays.

A large file is cut into pieces: parquet by its row groups, texts at the ends of lines.
"""

import copy
import io
import itertools
import json
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh.data.engine import blocks, kernels
from zmesh.data.engine.chain import leave_out, of_file
from zmesh.data.engine.formats.paths import File
from zmesh.data.engine.imports import without_pandas
from zmesh.data.engine.imports.later import fs, pq
from zmesh.data.engine.pieces import Piece, Sizes
from zmesh.exceptions import ConfigError

LEAST_BYTES = 1 << 20  # smaller files are read together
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
JSON_KINDS = {int: "a number", float: "a number", str: "a text", bool: "true or false", list: "a list", dict: "a dict"}
NO_GROUP = -1  # in place of the number of a row group: only the columns


Reader = Callable[[File], Iterable[Any]]  # yields the tables of a file


# Pieces


def pieces(read: Reader, kind: str, files: Sequence[File], wanted: int, sizes: Sizes) -> list[Piece]:
    """Return pieces of whole files. Small files are read together, as long as there are enough pieces.

    Args:
        read: yields the tables of a file.
        wanted: how many pieces there should be; 0: as their size asks for.
    """
    each = _piece_bytes(sum(file.size for file in files), wanted, sizes, GROWS.get(kind, 1))
    together: list[list[File]] = []
    size = 0.0
    for file in files:
        if not together or size + file.size > each:
            together.append([])
            size = 0.0
        together[-1].append(file)
        size += file.size
    return [
        Piece(partial(_read_all, read, tuple(some)), (), None, sum(one.size for one in some), _named(some))
        for some in together
    ]


def _named(files: Sequence[File]) -> str:
    return files[0].path if len(files) == 1 else f"{files[0].path} and {len(files) - 1} more files"


def _piece_bytes(total: int, wanted: int, sizes: Sizes, grows: int = 1) -> float:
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
        except (pa.ArrowException, ValueError, OSError) as error:
            if file.skips and not isinstance(error, ConfigError):  # then other parts are misread, too
                leave_out(file.path, None, error)
                continue
            if file.path not in str(error):
                error.add_note(f"zmesh.data: while reading {file.path}")
            raise


def _with_extra(table: Any, file: File) -> Any:
    for name, value in file.extra.items():
        if name not in table.column_names:
            table = table.append_column(name, pa.repeat(without_pandas.scalar(value), len(table)))
    return table


def line_pieces(
    read: Callable[..., Iterable[Any]], kind: str, files: Sequence[File], wanted: int, sizes: Sizes
) -> list[Piece]:
    """Return pieces of files whose lines can be read by themselves: a large file is cut at ends of lines.

    Args:
        read: called with a File; with `start` and `end` only the lines that begin between these bytes are wanted.
    """
    each = max(1, _piece_bytes(sum(file.size for file in files), wanted, sizes, GROWS[kind]))
    small = [file for file in files if file.size <= each or _is_packed(file.path)]
    if len(small) == len(files):
        return pieces(read, kind, files, wanted, sizes)
    found_: list[Piece] = []
    for file in files:
        count = 1 if _is_packed(file.path) else max(1, round(file.size / each))
        for part in range(count):
            start, end = file.size * part // count, file.size * (part + 1) // count
            make = partial(_read_all, partial(read, start=start, end=end), (file,), None if part else 0)
            found_.append(Piece(make, (), None, end - start, file.path))
    return found_


def has_plain_lines(encoding: str) -> bool:
    """Return whether the end of a line is one byte in an encoding. Texts in others, as UTF-16, are not cut."""
    return b"\n".decode(encoding, "replace") == "\n"


def _is_packed(path: str) -> bool:
    return path.endswith((".gz", ".bz2", ".zst", ".lz4", ".xz"))


def lines_of(file: File, start: int, end: int | None) -> bytes:
    """Return the lines that begin in a range of a file; without an end, all."""
    if end is None or (start == 0 and end >= file.size):
        with file.filesystem.open_input_stream(file.path) as stream:  # unpacks what is packed
            return bytes(stream.read())
    with file.filesystem.open_input_file(file.path) as stream:
        if start:
            stream.seek(start - 1)
            start = start - 1 + _until_line(stream)
        if start >= end:
            return b""
        stream.seek(end - 1)
        end = end - 1 + _until_line(stream)
        stream.seek(start)
        return bytes(stream.read(end - start))


def _until_line(stream: Any) -> int:
    """Return how many bytes there are until after the next end of a line."""
    count = 0
    while True:
        some = stream.read(1 << 16)
        place = some.find(b"\n")
        if place >= 0:
            return count + int(place) + 1
        if not some:
            return count
        count += len(some)


# Readers of lines: (file, from which byte, to which; None: all) -> tables


def json_(
    options: dict[str, Any], keeps_texts: bool, file: File, start: int = 0, end: int | None = None
) -> Iterator[Any]:
    """Read JSON: an object in each line, or one list of objects. `keeps_texts`: also those that look like times."""
    from pyarrow import json as arrow_json

    text = lines_of(file, start, end)
    if not text.strip():
        return
    if text.lstrip()[:1] == b"[":
        yield blocks.from_rows(json.loads(text), file.path)
        return
    options = {"read_options": arrow_json.ReadOptions(use_threads=False, block_size=len(text) + 1), **options}
    try:
        table = arrow_json.read_json(pa.BufferReader(text), **options)
        parsing = copy.copy(options.get("parse_options") or arrow_json.ParseOptions())
        given = parsing.explicit_schema.names if parsing.explicit_schema else ()
        wanted = pa.schema([_as_text(one) if keeps_texts and one.name not in given else one for one in table.schema])
        # Arrow 26 loses nulls that begin a list before it knows the type of the others.
        if not (wanted.equals(table.schema) and _is_valid(table)):
            parsing.explicit_schema = wanted
            table = arrow_json.read_json(pa.BufferReader(text), **options | {"parse_options": parsing})
        yield table
    except pa.ArrowInvalid as error:
        try:
            rows = [json.loads(text)]  # one object over several lines
        except json.JSONDecodeError:
            rows = _good_rows(text, error, file, start)
        yield blocks.from_rows(rows, file.path)


def _is_valid(table: Any) -> bool:
    """Return whether the arrays of a table are as long as they say."""
    try:
        table.validate()
    except pa.ArrowInvalid:
        return False
    return True


def _good_rows(text: bytes, error: Exception, file: File, start: int) -> list[dict[str, Any]]:
    """Return the rows of lines of JSON that Arrow has refused, without broken ones and those with a rare type.

    Raises:
        Exception: the error of Arrow, unless the file skips.
    """
    rows: dict[int, dict[str, Any]] = {}  # {number of the line: its row}
    for number, line in enumerate(text.splitlines()):
        try:
            rows |= {number: _object(line)} if line.strip() else {}
        except ValueError as broken:
            if not file.skips:
                place = "a row" if start else f"row {number:,} (counted from 0)"
                error.add_note(f"zmesh.data: at {place}: {blocks.shown(line)}")
                raise error from None
            leave_out(file.path, None if start else number, broken)
    if not file.skips:
        raise error from None
    counts = Counter(pair for row in rows.values() for pair in _kinds(row))
    usual = dict(pair for pair, _ in reversed(counts.most_common()))
    for number, row in list(rows.items()):
        if odd := [f"{name!r} is {kind}, not {usual[name]}" for name, kind in _kinds(row) if kind != usual[name]]:
            leave_out(file.path, None if start else number, ValueError(odd[0]), None, blocks.shown(rows.pop(number)))
    return list(rows.values())


def _kinds(row: dict[str, Any]) -> list[tuple[str, str]]:
    """Return (column, its type in JSON) of the values that are not null."""
    return [(name, JSON_KINDS[type(value)]) for name, value in row.items() if value is not None]


def _object(line: bytes) -> dict[str, Any]:
    found = json.loads(line)
    if not isinstance(found, dict):
        raise ValueError(f"a row is an object, not {blocks.shown(found)}")
    return found


def _as_text(column: Any) -> Any:
    """Return a field with texts in place of times, also within lists and dicts."""
    kind = column.type
    if pa.types.is_struct(kind):
        return column.with_type(pa.struct(map(_as_text, kind)))
    if pa.types.is_list(kind):
        return column.with_type(pa.list_(_as_text(kind.value_field)))
    return column.with_type(pa.string()) if pa.types.is_timestamp(kind) else column


def text_(encoding: str, drop_empty: bool, file: File, start: int = 0, end: int | None = None) -> Iterator[Any]:
    """Read lines."""
    text = lines_of(file, start, end)
    try:
        lines = text.decode(encoding).split("\n")
    except UnicodeDecodeError:
        if not file.skips or not has_plain_lines(encoding):
            raise
        lines = []
        for number, line in enumerate(text.split(b"\n"), 1):
            try:
                lines.append(line.decode(encoding))
            except UnicodeDecodeError as error:
                leave_out(file.path, None if start else number, error)
    if lines and not lines[-1]:
        lines.pop()
    lines = [line.removesuffix("\r") for line in lines]
    texts = without_pandas.array([line for line in lines if line.strip()] if drop_empty else lines)
    yield pa.table({"text": texts.cast(pa.string())})


# Readers of whole files: file -> tables


def binary(file: File) -> Iterator[Any]:
    """Read the bytes of a file, as one row. What is packed, as `.gz`, is unpacked."""
    with file.filesystem.open_input_stream(file.path) as stream:
        yield pa.table({"bytes": without_pandas.array([bytes(stream.read())])})


def image(size: tuple[int, int] | None, mode: str | None, file: File) -> Iterator[Any]:
    """Read an image, as one row: an array of bytes, (height, width, channels)."""
    from PIL import Image

    with file.filesystem.open_input_file(file.path) as stream, Image.open(io.BytesIO(stream.read())) as picture:
        shown = picture.resize((size[1], size[0]), Image.Resampling.BILINEAR) if size else picture
        shown = shown.convert(mode) if mode else shown
        yield pa.table({"image": blocks.column([np.asarray(shown)], "image", file.path)})


def array(file: File) -> Iterator[Any]:
    """Read a file of numpy: a row for each entry of its first dimension."""
    with file.filesystem.open_input_file(file.path) as stream:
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
        if self.columns is not None:
            merged = pa.schema([merged.field(name) for name in self._names(merged.names)])
        if len(self.files) <= FOOTERS_MAX:
            self.names[:] = merged.names
        return merged

    def _names(self, there: Sequence[str]) -> list[str]:
        """Return the wanted columns, which should be among those that are there."""
        assert self.columns is not None
        blocks.check_names(there, self.columns, _named(self.files))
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
        each = _piece_bytes(total, self.wanted, replace(sizes, usual_bytes=sizes.batches_bytes) if by_group else sizes)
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
        where = _named([file for file, _, _ in files])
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
        with file.filesystem.open_input_file(file.path) as stream:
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
                except (pa.ArrowException, OSError):
                    table = _whole_groups(file, reader, wanted, columns)
            elif file.extra or not pa.schema([schema.field(one) for one in table.columns]).equals(self.fits):
                table = kernels.as_table(table)
        places = [0, *itertools.accumulate(lengths[number] for number in wanted)]
        is_complete = places[-1] == len(table)  # else a broken group was left out
        yield from kernels.slices(table, places) if self.by_group and is_complete else (table,)


def _whole_groups(file: File, reader: Any, groups: Sequence[int], columns: Sequence[str] | None) -> Any:
    """Read one row group after the other, to say which is broken, or to leave only that out."""
    tables = [reader.read_row_groups([], columns)]
    for number in groups:
        try:
            tables.append(reader.read_row_group(number, columns, use_threads=False))
        except (pa.ArrowException, OSError) as error:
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
        with file.filesystem.open_input_file(file.path) as stream:
            return pq.read_metadata(stream)
    except (pa.ArrowException, OSError) as error:
        if file.skips:
            return None
        raise type(error)(f"{file.path}: {error}") from None

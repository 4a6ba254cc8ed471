"""Splits files into pieces, and reads text, binary and NumPy files.

Small files are grouped into one piece, and large text files are split at line ends.
"""

import io
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from zmesh._base.urls import redact
from zmesh.data._engine.base.aliases import Table
from zmesh.data._engine.base.task_context import record_skipped, track_file
from zmesh.data._engine.conversion import arrow_numpy
from zmesh.data._engine.conversion.block_builder import build_column
from zmesh.data._engine.formats import streams
from zmesh.data._engine.formats.paths import COMPRESSED, File, for_other_hosts, is_connection_lost, refresh_files
from zmesh.data._engine.tables.pieces import Piece, SizeHints
from zmesh.exceptions import ConfigError

PIECE_BYTES_MIN = 1 << 20  # smaller files are read together
STREAM_BYTES = 64 << 20  # a larger unsplit file yields several blocks from one task
PIECES_PER_CPU = 4  # a minimum; with 2, CPUs that finish early sit idle, and 8 is no faster
PIECES_MAX = 4096  # beyond this, pieces grow instead, because a single process submits all tasks
# {format: the approximate ratio of size in memory to size on disk}
EXPANSION = {"parquet": 4, "csv": 1, "json": 1, "text": 2, "excel": 1, "audio": 8, "video": 100}


Reader = Callable[[File], Iterable[Any]]  # yields the tables of a file
# Returns the offsets that split a file into about that number of parts, or None if it cannot be split.
SplitFunction = Callable[[File, int], Sequence[int] | None]
READ_ERRORS = (pa.ArrowException, ValueError, OSError)


class Span(NamedTuple):
    """The lines of a file that begin in a range of bytes. Without an end, the whole file as a stream."""

    start: int
    end: int | None


WHOLE = Span(0, None)


def whole_file_pieces(read: Reader, kind: str, files: Sequence[File], wanted: int, sizes: SizeHints) -> list[Piece]:
    """Return pieces of whole files. Small files are read together, as long as there are enough pieces.

    Args:
        read: Yields the tables of a file.
        wanted: The number of pieces, or 0 to choose it by size.
    """
    piece_size = piece_bytes(sum(file.size for file in files), wanted, sizes, EXPANSION.get(kind, 1))
    groups: list[list[File]] = []
    size = 0.0
    for file in for_other_hosts(files):
        if not groups or size + file.size > piece_size:
            groups.append([])
            size = 0.0
        groups[-1].append(file)
        size += file.size
    return [
        Piece(
            partial(read_files, read, tuple(group)), (), None, sum(file.size for file in group), describe_files(group)
        )
        for group in groups
    ]


def describe_files(files: Sequence[File]) -> str:
    """Return a short description of files for messages."""
    first = redact(files[0].path)
    return first if len(files) == 1 else f"{first} and {len(files) - 1} more files"


def piece_bytes(total: int, wanted: int, sizes: SizeHints, expansion: int = 1) -> float:
    """Return the stored bytes per piece for a source of `total` bytes, which grow by `expansion` in memory."""
    if wanted:
        return total / wanted
    largest = min(max(sizes.target_bytes / expansion, total / PIECES_MAX), sizes.max_bytes / expansion)
    return min(
        max(PIECE_BYTES_MIN, total / (PIECES_PER_CPU * sizes.cpus)),
        largest,
        total / sizes.actors if sizes.actors > 1 else largest,
    )


def read_files(read: Reader, files: Sequence[File], first: int | None = 0) -> Iterator[Any]:
    """Yield the tables of files. `first` is the row number at which reading starts, or None if it is unknown."""
    for file in files:
        try:
            for table in track_file(file.path, first, read(file)):
                yield with_extra(table, file)
        except READ_ERRORS as error:
            if file.skips and is_corruption(error):
                record_skipped(file.path, None, error)
                continue
            if (shown := redact(file.path)) not in str(error):
                error.add_note(f"zmesh.data: while reading {shown}")
            raise


def is_corruption(error: Exception) -> bool:
    """Return whether an error is the fault of one file, and not of the connection or of the plan for all files."""
    return not isinstance(error, ConfigError | MemoryError) and not is_connection_lost(error)


@contextmanager
def suppress_corruption() -> Iterator[None]:
    """Suppress the error of a corrupt file during planning. The task that reads the file reports it."""
    try:
        yield
    except READ_ERRORS as error:
        if not is_corruption(error):
            raise


def try_read[Result](read: Callable[[], Result]) -> Result | None:
    """Return the result of a function that reads a file, or None if the file is corrupt."""
    with suppress_corruption():
        return read()
    return None


def directory_bounds(file: File, stored: Sequence[str]) -> dict[str, tuple[Any, Any] | None]:
    """Return the bounds, for `Expr.may_hold`, of the columns that come from the path and not from the file itself."""
    return {name: (value, value) for name, value in file.extra.items() if name not in stored and value is not None}


def with_extra(table: Table, file: File) -> Any:
    """Add the partition columns of a file, and its path if requested, to its rows."""
    for name, value in file.extra.items():
        if name not in table.column_names:
            table = table.append_column(name, pa.repeat(arrow_numpy.scalar(value), len(table)))
        elif name == "path" and value == file.path:
            raise ConfigError(f"{file.path} has a column 'path' of its own; omit include_paths, which would replace it")
    return table


def spans(
    kind: str, files: Sequence[File], wanted: int, sizes: SizeHints, cut: SplitFunction
) -> list[list[tuple[File, Span]]]:
    """Return the ranges of text files for each piece: large files are split, and small ones are read together."""
    piece_size = max(1, piece_bytes(sum(file.size for file in files), wanted, sizes, EXPANSION[kind]))
    groups: list[list[tuple[File, Span]]] = []
    size = piece_size
    for file in for_other_hosts(files):
        count = round(file.size / piece_size)
        offsets = cut(file, count) if count > 1 else None
        if offsets is not None:
            groups += [[(file, Span(*pair))] for pair in itertools.pairwise([0, *offsets, file.size])]
            size = piece_size
            continue
        if not groups or size + file.size > piece_size:
            groups.append([])
            size = 0
        groups[-1].append((file, WHOLE))
        size += file.size
    return groups


def even_offsets(file: File, count: int) -> list[int]:
    """Return the offsets that split a file into equal parts."""
    return [file.size * part // count for part in range(1, count)]


def span_piece(read: Callable[[File, Span], Iterable[Any]], group: Sequence[tuple[File, Span]]) -> Piece:
    """Return the piece that reads ranges of files."""
    size = sum((file.size if span.end is None else span.end) - span.start for file, span in group)
    # A stream cannot seek, so a second task would have to read it from the beginning.
    is_stream = any(
        span.end is None and (file.size > STREAM_BYTES or file.path.lower().endswith(COMPRESSED))
        for file, span in group
    )
    origin = describe_files([file for file, _ in group])
    return Piece(partial(read_spans, read, tuple(group)), (), None, size, origin, is_single_task=is_stream)


def line_pieces(
    read: Callable[[File, Span], Iterable[Any]],
    kind: str,
    cut: SplitFunction,
    files: Sequence[File],
    wanted: int,
    sizes: SizeHints,
) -> list[Piece]:
    """Return the pieces of text files that need no schema inference."""
    return [span_piece(read, group) for group in spans(kind, refresh_files(files), wanted, sizes, cut)]


def read_spans(read: Callable[..., Iterable[Any]], group: Sequence[tuple[File, Span]]) -> Iterator[Any]:
    """Yield the tables of ranges of files."""
    for file, span in group:
        yield from read_files(partial(read, span=span), (file,), None if span.start else 0)


# Readers


def split_text(encoding: str | None, file: File, count: int) -> Sequence[int] | None:
    """Return where a large text file is split, or None if it is read as a stream."""
    storage = try_read(partial(streams.probe, file, encoding))
    return even_offsets(file, count) if storage and storage.can_split else None


def read_lines(encoding: str | None, drop_empty: bool, file: File, span: Span = WHOLE) -> Iterator[Any]:
    """Yield the lines of a range of a text file, in the column `text`."""
    storage = streams.probe(file, encoding)
    line, is_empty = None if span.start else 1, True
    for _, data in streams.chunks(file, storage, storage.start, *span):
        text = streams.to_utf8(data, file, storage, line).decode()
        lines = (text.replace("\r\n", "\r").replace("\r", "\n") if storage.newline == b"\r" else text).split("\n")
        if not lines[-1]:
            lines.pop()
        lines = [row.rstrip("\r") for row in lines]
        line, is_empty = line and line + data.count(storage.newline), False
        column = arrow_numpy.array([row for row in lines if row.strip()] if drop_empty else lines)
        yield pa.table({"text": column.cast(pa.string())})
    if is_empty:
        yield pa.table({"text": pa.nulls(0, pa.string())})


def read_bytes(file: File) -> Iterator[Any]:
    """Read the bytes of a file as one row. A file whose name says that it is compressed is decompressed."""
    compression = None if file.path.lower().endswith(".zip") else streams.compression_of(file)
    with streams.decompressed(file, compression) as stream:
        yield pa.table({"bytes": arrow_numpy.array([bytes(stream.read())])})


def read_array(file: File) -> Iterator[Any]:
    """Read a `.npy` file, with a row for each index of the first axis."""
    with file.open() as stream:
        try:
            array = np.load(io.BytesIO(stream.read()))
        except (ValueError, EOFError) as error:
            raise ValueError(f"{file.path} cannot be read as a NumPy array: {error}") from None
    yield pa.table({"data": build_column(array, "data", file.path)})

"""What a running task knows about its input, and the diagnostics that it collects for the driver."""

import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from zmesh._base.urls import redact
from zmesh.data._engine.base.aliases import SkippedRecord

_local = threading.local()
SKIPPED_MAX = 1000  # the maximum number of skipped files and rows that a task lists
ERROR_TEXT_MAX = 500  # the maximum length of the error message of a skipped row

# {(step index, a column that it reads): None once the column has been seen, or else the columns that were present}
ColumnReports = dict[tuple[int, str], list[str] | None]


@dataclass(frozen=True)  # no slots, because they slow down pickling
class TaskContext:
    """Identifies a task and the piece that it processes.

    Attributes:
        number: The position of the piece in the dataset.
        part: The number of earlier tasks for this piece.
        start: The number of rows of the piece that those tasks have processed.
        origin: The file or other source of the piece, for error messages.
        reads: The piece comes from a source, and may become several blocks.
        is_shifted: Earlier steps have removed or added rows, so row numbers no longer match the file.
        first: The number of input rows of the chain before this piece, or None if it is unknown.
        is_single_task, has_batches: See `Piece`.
        block_bytes: The size at which the block is full, and another task takes over.
        max_bytes: Output larger than this is split into blocks of `block_bytes`.
        share: For a step that needs whole blocks, the number of earlier calls in this task because the output was
            split.
        cutoff_s: How long a slow function is called before the task hands over its other rows; None for no limit.
        steps: The steps to run, if this is a part of a piece that was handed over; see `handover.Part`.
        first_row: The number of rows of the piece before that part.
        files: Where the files of that part begin.
        has_one_host: There is no other host on which to replicate a block.
    """

    number: int = 0
    part: int = 0
    start: int = 0
    origin: str = ""
    reads: bool = False
    is_shifted: bool = False
    first: int | None = None
    is_single_task: bool = False
    has_batches: bool = False
    block_bytes: int = 1
    max_bytes: int = 1
    share: int = 0
    cutoff_s: float | None = None
    steps: range | None = None
    first_row: int = 0
    files: Sequence["FileStart"] = ()
    has_one_host: bool = False


class FileStart(NamedTuple):
    """Where the rows of a file begin, in the piece and in the file. `file_row` is None if it is unknown."""

    piece_row: int
    path: str
    file_row: int | None


@dataclass
class Diagnostics:
    """What a thread records while it computes a block.

    Attributes:
        skipped: (row of the piece, error record) for each skipped row or file.
        divisions: See `record_division`.
        files: The files that have been read, in order.
        file: The path of the file whose rows are being processed.
        rows: The number of rows read.
        columns: See `missing_columns`.
        fallbacks: {step: why it has not run in polars}.
    """

    skipped: list[tuple[int | None, SkippedRecord]] = field(default_factory=list)
    divisions: set[tuple[int, str, bool]] = field(default_factory=set)
    files: list[FileStart] = field(default_factory=list)
    file: str = ""
    rows: int = 0
    columns: ColumnReports = field(default_factory=dict)
    fallbacks: dict[str, str] = field(default_factory=dict)


@contextmanager
def collect_diagnostics() -> Iterator[Diagnostics]:
    """Collect the diagnostics of this thread.

    Skipped rows are keyed by their row in the piece, because several may have the same error and an unknown position in
    the file.
    """
    outer, _local.notes = getattr(_local, "notes", None), Diagnostics()
    try:
        yield _local.notes
    finally:
        _local.notes = outer


def is_collecting() -> bool:
    """Return whether this thread is within `collect_diagnostics`."""
    return getattr(_local, "notes", None) is not None


def record_skipped(
    where: str, row: int | None, error: BaseException, row_of_piece: int | None = None, shown: str | None = None
) -> None:
    """Record a skipped row. `row` is None for a whole file, or for a row that only `shown` identifies."""
    records = _local.notes.skipped
    if len(records) < SKIPPED_MAX:
        text = f"{type(error).__name__}: {error}"[:ERROR_TEXT_MAX]
        if shown is not None:
            text += f" at {shown}"
        records.append((row_of_piece, {"file": redact(where), "row": row, "text": redact(text)}))


def record_fallback(step: str, reason: str) -> None:
    """Note for `Dataset.stats` why a step has not run in polars."""
    if is_collecting():
        _local.notes.fallbacks.setdefault(step, reason)


def record_division(step: int, expression: str, is_truncated: bool) -> None:
    """Note that a division in a step has dropped a remainder, or else that its operands were not integers."""
    _local.notes.divisions.add((step, expression, is_truncated))


def column_reports() -> ColumnReports:
    """Return what this thread has recorded about missing columns."""
    reports: ColumnReports = _local.notes.columns
    return reports


def track_file(path: str, first: int | None, tables: Iterable[Any]) -> Iterator[Any]:
    """Yield the tables of a file, and record which rows of the piece they are.

    Args:
        first: The number of their first row in the file, or None if it is unknown.
    """
    diagnostics = getattr(_local, "notes", None) or Diagnostics()  # a program may call a `ReadTask` itself
    diagnostics.file = redact(path)
    diagnostics.files.append(FileStart(diagnostics.rows, diagnostics.file, first))
    for table in tables:
        yield table
        diagnostics.rows += len(table)


def track_files(lengths: Iterable[tuple[str, int]]) -> None:
    """Record that the next rows of the piece are those of whole files, given the path and row count of each."""
    diagnostics = _local.notes
    for path, rows in lengths:
        diagnostics.file = redact(path)
        diagnostics.files.append(FileStart(diagnostics.rows, diagnostics.file, 0))
        diagnostics.rows += rows


def last_file() -> str:
    """Return the path of the file that this thread read last, or ""."""
    path: str = _local.notes.file
    return path


def locate_row(row: int, task: TaskContext) -> tuple[str, int | None]:
    """Return the origin of a row of the piece and its number there, if known.

    If the origin is "", the number refers to the input of the chain.
    """
    if task.is_shifted:
        return task.origin, None
    if not task.origin:
        return "", None if task.first is None else task.first + row
    for piece_row, path, file_row in reversed(_local.notes.files):
        if piece_row <= row:
            return path, None if file_row is None else file_row + row - piece_row
    return task.origin, row


def parse_on_error(on_error: str) -> bool:
    """Return whether errors are skipped.

    Raises:
        ValueError: `on_error` is neither "raise" nor "skip".
    """
    if on_error not in ("raise", "skip"):
        raise ValueError(f"on_error must be 'raise' or 'skip'; got {on_error!r}")
    return on_error == "skip"

"""The pass over files without a footer that finds one schema for all their blocks, before the first run."""

import pickle
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import pyarrow as pa

from zmesh.data.engine import blocks
from zmesh.data.engine.chain import noting, warn
from zmesh.data.engine.formats import files
from zmesh.data.engine.formats.files import Cut, Span
from zmesh.data.engine.formats.paths import File
from zmesh.data.engine.imports import without_pandas
from zmesh.data.engine.pieces import Piece, Sizes
from zmesh.data.engine.report import Warnings

SMALL_BYTES, SMALL_FILES = 256 << 10, 16  # so little is scanned in the calling process, which is faster than a task


class Survey:
    """What is known about the files of one source. A run calls `looks` and `hear` in turn, and then `pieces`.

    Args:
        found: The files, in the order that decides the order of the columns.
        ordered: The same files, in the order in which they are read.
        wanted: The number of pieces, or 0 to go by size.
    """

    kind = ""  # see files.GROWS

    def __init__(self, found: Sequence[File], ordered: Sequence[File], wanted: int) -> None:
        self.found, self.ordered, self.wanted = found, ordered, wanted
        self.is_small = len(found) <= SMALL_FILES and sum(file.size for file in found) <= SMALL_BYTES
        self.warnings = Warnings()

    def looks(self, sizes: Sizes) -> list[Piece]:
        """Return the pieces whose results `hear` needs next; none once the schema is known."""
        raise NotImplementedError

    def hear(self, results: Sequence[tuple[str, Any]]) -> None:
        """Take in (path, what was found there) for each range that could be scanned."""
        raise NotImplementedError

    def pieces(self, sizes: Sizes, columns: Sequence[str] = ()) -> list[Piece]:
        """Return the pieces that read the files, with at least these columns; by default all."""
        raise NotImplementedError

    def schema(self) -> Any:
        """Return the columns of the files, once `looks` has no more pieces."""
        raise NotImplementedError

    def guess(self, sizes: Sizes, columns: Sequence[str] = ()) -> list[Piece] | None:
        """Return pieces that need no survey, or None. Unless one fails, they give exactly what `pieces` would."""
        return None

    def describe(self) -> list[str]:
        """Return what was detected, for `explain`."""
        return []

    def scans(
        self,
        scan: Callable[[File, Span], Any],
        some: Sequence[File],
        sizes: Sizes,
        cut: Cut,
        prepare: Callable[[File], File] = lambda file: file,
    ) -> list[Piece]:
        """Return pieces for `looks` that call `scan` for each range. Errors are left for the run to report."""
        groups = files.spans(self.kind, some, self.wanted, sizes, cut)
        lenient = [[(replace(prepare(file), skips=True), span) for file, span in group] for group in groups]
        return [Piece(partial(_scan_all, scan, group), where=group[0][0].path) for group in lenient]

    def reads(
        self,
        read: Callable[[File, Span], Iterable[Any]],
        types: Mapping[str, Any],
        sizes: Sizes,
        cut: Cut,
        prepare: Callable[[File], File] = lambda file: file,
    ) -> list[Piece]:
        """Return pieces that call `read` for each range, and give each table these columns and those of the paths."""
        extra: dict[str, Any] = {}
        for file in self.found:
            for name, value in file.extra.items():
                if name not in types and extra.get(name, pa.null()) == pa.null():
                    extra[name] = without_pandas.scalar(value).type
        schema = pa.schema({**types, **extra})
        groups = files.spans(self.kind, self.ordered, self.wanted, sizes, cut)
        found = [files.span_piece(read, [(prepare(file), span) for file, span in group]) for group in groups]
        return [replace(piece, make=partial(_conformed, schema, piece.make)) for piece in found]


def results_of(tables: Iterable[Any]) -> list[tuple[str, Any]]:
    """Return what the pieces of `Survey.scans` have found."""
    return [pickle.loads(cell) for table in tables if len(table) for cell in table["result"].to_pylist()]


def _scan_all(scan: Callable[[File, Span], Any], group: Sequence[tuple[File, Span]]) -> Iterator[Any]:
    results = []
    with noting() as notes:
        for file, span in group:
            found = files.attempt(partial(scan, file, span))
            if found is not None:
                results.append(pickle.dumps((file.path, found)))
    for topic, message in notes.warnings:
        warn(topic, message)
    yield pa.table({"result": without_pandas.array(results)})


def _conformed(schema: Any, make: Callable[[], Iterable[Any]]) -> Iterator[Any]:
    for table in make():
        yield blocks.conform(table, schema)

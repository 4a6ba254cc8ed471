"""Schema inference for formats without a footer: one pass over all files, before the first execution."""

import pickle
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import pyarrow as pa

from zmesh.data._engine.base.aliases import Table
from zmesh.data._engine.base.task_context import collect_diagnostics
from zmesh.data._engine.conversion import arrow_numpy
from zmesh.data._engine.formats import bundles, files
from zmesh.data._engine.formats.files import Span, SplitFunction
from zmesh.data._engine.formats.paths import File, refresh_files
from zmesh.data._engine.tables.pieces import Piece, SizeHints
from zmesh.data._engine.tables.schemas import conform

SMALL_BYTES, SMALL_FILES = 256 << 10, 16  # up to these limits, scanning in the driver is faster than a task


class SchemaInference:
    """Infers one schema for the files of a source.

    The executor calls `refresh`, then `pending_scans` and `add_results` in turn until no scans remain, and then
    `pieces`.

    Args:
        found: The files, in the order that determines the order of the columns.
        ordered: The same files, in the order in which they are read.
        wanted: The number of pieces, or 0 to choose it by size.
    """

    kind = ""  # see files.EXPANSION
    bundling: bundles.Format

    def __init__(self, found: Sequence[File], ordered: Sequence[File], wanted: int) -> None:
        self.found, self.wanted = refresh_files(found), wanted
        self.ordered = self.found if ordered is found else refresh_files(ordered)

    @property
    def is_small(self) -> bool:
        """Whether the files are scanned in the calling process."""
        return len(self.found) <= SMALL_FILES and sum(file.size for file in self.found) <= SMALL_BYTES

    def refresh(self) -> None:
        """Discard the inferred schema if a file has been modified."""
        found = refresh_files(self.found)
        if any(
            (new.size, new.mtime_ns) != (old.size, old.mtime_ns) for new, old in zip(found, self.found, strict=True)
        ):
            by_path = {file.path: file for file in found}
            self.found, self.ordered = found, [by_path[file.path] for file in self.ordered]
            self.reset()

    def reset(self) -> None:
        """Forget the results of all scans."""
        raise NotImplementedError

    def pending_scans(self, sizes: SizeHints) -> list[Piece]:
        """Return the pieces whose results `add_results` needs next; none once the schema is known."""
        raise NotImplementedError

    def add_results(self, results: Sequence[tuple[str, Any]]) -> None:
        """Add (path, scan result) for each range that could be scanned."""
        raise NotImplementedError

    def pieces(self, sizes: SizeHints, columns: Sequence[str] = (), keep: Any = None) -> list[Piece]:
        """Return pieces with at least these columns, by default all, and the rows that satisfy the predicate `keep`."""
        raise NotImplementedError

    def schema(self) -> Any:
        """Return the columns of the files, once `pending_scans` has no more pieces."""
        raise NotImplementedError

    def find_names(self) -> list[str] | None:
        """Return the names of the columns, if they can be found without scanning the files."""
        return None

    def guess(self, sizes: SizeHints, columns: Sequence[str] = ()) -> list[Piece] | None:
        """Return pieces that skip inference, or None. Unless one fails, they yield exactly what `pieces` would."""
        return None

    def describe(self) -> list[str]:
        """Return what was detected, for `explain`."""
        return []

    def scans(
        self,
        scan: Callable[[File, Span], Any],
        scanned_files: Sequence[File],
        sizes: SizeHints,
        cut: SplitFunction,
        prepare: Callable[[File], File] = lambda file: file,
    ) -> list[Piece]:
        """Return pieces that call `scan` for each range. Errors are left for the execution to report."""
        groups = files.spans(self.kind, scanned_files, self.wanted, sizes, cut)
        lenient = [[(replace(prepare(file), skips=True), span) for file, span in group] for group in groups]
        return [Piece(partial(_scan_all, scan, group, self.bundling), origin=group[0][0].path) for group in lenient]

    def reads(
        self,
        read: Callable[[File, Span], Iterable[Any]],
        types: Mapping[str, Any],
        sizes: SizeHints,
        cut: SplitFunction,
        prepare: Callable[[File], File] = lambda file: file,
        keep: Any = None,
    ) -> list[Piece]:
        """Return pieces that call `read` for each range, and conform each table to `types` and the path columns."""
        extra: dict[str, Any] = {}
        for file in self.found:
            for name, value in file.extra.items():
                if name not in types and extra.get(name, pa.null()) == pa.null():
                    extra[name] = arrow_numpy.scalar(value).type
        schema = pa.schema({**types, **extra})
        stored = () if keep is None else self.schema().names
        wanted = [file for file in self.ordered if keep is None or keep.may_hold(files.directory_bounds(file, stored))]
        groups = files.spans(self.kind, wanted or self.ordered[:1], self.wanted, sizes, cut)
        groups = [[(prepare(file), span) for file, span in group] for group in groups]
        loads = (partial(_conformed, schema, partial(bundles.read, self.bundling, read, group)) for group in groups)
        return [replace(files.span_piece(read, group), load=load) for group, load in zip(groups, loads, strict=True)]


def scan_results(tables: Iterable[Table]) -> list[tuple[str, Any]]:
    """Return the (path, result) pairs in the output of the pieces from `SchemaInference.scans`."""
    cells = (cell for table in tables if len(table) for cell in table["result"].to_pylist())
    return [result for cell in cells for result in pickle.loads(cell)]


def _scan_all(
    scan: Callable[[File, Span], Any], group: Sequence[tuple[File, Span]], form: bundles.Format
) -> Iterator[Any]:
    with collect_diagnostics():  # the run reports what it skips
        results = list(bundles.scan(form, scan, group))
    yield pa.table({"result": arrow_numpy.array([pickle.dumps(results)])})


def _conformed(schema: pa.Schema, make: Callable[[], Iterable[Any]]) -> Iterator[Any]:
    for table in make():
        yield conform(table, schema)

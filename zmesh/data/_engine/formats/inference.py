"""Schema inference for formats without a footer: one pass over all files, before the first execution."""

import hashlib
import os
import pickle
import time
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import fields, replace
from functools import lru_cache, partial
from typing import Any

import pyarrow as pa

from zmesh._base.urls import redact
from zmesh.data._engine.base.aliases import Table
from zmesh.data._engine.base.task_context import collect_diagnostics
from zmesh.data._engine.conversion import arrow_numpy
from zmesh.data._engine.formats import bundles, files
from zmesh.data._engine.formats.files import Span, SplitFunction
from zmesh.data._engine.formats.paths import LOCAL_BYTES_MAX, File, are_few_local_files, local_bytes, refresh_files
from zmesh.data._engine.formats.sent_files import MTIME_RESOLUTION_S, is_reading_in_place
from zmesh.data._engine.tables.pieces import Piece, SizeHints
from zmesh.data._engine.tables.schemas import conform

SMALL_BYTES, SMALL_FILES = 256 << 10, 16  # up to these limits, scanning in the driver is faster than a task
REMEMBERED_MAX = 64  # sources whose schemas a process keeps
KEPT_PIECES_MAX, KEPT_PIECE_BYTES = 8, 2 << 20  # the parsed pieces that it keeps, and their size on disk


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
    result_names: tuple[str, ...] = ()  # the attributes that hold the outcome, if other datasets may reuse it
    _options: Any
    _plan: Any

    def __init__(self, found: Sequence[File], ordered: Sequence[File], wanted: int) -> None:
        self.found, self.wanted = refresh_files(found), wanted
        self.ordered = self.found if ordered is found else refresh_files(ordered)

    @property
    def is_small(self) -> bool:
        """Whether the files are scanned in the calling process."""
        return len(self.found) <= SMALL_FILES and sum(file.size for file in self.found) <= SMALL_BYTES

    @property
    def is_complete(self) -> bool:
        """Whether the schema is known."""
        return self._plan is not None

    def local_bytes(self) -> int | None:
        """See `Read.local_bytes`."""
        return local_bytes(self.found) if self._is_repeatable else None

    @property
    def _is_repeatable(self) -> bool:
        """Whether reading the files has no side effect."""
        return bool(self.result_names) and not getattr(self._options.parsing, "invalid_row_handler", None)

    def version(self) -> Hashable:
        """Return a value that identifies the options and the contents of the files, or None if there is none."""
        if not (self._is_repeatable and are_few_local_files(self.found)) or any(file.skips for file in self.found):
            return None
        may_hash = sum(file.size for file in self.found) <= LOCAL_BYTES_MAX
        versions = tuple(_version_of(file, may_hash=may_hash) for file in self.found)
        options = pickle.dumps([getattr(self._options, option.name) for option in fields(self._options)])
        return None if None in versions else (self.kind, self.wanted, options, versions)

    def remember(self, version: Hashable) -> None:
        """Keep the schema for other datasets, given the `version` before the scans."""
        if version is not None and version == self.version():
            _result_for(version).update({name: getattr(self, name) for name in self.result_names})

    def refresh(self) -> None:
        """Discard the schema if a file has been modified. Adopt that of an earlier dataset of the same files."""
        found = refresh_files(self.found)
        if any(
            (new.size, new.mtime_ns) != (old.size, old.mtime_ns) for new, old in zip(found, self.found, strict=True)
        ):
            by_path = {file.path: file for file in found}
            self.found, self.ordered = found, [by_path[file.path] for file in self.ordered]
            self.reset()
        if not self.is_complete and (version := self.version()) is not None:
            vars(self).update(_result_for(version))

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
        return [
            Piece(partial(_scan_all, scan, group, self.bundling), origin=redact(group[0][0].path)) for group in lenient
        ]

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
        version = self.version() if is_reading_in_place() else None
        pieces = []
        for group in groups:
            piece = files.span_piece(read, group)
            load = partial(_conformed, schema, partial(bundles.read, self.bundling, read, group))
            if version is not None and piece.bytes <= KEPT_PIECE_BYTES and not piece.is_single_task:
                ranges = tuple((file.path, span, *file.extra.items()) for file, span in group)
                load = partial(_load_once, (version, schema, ranges), load)
            pieces.append(replace(piece, load=load))
        return pieces


def _load_once(key: Hashable, load: Callable[[], Iterable[Table]]) -> Iterator[Table]:
    """Yield the tables of a piece, which this process keeps for the next queries of the same files."""
    kept = _tables_for(key)
    if not kept:
        kept[:] = [*load()]
    yield from kept


@lru_cache(KEPT_PIECES_MAX)
def _tables_for(key: Hashable) -> list[Table]:
    """Return the list in which the tables of a piece are kept. It is empty until they have been read."""
    return []


@lru_cache(REMEMBERED_MAX)
def _result_for(version: Hashable) -> dict[str, Any]:
    """Return the dict in which the outcome of an inference is kept. It is empty until one has finished."""
    return {}


def _version_of(file: File, *, may_hash: bool) -> Hashable:
    """Return a value that changes whenever a local file does, or None."""
    with suppress(OSError), open(file.path, "rb") as stream:  # unlike `stat`, this refreshes the attributes on NFS
        status = os.fstat(stream.fileno())
        if (status.st_size, status.st_mtime_ns) != (file.size, file.mtime_ns):
            return None
        version = file.path, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
        if status.st_ctime < time.time() - MTIME_RESOLUTION_S:
            return version
        if may_hash:  # a further write may not change the times yet
            return version, hashlib.sha256(stream.read()).digest()
    return None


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

"""Parses small text files of the same layout as one, because the fixed cost of a file exceeds that of its rows.

This never changes a result. Only files with one row per line are bundled, and if a bundle causes any error,
its files are read separately.
"""

import itertools
import zlib
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

import pyarrow as pa

from zmesh.data._engine.base.aliases import Table
from zmesh.data._engine.base.task_context import collect_diagnostics, track_files
from zmesh.data._engine.formats import files, streams
from zmesh.data._engine.formats.files import WHOLE, Span
from zmesh.data._engine.formats.paths import File
from zmesh.data._engine.tables import blocks

FILE_BYTES_MAX = 128 << 10
FILES_MAX = 128  # per bundle


class Format(NamedTuple):
    """How the files of a format are bundled.

    Attributes:
        classify: Takes whole lines in UTF-8. Returns a key that only files of one layout share, or None if in doubt.
        detect: Returns the layout of a file.
        has_header: The first line is not a row.
    """

    classify: Callable[[bytes], Hashable]
    detect: Callable[[File], Any]
    has_header: bool


SEPARATE = Format(lambda lines: None, lambda file: None, has_header=False)  # bundles no files


@dataclass(frozen=True)
class _FileInMemory(File):
    content: bytes = b""

    def open(self, *, seekable: bool = True) -> Any:
        return pa.BufferReader(self.content)


class _Member(NamedTuple):
    file: File
    span: Span
    key: Hashable = None
    stored: bytes = b""
    lines: bytes = b""  # `stored`, with a final line end


def _member(form: Format, file: File, span: Span) -> _Member:
    if span != WHOLE or file.size > FILE_BYTES_MAX or not file.is_local:
        return _Member(file, span)
    try:
        with open(file.path, "rb", buffering=0) as stream:
            stored = stream.readall()
        stored.decode()
    except OSError, UnicodeDecodeError:
        return _Member(file, span)
    if b"\0" in stored or b"\n" not in stored or streams.compression_of(file):
        return _Member(file, span)
    lines = stored if stored.endswith(b"\n") else stored + b"\n"
    return _Member(file, span, form.classify(lines), stored, lines)


def _runs(form: Format, group: Sequence[tuple[File, Span]]) -> Iterator[Sequence[_Member]]:
    if len(group) == 1:  # there is nothing to bundle it with
        yield [_Member(*group[0])]
        return
    for key, run in itertools.groupby((_member(form, file, span) for file, span in group), lambda member: member.key):
        yield from itertools.batched(run, FILES_MAX if key else 1, strict=False)


def _parse(form: Format, members: Sequence[_Member], parse: Callable[[File], Any]) -> tuple[Any, list[Any]] | None:
    """Return the result for the rows of all files, and the layout of each; None if they must be read separately."""
    first, *others = members
    if not others:
        return None
    bodies = (member.lines.partition(b"\n")[2] if form.has_header else member.lines for member in others)
    content = b"".join([first.lines, *bodies])
    bundle = _FileInMemory(first.file.path, len(content), first.file.filesystem, skips=True, content=content)
    with collect_diagnostics() as diagnostics:
        try:
            layout = form.detect(bundle)
            result = parse(replace(bundle, layout=layout))
        except files.READ_ERRORS:
            return None
    heads = (member.stored[: streams.HEAD_BYTES] for member in members)
    storages = (replace(layout.storage, head_size=len(head), head_checksum=zlib.crc32(head)) for head in heads)
    layouts = [replace(layout, storage=storage) for storage in storages]
    has_changed = any(
        member.file.layout not in (None, detected) for member, detected in zip(members, layouts, strict=True)
    )
    return None if diagnostics.skipped or has_changed else (result, layouts)


def read(
    form: Format, read_span: Callable[[File, Span], Iterable[Any]], group: Sequence[tuple[File, Span]]
) -> Iterator[Any]:
    """Yield the tables of `files.read_spans`."""
    for members in _runs(form, group):
        table, _ = _parse(form, members, lambda file: pa.concat_tables(read_span(file, WHOLE))) or (None, ())
        lengths = [member.lines.count(b"\n") - form.has_header for member in members]
        from_paths = {name for member in members for name in member.file.extra}
        if table is None or len(table) != sum(lengths) or not from_paths.isdisjoint(table.column_names):
            yield from files.read_spans(read_span, [(member.file, member.span) for member in members])
        else:
            yield from with_path_columns(table, zip((member.file for member in members), lengths, strict=True))


def with_path_columns(table: Table, lengths: Iterable[tuple[File, int]]) -> Iterator[Table]:
    """Yield the rows of several files with the columns of their paths, given the number of rows in each file."""
    start = 0
    for _, run in itertools.groupby(lengths, lambda pair: pair[0].extra):
        same_partition = list(run)
        rows = sum(length for _, length in same_partition)
        track_files((file.path, length) for file, length in same_partition)
        yield files.with_extra(blocks.compact(table.slice(start, rows)), same_partition[0][0])
        start += rows


def scan(
    form: Format, scan_span: Callable[[File, Span], Any], group: Sequence[tuple[File, Span]]
) -> Iterator[tuple[str, Any]]:
    """Yield (path, result) for each range that can be scanned. A bundle's result is divided by its `split`."""
    for members in _runs(form, group):
        result, layouts = _parse(form, members, lambda file: scan_span(file, WHOLE)) or (None, ())
        results = result and result.split(layouts)
        results = results or [files.try_read(partial(scan_span, member.file, member.span)) for member in members]
        yield from (
            (member.file.path, file_result)
            for member, file_result in zip(members, results, strict=True)
            if file_result is not None
        )

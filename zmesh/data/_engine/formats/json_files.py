"""Reads JSON Lines, and documents that consist of objects or arrays of objects.

Python's parser defines the result. Arrow's faster parser is used only for lines, and only with an explicit schema.
"""

import copy
import itertools
import json
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Literal

import pyarrow as pa

from zmesh.data._engine.base.task_context import collect_diagnostics, record_skipped
from zmesh.data._engine.conversion.block_builder import from_rows, object_column
from zmesh.data._engine.formats import files, json_types, streams
from zmesh.data._engine.formats.files import Span
from zmesh.data._engine.formats.json_types import Shape, TooDeepError
from zmesh.data._engine.formats.paths import File, changed_error
from zmesh.data._engine.formats.streams import Storage
from zmesh.data._engine.tables import blocks

SCAN_BYTES = 1 << 20  # per chunk; Python parses a whole chunk if it has a new key or type
SAMPLE_BYTES = 16 << 10  # parsed by Python for an initial schema, if an eighth of this was not enough
_KINDS = {int: "a number", float: "a number", str: "a string", bool: "a boolean", list: "an array", dict: "an object"}
_SURROGATE = re.compile(r"\\u[dD][89a-fA-F]")
_SPACE = re.compile(r"[\s\ufeff\x1a\x1e]*")
_DECODER = json.JSONDecoder(strict=False)


@dataclass(frozen=True)
class Options:
    """The arguments of `read_json`.

    Attributes:
        parsing: A `pyarrow.json.ParseOptions`, or None.
        usual: With `on_error="skip"`, {key: its most frequent kind of value}. Lines with another kind are skipped.
    """

    lines: bool
    encoding: str | None
    parsing: Any
    usual: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Layout:
    """How one JSON file is written: with a row in each line, as arrays of rows, or as objects over several lines."""

    storage: Storage
    form: str

    def __str__(self) -> str:
        return f"{self.form}, {self.storage}"


LINES, ARRAY, OBJECTS = "one object per line", "an array", "objects over several lines"


def detect(file: File, options: Options) -> Layout:
    """Detect the layout of a file from its first lines."""
    storage = streams.probe(file, options.encoding)
    parts = streams.working_bytes(file, storage, storage.start, streams.HEAD_BYTES)
    head = next((part for part in parts if part.strip()), b"").lstrip()
    first, second, *_ = [*itertools.islice(filter(bytes.strip, head.splitlines()), 2), b"", b""]
    if first.startswith(b"[") and not (options.lines and second.startswith(b"{") and first.rstrip().endswith(b"]")):
        return Layout(storage, ARRAY)
    is_open = first.startswith(b"{") and second and not second.startswith(b"{") and not _is_complete(first)
    return Layout(storage, OBJECTS if is_open or getattr(options.parsing, "newlines_in_values", False) else LINES)


def classify(options: Options, lines: bytes) -> str | None:
    """See `bundles.Format`. No valid value continues from a line that ends in `}` to one that begins with `{`."""
    is_default = options.encoding is None and options.parsing is None
    is_enclosed = lines.startswith(b"{") and lines.endswith(b"}\n") and b"\r" not in lines
    return LINES if is_default and is_enclosed and lines.count(b"}\n{") + 1 == lines.count(b"\n") else None


def _is_complete(line: bytes) -> bool:
    try:
        _DECODER.raw_decode(line.decode(errors="replace"))
    except ValueError, RecursionError:
        return False
    return True


@dataclass(frozen=True)
class _Lines:
    """Whole lines in UTF-8, from an offset of a file."""

    text: bytes
    offset: int
    file: File
    storage: Storage
    usual: Mapping[str, str]

    def rows(self) -> list[dict[str, Any]]:
        """Parse the lines with Python."""
        rows = []
        first = None
        for number, line in enumerate(self.text.splitlines()):
            try:
                rows += [self._checked(row) for row in _objects(line.decode())]
            except (ValueError, RecursionError) as error:
                if first is None and (self.offset <= self.storage.start or not self.file.skips):
                    first = streams.line_at(self.file, self.storage, self.offset)
                problem = _depth_error_message() if isinstance(error, RecursionError) else getattr(error, "msg", error)
                message = f"invalid JSON: {problem}: {blocks.short_repr(line[:300].decode(errors='replace'))}"
                if first is not None and not self.file.skips:
                    advice = "on_error='skip' skips such lines"
                    raise pa.ArrowInvalid(f"{self.file.path}, line {first + number}: {message}; {advice}") from None
                record_skipped(self.file.path, first and first + number - 1, ValueError(message))
        return rows

    def _checked(self, row: dict[str, Any]) -> dict[str, Any]:
        if not self.usual:
            return row
        for name, kind in _kinds(row):
            if kind != self.usual.get(name, kind):
                raise ValueError(f"{name!r} is {kind}, not {self.usual[name]}")
        return row

    def table(self, schema: pa.Schema, other_keys: Literal["error", "ignore"] = "error") -> Any:
        """Parse the lines with Arrow, or return None if they do not fit the schema."""
        from pyarrow.json import ParseOptions

        if not len(schema) or self.text.lstrip()[:1] != b"{" or re.search(rb"\n[ \t]*null", self.text):
            return None  # Arrow would accept `null` as a row
        try:
            table = _parse_with_arrow(
                self.text, ParseOptions(explicit_schema=schema, unexpected_field_behavior=other_keys)
            )
            table.validate(full=True)
        except pa.ArrowInvalid, pa.ArrowNotImplementedError:
            return None
        return table


def _kinds(row: Mapping[str, Any]) -> list[tuple[str, str]]:
    return [(name, _KINDS[type(value)]) for name, value in row.items() if value is not None]


def _parse_with_arrow(text: bytes, parsing: Any) -> Any:
    from pyarrow.json import ReadOptions, read_json

    return read_json(pa.BufferReader(text), ReadOptions(use_threads=False, block_size=len(text) + 1), parsing)


def _depth_error_message() -> str:
    return f"values are nested deeper than the limit of {json_types.DEPTH_MAX} levels"


def _skip_space(text: str, position: int) -> int:
    space = _SPACE.match(text, position)
    assert space is not None
    return space.end()


def _objects(line: str) -> list[dict[str, Any]]:
    rows, position = [], _skip_space(line, 0)
    while position < len(line):
        row, end = _DECODER.raw_decode(line, position)
        rows.append(_as_row(row, line, position, end))
        position = end if end == len(line) else _skip_space(line, end)
    return rows


def _as_row(value: Any, text: str, start: int, end: int) -> dict[str, Any]:
    """Return a parsed value as a row whose strings are valid Unicode."""
    if type(value) is not dict:
        raise ValueError(f"a row must be an object; got {blocks.short_repr(value)}")
    if _SURROGATE.search(text, start, end):  # Arrow cannot hold half of a pair, such as a cut emoji
        return dict(json.loads(re.sub("[\ud800-\udfff]", "\ufffd", json.dumps(value, ensure_ascii=False))))
    return value


class _Document:
    """Parses a file that is not split at lines, one row at a time."""

    def __init__(self, file: File, storage: Storage, size: int) -> None:
        self._file, self._size = file, size
        self._parts = streams.working_bytes(file, storage, storage.start, size)
        # `_text` is Latin-1, which preserves the bytes, so that each row can be decoded separately like a line.
        self._storage, self._text, self._position, self._line = storage, "", 0, 1

    def batches(self) -> Iterator[list[dict[str, Any]]]:
        """Yield the rows, about `size` bytes of them at a time."""
        rows: list[dict[str, Any]] = []
        size = 0
        try:
            for row, length in self._rows():
                rows.append(row)
                size += length
                if size >= self._size:
                    yield rows
                    rows, size = [], 0
        except files.READ_ERRORS:
            if rows and self._file.skips:
                yield rows
            raise
        if rows:
            yield rows

    def _rows(self) -> Iterator[tuple[dict[str, Any], int]]:
        while character := self._peek():
            if character != "[":
                yield from self._row()
                continue
            self._position += 1
            while self._peek() != "]":
                yield from self._row()
                character = self._peek()
                if character not in (",", "]"):
                    raise self._error("Expecting ',' or ']'", self._position)
                self._position += character == ","
            self._position += 1

    def _peek(self) -> str:
        """Skip whitespace, and return the next character, or "" at the end of the file."""
        while True:
            self._position = _skip_space(self._text, self._position)
            if self._position < len(self._text) or not self._read():
                return self._text[self._position : self._position + 1]

    def _read(self) -> bool:
        """Discard the parsed text, and read enough to double the buffer. Return False at the end of the file."""
        rest = self._text[self._position :]
        streams.check_line(len(rest), self._file)
        parts: list[bytes] = []
        while sum(map(len, parts)) <= len(rest) and (part := next(self._parts, None)) is not None:
            parts.append(part)
        if parts:
            self._line += self._text.count("\n", 0, self._position)
            self._text, self._position = rest + b"".join(parts).decode("latin-1"), 0
        return bool(parts)

    def _row(self) -> Iterator[tuple[dict[str, Any], int]]:
        while True:
            try:
                value, end = _DECODER.raw_decode(self._text, self._position)
                if end < len(self._text) or not self._read():
                    break
            except json.JSONDecodeError as error:
                may_continue = error.msg.startswith("Unterminated") or error.pos > len(self._text) - 16
                if not (may_continue and self._read()):
                    raise self._error(error.msg, error.pos) from None
            except RecursionError:
                raise self._error(_depth_error_message(), self._position) from None
        start, self._position = self._position, end
        text = self._text[start:end]
        try:
            if not text.isascii():
                text = streams.to_utf8(text.encode("latin-1"), replace(self._file, skips=False), self._storage).decode()
                value = _DECODER.decode(text)
            yield _as_row(value, text, 0, len(text)), len(text)
        except ValueError as error:
            if isinstance(error, UnicodeError) and not self._file.skips:
                raise
            if not self._file.skips:
                raise self._error(str(error), start) from None
            record_skipped(self._file.path, None, ValueError(f"{error}, in line {self._line_at(start)}"))

    def _line_at(self, position: int) -> int:
        return self._line + self._text.count("\n", 0, position)

    def _error(self, problem: str, position: int) -> Exception:
        error: Exception = pa.ArrowInvalid(
            f"{self._file.path}, line {self._line_at(position)}: invalid JSON: {problem}"
        )
        return error


def _batches(
    options: Options, file: File, layout: Layout, span: Span, size: int
) -> Iterator[_Lines | list[dict[str, Any]]]:
    storage = layout.storage
    if layout.form != LINES:
        yield from _Document(file, storage, size).batches()
        return
    for offset, data in streams.chunks(file, storage, storage.start, *span, size):
        yield _Lines(streams.to_utf8(data, file, storage), offset, file, storage, options.usual)


def _schema(shape: Shape) -> Any:
    """Return the schema with which Arrow can parse rows of a shape; an empty one if it cannot."""
    kind = shape.type()
    return pa.schema(list(kind) if kind is not None and pa.types.is_struct(kind) else [])


@dataclass
class Scan:
    """What schema inference has found in a range of a file. `refusal` describes a limit that the file exceeds."""

    layout: Layout
    shape: Shape
    refusal: str | None = None
    kinds: Counter[tuple[str, str]] = field(default_factory=Counter)  # lines per (key, kind of value)

    def split(self, layouts: Sequence[Layout]) -> "list[Scan] | None":
        """Return scans for the files of a bundle that merge to this one, or None if one file exceeds a limit."""
        first, *others = layouts
        return None if self.refusal else [replace(self, layout=first), *(Scan(layout, Shape()) for layout in others)]


def scan(options: Options, file: File, span: Span) -> Scan:
    """Return the shape of the rows in a range of a file."""
    result = Scan(detect(file, options), Shape())
    with files.suppress_corruption():
        try:
            for batch in _batches(options, file, result.layout, span, SCAN_BYTES):
                result.shape.merge(_shape_of(batch, result), is_row=True)
                if len(result.shape.fields) > streams.COLUMNS_MAX:
                    result.refusal = f"the rows have more distinct keys than the limit of {streams.COLUMNS_MAX:,}"
                    break
        except TooDeepError:
            result.refusal = _depth_error_message()
    return result


def _shape_of(batch: _Lines | list[dict[str, Any]], result: Scan) -> Shape:
    """Return the shape of a batch, and count the kinds of its values."""
    if isinstance(batch, list):
        return json_types.shape_of_values(batch)
    for size in (SAMPLE_BYTES // 8, SAMPLE_BYTES)[: 1 if result.shape.count else 2]:
        if len(batch.text) <= 2 * size:
            break
        expected = result.shape
        if not expected.count:
            sample = batch.text[: batch.text.rfind(batch.storage.newline, 0, size) + 1]
            with collect_diagnostics():
                expected = json_types.shape_of_values(replace(batch, text=sample).rows())
        table = batch.table(_schema(expected))
        shape = None if table is None else json_types.shape_of_array(table.to_struct_array().combine_chunks())
        if table is not None and shape is not None:
            for name, column in zip(table.column_names, table.columns, strict=True):
                for value in column.drop_null()[:1].to_pylist():
                    result.kinds[name, _KINDS[type(value)]] += shape.fields[name].count
            return shape
    rows = batch.rows()
    result.kinds.update(pair for row in rows for pair in _kinds(row))
    return json_types.shape_of_values(rows)


@dataclass(frozen=True)
class Plan:
    """The inferred schema with which all files are read.

    Attributes:
        types: {column: its type}. None stands for Python objects.
        mixed: Columns of strings in which other values are kept as their JSON text.
        refusals: {path: the limit that the file exceeds}.
        is_narrowed: The files have further columns, which are not needed.
    """

    types: Mapping[str, Any]
    mixed: frozenset[str]
    refusals: Mapping[str, str]
    is_narrowed: bool = False


def read(options: Options, plan: Plan, file: File, span: Span = files.WHOLE) -> Iterator[Any]:
    """Yield the tables of a range of a file."""
    if file.path in plan.refusals:
        raise ValueError(f"{file.path}: {plan.refusals[file.path]}")
    layout = file.layout or detect(file, options)
    if file.layout:
        streams.check_unchanged(file, layout.storage)
    # Arrow would keep the rare strings in a column of numbers that is read as text.
    needs_python = any(kind is None for kind in plan.types.values()) or not plan.mixed.isdisjoint(options.usual)
    schema = pa.schema({} if needs_python else plan.types)
    size = streams.CHUNK_BYTES if layout.form == LINES and 0 < len(schema) < 200 else SCAN_BYTES
    for batch in _batches(options, file, layout, span, size):
        table = batch.table(schema, "ignore" if plan.is_narrowed else "error") if isinstance(batch, _Lines) else None
        if table is None:
            table = _table(batch.rows() if isinstance(batch, _Lines) else batch, plan, file)
        if len(table):
            from_path = [name for name in file.extra if name in plan.types and table[name].null_count == len(table)]
            yield table.drop_columns(from_path) if from_path else table


def _table(rows: Sequence[dict[str, Any]], plan: Plan, file: File) -> Any:
    if not (plan.is_narrowed or plan.types.keys() >= set(itertools.chain.from_iterable(rows))):
        raise changed_error(file)
    columns = {}
    for name, kind in plan.types.items():
        values = [row.get(name) for row in rows]
        if kind in (pa.bool_(), pa.string()):
            values = [value if value == value else None for value in values]
        if name in plan.mixed:
            values = [value if value is None or type(value) is str else json.dumps(value) for value in values]
        try:
            columns[name] = object_column(values) if kind is None else pa.array(values, kind)
        except pa.ArrowException, OverflowError:
            raise changed_error(file) from None
        if kind is not None and pa.types.is_integer(kind) and float in set(map(type, values)):
            raise changed_error(file)  # Arrow would truncate the fraction
    return pa.table(columns) if columns else from_rows(rows, file.path)


def read_with_schema(options: Options, file: File, span: Span = files.WHOLE) -> Iterator[Any]:
    """Yield the tables of a range of a file as Arrow reads them with the user's `explicit_schema`."""
    for batch in _batches(options, file, detect(file, options), span, streams.CHUNK_BYTES):
        if isinstance(batch, _Lines) and batch.text.lstrip()[:1] == b"{":
            try:
                table = _with_user_schema(batch.text, options)
            except pa.ArrowInvalid:
                pass
            else:
                yield table
                continue
        rows = batch.rows() if isinstance(batch, _Lines) else batch
        yield from _read_matching([json.dumps(row).encode() for row in rows], options, file)


def _with_user_schema(text: bytes, options: Options) -> Any:
    table = _parse_with_arrow(text, options.parsing)
    declared = options.parsing.explicit_schema.names
    schema = pa.schema([_as_text(column) if column.name not in declared else column for column in table.schema])
    if schema.names == declared:
        return table
    parsing = copy.copy(options.parsing)  # Arrow drops leading nulls of a list unless it is given all types
    parsing.explicit_schema = schema
    return _parse_with_arrow(text, parsing)


def _as_text(column: Any) -> Any:
    """Return a field with strings in place of timestamps, also within lists and structs."""
    kind = column.type
    if pa.types.is_struct(kind):
        return column.with_type(pa.struct(map(_as_text, kind)))
    if pa.types.is_list(kind):
        return column.with_type(pa.list_(_as_text(kind.value_field)))
    return column.with_type(pa.string()) if pa.types.is_timestamp(kind) else column


def _read_matching(lines: Sequence[bytes], options: Options, file: File) -> Iterator[Any]:
    """Yield tables of the lines that fit the user's schema. The others are found by bisection."""
    try:
        tables = [_with_user_schema(b"\n".join(lines), options)] if lines else []
    except pa.ArrowInvalid as error:
        if not file.skips:
            raise
        if len(lines) == 1:
            record_skipped(file.path, None, error, None, blocks.short_repr(lines[0]))
            return
        half = len(lines) // 2
        tables = [*_read_matching(lines[:half], options, file), *_read_matching(lines[half:], options, file)]
    yield from tables


def split_offsets(options: Options, file: File, count: int) -> Sequence[int] | None:
    """Return where a large file is split, or None if it is read as a stream."""
    layout = files.try_read(partial(detect, file, options))
    return files.even_offsets(file, count) if layout and layout.form == LINES and layout.storage.can_split else None

"""Reads a range of a CSV file. Arrow splits it into strings, which are then profiled or converted."""

import copy
import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh.data._engine.base.aliases import Table
from zmesh.data._engine.base.lazy_modules import pc
from zmesh.data._engine.base.task_context import record_skipped
from zmesh.data._engine.conversion import arrow_numpy
from zmesh.data._engine.formats import csv_dialect, csv_quotes, csv_types, files, streams
from zmesh.data._engine.formats.csv_dialect import BLANKS, Dialect, Options
from zmesh.data._engine.formats.csv_types import Converter, Profile
from zmesh.data._engine.formats.files import Span
from zmesh.data._engine.formats.paths import File, changed_error
from zmesh.data._engine.tables import blocks
from zmesh.exceptions import ConfigError


class _Rows:
    """The rows in a range of a file, as tables of strings.

    Attributes:
        row_starts: Offsets at which a row is known to begin.
        spans_lines: Not every line begins a row.
        is_cut_in_quotes: The range ends inside a quoted value, so the next range does not begin with a row.
    """

    def __init__(
        self, options: Options, file: File, dialect: Dialect, span: Span, *, ends_row: bool, is_scan: bool = False
    ) -> None:
        self._is_scan = is_scan  # its range may begin inside a quoted value
        self._options, self._file, self._dialect, self._span = options, file, dialect, span
        self._ends_row = ends_row or span.end is None or span.end >= file.size
        self._is_first = span.start <= dialect.data_start
        self._offset, self._line, self._text = 0, dialect.data_line, b""  # position and content of the current chunk
        self._row_lines: list[int] | None = None
        self._kept_rows: Any = None
        self.row_starts: list[int] = []
        self.spans_lines = self.is_cut_in_quotes = False

    def tables(self, names: Sequence[str], size: int | None = None) -> Iterator[Any]:
        """Yield a table with these columns for each chunk."""
        storage = self._dialect.storage
        for checked in self._checked_chunks(size):
            self._text, self._row_lines = streams.to_utf8(checked.text, self._file, storage), None
            if self._text:
                yield self._table(names)

    def _checked_chunks(self, size: int | None) -> Iterator[csv_quotes.CheckedChunk]:
        dialect, parsing = self._dialect, self._options.parsing
        chunks = streams.chunks(self._file, dialect.storage, dialect.data_start, *self._span, size)
        quote = (parsing.quote_char or "").encode()
        pending: list[bytes] = []
        previous_text = b""
        for offset, data in itertools.chain(chunks, [(0, b"")]):
            if not data and not (pending and self._ends_row):
                self.is_cut_in_quotes = bool(pending)
                return
            self._line += previous_text.count(dialect.storage.newline) if self._is_first else 0
            self._offset, previous_text = self._offset if pending else offset, b""
            pending.append(data)
            is_last = not data or (len(pending) > 1 and sum(map(len, pending)) > streams.LINE_BYTES_MAX)
            if len(pending) > 1 and not is_last and quote not in data:
                continue
            text = b"".join(pending)
            checked = csv_quotes.check(text, dialect, parsing, is_last=is_last)
            self.spans_lines |= checked.spans_lines
            self._report_quotes(checked, text)
            if checked.used:
                self.row_starts.append(self._offset)
                yield checked
            pending = [text[checked.used :]] if checked.used < len(text) else []
            self._offset, previous_text = self._offset + checked.used, checked.text

    def _report_quotes(self, checked: csv_quotes.CheckedChunk, text: bytes) -> None:
        newline = self._dialect.storage.newline
        line = position = 0
        for start in checked.unclosed:
            line, position = line + text.count(newline, position, start), start
            shown = text[start : start + 60].splitlines()[0].decode(errors="replace")
            advice = "close it, or pass parse_options=pyarrow.csv.ParseOptions(quote_char=False)"
            self.reject(line, f"the quote that opens {shown!r} is not closed", advice)
        if self._is_scan:
            return
        if checked.has_doubtful_escapes and not self._options.has_parse_options:
            raise ConfigError(
                f"{self._file.path}: some backslashes seem to be escapes; if all are, pass "
                "parse_options=pyarrow.csv.ParseOptions(escape_char='\\\\'), or else escape_char=False"
            )
        if self._dialect.quotes_text:  # such a writer leaves no stray quotes
            return
        for start in [*checked.stray, *checked.suspicious]:
            shown = text[start : start + 60].decode(errors="replace")
            line = streams.line_at(self._file, self._dialect.storage, self._offset + start)
            raise ConfigError(
                f"{self._file.path}, line {line}: the quoted value {shown!r} holds lines that look like rows; pass "
                "parse_options=pyarrow.csv.ParseOptions(quote_char=False) if the quote is a stray one, or "
                "newlines_in_values=True if not"
            )

    def reject(self, line: int, problem: str, advice: str) -> None:
        """Record the row at a line of the current chunk as skipped, or raise an error with its line number."""
        if self._file.skips:
            if self._is_first:
                record_skipped(self._file.path, self._line + line, ValueError(problem))
            else:
                record_skipped(
                    self._file.path, None, ValueError(f"{problem}, {line} lines after byte {self._offset:,}")
                )
            return
        first = self._line if self._is_first else streams.line_at(self._file, self._dialect.storage, self._offset)
        where = f"{self._file.path}, line {first + line}"
        raise pa.ArrowInvalid(f"{where}: {problem}; {advice}; on_error='skip' skips such rows") from None

    def line_of(self, row: int) -> int:
        """Return the line, within the current chunk, on which a row of the chunk's table begins."""
        if self._row_lines is None:
            lines = [line.decode() for line in self._text.splitlines(keepends=True)]
            records = csv_dialect.records(lines, self._dialect.delimiter, self._options.parsing.quote_char)
            self._row_lines = [record.start for record in records if self._is_parsed(record)]
        row = row if self._kept_rows is None else int(self._kept_rows[row])
        return self._row_lines[row] if row < len(self._row_lines) else row

    def _is_parsed(self, row: csv_dialect.Record) -> bool:
        """Return whether a row appears in the table that `_parse` returns."""
        width, mode = self._dialect.width, self._options.ragged_rows
        if len(row.fields) == width:
            return row.fields != [""]
        is_filled = any(written.strip(BLANKS) for written in row.fields)
        return is_filled and (mode == "truncate" or (mode == "pad" and not any(row.cells[width:])))

    def _table(self, names: Sequence[str]) -> Any:
        dialect = self._dialect
        all_names = blocks.deduplicate_names([*dialect.names, *[""] * dialect.has_trailing_delimiter])
        table = self._parse(all_names, [*(names or all_names[:1]), *all_names[len(dialect.names) :]], reports=True)
        is_dropped = np.zeros(len(table), bool)
        if dialect.width > 1 and self._options.skip_empty_rows is not False and _blank_rows(table).any():
            is_empty = _blank_rows(table if table.num_columns == len(all_names) else self._parse(all_names, all_names))
            if self._options.skip_empty_rows or not dialect.quotes_text:
                is_dropped = is_empty
        self._kept_rows = None
        may_repeat = len(dialect.names) > 1 and self._options.declared_type(dialect.names[0]) is None
        if may_repeat and _header_rows(table, dialect.names).any():
            for row in np.flatnonzero(_header_rows(self._parse(all_names, all_names), dialect.names)).tolist():
                advice = f"remove it, or pass column_types={{{dialect.names[0]!r}: str}} to read it as a row"
                self.reject(self.line_of(row), "the header is repeated", advice)
                is_dropped[row] = True
        if dialect.has_trailing_delimiter and self._options.ragged_rows != "truncate":
            for row in np.flatnonzero(~_blank_rows(table.select([all_names[-1]]))).tolist():
                self.reject(
                    self.line_of(row),
                    "the row has more values than the header",
                    "add the missing name, or pass ragged_rows='truncate'",
                )
                is_dropped[row] = True
        if is_dropped.any():
            self._kept_rows = np.flatnonzero(~is_dropped)
            table = table.filter(arrow_numpy.array(~is_dropped))
        return table.select(names)

    def _parse(self, all_names: Sequence[str], names: Sequence[str], *, reports: bool = False) -> Any:
        from pyarrow import csv

        options, dialect = self._options, self._dialect
        invalid: list[Any] = []
        ragged: list[Any] = []
        skipped: list[int] = []

        def handle(row: Any) -> str:
            skipped.append(row.number)
            if options.ragged_rows != "error" and self._accepts(row):
                ragged.append(row)
            elif reports and row.text.strip(BLANKS + dialect.delimiter):
                invalid.append(row)
            return "skip" if self._file.skips or options.parsing.invalid_row_handler or not invalid else "error"

        parsing = copy.copy(options.parsing)
        parsing.delimiter, parsing.invalid_row_handler, parsing.newlines_in_values = dialect.delimiter, handle, False
        user_options = options.converting
        has_null_words = dialect.has_bare_nulls and user_options.null_values == csv.ConvertOptions().null_values
        bare_nulls = ["", "NA", "NULL", "\\N"] if has_null_words else [""]
        converting = csv.ConvertOptions(
            check_utf8=False,
            column_types=dict.fromkeys(names, pa.string()),
            include_columns=list(names),
            strings_can_be_null=user_options.strings_can_be_null or dialect.quotes_text,
            quoted_strings_can_be_null=user_options.strings_can_be_null and user_options.quoted_strings_can_be_null,
            null_values=user_options.null_values if user_options.strings_can_be_null else bare_nulls,
        )
        reading = csv.ReadOptions(use_threads=False, block_size=len(self._text) + 1, column_names=list(all_names))
        try:
            table = csv.read_csv(pa.BufferReader(self._text), reading, parsing, converting)
        finally:
            self._report_invalid(invalid)
        if ragged:
            numbers = [np.setdiff1d(np.arange(1, len(table) + len(skipped) + 1), skipped)]
            tables, parsing.invalid_row_handler, converting.include_missing_columns = [table], None, True
            ragged.sort(key=lambda row: row.actual_columns)
            for width, run in itertools.groupby(ragged, lambda row: row.actual_columns):
                rows = list(run)
                text = "".join(f"{row.text}\n" for row in rows).encode()
                reading.column_names = blocks.deduplicate_names([*all_names, *[""] * (width - len(all_names))])[:width]
                tables.append(csv.read_csv(pa.BufferReader(text), reading, parsing, converting))
                numbers.append(np.array([row.number for row in rows]))
            table = pa.concat_tables(tables).take(arrow_numpy.array(np.argsort(np.concatenate(numbers))))
        if dialect.is_padded:
            table = pa.table([pc.ascii_trim(column, " ") for column in table.columns], table.column_names)
        return table

    def _accepts(self, row: Any) -> bool:
        """Return whether `ragged_rows` applies to a row that Arrow has found too short or too long."""
        delimiter, quote = self._dialect.delimiter, self._options.parsing.quote_char or ""
        if not row.text.strip(BLANKS + delimiter):
            return False
        extra = row.actual_columns - row.expected_columns
        if extra < 0 or self._options.ragged_rows == "truncate":
            return True
        return all(cell.strip(BLANKS) in ("", 2 * quote) for cell in row.text.rsplit(delimiter, extra)[1:])

    def _report_invalid(self, rows: Sequence[Any]) -> None:
        handler, newline = self._options.parsing.invalid_row_handler, self._dialect.storage.newline
        text = b"\n" + self._text.replace(b"\r", b"\n") + b"\n" if rows else b""
        line = position = 0
        for row in rows:
            if handler is not None and not self._file.skips and handler(row) == "skip":
                continue
            start = max(position, text.find(b"\n" + row.text.encode().replace(b"\r", b"\n") + b"\n", position))
            line, position = line + self._text.count(newline, max(0, position - 1), start), start + 1
            problem = (
                f"Expected {row.expected_columns} columns, got {row.actual_columns}: {blocks.short_repr(row.text)}"
            )
            advice = (
                f"it was read with delimiter={self._dialect.delimiter!r} and skip_rows={self._dialect.skip_rows}: "
                "change these if the header is elsewhere, and quote values that contain the delimiter"
            )
            if row.actual_columns < row.expected_columns:
                advice += "; ragged_rows='pad' fills short rows with nulls"
            else:
                advice += "; ragged_rows='truncate' drops the extra values"
            if row.actual_columns == row.expected_columns + 1 and not self._options.reading.column_names:
                advice += (
                    "; if each row begins with a name that the header lacks, as R writes it, pass "
                    f"skip_rows={self._dialect.data_line - 1} and "
                    "read_options=pyarrow.csv.ReadOptions(column_names=['row', ...])"
                )
            self.reject(line, problem, advice)


def _cells(column: Any) -> Any:
    return column.chunk(0) if column.num_chunks == 1 else column.combine_chunks()


def _blank_rows(table: Table) -> Any:
    """Return for each row whether all its cells are empty or blank."""
    is_blank = np.ones(len(table), bool)
    for column in table.columns:
        is_blank &= csv_types.is_blank(_cells(column))
        if not is_blank.any():
            break
    return is_blank


def _header_rows(table: Table, names: Sequence[str]) -> Any:
    """Return for each row whether its cells equal the names of their columns."""
    is_header = np.ones(len(table), bool)
    for name, column in zip(table.column_names, table.columns, strict=True):
        if name in names:
            is_header &= csv_types.lengths(_cells(column)) == len(name.encode())
            if not is_header.any():
                break
            rows = np.flatnonzero(is_header)
            is_equal = pc.equal(_cells(column).take(arrow_numpy.array(rows)), arrow_numpy.scalar(name))
            is_header = np.zeros(len(table), bool)
            is_header[rows[arrow_numpy.to_numpy(pc.indices_nonzero(is_equal))]] = True
    return is_header


@dataclass
class Scan:
    """What schema inference has found in a range of a file; see `_Rows`."""

    dialect: Dialect
    profiles: dict[str, Profile] = field(default_factory=dict)
    row_starts: list[int] = field(default_factory=list)
    spans_lines: bool = False
    is_cut_in_quotes: bool = False

    def split(self, dialects: Sequence[Dialect]) -> "list[Scan]":
        """Return scans for the files of a bundle that merge to this one."""
        first, *others = dialects
        return [Scan(first, self.profiles), *map(Scan, others)]


def classify(options: Options, lines: bytes) -> tuple[bytes, bool] | None:
    """See `bundles.Format`."""
    return csv_dialect.plain_layout(lines, options)


def scan(options: Options, file: File, span: Span, size: int | None = None, chunks: int | None = None) -> Scan:
    """Profile the columns in a range of a file. `chunks` limits the number of chunks that are read."""
    dialect = file.layout or csv_dialect.detect(file, options)
    result = Scan(
        dialect, dict.fromkeys(dialect.names, Profile()) | dict.fromkeys(dialect.text_columns, csv_types.TEXT)
    )
    if not dialect.names:
        return result
    rows, converter = _Rows(options, file, dialect, span, ends_row=False, is_scan=True), Converter(options, dialect)
    profiled = (None, pa.float32(), pa.float64()) if converter.may_be_ambiguous else (None,)
    names = [name for name in dialect.names if options.declared_type(name) in profiled]
    with files.suppress_corruption():
        for table in itertools.islice(rows.tables(names, size), chunks):
            for name, column in zip(names, table.columns, strict=True):
                if result.profiles[name].type != pa.string():
                    result.profiles[name] &= converter.profile(_cells(column))
    result.row_starts, result.spans_lines = rows.row_starts, rows.spans_lines
    result.is_cut_in_quotes = rows.is_cut_in_quotes
    return result


@dataclass(frozen=True)
class Plan:
    """The inferred schema with which all files are read.

    Attributes:
        types: The columns of all files and their types.
        spellings: {name in some file: name of the column}, where they differ in case.
        wanted: The columns to read.
        is_guess: The types come from the first rows only, so a task must fail if a value does not fit.
    """

    types: Mapping[str, Any]
    spellings: Mapping[str, str]
    wanted: Sequence[str]
    is_guess: bool = False


def read(options: Options, plan: Plan, file: File, span: Span = files.WHOLE) -> Iterator[Any]:
    """Yield the tables of a range of a file. Wanted columns that the file lacks are omitted."""
    dialect = file.layout or csv_dialect.detect(file, options)
    if not dialect.names:
        return
    if file.layout:
        streams.check_unchanged(file, dialect.storage)
    columns = {name: plan.spellings.get(name, name) for name in dialect.names}
    if not _fits_plan(options, plan, dialect, columns):
        raise changed_error(file)
    wanted = {*plan.wanted}
    names = [name for name in dialect.names if columns[name] in wanted]
    rows, converter = _Rows(options, file, dialect, span, ends_row=not plan.is_guess), Converter(options, dialect)
    types, is_empty = [plan.types[columns[name]] for name in names], True
    for table in rows.tables(names):
        if plan.is_guess and is_empty and _has_ambiguous_numbers(table, types, converter):
            raise ConfigError(f"the decimal mark of {file.path} must be inferred from all rows")
        try:
            arrays = _converted(table, options, types, converter)
        except pa.ArrowInvalid:
            table = _without_invalid(table, options, converter, rows)
            arrays = _converted(table, options, types, converter)
        if any(array is None for array in arrays):
            raise changed_error(file)
        is_empty = False
        yield pa.table(arrays, [columns[name] for name in names]) if names else table
    if rows.is_cut_in_quotes:
        raise ConfigError(f"{file.path} was split inside a quoted value")
    if is_empty:
        yield pa.table({columns[name]: pa.nulls(0) for name in names})


def _fits_plan(options: Options, plan: Plan, dialect: Dialect, columns: dict[str, str]) -> bool:
    """Return whether the plan has all columns of a file, with strings where the file has marked text."""
    if not plan.types.keys() >= {*columns.values()}:
        return False
    undeclared = [name for name in dialect.text_columns if options.declared_type(name) is None]
    return all(plan.types[columns[name]] == pa.string() for name in undeclared)


def _has_ambiguous_numbers(table: Any, types: list[pa.DataType], converter: Converter) -> bool:
    if not converter.may_be_ambiguous:
        return False
    floats = (cells for cells, kind in zip(table.columns, types, strict=True) if pa.types.is_floating(kind))
    return bool(csv_types.ambiguous_number([converter.profile(_cells(cells)) for cells in floats]))


def _converted(table: Table, options: Options, types: Sequence[Any], converter: Converter) -> list[Any]:
    """Convert the columns. A column that does not fit its inferred type becomes None."""
    return [
        (converter.inferred if options.declared_type(name) is None else converter.declared)(_cells(column), kind)
        for name, column, kind in zip(table.column_names, table.columns, types, strict=True)
    ]


def _without_invalid(table: Table, options: Options, converter: Converter, rows: _Rows) -> Any:
    """Reject the rows with a value that does not match `column_types`, and return the others."""
    is_valid = np.ones(len(table), bool)
    for name, column in zip(table.column_names, table.columns, strict=True):
        if (kind := options.declared_type(name)) is None:
            continue
        for row in _unconvertible(_cells(column), kind, converter, 0):
            if is_valid[row]:
                problem = f"{blocks.short_repr(column[row].as_py())} in column {name!r} is not a valid {kind}"
                rows.reject(rows.line_of(row), problem, "check column_types= and decimal=")
                is_valid[row] = False
    return table.filter(arrow_numpy.array(is_valid))


def _unconvertible(cells: Any, kind: Any, converter: Converter, first: int) -> Iterator[int]:
    """Yield the indexes of the cells that cannot be converted to a type. They are found by bisection."""
    try:
        converter.declared(cells, kind)
    except pa.ArrowInvalid:
        half = len(cells) // 2
        if half:
            yield from _unconvertible(cells[:half], kind, converter, first)
            yield from _unconvertible(cells[half:], kind, converter, first + half)
        else:
            yield first

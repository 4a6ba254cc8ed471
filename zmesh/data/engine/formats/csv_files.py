"""Reads CSV: a file, or some lines of one."""

import contextlib
import copy
import re
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import pyarrow as pa

from zmesh.data.engine import blocks
from zmesh.data.engine.chain import leave_out
from zmesh.data.engine.formats.files import has_plain_lines, lines_of
from zmesh.data.engine.formats.paths import File
from zmesh.data.engine.imports.later import pc
from zmesh.exceptions import ConfigError, SchemaError

FIRST_BYTES = 1 << 18  # of a file that is read in parts: its columns, and their types, hold for all of them


def read(
    options: dict[str, Any], columns: Sequence[str], file: File, start: int = 0, end: int | None = None
) -> Iterator[Any]:
    """Read CSV.

    Args:
        options: read_options, parse_options and convert_options of pyarrow.csv.
        columns: others may be left out; none: all are needed.
    """
    from pyarrow import csv as arrow_csv

    text = lines_of(file, start, end)
    if not text.strip():
        return
    parsing = _parsing(options, file)
    reading = copy.copy(options.get("read_options") or arrow_csv.ReadOptions())
    if end is not None and end < file.size and _ends_in_quotes(text, parsing):
        raise ConfigError(
            "a value holds an end of line: parse_options needs newlines_in_values=True, or quote_char=False if a quote "
            "is never closed"
        )
    reading.use_threads = False
    converting = copy.copy(options.get("convert_options") or arrow_csv.ConvertOptions())
    head = lines_of(file, 0, FIRST_BYTES) if _is_part(file, start, end) else b""
    first = _first_types(head, reading, parsing, converting) if head else pa.schema([])
    texts = {one.name: one.type for one in first if one.type == pa.string() and first.names.count(one.name) == 1}
    converting.column_types = texts | converting.column_types  # else "007" would be a number in some parts
    at_first = copy.copy(reading)
    if start:
        reading.column_names, reading.autogenerate_column_names = first.names, False
    kinds = dict(zip(blocks.unlike(first.names), first.types, strict=True))

    def parsed(text: bytes, converting: Any = converting) -> Any:
        table = _table(text, start, reading, parsing, converting)
        late = [one.name for one in table.schema if kinds.get(one.name) == pa.null() and one.type != pa.null()]
        if late:
            written = partial(_as_written, late, parsing, converting)
            marks = written(head, 0, at_first)
            table = _with_texts(table, late, partial(written, text, start, reading), marks)
        table = table.rename_columns(blocks.unlike(table.column_names))
        places = f"the first rows of {file.path}", "later ones"
        for one in table.schema:  # a SchemaError if the types do not fit
            blocks.wider(one.name, kinds.get(one.name, one.type), one.type, places)
        return table

    table = None
    if file.skips:
        parsing = copy.copy(parsing)
        parsing.invalid_row_handler = partial(_left_out, file, start)
        try:
            table = parsed(text)
        except (pa.ArrowInvalid, SchemaError):
            if parsing.newlines_in_values or reading.skip_rows or not has_plain_lines(reading.encoding):
                raise
            parsing.invalid_row_handler = lambda row: "skip"  # these were noted
            text = _without_bad_lines(text, parsed, reading, file, start)
            if not text.strip():
                return
    elif columns and not (converting.include_columns or converting.include_missing_columns):
        fewer = copy.copy(converting)
        fewer.include_columns = list(columns)
        with contextlib.suppress(KeyError):  # the header lacks one: it may be of a directory, or a mistake
            table = parsed(text, fewer)
    yield parsed(text) if table is None else table


def _without_bad_lines(text: bytes, parse: Callable[[bytes], Any], reading: Any, file: File, start: int) -> bytes:
    """Return a text without the lines whose values have the wrong type, and note these."""
    lines = text.splitlines(keepends=True)
    head = b"" if reading.column_names or reading.autogenerate_column_names else lines[0]
    bad = dict(_bad_lines(lambda some: parse(head + some), lines, int(bool(head)), len(lines)))
    for number, error in bad.items():
        leave_out(file.path, None if start else number + 1, error, None, blocks.shown(lines[number]))
    return b"".join(line for number, line in enumerate(lines) if number not in bad)


def _bad_lines(parse: Callable[[bytes], Any], lines: list[bytes], low: int, high: int) -> Iterator[tuple[int, Any]]:
    """Yield (number, error) of the lines in a range whose values have the wrong type. Arrow names only the first."""
    text = b"".join(lines[low:high])
    try:
        if text.strip():
            parse(text)
    except (pa.ArrowInvalid, SchemaError) as error:
        if high - low == 1:
            yield low, type(error)(re.sub(r"Row #\d+: ", "", str(error)))  # that is its number in this text
        else:
            yield from _bad_lines(parse, lines, low, (low + high) // 2)
            yield from _bad_lines(parse, lines, (low + high) // 2, high)


def header(options: dict[str, Any], file: File) -> Iterator[Any]:
    """Read the names of the columns: a table without rows and types."""
    from pyarrow import csv as arrow_csv

    reading = copy.copy(options.get("read_options") or arrow_csv.ReadOptions())
    reading.use_threads, reading.block_size, reading.skip_rows_after_names = False, FIRST_BYTES, FIRST_BYTES
    parsing = copy.copy(_parsing(options, file))
    parsing.invalid_row_handler = lambda row: "skip"
    with file.filesystem.open_input_stream(file.path) as stream:
        text = stream.read(FIRST_BYTES)
    names = arrow_csv.read_csv(pa.BufferReader(text), reading, parsing).column_names
    wanted = getattr(options.get("convert_options"), "include_columns", None)
    yield pa.table({name: pa.nulls(0) for name in wanted or blocks.unlike(names)})


def _parsing(options: dict[str, Any], file: File) -> Any:
    """Return the ParseOptions for a file of CSV."""
    from pyarrow.csv import ParseOptions

    return options.get("parse_options") or ParseOptions(
        delimiter="\t" if re.search(r"\.tsv(\.\w+)?$", file.path) else ","
    )


def _is_part(file: File, start: int, end: int | None) -> bool:
    return end is not None and end - start < file.size


def _table(text: bytes, start: int, reading: Any, parsing: Any, converting: Any) -> Any:
    """Return the table of a text that begins at this byte of its file."""
    from pyarrow.csv import read_csv

    reading.block_size = len(text)
    try:
        return read_csv(pa.BufferReader(text), reading, parsing, converting)
    except pa.ArrowInvalid as error:
        if not start:
            raise
        raise pa.ArrowInvalid(re.sub(r"Row #\d+", f"a row after byte {start:,}", str(error), count=1)) from None


def _first_types(head: bytes, reading: Any, parsing: Any, converting: Any) -> Any:
    """Return the schema of all columns of the first rows of a file of CSV."""
    parsing, converting = copy.copy(parsing), copy.copy(converting)
    parsing.invalid_row_handler, converting.include_columns = lambda row: "skip", []
    given, converting.column_types = converting.column_types, {}  # a value that is not of its type is found later
    found = _table(head, 0, reading, parsing, converting).schema
    return pa.schema([(one.name, given.get(one.name, one.type)) for one in found])


def _as_written(names: list[str], parsing: Any, converting: Any, text: bytes, start: int, reading: Any) -> Any:
    """Return `_table` with some columns as texts."""
    parsing, converting = copy.copy(parsing), copy.copy(converting)
    parsing.invalid_row_handler = lambda row: "skip"  # these were noted
    converting.column_types = converting.column_types | dict.fromkeys(names, pa.string())
    return _table(text, start, reading, parsing, converting)


def _with_texts(table: Any, late: list[str], texts: Callable[[], Any], first: Any) -> Any:
    """Return a part of a file whose first rows tell no type of some columns, as they have no values there.

    Numbers such as 007 stay texts. Among texts, what stands for no value in the first rows is null, as it is there.

    Args:
        texts: returns the part with these columns as they are written.
        first: the first rows, likewise.
    """
    has_numbers = any(one.name in late and one.type in (pa.int64(), pa.float64()) for one in table.schema)
    written = texts() if has_numbers else table
    for place, name in enumerate(table.column_names):
        cells = written[place]
        if name not in late or cells.type != pa.string():
            continue
        if table[place].type == pa.string() or pc.any(pc.match_substring_regex(cells, r"^0\d")).as_py():
            is_null = pc.is_in(cells, first[place].unique())
            table = table.set_column(place, name, pc.if_else(is_null, None, cells))
    return table


def _ends_in_quotes(text: bytes, parsing: Any) -> bool:
    """Return whether the last value has an opening quote, but no closing one. Others may hold quotes: 5" long."""
    quote, comma = parsing.quote_char or "", parsing.delimiter
    if not quote or text.count(quote.encode()) % 2 == 0:
        return False
    q = re.escape(quote)
    values = re.finditer(rf"(?:^|[{re.escape(comma)}\r\n]){q}[^{q}]*(?:{q}{q}[^{q}]*)*({q}|\Z)".encode(), text)
    return any(not one[1] for one in deque(values, maxlen=1))


def _left_out(file: File, start: int, row: Any) -> str:
    """Note a line of CSV with too many or too few values. Its number is known in the first part of a file."""
    lines = row.text.count("\n") + 1
    quoted = f" in {lines:,} lines that a quote holds together" if lines > 1 else ""
    error = ValueError(f"{row.actual_columns} values{quoted}, not {row.expected_columns}: {row.text}")
    leave_out(file.path, None if start else row.number, error)
    return "skip"

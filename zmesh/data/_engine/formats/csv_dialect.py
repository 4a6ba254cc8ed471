"""Detects the dialect of a CSV file from its first lines: the delimiter, the header and the decimal mark."""

import itertools
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, lru_cache
from typing import Any, Literal

from zmesh.data._engine.formats import streams
from zmesh.data._engine.formats.paths import File, without_compression
from zmesh.data._engine.formats.streams import Storage
from zmesh.data._engine.tables import blocks
from zmesh.exceptions import ConfigError

DELIMITERS = (",", ";", "\t", "|")
SAMPLE_LINES, SAMPLE_BYTES = 200, 1 << 20
TITLE_ROWS_MAX = 5  # searched for a header that no blank line or comment marks
REGULAR_FRACTION = 0.9  # the fraction of sampled rows that must have the header's width
BLANKS = " \t\x1a\0"  # DOS ends a file with 0x1A
AMBIGUOUS_NUMBER = r"-?[1-9]\d{0,2}[.,]\d{3}"  # the mark may be a decimal mark or a thousands separator
_VALUE = re.compile(r"[-+$€£]?\s?\d[\d.,:/\-+ TZeE]*[%€]?|-?\.\d+|true|false", re.IGNORECASE)
_BARE_VALUE = re.compile(rf"{_VALUE.pattern}|-?inf|na|nan|null|\\n|", re.IGNORECASE)  # needs no quotes
_YEAR = re.compile(r"(19|20)\d\d")
_DATE = re.compile(r"\d+([-/])\d+(\1.*)?|\d+\.\d\d?\.\d+.*")
_NO_HEADER_ADVICE = "pass read_options=pyarrow.csv.ReadOptions(autogenerate_column_names=True)"
_NULL_MARKERS = ("", "na", "n/a", "nan", "null", "none", "<na>", "-", "\\n")


@dataclass(frozen=True)
class Options:
    """The arguments of `read_csv`, with pyarrow's option objects filled in. None means: detect it."""

    reading: Any
    parsing: Any
    converting: Any
    delimiters: tuple[str, ...] = DELIMITERS
    encoding: str | None = None
    decimal: str | None = None
    skip_rows: int | None = None
    skip_empty_rows: bool | None = None
    column_types: Mapping[str, Any] = field(default_factory=dict)
    ragged_rows: str = "error"
    has_parse_options: bool = False

    def declared_type(self, name: str, default: Any = None) -> Any:
        """Return the type that the user gave for a column, whose name files may spell in another case."""
        exact, folded = self._declared
        return exact.get(name, folded.get(name.casefold(), default))

    @cached_property
    def is_plain(self) -> bool:
        """Whether a comma-separated file with a header is parsed as it would be with the default options."""
        skips = self.skip_rows or self.reading.skip_rows_after_names
        is_default = self.parsing.equals(type(self.parsing)()) and self.encoding is None
        return is_default and "," in self.delimiters and _has_header(self) and not skips

    @cached_property
    def _declared(self) -> tuple[dict[str, Any], dict[str, Any]]:
        exact = {**self.converting.column_types, **self.column_types}
        return exact, {name.strip().casefold(): kind for name, kind in exact.items()}


@dataclass(frozen=True)
class Dialect:
    r"""How one CSV file is written.

    Attributes:
        names: The columns, in the order of the file.
        data_start: The offset of the first row after the header.
        data_line: The number of the line there, counted from 1.
        skip_rows: Lines above the header.
        is_padded: Blanks follow the delimiters, and are not part of the values.
        quotes_text: The writer quotes all text, so an empty field without quotes is null.
        has_bare_nulls: The first rows confirm `quotes_text`, so `NA`, `NULL` and `\N` without quotes are null too.
        has_bare_values: Numbers are unquoted, as in `write_csv`, so `nan` and `09:30:00.5` are not text.
        text_columns: Columns that such a writer has marked as text, although they look like numbers or times.
        has_backslashes: Within quotes, a backslash escapes a quote or a backslash.
        has_trailing_delimiter: The rows end in a delimiter, but the header does not.
        is_multiline: A quoted value among the first rows has a line break.
    """

    storage: Storage
    delimiter: str
    names: tuple[str, ...] = ()
    data_start: int = 0
    data_line: int = 1
    skip_rows: int = 0
    decimal: str = "."
    is_padded: bool = False
    quotes_text: bool = False
    has_bare_nulls: bool = False
    has_bare_values: bool = False
    text_columns: tuple[str, ...] = ()
    has_backslashes: bool = False
    has_trailing_delimiter: bool = False
    is_multiline: bool = False

    @property
    def width(self) -> int:
        """The number of fields in a row."""
        return len(self.names) + self.has_trailing_delimiter

    def __str__(self) -> str:
        return f"delimiter={self.delimiter!r}, decimal={self.decimal!r}, skip_rows={self.skip_rows}, {self.storage}"


@dataclass(frozen=True)
class Record:
    """The fields of a row as they are written, with their quotes, and its range of lines."""

    fields: list[str]
    start: int
    end: int

    @cached_property
    def cells(self) -> list[str]:
        """The fields without blanks and quotes. Escapes remain, which is good enough to tell a header from data."""
        return [written.strip(BLANKS).strip('"') for written in self.fields]


def records(lines: Sequence[str], delimiter: str, quote: str | Literal[False]) -> Iterator[Record]:
    """Split lines, given with their line ends, into rows. A quote that is not properly closed is literal."""
    text, sep, q = "".join(lines), re.escape(delimiter), re.escape(quote or "")
    quoted = rf" *{q}[^{q}]*(?:{q}{q}[^{q}]*)*{q} *(?![^{sep}\r\n])|" if quote else ""
    pattern = re.compile(rf"{quoted}[^{sep}\r\n]*")
    offsets = [0, *itertools.accumulate(map(len, lines))]
    number = 0
    while number < len(lines):
        first, position = number, offsets[number]
        if quote and quote in lines[number]:
            fields = []
            while match := pattern.match(text, position):
                fields.append(match[0])
                position = match.end() + 1
                if text[match.end() : position] != delimiter:
                    break
            while number + 1 < len(lines) and offsets[number + 1] < position:
                number += 1
        else:
            fields = lines[number].rstrip("\r\n").split(delimiter)
        number += 1
        yield Record(fields, first, number)


def detect(file: File, options: Options) -> Dialect:
    """Return the dialect of a file. It has no names if the file has no rows.

    Raises:
        ValueError: It is not a text file, or exceeds a limit.
        ConfigError: It is ambiguous. Unlike other errors, that is never skipped.
    """
    storage = streams.probe(file, options.encoding)
    source = _lines(file, storage)
    skipped = options.skip_rows or 0
    offset = storage.start + sum(map(len, itertools.islice(source, skipped)))
    raw = _sample(source)
    lines = [_decoded(line, storage) for line in raw]

    delimiters = _delimiters_for(file, options)
    if lines and (declared := re.fullmatch(r'"?sep=(.)"?[,;\t]*\s*', lines[0], re.IGNORECASE)):
        delimiters = delimiters if len(delimiters) == 1 else (declared[1],)
        offset, skipped, raw, lines = offset + len(raw[0]), skipped + 1, raw[1:], lines[1:]
    delimiter, rows = _find_table(lines, delimiters, options, file)
    if not rows:
        return Dialect(storage, delimiter)

    header, has_header = rows[0], _has_header(options)
    if len(header.fields) > streams.COLUMNS_MAX:
        raise ValueError(f"{file.path} has {len(header.fields):,} columns; the limit is {streams.COLUMNS_MAX:,}")
    if has_header:  # `on_error` may skip rows that are invalid in the given encoding, but never the header
        streams.to_utf8(b"".join(raw[header.start : header.end]), replace(file, skips=False), storage)
    has_backslashes = _has_backslashes("".join(lines[header.start :]), delimiter, options.parsing)
    names = _names(header, options, has_backslashes)
    body = rows[has_header:]
    header_lines = (header.end if has_header else header.start) + options.reading.skip_rows_after_names
    offset += sum(map(len, itertools.islice(itertools.chain(raw, source), header_lines)))
    dialect = Dialect(
        storage,
        delimiter,
        names,
        data_start=offset,
        data_line=skipped + header_lines + 1,
        skip_rows=skipped + header.start,
        decimal=options.decimal or (_decimal(body) if delimiter == ";" else "."),
        is_padded=has_header and len(names) > 1 and _is_padded(header),
        has_backslashes=has_backslashes,
        has_trailing_delimiter=bool(body) and all(_ends_in_delimiter(row, len(names)) for row in body),
        is_multiline=any(row.end - row.start > 1 for row in body),
    )
    return _with_quoting(dialect, header, body, options.parsing.quote_char) if has_header else dialect


def _delimiters_for(file: File, options: Options) -> tuple[str, ...]:
    """Return the possible delimiters, starting with the default."""
    if without_compression(file.path).endswith((".tsv", ".tab")) and "\t" in options.delimiters:
        return tuple(dict.fromkeys(("\t", *options.delimiters)))
    return options.delimiters


def _with_quoting(dialect: Dialect, header: Record, body: Sequence[Record], quote: str) -> Dialect:
    """If all names are quoted, add what the quotes in the first rows say about the values."""
    if not (quote and all(written.startswith(quote) for written in header.fields)):
        return dialect
    names = dialect.names
    fields = [written.strip(BLANKS) for row in body for written in row.fields]
    quoted = [written.strip(quote) for written in fields if written.startswith(quote)]
    bare = [written for written in fields if not written.startswith(quote)]
    return replace(
        dialect,
        quotes_text=True,
        has_bare_nulls=bool(quoted) and all(map(_BARE_VALUE.fullmatch, bare)),
        has_bare_values=len(names) == 1 or any(bare) or not any(map(_VALUE.fullmatch, quoted)),
        text_columns=(*_quoted_numbers(names, body, quote), *_quoted_times(names, body, quote)),
    )


def plain_layout(lines: bytes, options: Options) -> tuple[bytes, bool] | None:
    """Return (header, whether text is quoted) for a plain file, else None. These two determine its dialect.

    A plain file has commas and no other delimiter, names that begin with a letter, and a number in its first row. No
    row is empty, ragged or longer than a line. If the names are in quotes, then so is all text, and nothing else.
    """
    header, _, body = lines.partition(b"\n")
    pattern, first = _plain_rows(header), body.partition(b"\n")[0]
    if not (options.is_plain and pattern and pattern.fullmatch(body)):
        return None
    has_number = re.search(rb"(^|,)-?\d[\d.]*(,|\r?$)", re.sub(rb'"[^"]*"', b"text", first))
    marks_text = header.startswith(b'"') and b'"' in body
    return (header, marks_text) if has_number and (not marks_text or b'"' in first) else None


@lru_cache(maxsize=16)
def _plain_rows(header: bytes) -> re.Pattern[bytes] | None:
    text, quoted = rb'[^,";|\\\0-\x1f]*+', rb'[^";|\\\0-\x1f]*+"'
    if re.search(rb'(?i)(^|[,"])(true|false|sep=)', header):
        return None
    if re.fullmatch(rb"[A-Za-z_]%b(,[A-Za-z_]%b)+\r?" % (text, text), header):
        value = rb'(?:"%b|%b)' % (quoted, text)
    elif re.fullmatch(rb'"[A-Za-z_]%b"(,"[A-Za-z_]%b")+\r?' % (text, text), header):
        value = rb'(?:-?\d[-+\d.: TZeE]*+|"(?!(?:[-\d.]+|true|false)"|\d\d:)%b|true|false|)' % quoted
    else:
        return None
    return re.compile(rb'(?:(?![, "]*+[\r\n])%b(?:,%b){%d}\r?\n)+' % (value, value, header.count(b",")))


def _lines(file: File, storage: Storage) -> Iterator[bytes]:
    """Yield the lines. If there are rows before a truncation that is skipped, it is reported when they are read."""
    count = 0
    try:
        for _, data in streams.chunks(file, storage, storage.start, size=streams.HEAD_BYTES):
            count += len(data.strip())
            yield from data.splitlines(keepends=True)
    except streams.TruncatedError:
        if not (file.skips and count):
            raise


def _sample(source: Iterator[bytes]) -> list[bytes]:
    """Consume and return the first `SAMPLE_LINES` lines, not counting blank ones."""
    lines: list[bytes] = []
    count = size = 0
    for line in source:
        lines.append(line)
        count, size = count + bool(line.strip(b",;| \t\r\n")), size + len(line)
        if count >= SAMPLE_LINES or (size > SAMPLE_BYTES and count > 2):
            break
    return lines


def _decoded(line: bytes, storage: Storage) -> str:
    return line.decode("utf-8" if storage.is_transcoded else storage.encoding or "utf-8", "replace")


def _quoted_numbers(names: Sequence[str], rows: Sequence[Record], quote: str) -> tuple[str, ...]:
    """Return the columns of quoted numbers, if other columns have unquoted ones. R's row names are excluded."""
    number = re.compile(r"-?\d+(\.\d+)?|true|false")
    quoted, is_selective = [], False
    below = [row.fields for row in rows if len(row.fields) == len(names)]
    for name, column in zip(names, zip(*below, strict=True), strict=False):
        if any(map(number.fullmatch, column)):
            is_selective = True
        elif name and any(number.fullmatch(written.strip(quote)) for written in column):
            quoted.append(name)
    return tuple(quoted) if is_selective else ()


def _quoted_times(names: Sequence[str], rows: Sequence[Record], quote: str) -> Iterator[str]:
    """Yield the columns that have times with fractions in quotes. `write_csv` quotes those of a single column."""
    time = re.compile(rf"{re.escape(quote)}\d\d:\d\d:\d\d\.\d")
    below = [row.fields for row in rows if len(row.fields) == len(names) > 1]
    for name, column in zip(names, zip(*below, strict=True), strict=False):
        if any(map(time.match, column)):
            yield name


def _has_backslashes(text: str, delimiter: str, parsing: Any) -> bool:
    """Return whether more of the text parses with backslash escapes than with doubled quotes."""
    if not parsing.quote_char or parsing.escape_char or f"\\{parsing.quote_char}" not in text:
        return False
    q, boundary = re.escape(parsing.quote_char), rf"{re.escape(delimiter)}\r\n"

    def regular_length(inner: str) -> int:
        match = re.match(rf"(?s)(?:(?: *{q}(?:{inner})*+{q} *|[^{q}{boundary}]*+)(?:[{boundary}]|\Z))*+", text)
        return match.end() if match else 0

    doubled, escaped = regular_length(f"[^{q}]|{q}{q}"), regular_length(rf"[^{q}\\]|\\.")
    return f"\\{parsing.quote_char}" in text[doubled:escaped]


def _has_header(options: Options) -> bool:
    return not (options.reading.column_names or options.reading.autogenerate_column_names)


def _names(header: Record, options: Options, has_backslashes: bool) -> tuple[str, ...]:
    if not _has_header(options):
        return tuple(
            blocks.deduplicate_names(options.reading.column_names or [f"f{n}" for n in range(len(header.fields))])
        )
    quote, names = options.parsing.quote_char, []
    for written in header.fields:
        name = written.strip(" \t\xa0\ufeff")
        is_quoted = quote and len(name) > 1 and name[0] == name[-1] == quote
        if is_quoted and (has_backslashes or options.parsing.escape_char == "\\"):
            names.append(re.sub(rf"\\([\\{re.escape(quote)}])", r"\1", name[1:-1]))
        else:
            names.append(name[1:-1].replace(2 * quote, quote) if is_quoted else name)
    return tuple(blocks.deduplicate_names(names))


def _is_padded(header: Record) -> bool:
    pairs = itertools.pairwise(header.fields)
    return 2 * sum(left.endswith(" ") or right.startswith(" ") for left, right in pairs) >= len(header.fields)


def _ends_in_delimiter(row: Record, width: int) -> bool:
    return len(row.fields) == width + 1 and not row.fields[-1].strip()


def _find_table(
    lines: Sequence[str], delimiters: Sequence[str], options: Options, file: File
) -> tuple[str, list[Record]]:
    """Return the delimiter, and the non-empty rows starting with the header."""
    default, text = delimiters[0], "".join(lines)
    tables = {
        candidate: [row for row in records(lines, candidate, options.parsing.quote_char) if _has_content(row, options)]
        for candidate in delimiters
        if candidate == default or candidate in text
    }
    if not all(tables.values()):
        return default, []
    if not _has_header(options):
        chosen = _delimiter_without_header(tables, len(options.reading.column_names), file)
        return chosen, tables[chosen]

    titles = {candidate: title_rows(rows) if options.skip_rows is None else 0 for candidate, rows in tables.items()}
    bodies = {candidate: rows[titles[candidate] :] for candidate, rows in tables.items()}
    chosen = _delimiter_with_header(bodies, titles, file)
    if not _regularity(bodies[chosen]) and len(delimiters) > 1:
        _check_other_delimiters(lines, delimiters, options, file)
        return _single_column_table(tables, default, options, file)
    if options.skip_rows is None:
        if not titles[chosen]:
            check_title(bodies[chosen], file)
        check_names(bodies[chosen], file)
    return chosen, bodies[chosen]


def _delimiter_without_header(tables: Mapping[str, list[Record]], width: int, file: File) -> str:
    """Return the first delimiter that gives `width` columns, or regular rows if that is 0, or else the default."""
    fitting = (
        candidate
        for candidate, rows in tables.items()
        if len(rows[0].fields) == width or (not width and _regularity(rows))
    )
    chosen = next(fitting, next(iter(tables)))
    for other in fitting:
        if _regularity(tables[other]) >= REGULAR_FRACTION:
            raise _ambiguous_delimiter(file, chosen, other)
    return chosen


def _delimiter_with_header(bodies: Mapping[str, list[Record]], titles: Mapping[str, int], file: File) -> str:
    """Return the delimiter that gives the widest regular table, or else the most regular one."""
    regular = [candidate for candidate, rows in bodies.items() if _regularity(rows) >= REGULAR_FRACTION]
    if not regular:
        return max(bodies, key=lambda candidate: (_regularity(bodies[candidate]), len(bodies[candidate][0].fields)))
    chosen = max(regular, key=lambda candidate: len(bodies[candidate][0].fields))
    for other in regular:
        if other != chosen and not titles[other]:
            raise _ambiguous_delimiter(file, chosen, other)
    return chosen


def _ambiguous_delimiter(file: File, one: str, other: str) -> ConfigError:
    return ConfigError(f"{file.path} may be separated by {one!r} or by {other!r}; pass delimiter=")


def _has_content(row: Record, options: Options) -> bool:
    is_filled = any(written.strip(BLANKS + '"') for written in row.fields)
    return is_filled or (len(row.fields) > 1 and not _has_header(options)) or row.fields == ['""']


def _regularity(rows: Sequence[Record]) -> float:
    """Return the fraction of rows that are as wide as the first, or 0 if that has only one field."""
    width = len(rows[0].fields)
    fitting = sum(len(row.fields) == width or _ends_in_delimiter(row, width) for row in rows)
    return fitting / len(rows) if width > 1 else 0


def _check_other_delimiters(lines: Sequence[str], tried: Sequence[str], options: Options, file: File) -> None:
    """Raise a ConfigError if a file of one column fits a delimiter that `parse_options` has ruled out."""
    for other in DELIMITERS:
        if other not in tried:
            rows = [row for row in records(lines, other, options.parsing.quote_char) if _has_content(row, options)]
            if rows and _regularity(rows) >= REGULAR_FRACTION:
                raise ConfigError(
                    f"{file.path} seems to be separated by {other!r}, but parse_options has a comma; "
                    f"pass delimiter={other!r}, or delimiter=',' for a single column"
                )


def _single_column_table(
    tables: Mapping[str, list[Record]], default: str, options: Options, file: File
) -> tuple[str, list[Record]]:
    """Return the result of `_find_table` for a file whose first line has no delimiter."""
    rows = tables[default]
    if default == "," and any(len(row.fields) > 1 for row in rows):
        if all(re.fullmatch(r"-?\d+(,\d+)?", ",".join(row.fields)) for row in rows[1:]):
            if options.decimal is None and (below := _table_below(rows, 1)):
                raise ConfigError(
                    f"{file.path} may have one column with decimal commas; pass decimal=',' to confirm that, "
                    f"or skip_rows={below.start} if its first line is a title above two columns",
                )
            return ";", [replace(row, fields=[",".join(row.fields)]) for row in rows]
        return default, rows
    for other, split in tables.items():
        if below := _table_below(split, 2):
            raise ConfigError(
                f"{file.path} has no delimiter in its first line; if that is a title, pass skip_rows={below.start} "
                f"and delimiter={other!r}, or else delimiter={default!r} for a single column"
            )
    if options.skip_rows is None:
        check_title(rows, file)
        check_names(rows, file)
    if " " in rows[0].fields[0].strip() and len(rows) > 1:
        widths = {len(row.fields[0].split()) for row in rows}
        has_quoted_names = re.fullmatch(r'"[^"]*"( +"[^"]*")+', rows[0].fields[0].strip())
        if has_quoted_names or (len(widths) == 1 and any(map(_VALUE.fullmatch, rows[1].fields[0].split()))):
            raise ConfigError(
                f"{file.path} may be separated by spaces; pass delimiter=' ', or delimiter={default!r} for a single "
                "column"
            )
    return default, rows


def _table_below(rows: Sequence[Record], min_rows: int) -> Record | None:
    """Return the first row with a delimiter, if a regular table of at least `min_rows` rows begins there."""
    index = next((index for index, row in enumerate(rows) if len(row.fields) > 1), len(rows))
    return (
        rows[index]
        if len(rows) - index >= max(min_rows, index) and _regularity(rows[index:]) >= REGULAR_FRACTION
        else None
    )


def title_rows(rows: Sequence[Record]) -> int:
    """Return the number of rows above the header. This is 0 unless there is evidence of a title."""
    widths = Counter(len(row.fields) for row in rows)
    width = max(widths, key=lambda count: (count > 1, count * widths[count]))

    if len(rows[0].fields) == width and _is_written_header(rows[0]):
        return 0

    def is_title(row: Record) -> bool:
        cells = row.cells
        is_sparse = not cells[-1] and 2 * sum(map(bool, cells)) <= width + 1
        return len(cells) != width or is_sparse or cells[0].startswith("#")

    index = next((index for index, row in enumerate(rows) if not is_title(row)), 0)
    if index and rows[index - 1].cells[0].startswith("#") and len(rows[index - 1].fields) == width:
        index -= not _labels_numeric_column(rows[index], rows[index + 1 :])  # the header itself begins with "#"
    if index:
        return index if width > 1 and _is_header_below_title(rows, index, width) else 0
    if _rows_after_blank_lines(rows) == [1] and len(rows[1].fields) == width > 1:  # a title with a delimiter
        return int(_labels_numeric_column(rows[1], rows[2:]))
    return 0


def _is_header_below_title(rows: Sequence[Record], index: int, width: int) -> bool:
    """Return whether there is evidence that `rows[index]` is the header of a table of this width."""
    title, header, body = rows[:index], rows[index], rows[index + 1 :]
    is_spaced = bool(body) and body[0].start > header.end
    is_set_apart = (title[-1].end < header.start and not is_spaced) or title[-1].cells[0].startswith(("#", "//"))
    if is_table(title, header, is_set_apart):
        return False
    if _labels_numeric_column(header, body):
        return True
    is_named = not _VALUE.fullmatch(header.cells[0]) and len(header.fields) == width and bool(header.cells[-1])
    is_narrow = all(len(row.fields) < width or not row.cells[-1] or row.cells[0][:1] == "#" for row in title)
    return is_set_apart and is_named and is_narrow


def is_table(rows: Sequence[Record], header: Record, is_set_apart: bool) -> bool:
    """Return whether the rows above a header are data and not a title, as in a log that has gained a column."""
    rows = [row for row in rows if not row.cells[0].startswith(("#", "//"))]
    for _, run in itertools.groupby(rows, lambda row: len(row.fields)):
        first, *others = run
        names = {*first.cells} - {""}
        shares_names = 2 * len(names & {*header.cells}) > len(names)
        if others and shares_names and (len(names) > 1 or (_labels_numeric_column(first, others) and not is_set_apart)):
            return True
        if len(names) > 1:
            are_numbered = len(others) > 1 and all(_VALUE.fullmatch(row.cells[0]) for row in others)
            is_long = len(others) > TITLE_ROWS_MAX and (_labels_numeric_column(first, others) or len(names) > 2)
            if are_numbered or is_long:
                return True
    return False


def _is_written_header(row: Record) -> bool:
    """Return whether a row is like a header of `write_csv`: distinct names, all in quotes."""
    return len({*row.fields}) == len(row.fields) and all(written.startswith('"') for written in row.fields)


def _labels_numeric_column(header: Record, rows: Sequence[Record]) -> bool:
    """Return whether a row has only words, and one of them is above a column of numbers or dates."""
    names = header.cells
    if any(map(_VALUE.fullmatch, names)):
        return False
    below = [row.cells for row in rows if len(row.fields) == len(names)]
    for name, column in zip(names, zip(*below, strict=True), strict=False):
        values = [cell for cell in column if cell.lower() not in _NULL_MARKERS]
        if name.lower() not in _NULL_MARKERS and values and all(map(_VALUE.fullmatch, values)):
            return True
    return False


def check_title(rows: Sequence[Record], file: File) -> None:
    """Raise a ConfigError if the first row may be a title."""
    if len(rows) < 2:
        return
    names = rows[0].cells
    if len(names) > 2 and names[0] and not any(names[1:]):
        raise ConfigError(
            f"{file.path}: line {rows[0].start + 1} names only the first column; if it is a title, pass "
            f"skip_rows={rows[1].start}, or else skip_rows={rows[0].start}"
        )
    if not _is_written_header(rows[0]) and (later := later_header(rows)):
        raise ConfigError(
            f"{file.path}: the header may be line {rows[0].start + 1} or line {later.start + 1}; pass "
            f"skip_rows={rows[0].start} or skip_rows={later.start}"
        )


def has_only_words(row: Record) -> bool:
    """Return whether a row has no numbers, dates or booleans."""
    return not any(map(_VALUE.fullmatch, row.cells))


def check_names(rows: Sequence[Record], file: File, advice: str = _NO_HEADER_ADVICE) -> None:
    """Raise a ConfigError if the header may be the first row of data."""
    if not _is_written_header(rows[0]) and resembles_data(rows[0], rows[1:]):
        raise ConfigError(
            f"{file.path}: the header in line {rows[0].start + 1} looks like a row of data; if the file has no header, "
            f"{advice}, or else pass skip_rows={rows[0].start}"
        )


def resembles_data(header: Record, rows: Sequence[Record]) -> bool:
    """Return whether a row has a number or date like those below it, and no word above a column of such values.

    The column indexes that pandas writes are names, and so are years and dates above other numbers.
    """
    names = header.cells
    labels = names if names[0] else names[1:]
    numbers = [name for name in names if _VALUE.fullmatch(name)]
    if labels == [*map(str, range(len(labels)))] or (len(numbers) > 1 and numbers == [*map(str, range(len(numbers)))]):
        return False
    below = [row.cells for row in rows if len(row.fields) >= len(names)]
    has_value = False
    for name, column in zip(names, zip(*below, strict=False), strict=False):
        values = [cell for cell in column if cell.lower() not in _NULL_MARKERS]
        if name.lower() in _NULL_MARKERS or not values:
            continue
        if _VALUE.fullmatch(name):
            shape = next((shape for shape in (_YEAR, _DATE) if shape.fullmatch(name)), _VALUE)
            has_value |= 2 * sum(bool(shape.fullmatch(value)) for value in values) >= len(values)
        elif all(map(_VALUE.fullmatch, values)):
            return False
    return has_value


def _rows_after_blank_lines(rows: Sequence[Record]) -> list[int]:
    """Return the indexes of the rows that follow an empty line."""
    return [index for index in range(1, len(rows)) if rows[index - 1].end < rows[index].start]


def later_header(rows: Sequence[Record]) -> Record | None:
    """Return a likelier header than the first row: one below a comment, preamble or sparse row, or above numbers."""
    for index in _rows_below_preamble(rows):
        cells = rows[index].cells
        is_named = not _VALUE.fullmatch(cells[0]) and (index == 1 or not any(map(_VALUE.fullmatch, cells)))
        if index + 1 < len(rows) and all(cells) and is_named and cells[0].lower() not in _NULL_MARKERS:
            return rows[index]
    last = next((index for index, row in enumerate(rows) if any(map(_VALUE.fullmatch, row.cells))), 0) - 1
    is_near = 0 < last <= TITLE_ROWS_MAX and len(rows) > 2 * last + 1
    if is_near and all(rows[last].cells) and _labels_numeric_column(rows[last], rows[last + 1 :]):
        return rows[last]
    return None


def _rows_below_preamble(rows: Sequence[Record]) -> list[int]:
    """Return the indices of the rows that follow opening comments, a blank line, or a sparse first row."""
    names, gaps = rows[0].cells, _rows_after_blank_lines(rows)
    indices: list[int] = []
    if re.match(r"(#|//).", names[0]):
        indices += [index for index, row in enumerate(rows) if not row.cells[0].startswith(("#", "//"))][:1]
    if len(gaps) == 1 and gaps[0] <= TITLE_ROWS_MAX:
        indices += gaps
    elif len(gaps) <= 3 and len(names) > 1:  # otherwise blank lines are just spacing, or nulls of a single column
        indices += [index for index in gaps if index > 1]
    if names[0] and not names[-1] and 2 * sum(map(bool, names)) <= len(names) + 1:
        indices.append(1)
    return indices


def _decimal(rows: Sequence[Record]) -> str:
    """Return the decimal mark of a file with semicolons."""
    numbers = [cell for row in rows for cell in row.cells if re.fullmatch(r"-?\d+[.,]\d+", cell)]
    clear = [cell for cell in numbers if not re.fullmatch(AMBIGUOUS_NUMBER, cell)]
    return "," if any("," in cell for cell in clear or numbers) else "."

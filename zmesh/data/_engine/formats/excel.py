"""Reads the cells of one sheet of an Excel workbook with openpyxl, and finds their header as in a CSV file."""

import functools
import io
import itertools
import re
import zipfile
from collections.abc import Container, Iterator, Sequence
from contextlib import closing
from typing import Any, NamedTuple

from zmesh.data._engine.formats import csv_dialect
from zmesh.data._engine.formats.csv_dialect import Record
from zmesh.data._engine.formats.paths import File
from zmesh.data._engine.tables import blocks
from zmesh.exceptions import ConfigError

Rows = dict[int, dict[int, Any]]  # {row: {column: value}} without the empty cells, counted from 1
_FORMAT_LITERAL = re.compile(r'"[^"]*"|\[[^]]*]|[\\_*].')  # text, colors, conditions and spacing in a number format
_YEAR_OR_DATE = re.compile(r"(19|20)\d\d(-\d\d-\d\d( 00:00:00)?)?")


class SheetColumn(NamedTuple):
    """The cells below a name.

    Attributes:
        values: The value of each cell, or None if it is empty.
        shows_fractions: All integers are formatted with decimal places.
        zero_padded: {index in `values`: digits as displayed}, for integers that are formatted with leading zeros.
    """

    values: list[Any]
    shows_fractions: bool
    zero_padded: dict[int, str]


def read_columns(
    file: File, sheet_name: str | int | None, skip_rows: int | None, declared: Container[str]
) -> dict[str, SheetColumn]:
    """Return the columns of a sheet by name. `declared` has the case-folded names in `column_types`."""
    rows, last_integers, zero_padded = _values(file, sheet_name, skip_rows or 0)
    if not rows:
        return {}
    first = min(rows) if skip_rows is not None else _find_header(_records(rows, csv_dialect.SAMPLE_LINES), file)
    rows = {number: row for number, row in rows.items() if number >= first}
    if skip_rows is None:
        csv_dialect.check_names(_records(rows, csv_dialect.SAMPLE_LINES), file, "insert one")
    header, *body = rows.values()
    first_name = str(next(iter(header.values()))).strip()
    if len(header) > 1 and header in body and first_name.casefold() not in declared:
        raise ConfigError(
            f"{file.path}, row {[*rows][body.index(header) + 1]}: the header is repeated; remove it, or pass "
            f"column_types={{{first_name!r}: str}} to read it as a row"
        )
    columns = sorted({*itertools.chain.from_iterable(rows.values())})
    names = blocks.deduplicate_names(str(header.get(column, "")).strip() for column in columns)
    indexes = {number: index for index, number in enumerate([*rows][1:])}
    return {
        name: SheetColumn(
            [row.get(column) for row in body],
            last_integers.get(column, 0) <= first,
            {indexes[number]: digits for number, digits in zero_padded.get(column, {}).items() if number in indexes},
        )
        for name, column in zip(names, columns, strict=True)
    }


def _values(
    file: File, sheet_name: str | int | None, skip_rows: int
) -> tuple[Rows, dict[int, int], dict[int, dict[int, str]]]:
    """Return the rows, and what the number formats of their integers show.

    The second result is {column: the last row in which an integer has no decimal places}, and the third is
    {column: {row: the digits of an integer with leading zeros}}.
    """
    with file.open() as stream:
        content = stream.read()
    rows: Rows = {}
    last_integers = {}
    zero_padded: dict[int, dict[int, str]] = {}
    doubtful = {}  # {(row, column): value} of the empty and zero cells, which may be uncalculated formulas
    for cell in _cells(file, content, sheet_name, skip_rows, data_only=True):
        if cell.data_type != "e" and cell.value is not None and str(value := _unescaped(cell.value)).strip():
            rows.setdefault(cell.row, {})[cell.column] = value
            if type(value) is int and not _shows_fractions(cell.number_format):
                last_integers[cell.column] = cell.row
                if value >= 0 and len(str(value)) < (width := _padded_width(cell.number_format)):
                    zero_padded.setdefault(cell.column, {})[cell.row] = str(value).zfill(width)
        if cell.data_type == "n" and not cell.value:
            doubtful[cell.row, cell.column] = cell.value
    if not _contains(
        content, "workbook", rb"fullCalcOnLoad=.(1|true)"
    ):  # writers that set this flag store 0 for every formula
        doubtful = {position: value for position, value in doubtful.items() if value is None}
    if doubtful and _contains(content, "sheet", rb"<(\w+:)?f[\s>]"):
        _check_formulas(_cells(file, content, sheet_name, skip_rows, data_only=False), doubtful, file)
    return rows, last_integers, zero_padded


@functools.lru_cache(maxsize=256)
def _shows_fractions(number_format: str) -> bool:
    return bool(re.search(r"\.[0#?]|%", _FORMAT_LITERAL.sub("", number_format)))


@functools.lru_cache(maxsize=256)
def _padded_width(number_format: str) -> int:
    """Return the number of digits to which a format such as `00000` or `000-0000` pads an integer, or 0."""
    placeholders = _FORMAT_LITERAL.sub("", number_format).partition(";")[0]
    return placeholders.count("0") if re.fullmatch(r"[-#0 ()]+", placeholders) else 0


def _contains(content: bytes, part: str, pattern: bytes) -> bool:
    """Return whether a pattern occurs in any member of the workbook's archive with `part` in its name."""
    with zipfile.ZipFile(io.BytesIO(content)) as archive:
        return any(re.search(pattern, archive.read(name)) for name in archive.namelist() if part in name.lower())


def _check_formulas(cells: Iterator[Any], doubtful: Container[tuple[int, int]], file: File) -> None:
    for cell in cells:
        if cell.data_type == "f" and (cell.row, cell.column) in doubtful:
            raise ValueError(
                f"{file.path}: the formula in {cell.coordinate} has no stored result; save the file with Excel first"
            )


def _unescaped(value: Any) -> Any:
    """Decode the UTF-16 escapes in a string, such as `_x000D_` for a carriage return."""
    if not isinstance(value, str) or "_x" not in value:
        return value
    units = re.sub(r"_x([0-9A-Fa-f]{4})_", lambda match: chr(int(match[1], 16)), value)
    return units.encode("utf-16", "surrogatepass").decode("utf-16", "replace")


def _open_workbook(content: bytes, *, data_only: bool) -> Any:
    """Return a workbook with its strings as stored. openpyxl would drop `_x005F_`, which escapes an escape."""
    from openpyxl.cell.text import Text
    from openpyxl.reader.excel import ExcelReader
    from openpyxl.xml.constants import SHARED_STRINGS, SHEET_MAIN_NS
    from openpyxl.xml.functions import iterparse

    def read_strings() -> None:
        if (part := reader.package.find(SHARED_STRINGS)) is None:
            return
        with reader.archive.open(part.PartName[1:]) as stream:
            for _, node in iterparse(stream):
                if node.tag == f"{{{SHEET_MAIN_NS}}}si":
                    reader.shared_strings.append(Text.from_tree(node).content)
                    node.clear()

    reader = ExcelReader(io.BytesIO(content), read_only=True, data_only=data_only)
    reader.read_strings = read_strings
    reader.read()
    return reader.wb


def _cells(
    file: File, content: bytes, sheet_name: str | int | None, skip_rows: int, *, data_only: bool
) -> Iterator[Any]:
    """Yield the stored cells of a sheet, with either the results or the text of formulas."""
    try:
        with closing(_open_workbook(content, data_only=data_only)) as book:
            sheet = _choose_sheet(book.worksheets, sheet_name, file)
            sheet.reset_dimensions()  # some writers store wrong ones, which would cut off rows
            for row in sheet.iter_rows(min_row=skip_rows + 1):
                yield from (cell for cell in row if hasattr(cell, "row"))
    except (zipfile.BadZipFile, LookupError, SyntaxError, TypeError, AttributeError) as error:
        raise ValueError(f"{file.path} is damaged, encrypted or not in the .xlsx format: {error}") from None


def _choose_sheet(sheets: Sequence[Any], name: str | int | None, file: File) -> Any:
    if not sheets:
        raise ValueError(f"{file.path} has no worksheet, or is in the Strict Open XML format; save it as plain .xlsx")
    titles = [sheet.title for sheet in sheets]
    if name is None:
        visible = [sheet.title for sheet in sheets if sheet.sheet_state == "visible"]
        name = visible[0] if visible else 0
    for index, sheet in enumerate(sheets):
        if name in (index, sheet.title):
            return sheet
    raise ValueError(f"{file.path} has no sheet {name!r}; available sheets: {titles}")


def _records(rows: Rows, count: int) -> list[Record]:
    """Return the first rows as they would be saved as CSV, without the columns that are empty in all of them."""
    sample = dict(itertools.islice(rows.items(), count))
    columns = sorted({*itertools.chain.from_iterable(sample.values())})
    return [
        Record([str(row.get(column, "")).strip('"') for column in columns], number - 1, number)
        for number, row in sample.items()
    ]


def _find_header(rows: Sequence[Record], file: File) -> int:
    """Return the row number of the header."""
    header = rows[csv_dialect.title_rows(rows)]
    if header is rows[0]:
        header = _below_short_title(rows, file)
    later = csv_dialect.later_header(rows)
    if header is rows[0] and not (later is not None and _is_annotated_data(later, rows)):
        csv_dialect.check_title(rows, file)
    return header.end


def _below_short_title(rows: Sequence[Record], file: File) -> Record:
    """Return the header below a title with fewer cells, which would be ragged in CSV. The default is the first row.

    Raises:
        ValueError: The rows above it form a table themselves.
    """

    first, later = rows[0], csv_dialect.later_header(rows)
    if len(first.cells) == 1:
        return later if later is not None and later is rows[1] else first
    if _width(first) == 1:
        if len(first.cells) > 2 or first.cells[0]:
            index = next((index for index, row in enumerate(rows) if _width(row) > 1), 0)
            return rows[index] if _starts_with_names(rows[index:]) else first
        if later is None and len(rows) > 1 and csv_dialect.has_only_words(rows[1]):  # like a pandas Series of text
            advice = f"if it is a title, pass skip_rows={first.end}, or else skip_rows={first.start}"
            raise ConfigError(f"{file.path}: row {first.end} names only one column; {advice}")
    if later is None or _width(later) <= _width(first) or _is_annotated_data(later, rows):
        return first
    if csv_dialect.is_table(rows[: rows.index(later)], later, later.start > rows[rows.index(later) - 1].end):
        raise ValueError(
            f"{file.path} has one table from row {first.end} and another from row {later.end}; pass "
            f"skip_rows={later.start} for the second, or skip_rows=0 to read all as one"
        )
    return later


def _is_annotated_data(row: Record, rows: Sequence[Record]) -> bool:
    """Return whether a row directly below a header is wider only because it has a note beside it."""
    header, below = rows[0], rows[2:]
    if row is not rows[1] or row.start > header.end or _width(header) < 2:
        return False
    if not csv_dialect.has_only_words(Record(row.cells[-1:], row.start, row.end)):
        return False
    is_rare = 2 * sum(bool(other.cells[-1]) for other in below) < len(below)
    return csv_dialect.resembles_data(row, below) or (is_rare and _width(row) == _width(header) + 1)


def _width(row: Record) -> int:
    return sum(map(bool, row.cells))


def _starts_with_names(rows: Sequence[Record]) -> bool:
    """Return whether the first wide row below a single cell is a header, and not data with a note beside it."""
    header = rows[0]
    if csv_dialect.has_only_words(header):
        return True
    if len(rows) < 2 or _width(rows[1]) < 2:
        return False
    are_words = [csv_dialect.has_only_words(Record([cell], header.start, header.end)) for cell in header.cells]
    if are_words[0] and _width(header) > 2:
        return True
    return all(is_word or _YEAR_OR_DATE.fullmatch(cell) for cell, is_word in zip(header.cells, are_words, strict=True))

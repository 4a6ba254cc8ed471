"""Reads one sheet of an Excel workbook with openpyxl."""

import io
import itertools
import re
import zipfile
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from typing import Any

import pyarrow as pa

from zmesh.data._engine import blocks
from zmesh.data._engine.aliases import Column, Table
from zmesh.data._engine.block_builder import build_column
from zmesh.data._engine.formats.paths import File
from zmesh.data._engine.task_context import warn
from zmesh.exceptions import SchemaError

SAMPLE_ROWS = 200  # that show how wide the table is

Rows = dict[int, dict[int, Any]]  # {row: {column: value}} without the empty cells, counted from 1


def read(sheet_name: str | int | None, skip_rows: int | None, file: File) -> Iterator[Table]:
    """Yield the table of a sheet."""
    rows = _values(file, sheet_name, skip_rows or 0)
    if not rows:
        return
    first = min(rows) if skip_rows is not None else _find_header(rows)
    if first > min(rows):
        advice = f"pass skip_rows={first - 1} to confirm that, or skip_rows=0 to keep it"
        warn("title", f"{file.path}: skipped a title above the header in row {first}; {advice}")
    header, *body = (row for number, row in rows.items() if number >= first)
    columns = sorted({*header, *itertools.chain.from_iterable(body)})
    names = blocks.deduplicate_names(str(header.get(column, "")).strip() for column in columns)
    yield pa.table(
        {
            name: _column([row.get(column) for row in body], name, file)
            for name, column in zip(names, columns, strict=True)
        }
    )


def _values(file: File, sheet_name: str | int | None, skip_rows: int) -> Rows:
    with file.open() as stream:
        content = stream.read()
    rows: Rows = {}
    empty = set()
    for cell in _cells(file, content, sheet_name, skip_rows, data_only=True):
        if cell.data_type == "e":
            warn("cell error", f"{file.path}: cells with the error {cell.value} were read as null")
        elif cell.value is None and cell.data_type == "n":
            empty.add(cell.coordinate)
        elif cell.value is not None and str(value := _unescaped(cell.value)).strip():
            rows.setdefault(cell.row, {})[cell.column] = value
    for cell in _cells(file, content, sheet_name, skip_rows, data_only=False) if empty else ():
        if cell.data_type == "f" and cell.coordinate in empty:
            raise ValueError(
                f"{file.path}: the formula in {cell.coordinate} has no stored result; save the file with Excel first"
            )
    return rows


def _unescaped(value: Any) -> Any:
    """Decode the UTF-16 escapes in a string, such as `_x000D_` for a carriage return."""
    if not isinstance(value, str) or "_x" not in value:
        return value
    units = re.sub(r"_x([0-9A-Fa-f]{4})_", lambda match: chr(int(match[1], 16)), value)
    return units.encode("utf-16", "surrogatepass").decode("utf-16", "replace")


def _open_workbook(content: bytes, *, data_only: bool) -> Any:
    """Return a workbook with its strings as stored. openpyxl drops the `_x005F_` that marks text as no escape."""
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
    except (zipfile.BadZipFile, KeyError, SyntaxError) as error:
        raise ValueError(f"{file.path} is damaged, encrypted or not in the .xlsx format: {error}") from None


def _choose_sheet(sheets: Sequence[Any], name: str | int | None, file: File) -> Any:
    titles = [sheet.title for sheet in sheets]
    if name is None:
        visible = [sheet.title for sheet in sheets if sheet.sheet_state == "visible"]
        name = visible[0] if visible else 0
        if len(visible) > 1:
            warn("sheet", f"{file.path} has the sheets {visible}, of which the first was read; pass sheet_name=")
    for index, sheet in enumerate(sheets):
        if name in (index, sheet.title):
            return sheet
    raise ValueError(f"{file.path} has no sheet {name!r}; available sheets: {titles}")


def _find_header(rows: Rows) -> int:
    """Return the first row that fills most of the table's width. A narrower row above an empty one is a title too."""
    sample = dict(itertools.islice(rows.items(), SAMPLE_ROWS))
    width, start = max(map(len, sample.values())), min(rows)
    if width == 1:
        second = next((number for number in sample if number > start), start)
        return second if second > start + 1 and _has_names(rows[second]) else start
    for number, row in sample.items():
        run = itertools.takewhile(sample.__contains__, itertools.count(number))
        if 2 * len(row) > width and any(len(rows[below]) == width for below in run):
            if not _has_names(row) and set(rows.get(number - 1, ())) == set(row) - {min(row)} and width == 2:
                return number - 1  # the first column has no name, like the index of a pandas Series
            # Without names, it is a row of data with notes beside it.
            named = (above for above in sample if above < number and len(rows[above]) > 1 and _has_names(rows[above]))
            return number if _has_names(row) else next(named, number)
    return start


def _has_names(row: dict[int, Any]) -> bool:
    return all(isinstance(value, str) for value in row.values())


def _column(values: list[Any], name: str, file: File) -> Column:
    with suppress(SchemaError):
        column = build_column(values, name, "read_excel")
        kinds = {float if type(value) is int else type(value) for value in values if value is not None}
        if len(kinds) < 2 and not isinstance(column.type, blocks.Objects):
            return column
    warn("text column", f"{file.path}: column {name!r} is read as text, as no other type holds all its values")
    return pa.array([None if value is None else str(value) for value in values], pa.string())

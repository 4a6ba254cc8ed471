"""Formats tables, durations and sizes for the terminal. Control characters in untrusted text are replaced."""

import shutil
import sys
import time
import unicodedata
from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import Any

WIDTH = 160  # used if the terminal's size is unknown
CELL_MIN = 12  # columns that a cell keeps when a table is too wide
_SIZES = ("B", "KiB", "MiB", "GiB", "TiB")


def width() -> int:
    """Return the width of the terminal, or a practically unlimited width if stdout is not a terminal."""
    return shutil.get_terminal_size((WIDTH, 24)).columns if sys.stdout.isatty() else 1 << 16


def plain(text: str) -> str:
    """Return the text as one line, with unprintable characters replaced by spaces."""
    return "".join(char if char.isprintable() else " " for char in text)


def plain_lines(text: str) -> str:
    """Like `plain`, but keep line breaks."""
    return "\n".join(map(plain, text.splitlines()))


def table(heads: Sequence[str], rows: Iterable[Sequence[Any]], columns: int = 0) -> str:
    """Format rows as a table with aligned columns.

    Args:
        heads: The column headings.
        rows: The cells of each row.
        columns: The available width, or 0 for the terminal's. If the table does not fit, the widest cells are truncated
            first, then whole lines.
    """
    cells = [list(heads), *([plain(str(cell)) for cell in row] for row in rows)]
    widths = [max(map(_columns, column)) for column in zip(*cells, strict=True)]
    between = 2 * (len(widths) - 1)
    columns = columns or width()
    while sum(widths) + between > columns and max(widths) > CELL_MIN:
        widths[widths.index(max(widths))] -= 1
    return "\n".join(cut("  ".join(map(_fit, row, widths, strict=False)).rstrip(), columns) for row in cells)


def cut(text: str, columns: int) -> str:
    """Truncate a line to the given number of terminal columns."""
    if text.isascii():
        return text[:columns]
    ends = accumulate(map(_width, text))
    return "".join(one for one, end in zip(text, ends, strict=True) if end <= columns)


def _columns(text: str) -> int:
    return len(text) if text.isascii() else sum(map(_width, text))


def _width(char: str) -> int:
    """Return the number of terminal columns that a character occupies."""
    return 0 if unicodedata.combining(char) else 1 + (unicodedata.east_asian_width(char) in "WF")


def _fit(cell: str, columns: int) -> str:
    shown = cell if _columns(cell) <= columns else f"{cut(cell, columns - 1)}…"
    return shown + " " * (columns - _columns(shown))


def span(seconds: float | None) -> str:
    """Format a duration, such as `12 ms`, `3.4 s`, `5 min` or `2.5 h`."""
    if seconds is None:
        return "-"
    if seconds < 1:
        return f"{seconds * 1000:.3g} ms"
    if seconds < 120:
        return f"{seconds:.3g} s"
    return f"{seconds / 60:.3g} min" if seconds < 7200 else f"{seconds / 3600:.3g} h"


def size(nbytes: float) -> str:
    """Format a number of bytes, such as `1.5 GiB`."""
    for unit in _SIZES[:-1]:
        if nbytes < 1024:
            return f"{nbytes:.3g} {unit}"
        nbytes /= 1024
    return f"{nbytes:.3g} {_SIZES[-1]}"


def ago(when: float | None) -> str:
    """Format the time elapsed since a Unix timestamp."""
    return "-" if when is None else f"{span(max(0.0, time.time() - when))} ago"


def missing_records(hosts: Sequence[str]) -> list[str]:
    """Return the notice about hosts that have taken their records with them, if there are any."""
    return [f"what ran on {', '.join(hosts)} is missing, because its node has ended"] if hosts else []

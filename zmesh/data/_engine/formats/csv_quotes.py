"""Finds the row boundaries of CSV text, and keeps a stray quote from swallowing rows.

Arrow accepts any sequence of quotes. So each chunk is checked first, and an irregular field is rewritten as a regular
one with the same meaning, or reported. No decision depends on where chunks end.
"""

import re
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from zmesh.data._engine.formats.csv_dialect import Dialect


@dataclass
class CheckedChunk:
    """The complete rows at the beginning of a chunk.

    Attributes:
        text: The rows, with regular quotes. Line numbers are unchanged.
        used: The number of bytes of the chunk that they occupy. The rest begins a row whose quote is still open.
        spans_lines: Some quote is not closed in its line, so not every line begins a row.
        unclosed: Offsets of quotes that are never properly closed. Their rows are blank in `text`.
        suspicious: Offsets of quoted values that hold lines which look like rows.
        stray: Offsets of such values whose lines were read as separate rows.
        has_doubtful_escapes: A backslash may be an escape character where the dialect has none.
    """

    text: bytes
    used: int
    spans_lines: bool = False
    unclosed: list[int] = field(default_factory=list)
    suspicious: list[int] = field(default_factory=list)
    stray: list[int] = field(default_factory=list)
    has_doubtful_escapes: bool = False


def check(text: bytes, dialect: Dialect, parsing: Any, *, is_last: bool) -> CheckedChunk:
    """Check whole lines that begin with a row. `is_last` means that no text follows."""
    quote = (parsing.quote_char or "").encode()
    masked = text
    if parsing.escape_char:
        masked = re.sub(re.escape(parsing.escape_char.encode()) + b"(?s:.)", b"__", text)
    has_escapes = dialect.has_backslashes and b"\\" in text
    if not quote or (quote not in masked and not has_escapes):
        return CheckedChunk(text, len(text))
    regular = None if dialect.is_padded or has_escapes else _regular(text, masked, quote, dialect, is_last)
    return regular or _QuoteRepairer(text, masked, quote, dialect, parsing.newlines_in_values).run(is_last)


def _regular(text: bytes, masked: bytes, quote: bytes, dialect: Dialect, is_last: bool) -> CheckedChunk | None:
    """Return the result if all quotes follow RFC 4180 and none is suspicious. This is the fast path."""
    data = np.frombuffer(masked, np.uint8)
    quotes = np.flatnonzero(data == ord(quote))
    is_boundary = np.zeros(256, bool)
    is_boundary[[ord(quote), ord(dialect.delimiter), *b"\r\n"]] = True
    neighbors = quotes + 1
    neighbors[::2] -= 2
    if not is_boundary[data.take(neighbors, mode="clip")].all() or (is_last and len(quotes) % 2):
        return None
    ends = np.flatnonzero(data == ord(dialect.storage.newline))
    is_in_quotes = (np.searchsorted(quotes, ends) & 1).astype(bool)
    if not is_in_quotes.any():
        return CheckedChunk(text, len(text)) if len(quotes) % 2 == 0 else None
    delimiters = np.flatnonzero(data == ord(dialect.delimiter))
    is_full = np.diff(np.searchsorted(delimiters, ends), prepend=0, append=len(delimiters)) >= dialect.width - 1
    if dialect.width > 1 and (is_in_quotes & is_full[:-1] & is_full[1:]).any():
        return None
    used = int(ends[~is_in_quotes].max(initial=-1)) + 1 if len(quotes) % 2 else len(text)
    return CheckedChunk(text[:used], used, spans_lines=True)


class _QuoteRepairer:
    """The slow path: visits each quoted field of a chunk, and rewrites the irregular ones."""

    def __init__(self, text: bytes, masked: bytes, quote: bytes, dialect: Dialect, trusts_newlines: bool) -> None:
        self._text, self._masked, self._quote, self._dialect = text, masked, quote, dialect
        self._trusts_newlines = trusts_newlines
        self._delimiter, self._newline = dialect.delimiter.encode(), dialect.storage.newline
        q, boundary = re.escape(quote), re.escape(self._delimiter) + rb"\r\n"
        self._opening = re.compile(rb"(?<![^%b])%b(%b)" % (boundary, b" *" if dialect.is_padded else b"", q))
        self._quoted = re.compile(rb"%b[^%b]*(?:%b%b[^%b]*)*%b(?!%b)" % ((q,) * 7))
        self._whole_field = re.compile(rb"(?<![^%b])%b(?![^%b])" % (boundary, self._quoted.pattern, boundary))
        self._escape = re.compile(rb"\\[\\%b]" % q)
        self._bare_escape = re.compile(rb"\\%b" % q)
        if dialect.has_backslashes:
            self._quoted = re.compile(rb"(?s)%b(?:[^%b\\]++|\\.|%b%b)*+%b" % ((q,) * 5))
            self._escape, self._bare_escape = re.compile(rb"\\[\\%b]|%b%b" % (q, q, q)), self._escape
        self._backslashed = re.compile(rb"%b((?:[^%b\\\r\n]|\\[^\r\n])*)%b(?![^%b])" % (q, q, q, boundary))
        self._rest = re.compile(rb"[^%b]*" % boundary)
        self._edits: list[tuple[int, int, bytes]] = []  # (start, end, replacement), in order
        self._result = CheckedChunk(b"", len(text))

    def run(self, is_last: bool) -> CheckedChunk:
        result, row, position = self._result, 0, 0
        while opening := self._opening.search(self._masked, position):
            row = max(row, self._masked.rfind(self._newline, position, opening.start()) + 1)
            start = opening.start(1)
            self._check_unquoted(position, start)
            quoted = self._quoted.match(self._masked, start)
            if quoted is None and not is_last:
                result.used, result.spans_lines = row, True
                self._drop_edits(row)
                break
            if opening.start() < start:
                self._edits.append((opening.start(), start, b""))
            position = self._field(row, start, quoted.end() if quoted else None)
        else:
            self._check_unquoted(position, len(self._masked))
        parts, position = [], 0
        for start, end, replacement in self._edits:
            parts += [self._text[position:start], replacement]
            position = end
        result.text = b"".join([*parts, self._text[position : result.used]])
        return result

    def _check_unquoted(self, start: int, end: int) -> None:
        """Note escapes outside of quotes. Python's writer and MySQL put them there, but Spark does not."""
        if self._bare_escape.search(self._masked, start, end):
            self._result.has_doubtful_escapes = True

    def _field(self, row: int, start: int, close: int | None) -> int:
        """Handle the field whose quote is at `start`, and return its end. `close` is just after the closing quote."""
        is_tsv = self._delimiter == b"\t"
        is_multiline = close is None or self._masked.find(self._newline, start, close) >= 0
        self._result.spans_lines |= is_multiline
        if close is not None and not self._text[close : self._field_end(close)].strip(b" "):
            if is_multiline and not self._trusts_newlines and self._contains_rows(row, start, close):
                if is_tsv and not self._dialect.quotes_text:  # most writers of TSV do not quote at all
                    self._result.stray.append(start)
                    return self._replace(start, self._field_end(start))
                self._result.suspicious.append(start)
            if self._dialect.has_backslashes and self._text.find(b"\\", start, close) >= 0:
                return self._replace(start, close, self._unescaped(self._text[start + 1 : close - 1]))
            return close
        if escaped := self._backslashed.match(self._text, start):  # the escaping of MySQL and Spark
            self._result.has_doubtful_escapes = True
            return self._replace(start, escaped.end(), self._unescaped(escaped[1]))
        if is_tsv:
            return self._replace(start, self._field_end(start))
        if close is not None and not is_multiline:
            return self._replace(start, self._field_end(close))
        end = self._line_end(start)
        self._drop_edits(row)
        self._edits.append((row, end, self._newline * self._text.count(self._newline, row, end)))
        self._result.unclosed.append(start)
        return end

    def _unescaped(self, value: bytes) -> bytes:
        return self._escape.sub(lambda match: match[0][1:], value)

    def _contains_rows(self, row: int, start: int, close: int) -> bool:
        """Return whether every line that a quoted value touches has the delimiters of a whole row."""
        before = self._whole_field.sub(self._line_breaks, self._masked[row:start]).rpartition(self._newline)[2]
        after = self._whole_field.sub(b"", self._masked[close : self._line_end(close)])
        lines = (before + self._masked[start:close] + after).split(self._newline)
        min_delimiters = self._dialect.width - 1
        counts = [line.count(self._delimiter) for line in lines if line.strip()]
        return min_delimiters > 0 and len(counts) > 1 and min(counts) >= min_delimiters and bool(lines[1].strip())

    def _line_breaks(self, match: re.Match[bytes]) -> bytes:
        return self._newline * match[0].count(self._newline)

    def _replace(self, start: int, end: int, value: bytes | None = None) -> int:
        """Write a field as a regular quoted one. By default its quotes become part of the value."""
        value = self._text[start:end] if value is None else value
        self._edits.append((start, end, self._quote + value.replace(self._quote, 2 * self._quote) + self._quote))
        return end

    def _drop_edits(self, start: int) -> None:
        while self._edits and self._edits[-1][0] >= start:
            self._edits.pop()

    def _field_end(self, position: int) -> int:
        rest = self._rest.match(self._masked, position)
        assert rest is not None
        return rest.end()

    def _line_end(self, position: int) -> int:
        end = self._masked.find(self._newline, position)
        return len(self._masked) if end < 0 else end

"""Reads arguments from standard input, files and the command line, and combines sources as GNU parallel does."""

import codecs
import contextlib
import io
import itertools
import os
import re
import select
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from zmesh._base.dataclass import dataclass, field
from zmesh._base.plural import plural
from zmesh.exceptions import ConfigError

SEPARATORS = (":::", "::::", ":::+", "::::+")
READ_BYTES = 1 << 16
BOM = "\ufeff"
BLANKS = " \t\n\v\f\r"
TRIMMED: dict[str, Callable[[str], str]] = {  # the trimming function for each value of --trim
    "l": lambda text: text.lstrip(BLANKS),
    "r": lambda text: text.rstrip(BLANKS),
    "lr": lambda text: text.strip(BLANKS),
    "rl": lambda text: text.strip(BLANKS),
}

Record = list[str]


@dataclass(slots=True, frozen=True)
class Source:
    """One source of arguments: either words from the command line or a file. The file `-` is standard input."""

    words: Sequence[str] = ()
    file: str | None = None
    # Whether to zip this source with the previous source, instead of forming their Cartesian product.
    linked: bool = False


@dataclass(slots=True, frozen=True)
class ReadOptions:
    """Settings that determine how input is split into arguments."""

    delimiter: bytes | None = None  # None for lines
    columns: str | None = None  # a regular expression that separates the columns of a line
    is_csv: bool = False  # `columns` is then a single character
    encoding: str | None = None
    trim: str = "n"  # a key of TRIMMED, or "n" to keep the whitespace around an argument
    header: bool = False  # whether the first record of each source holds the column names
    linked: bool = False  # whether to zip all sources, repeating the shorter ones
    skip_empty: bool = False
    decoded: bool = False  # files must be text, for --py and --call; shell commands may get any bytes
    on_idle: Callable[[], bool] = lambda: False  # called repeatedly while no input is ready, until it returns False


@dataclass(slots=True)
class Inputs:
    """The input records and the column names from --header. The names are read at once, and the records lazily."""

    records: Iterator[Record]
    names: list[str] = field(default_factory=list)


@contextlib.contextmanager
def until_invalid[T](items: Iterator[T]) -> Iterator[Iterator[T]]:
    """End the input at an error, and raise that after the block, so that the jobs which have started can finish."""
    errors: list[ConfigError] = []

    def valid_items() -> Iterator[T]:
        try:
            yield from items
        except ConfigError as error:
            errors.append(error)

    yield valid_items()
    if errors:
        raise errors[0]


def split_command_line(words: Sequence[str]) -> tuple[list[str], list[Source]]:
    """Split a command line into the command and the argument sources that `:::` and `::::` introduce."""
    starts = [index for index, word in enumerate(words) if word in SEPARATORS]
    if not starts:
        return list(words), []
    sources = []
    for start, end in zip(starts, [*starts[1:], len(words)], strict=True):
        separator, values = words[start], list(words[start + 1 : end])
        linked = separator.endswith("+")
        if separator.startswith("::::"):
            sources += [Source(file=name, linked=linked) for name in values]
        elif values:
            sources.append(Source(values, linked=linked))
    return list(words[: starts[0]]), sources


def source_files(arg_files: Sequence[str], sources: Sequence[Source]) -> list[str]:
    """Return the files that -a and `::::` name."""
    return [*arg_files, *(source.file for source in sources if source.file is not None)]


def read(sources: Sequence[Source], options: ReadOptions) -> Inputs:
    """Return the arguments from all sources, or from standard input if no source is given."""
    streams = [_records(source, options) for source in sources or [Source(file="-")]]
    names: list[str] = []
    if options.header:  # as in GNU parallel, names are not trimmed; only Windows line endings are removed
        names = [name.rstrip("\r").removeprefix(BOM) for stream in streams for name in next(stream, [])]
    if trim := TRIMMED.get(options.trim):
        streams = [(list(map(trim, record)) for record in stream) for stream in streams]
    if len(streams) == 1:
        return Inputs(streams[0], names)
    if options.linked:
        return Inputs(_zip_cycling(streams), names)
    groups: list[list[Iterator[Record]]] = []
    for source, stream in zip(sources, streams, strict=True):
        if source.linked and groups:
            groups[-1].append(stream)
        else:
            groups.append([stream])
    joined = [map(_join, zip(*group, strict=False)) if len(group) > 1 else group[0] for group in groups]
    return Inputs(_product(joined), names)


def _join(parts: Iterable[Record]) -> Record:
    return list(itertools.chain.from_iterable(parts))


def _product(streams: list[Iterator[Record]]) -> Iterator[Record]:
    """Yield the Cartesian product. Only the first source may be infinite, because the others are held in memory.

    An empty source counts as one empty argument, unless all sources are empty.
    """
    empty_source: list[Record] = [[""]]
    first, *others = streams
    loaded = [list(records) for records in others]
    factors = [records or empty_source for records in loaded]
    first_record = next(first, None)
    if first_record is not None:
        first = itertools.chain([first_record], first)
    elif any(loaded):
        first = iter(empty_source)
    for record in first:
        for rest in itertools.product(*factors):
            yield _join((record, *rest))


def _zip_cycling(streams: list[Iterator[Record]]) -> Iterator[Record]:
    """Zip the sources. Shorter sources are repeated until the longest source is exhausted."""
    seen: list[list[Record]] = [[] for _ in streams]
    exhausted = [False] * len(streams)
    for turn in itertools.count():
        row = []
        for index, source in enumerate(streams):
            if not exhausted[index] and (record := next(source, None)) is not None:
                seen[index].append(record)
                row.append(record)
                continue
            exhausted[index] = True
            row.append(seen[index][turn % len(seen[index])] if seen[index] else [])
        if all(exhausted):
            return
        yield _join(row)


def _records(source: Source, options: ReadOptions) -> Iterator[Record]:
    texts: Iterable[str] = source.words if source.file is None else _arguments(source.file, options)
    name = {None: "the command line", "-": "standard input"}.get(source.file) or str(source.file)
    if options.columns is None:
        return ([text] for text in texts if not options.skip_empty or text.strip(BLANKS))
    split = _csv_rows if options.is_csv else _split_rows
    rows = split(texts, options.columns, name)
    if options.skip_empty:
        rows = ((line, row) for line, row in rows if len(row) > 1 or row[0].strip(BLANKS))
    return _matching_header(rows, name, options) if options.header else (row for _, row in rows)


def _csv_rows(lines: Iterable[str], separator: str, name: str) -> Iterator[tuple[int, Record]]:
    """Yield each row with the number of its last line."""
    import csv

    csv.field_size_limit(sys.maxsize)
    reader = csv.reader((f"{line}\n" for line in lines), delimiter=separator, strict=True)
    try:
        for row in reader:
            if row:
                yield reader.line_num, row
    except csv.Error as error:
        raise ConfigError(f"{name}, line {reader.line_num}: invalid CSV: {error}; check the quotes") from None


def _matching_header(rows: Iterator[tuple[int, Record]], name: str, options: ReadOptions) -> Iterator[Record]:
    """Yield the header, and then rows of its width. Blank lines and empty cells at the end of a row are dropped."""
    width = 0
    for line, row in rows:
        width = width or len(row)
        if len(row) == 1 < width and not row[0].strip(BLANKS):
            continue
        if len(row) < width or any(cell.strip(BLANKS) for cell in row[width:]):
            columns = plural(len(row), "column")
            advice = "check --colsep" if options.is_csv else "check --colsep, and add --csv if cells are in quotes"
            raise ConfigError(f"{name}, line {line} has {columns}, but the header has {width}; {advice}")
        yield row[:width]


def _split_rows(lines: Iterable[str], pattern: str, name: str) -> Iterator[tuple[int, Record]]:
    """Yield the number and the columns of each line."""
    separator = _compile_separator(pattern)
    for number, line in enumerate(lines, 1):
        row = separator.split(line)
        if pattern in (",", ";") and '"' in line and any(map(_opens_quote, row)):
            raise ConfigError(
                f"{name}, line {number}: --colsep would split a cell in quotes; add --csv, or write "
                f"--colsep '[{pattern}]' to split it all the same"
            )
        yield number, row


def _opens_quote(cell: str) -> bool:
    return cell.lstrip(BLANKS).startswith('"') and cell.count('"') % 2 == 1


def _compile_separator(pattern: str) -> re.Pattern[str]:
    # `re` would misread a POSIX class such as [:space:].
    if re.search(r"\[:[a-z]+:\]", pattern):
        raise ConfigError(
            f"--colsep {pattern}: Python's regular expressions do not support [:classes:]; use \\s, \\d or \\w"
        )
    try:
        separator = re.compile(pattern)
    except re.error as error:
        raise ConfigError(
            f"--colsep {pattern} is not a valid regular expression: {error}; write \\( for a literal ("
        ) from None
    if separator.fullmatch(""):  # as in Perl, an empty match at the start produces no empty first column
        separator = re.compile(rf"(?:{pattern})(?<!\A)")
    return separator


def _arguments(name: str, options: ReadOptions) -> Iterator[str]:
    if name == "-":
        if sys.stdin is None:
            return
        if sys.stdin.isatty():
            print("zmesh: reading arguments from the terminal, one per line; press Ctrl-D to finish", file=sys.stderr)
        yield from _items(sys.stdin.buffer, "standard input", options)
        return
    try:
        with open(name, "rb") as file:
            yield from _items(file, name, options)
    except OSError as error:
        raise ConfigError(f"cannot read arguments from {name}: {error.strerror}") from None


def _items(file: Any, name: str, options: ReadOptions) -> Iterator[str]:
    """Yield the delimited items of a file."""
    chunks = _chunks(file, options)
    if options.encoding is not None:
        chunks = _as_utf8(chunks, name, options.encoding)
    if options.delimiter is None and (options.decoded or options.is_csv):
        chunks = _with_line_feeds(chunks)
    drops_cr = False
    for number, text in enumerate(_split(chunks, options.delimiter or b"\n"), 1):
        item = text
        if number == 1 and (options.delimiter is None or options.decoded):
            item = item.removeprefix(BOM)
            drops_cr = options.delimiter is None and item.endswith("\r")
        if options.decoded and options.delimiter != b"\0":
            _check_text(item, f"{name}, line {number}")
        yield item.removesuffix("\r") if drops_cr else item


def _check_text(item: str, place: str) -> None:
    """Raise a ConfigError unless an item is UTF-8, or the name of a file, which `find` may print in any encoding."""
    is_valid = "\0" not in item and (item.isascii() or not re.search("[\udc80-\udcff]", item))
    if not (is_valid or os.path.lexists(item)):
        raise ConfigError(f"{place}: the text is not valid UTF-8; pass --encoding, or decompress the input first")


def _as_utf8(chunks: Iterator[bytes], name: str, encoding: str) -> Iterator[bytes]:
    try:
        for text in codecs.iterdecode(chunks, encoding):
            yield text.encode()
    except (LookupError, UnicodeError) as error:
        raise ConfigError(f"cannot read {name} with --encoding {encoding}: {error}") from None


def _with_line_feeds(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Replace CR LF and CR by LF."""
    newlines = io.IncrementalNewlineDecoder(None, translate=True)
    for chunk in chunks:
        yield newlines.decode(chunk.decode("latin-1")).encode("latin-1")
    yield newlines.decode("", final=True).encode("latin-1")


def _chunks(file: Any, options: ReadOptions) -> Iterator[bytes]:
    while True:
        while _would_block(file) and options.on_idle():
            pass
        if not (part := file.read1(READ_BYTES)):
            return
        yield part


def _split(chunks: Iterable[bytes], delimiter: bytes) -> Iterator[str]:
    """Yield delimited items. File names may be arbitrary bytes, so invalid UTF-8 is decoded to surrogates."""
    partial: list[bytes] = []  # chunks of an item whose delimiter has not been read yet
    for part in chunks:
        if len(delimiter) > 1 and partial:  # the delimiter may span two chunks
            last = partial.pop()
            cut = max(0, len(last) - len(delimiter) + 1)
            partial.append(last[:cut])
            part = last[cut:] + part
        first, *others = part.split(delimiter)
        partial.append(first)
        if others:
            yield b"".join(partial).decode(errors="surrogateescape")
            for text in others[:-1]:
                yield text.decode(errors="surrogateescape")
            partial = others[-1:]
    if any(partial):
        yield b"".join(partial).decode(errors="surrogateescape")


def _would_block(file: Any) -> bool:
    try:
        readable, _, _ = select.select([file], [], [], 0)
        return not readable
    except OSError, ValueError:  # the stream has no file descriptor
        return False

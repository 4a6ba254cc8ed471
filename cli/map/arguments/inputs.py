"""Reads arguments from standard input, files and the command line, and combines sources as GNU parallel does."""

import contextlib
import itertools
import os
import re
import select
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from zmesh._base.dataclass import dataclass, field
from zmesh._base.log import warn
from zmesh._base.text import Decoder, detect_encoding, iter_lines
from zmesh.exceptions import ConfigError

SEPARATORS = (":::", "::::", ":::+", "::::+")
READ_BYTES = 1 << 16
# Matches the first bytes of a gzip, bzip2, xz, zstd, lz4 or zip file.
COMPRESSED = (
    b"\x1f\x8b\x08",  # gzip
    *(b"BZh%d1AY&SY" % level for level in range(1, 10)),
    b"\xfd7zXZ\0",
    b"\x28\xb5\x2f\xfd",  # Zstandard
    b"\x04\x22\x4d\x18",  # LZ4
    b"PK\x03\x04",  # zip
)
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

    delimiter: bytes = b"\n"
    columns: str | None = None  # a regular expression that separates the columns of a line
    trim: str = "n"  # a key of TRIMMED, or "n" to keep the whitespace around an argument
    header: bool = False  # whether the first record of each source holds the column names
    linked: bool = False  # whether to zip all sources, repeating the shorter ones
    skip_empty: bool = False
    decoded: bool = False  # decode files as text, for --py and --call; shell commands get the raw bytes
    on_idle: Callable[[], bool] = lambda: False  # called repeatedly while no input is ready, until it returns False


@dataclass(slots=True)
class Inputs:
    """The input records and the column names from --header. The names are read at once, and the records lazily."""

    records: Iterator[Record]
    names: list[str] = field(default_factory=list)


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
    if options.skip_empty:
        texts = (text for text in texts if text.strip(BLANKS))
    if options.columns is None:
        return ([text] for text in texts)
    # `re` would misread a POSIX class such as [:space:].
    if re.search(r"\[:[a-z]+:\]", options.columns):
        raise ConfigError(
            f"--colsep {options.columns}: Python's regular expressions do not support [:classes:]; use \\s, \\d or \\w"
        )
    try:
        separator = re.compile(options.columns)
    except re.error as error:
        raise ConfigError(
            f"--colsep {options.columns} is not a valid regular expression: {error}; write \\( for a literal ("
        ) from None
    if separator.fullmatch(""):  # as in Perl, an empty match at the start produces no empty first column
        separator = re.compile(rf"(?:{options.columns})(?<!\A)")
    return (separator.split(text) for text in texts)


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
    if not options.decoded or b"\0" in options.delimiter:
        items = _split(chunks, options.delimiter)
        for number, item in enumerate(itertools.islice(items, 1 + options.header)):
            if number == options.header and options.delimiter == b"\n":
                _warn_of_windows_text(item, name, options)
            yield item
        yield from items
        return
    head = next(chunks, b"")
    if head.startswith(COMPRESSED):
        raise ConfigError(f"{name} is compressed: decompress it first, as in `zcat FILE | zmesh map ...`")
    chunks = itertools.chain([head] if head else [], chunks)
    try:
        if options.delimiter == b"\n":
            yield from map(_as_file_name, iter_lines(chunks, name))
        else:
            yield from _split(_as_utf8(chunks, name), options.delimiter)
    except UnicodeDecodeError as error:
        raise ConfigError(f"cannot read arguments: {error}") from None


def _warn_of_windows_text(first: str, name: str, options: ReadOptions) -> None:
    if first.endswith("\r") and "r" not in options.trim:
        warn("map.line_endings", f"the lines of {name} end in CR LF, so the arguments end in CR: add -d '\\r\\n'")
    if first.startswith(BOM):
        warn("map.byte_order_mark", f"{name} begins with a byte order mark, which becomes part of the first argument")


def _as_file_name(line: str) -> str:
    """Undo the decoding of a line if its original bytes name an existing file and the decoded text does not.

    `find` prints file names in any encoding, and transcoding such a name would make the file impossible to open. The
    original bytes are converted to a string with `os.fsdecode`.
    """
    if not line.isascii():
        with contextlib.suppress(UnicodeEncodeError):
            raw = line.encode("cp1252")
            if os.path.lexists(raw) and not os.path.lexists(line):
                return os.fsdecode(raw)
    return line


def _as_utf8(chunks: Iterator[bytes], name: str) -> Iterator[bytes]:
    """Transcode a stream to UTF-8 if its first bytes identify an encoding.

    Other streams are left unchanged, because with a custom delimiter they cannot be decoded line by line.
    """
    head = next(chunks, b"")
    chunks = itertools.chain([head], chunks)
    if encoding := detect_encoding(head):
        decoder = Decoder(name, encoding)
        yield from (decoder.decode(chunk).encode() for chunk in chunks)
        yield decoder.decode(b"", final=True).encode()
    else:
        yield from chunks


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
    except (OSError, ValueError):  # the stream has no file descriptor
        return False

"""Reads arguments from standard input, files and the command line, and combines sources as GNU parallel does."""

import contextlib
import itertools
import os
import re
import select
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import field
from typing import Any

from zmesh._base.dataclass import dataclass
from zmesh._base.text import Decoder, detect_encoding, iter_lines
from zmesh.exceptions import ConfigError

SEPARATORS = (":::", "::::", ":::+", "::::+")
READ_BYTES = 1 << 16
COMPRESSED = rb"\x1f\x8b\x08|BZh[1-9]1AY&SY|\xfd7zXZ\0|\x28\xb5\x2f\xfd|\x04\x22\x4d\x18|PK\x03\x04"  # first bytes
BLANKS = " \t\n\v\f\r"
TRIMMED: dict[str, Callable[[str], str]] = {  # {value of --trim: what it does to an argument}
    "l": lambda text: text.lstrip(BLANKS),
    "r": lambda text: text.rstrip(BLANKS),
    "lr": lambda text: text.strip(BLANKS),
    "rl": lambda text: text.strip(BLANKS),
}

Record = list[str]


@dataclass(slots=True, frozen=True)
class Source:
    """One source of arguments: words of the command line, or a file; `-` is standard input."""

    words: Sequence[str] = ()
    file: str | None = None
    linked: bool = False  # paired with the previous source, instead of forming all combinations


@dataclass(slots=True, frozen=True)
class ReadOptions:
    """Settings that determine how input is split into arguments."""

    delimiter: bytes = b"\n"
    columns: str | None = None  # a regular expression between the arguments of a line
    trim: str = "n"  # a key of TRIMMED, or n: leave the blanks around an argument
    header: bool = False  # the first record of each source holds its names
    linked: bool = False  # pair up all sources, recycling the shorter ones
    skip_empty: bool = False
    decoded: bool = False  # files are text, as for Python; commands get their bytes
    on_idle: Callable[[], bool] = lambda: False  # called repeatedly while no input is ready, until it returns False


@dataclass(slots=True)
class Inputs:
    """The arguments of a run, read lazily. `names` is available before the first record."""

    records: Iterator[Record]
    names: list[str] = field(default_factory=list)


def split_command_line(words: Sequence[str]) -> tuple[list[str], list[Source]]:
    """Return the command, and the sources that follow it."""
    starts = [at for at, word in enumerate(words) if word in SEPARATORS]
    if not starts:
        return list(words), []
    sources = []
    for start, end in zip(starts, [*starts[1:], len(words)], strict=True):
        separator, found = words[start], list(words[start + 1 : end])
        linked = separator.endswith("+")
        if separator.startswith("::::"):
            sources += [Source(file=name, linked=linked) for name in found]
        elif found:
            sources.append(Source(found, linked=linked))
    return list(words[: starts[0]]), sources


def read(sources: Sequence[Source], how: ReadOptions) -> Inputs:
    """Return the arguments of all sources; without any, those of standard input."""
    each = [_records(source, how) for source in sources or [Source(file="-")]]
    names: list[str] = []
    if how.header:  # not trimmed, as GNU parallel does, but for the line ends of Windows
        names = [name.rstrip("\r") for one in each for name in next(one, [])]
    if trim := TRIMMED.get(how.trim):
        each = [(list(map(trim, record)) for record in one) for one in each]
    if len(each) == 1:
        return Inputs(each[0], names)
    if how.linked:
        return Inputs(_zip_cycling(each), names)
    groups: list[list[Iterator[Record]]] = []
    for source, one in zip(sources, each, strict=True):
        if source.linked and groups:
            groups[-1].append(one)
        else:
            groups.append([one])
    joined = [map(_join, zip(*group, strict=False)) if len(group) > 1 else group[0] for group in groups]
    return Inputs(_combined(joined), names)


def _join(parts: Iterable[Record]) -> Record:
    return list(itertools.chain.from_iterable(parts))


def _combined(each: list[Iterator[Record]]) -> Iterator[Record]:
    """Yield the Cartesian product. Only the first source may be infinite, because the others are held in memory.

    An empty source counts as one empty argument, unless all sources are empty.
    """
    nothing: list[Record] = [[""]]
    first, *others = each
    found = [list(one) for one in others]
    kept = [one or nothing for one in found]
    begun = next(first, None)
    if begun is not None:
        first = itertools.chain([begun], first)
    elif any(found):
        first = iter(nothing)
    for record in first:
        for rest in itertools.product(*kept):
            yield _join((record, *rest))


def _zip_cycling(each: list[Iterator[Record]]) -> Iterator[Record]:
    """Zip the sources, recycling shorter ones until the longest is exhausted."""
    seen: list[list[Record]] = [[] for _ in each]
    ended = [False] * len(each)
    for turn in itertools.count():
        row = []
        for at, source in enumerate(each):
            if not ended[at] and (found := next(source, None)) is not None:
                seen[at].append(found)
                row.append(found)
                continue
            ended[at] = True
            row.append(seen[at][turn % len(seen[at])] if seen[at] else [])
        if all(ended):
            return
        yield _join(row)


def _records(source: Source, how: ReadOptions) -> Iterator[Record]:
    texts: Iterable[str] = source.words if source.file is None else _arguments(source.file, how)
    if how.skip_empty:
        texts = (text for text in texts if text.strip(BLANKS))
    if how.columns is None:
        return ([text] for text in texts)
    if re.search(r"\[:[a-z]+:\]", how.columns):  # `re` would take it for a set of letters
        raise ConfigError(
            f"--colsep {how.columns}: Python's regular expressions do not support [:classes:]; use \\s, \\d or \\w"
        )
    try:
        between = re.compile(how.columns)
    except re.error as error:
        raise ConfigError(
            f"--colsep {how.columns} is not a valid regular expression: {error}; write \\( for a literal ("
        ) from None
    if between.fullmatch(""):  # Perl cuts off nothing empty at the beginning
        between = re.compile(rf"(?:{how.columns})(?<!\A)")
    return (between.split(text) for text in texts)


def _arguments(name: str, how: ReadOptions) -> Iterator[str]:
    if name == "-":
        if sys.stdin is None:
            return
        if sys.stdin.isatty():
            print("zmesh: reading arguments from the terminal, one per line; press Ctrl-D to finish", file=sys.stderr)
        yield from _texts(sys.stdin.buffer, "standard input", how)
        return
    try:
        with open(name, "rb") as file:
            yield from _texts(file, name, how)
    except OSError as error:
        raise ConfigError(f"cannot read arguments from {name}: {error.strerror}") from None


def _texts(file: Any, name: str, how: ReadOptions) -> Iterator[str]:
    """Yield the delimited items of a file."""
    chunks = _chunks(file, how)
    if not how.decoded or b"\0" in how.delimiter:
        yield from _split(chunks, how.delimiter)
        return
    head = next(chunks, b"")
    if re.match(COMPRESSED, head):
        raise ConfigError(f"{name} is compressed: decompress it first, as in `zcat FILE | zmesh map ...`")
    chunks = itertools.chain([head] if head else [], chunks)
    try:
        if how.delimiter == b"\n":
            yield from map(_as_file_name, iter_lines(chunks, name))
        else:
            yield from _split(_as_utf8(chunks, name), how.delimiter)
    except UnicodeDecodeError as error:
        raise ConfigError(f"cannot read arguments: {error}") from None


def _as_file_name(line: str) -> str:
    """Return a line, or its undecoded bytes if only these name a file: `find` prints names in any encoding."""
    if not line.isascii():
        with contextlib.suppress(UnicodeEncodeError):
            raw = line.encode("cp1252")
            if os.path.lexists(raw) and not os.path.lexists(line):
                return os.fsdecode(raw)
    return line


def _as_utf8(chunks: Iterator[bytes], name: str) -> Iterator[bytes]:
    """Yield a stream as UTF-8 if its first bytes prove an encoding. Any other has no lines to decode one by one."""
    head = next(chunks, b"")
    chunks = itertools.chain([head], chunks)
    if encoding := detect_encoding(head):
        decoder = Decoder(name, encoding)
        yield from (decoder.decode(chunk).encode() for chunk in chunks)
        yield decoder.decode(b"", final=True).encode()
    else:
        yield from chunks


def _chunks(file: Any, how: ReadOptions) -> Iterator[bytes]:
    while True:
        while _would_wait(file) and how.on_idle():
            pass
        if not (part := file.read1(READ_BYTES)):
            return
        yield part


def _split(chunks: Iterable[bytes], delimiter: bytes) -> Iterator[str]:
    """Yield delimited items. File names may be arbitrary bytes, so invalid UTF-8 is decoded to surrogates."""
    begun: list[bytes] = []  # parts of a text whose end was not read yet
    for part in chunks:
        if len(delimiter) > 1:  # half of one may have been read
            part, begun = b"".join([*begun, part]), []
        first, *others = part.split(delimiter)
        begun.append(first)
        if others:
            yield b"".join(begun).decode(errors="surrogateescape")
            for text in others[:-1]:
                yield text.decode(errors="surrogateescape")
            begun = others[-1:]
    if any(begun):
        yield b"".join(begun).decode(errors="surrogateescape")


def _would_wait(file: Any) -> bool:
    try:
        return not select.select([file], [], [], 0)[0]
    except (OSError, ValueError):  # it has no file descriptor
        return False

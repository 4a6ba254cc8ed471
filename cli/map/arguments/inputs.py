"""Where arguments come from: standard input, files, the command line; joined as GNU parallel joins them."""

import contextlib
import itertools
import os
import re
import select
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import field
from typing import Any

from zmesh._dataclass import dataclass
from zmesh._text import Decoder, detect_encoding, iter_lines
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
    linked: bool = False  # runs beside the source before it, instead of being combined with it


@dataclass(slots=True, frozen=True)
class Reading:
    """How text becomes arguments."""

    delimiter: bytes = b"\n"
    columns: str | None = None  # a regular expression between the arguments of a line
    trim: str = "n"  # a key of TRIMMED, or n: leave the blanks around an argument
    header: bool = False  # the first of each source is its name
    linked: bool = False  # all sources run side by side, shorter ones anew
    skip_empty: bool = False
    decoded: bool = False  # files are text, as for Python; commands get their bytes
    meanwhile: Callable[[], bool] = lambda: False  # called, as long as it returns True, while there is nothing to read


@dataclass(slots=True)
class Inputs:
    """All arguments of a run, read as they are asked for; `names` is there before the first."""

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


def read(sources: Sequence[Source], how: Reading) -> Inputs:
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
        return Inputs(_side_by_side(each), names)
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
    """Yield all combinations. Only the first source may be endless: the others are kept.

    An empty source counts as one empty argument, unless all are empty.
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


def _side_by_side(each: list[Iterator[Record]]) -> Iterator[Record]:
    """Yield the first of all, the second of all; a source that ends begins anew until the longest has ended."""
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


def _records(source: Source, how: Reading) -> Iterator[Record]:
    texts: Iterable[str] = source.words if source.file is None else _arguments(source.file, how)
    if how.skip_empty:
        texts = (text for text in texts if text.strip(BLANKS))
    if how.columns is None:
        return ([text] for text in texts)
    if re.search(r"\[:[a-z]+:\]", how.columns):  # `re` would take it for a set of letters
        raise ConfigError(
            f"--colsep {how.columns}: Python's regular expressions have no [:classes:]; use \\s, \\d, \\w"
        )
    try:
        between = re.compile(how.columns)
    except re.error as error:
        raise ConfigError(f"--colsep {how.columns} is no regular expression: {error}; write \\( for a (") from None
    if between.fullmatch(""):  # Perl cuts off nothing empty at the beginning
        between = re.compile(rf"(?:{how.columns})(?<!\A)")
    return (between.split(text) for text in texts)


def _arguments(name: str, how: Reading) -> Iterator[str]:
    if name == "-":
        if sys.stdin is None:
            return
        if sys.stdin.isatty():
            print("zmesh: reading arguments from the terminal, one a line; Ctrl-D ends them", file=sys.stderr)
        yield from _texts(sys.stdin.buffer, "standard input", how)
        return
    try:
        with open(name, "rb") as file:
            yield from _texts(file, name, how)
    except OSError as error:
        raise ConfigError(f"cannot read arguments from {name}: {error.strerror}") from None


def _texts(file: Any, name: str, how: Reading) -> Iterator[str]:
    """Yield what lies between delimiters."""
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


def _chunks(file: Any, how: Reading) -> Iterator[bytes]:
    while True:
        while _would_wait(file) and how.meanwhile():
            pass
        if not (part := file.read1(READ_BYTES)):
            return
        yield part


def _split(chunks: Iterable[bytes], delimiter: bytes) -> Iterator[str]:
    """Yield what lies between delimiters. File names may be any bytes: what is no UTF-8 becomes surrogates."""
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
    except (OSError, ValueError):  # it is no file of the system
        return False

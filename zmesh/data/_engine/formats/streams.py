"""Text files as chunks of whole lines, whatever their compression, encoding and line ends.

Offsets and chunks are in *working bytes*: the decompressed bytes of the file if its encoding has ASCII's line ends and
punctuation, else their translation to UTF-8. `to_utf8` converts both kinds to UTF-8.
"""

import codecs
import io
import lzma
import os
import zipfile
import zlib
from collections.abc import Generator, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from typing import Any

import pyarrow as pa

from zmesh.data._engine.base.task_context import record_skipped
from zmesh.data._engine.formats.paths import COMPRESSIONS, File, changed_error

CHUNK_BYTES = 8 << 20  # parsed at once
HEAD_BYTES = 64 << 10  # examined for the line ends
LINE_BYTES_MAX = 128 << 20
COLUMNS_MAX = 100_000
_NOT_TEXT = {
    b"PAR1\x15": "a Parquet file: use read_parquet",
    b"\xd0\xcf\x11\xe0": "an Excel workbook: save it as CSV",
    b"PK\x03\x04": "a workbook or another ZIP archive: use read_excel, or give it the extension .zip",
}
_NON_ASCII = bytes(range(128, 256))
_ASCII_COMPATIBLE = ("utf-8", "ascii", "iso8859-", "cp125", "cp437", "cp850", "mac-roman", "koi8-")


class TruncatedError(OSError):
    """A compressed file ends too early. What was read before is intact."""


@dataclass(frozen=True)
class Storage:
    """How a text file is stored.

    Attributes:
        encoding: None for the default, which is UTF-8.
        newline: The byte that ends a line.
        start: The offset of the text, after a byte order mark.
        head_size, head_checksum: Identify the first bytes of the file, from which its layout was detected.
    """

    compression: str | None
    encoding: str | None
    newline: bytes = b"\n"
    start: int = 0
    head_size: int = 0
    head_checksum: int = 0

    @property
    def is_transcoded(self) -> bool:
        """Whether the working bytes are a translation to UTF-8."""
        return self.encoding is not None and not codecs.lookup(self.encoding).name.startswith(_ASCII_COMPATIBLE)

    @property
    def can_split(self) -> bool:
        """Whether reading can begin in the middle of the file."""
        return self.compression is None and not self.is_transcoded

    def __str__(self) -> str:
        return f"encoding={self.encoding or 'utf-8'!r}" + (f", {self.compression}" if self.compression else "")


def first_bytes(file: File, compression: str | None = None) -> bytes:
    """Return the first `HEAD_BYTES` of a file."""
    with closing(_reads(file, compression, HEAD_BYTES)) as parts:
        return bytes(next(parts))


def _reads(file: File, compression: str | None, size: int) -> Generator[bytes]:
    """Yield the decompressed bytes, `size` at a time, then b"". With `skips`, salvage all before a truncation."""
    offset = 0
    try:
        with decompressed(file, compression) as stream:
            while data := stream.read(size):
                yield data
                offset += len(data)
    except TruncatedError:
        if not file.skips:
            raise
        rest = b""
        for step in (4096, 1):  # a read that fails returns none of its bytes
            rest += _until_truncated(file, compression, offset + len(rest), step)
        if rest:
            yield rest
        raise
    yield b""


def _until_truncated(file: File, compression: str | None, offset: int, step: int) -> bytes:
    parts = []
    with suppress(TruncatedError), decompressed(file, compression) as stream:
        while offset and (skipped := stream.read(min(offset, CHUNK_BYTES))):
            offset -= len(skipped)
        while data := stream.read(step):
            parts.append(data)
    return b"".join(parts)


def compression_of(file: File) -> str | None:
    """Return the compression that the extension of a file names."""
    return COMPRESSIONS.get(os.path.splitext(file.path)[1].lower())


@contextmanager
def decompressed(file: File, compression: str | None) -> Iterator[Any]:
    """Open a file as a stream of its decompressed bytes."""
    with ExitStack() as stack:
        stream = stack.enter_context(file.open(seekable=compression == "zip"))
        try:
            if compression == "zip":
                archive = stack.enter_context(zipfile.ZipFile(stream))
                yield stack.enter_context(archive.open(_only_member(archive, file)))
            elif compression == "xz":
                yield stack.enter_context(io.BufferedReader(_XzStreams(stream)))
            else:
                yield stack.enter_context(pa.CompressedInputStream(stream, compression)) if compression else stream
        except (lzma.LZMAError, zipfile.BadZipFile, zlib.error) as error:
            raise OSError(f"{file.path} is a damaged {compression} file: {error}") from None
        except (EOFError, OSError) as error:
            if isinstance(error, EOFError) or "Truncated compressed stream" in str(error):
                raise TruncatedError(f"{file.path} is a damaged {compression} file: {error}") from None
            raise


class _XzStreams(io.RawIOBase):
    """Decompresses all streams of an xz file. `lzma.open` silently stops at padding, or at a damaged later stream."""

    def __init__(self, source: Any) -> None:
        self._source = source
        self._decompressor = lzma.LZMADecompressor(lzma.FORMAT_XZ)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while True:
            data = b""
            if self._decompressor.eof:
                if not (data := self._next_stream()):
                    return 0
                self._decompressor = lzma.LZMADecompressor(lzma.FORMAT_XZ)
            elif self._decompressor.needs_input and not (data := self._source.read(HEAD_BYTES)):
                raise EOFError("it ends within a stream")
            if output := self._decompressor.decompress(data, len(buffer)):
                buffer[: len(output)] = output
                return len(output)

    def _next_stream(self) -> bytes:
        """Return the first bytes after the padding, or none at the end of the file."""
        data = self._decompressor.unused_data.lstrip(b"\0")
        while not data and (more := self._source.read(HEAD_BYTES)):
            data = more.lstrip(b"\0")
        if data and not data.startswith(b"\xfd"):
            raise EOFError("other data follows its last stream")
        return data


def _only_member(archive: zipfile.ZipFile, file: File) -> str:
    names = [name for name in archive.namelist() if not name.endswith("/") and not name.startswith("__MACOSX/")]
    if "[Content_Types].xml" in names or "content.xml" in names:
        raise ValueError(f"{file.path} is a spreadsheet workbook, not a text file: use read_excel, or save it as CSV")
    if len(names) != 1:
        raise ValueError(f"{file.path} is a ZIP archive of {len(names)} files: extract them first")
    return names[0]


def probe(file: File, encoding: str | None) -> Storage:
    """Return how a file is stored.

    Raises:
        ValueError: It is not a text file.
    """
    stored = head = first_bytes(file)
    compression = compression_of(file)
    head = first_bytes(file, compression) if compression else head
    for magic, description in _NOT_TEXT.items():
        if head.startswith(magic):
            raise ValueError(f"{file.path} is {description}")
    if head[257:263] in (b"ustar\0", b"ustar ") and b"\0" in head[:257]:
        raise ValueError(f"{file.path} is a tar archive: extract its files first")
    sample = head[:1024].rstrip(b"\0")  # ASCII in UTF-16 is valid UTF-8, in which every other byte is zero
    is_binary = b"\0" in sample and (4 * sample.count(0) > len(sample) or not _is_utf8(sample.rstrip(_NON_ASCII)))
    if encoding is None and is_binary:
        raise _decoding_error(file, encoding, head.count(b"\n", 0, head.index(0)) + 1, "it has zero bytes")
    if encoding and codecs.lookup(encoding).name == "utf-8-sig":
        encoding = "utf-8"
    if Storage(compression, encoding).is_transcoded:
        head = next(_transcoded([head], file, encoding))
    newline = b"\r" if b"\n" not in head and b"\r" in head[: HEAD_BYTES - 1] else b"\n"
    start = len(codecs.BOM_UTF8) if head.startswith(codecs.BOM_UTF8) else 0
    return Storage(compression, encoding, newline, start, len(stored), zlib.crc32(stored))


def check_unchanged(file: File, storage: Storage) -> None:
    """Raise a ConfigError if a file no longer begins as it did when it was probed."""
    if zlib.crc32(first_bytes(file)[: storage.head_size]) != storage.head_checksum:
        raise changed_error(file)


def working_bytes(file: File, storage: Storage, start: int, size: int) -> Iterator[bytes]:
    """Yield the working bytes from `start` on, about `size` at a time, without regard to lines."""
    step = min(size, max(HEAD_BYTES, file.size)) if storage.compression is None else size
    with closing(_reads(file, storage.compression, step)) as parts:
        for data in _transcoded(parts, file, storage.encoding) if storage.is_transcoded else parts:
            if len(data) > start:
                yield data[start:]
            start = max(0, start - len(data))


def _transcoded(parts: Iterable[bytes], file: File, encoding: str | None) -> Iterator[bytes]:
    """Yield the bytes from the beginning of a file in UTF-8. An empty part marks its end."""
    decoder, line = codecs.getincrementaldecoder(encoding or "utf-8")(), 1
    for part in parts:
        try:
            text = decoder.decode(part, final=not part)
        except UnicodeDecodeError as error:
            line += error.object[: error.start].decode(error.encoding, "ignore").count("\n")
            raise _decoding_error(file, encoding, line, error.reason) from None
        except UnicodeError as error:  # such as a missing byte order mark
            raise _decoding_error(file, encoding, line, str(error)) from None
        line += text.count("\n")
        yield text.encode()


def _decoding_error(file: File, encoding: str | None, line: int, reason: str) -> UnicodeError:
    return UnicodeError(
        f"{file.path}, line {line}: the text is not valid {encoding or 'UTF-8'} ({reason}); pass the file's encoding=, "
        "such as 'cp1252' or 'utf-16'. A compressed file needs its usual extension"
    )


def chunks(
    file: File, storage: Storage, first: int, start: int = 0, end: int | None = None, size: int | None = None
) -> Iterator[tuple[int, bytes]]:
    """Yield (offset, whole lines) for the lines that begin in a range of a file.

    Args:
        first: The offset of the first data line. Earlier lines are never yielded.
        end: None for the whole file.
        size: Approximate bytes per chunk.
    """
    size = size or CHUNK_BYTES
    if end is None:
        yield from _streamed(file, storage, first, size)
        return
    with file.open() as stream:
        if not file.is_mounted and stream.size() != file.size:  # see `refresh_files`
            raise changed_error(file)
        start = first if start <= first else _next_line(stream, start, file, storage)
        while start < end:
            stop = _next_line(stream, end if end - start < 1.5 * size else start + size, file, storage)
            stream.seek(start)
            data = stream.read(stop - start)
            if not data:
                raise OSError(f"{file.path} has become shorter since it was listed")
            yield start, data
            start = stop


def _streamed(file: File, storage: Storage, offset: int, size: int) -> Iterator[tuple[int, bytes]]:
    pending: list[bytes] = []
    length = 0
    for data in working_bytes(file, storage, offset, size):
        cut = data.rfind(storage.newline) + 1
        check_line(length + (data.find(storage.newline) if cut else len(data)), file)
        if cut:
            lines = b"".join([*pending, data[:cut]])
            yield offset, lines
            offset, pending, length = offset + len(lines), [], 0
        if cut < len(data):
            pending.append(data[cut:])
            length += len(data) - cut
    if pending:
        yield offset, b"".join(pending)


def _next_line(stream: Any, offset: int, file: File, storage: Storage) -> int:
    """Return the offset of the first line that begins at or after `offset`."""
    position = offset - 1
    stream.seek(position)
    while data := stream.read(HEAD_BYTES):
        index = data.find(storage.newline)
        if index >= 0:
            return position + int(index) + 1
        position += len(data)
        check_line(position - offset, file)
    return position


def check_line(length: int, file: File) -> None:
    """Raise a ValueError if a line, or a JSON value, of this many bytes is too long."""
    if length > LINE_BYTES_MAX:
        raise ValueError(f"{file.path} has a row longer than the limit of {LINE_BYTES_MAX:,} bytes")


def line_at(file: File, storage: Storage, offset: int) -> int:
    """Return the number of the line at an offset, counted from 1. This reads the file up to there."""
    line = 1
    for data in working_bytes(file, storage, 0, min(CHUNK_BYTES, offset + 1)):
        line += data.count(storage.newline, 0, offset)
        offset -= len(data)
        if offset <= 0:
            break
    return line


def to_utf8(data: bytes, file: File, storage: Storage, first_line: int | None = None) -> bytes:
    """Return whole lines of working bytes as UTF-8. `first_line` is used to report skipped lines.

    Raises:
        UnicodeError: The lines are invalid in the encoding.
    """
    encoding = storage.encoding or "utf-8"
    if storage.is_transcoded or data.isascii() or (storage.encoding is None and _is_utf8(data)):
        return data
    with suppress(UnicodeDecodeError):
        return data.decode(encoding).encode()
    if not file.skips:
        for _ in _transcoded(_reads(file, storage.compression, CHUNK_BYTES), file, storage.encoding):
            pass  # this raises the error with its line
        raise changed_error(file)
    lines = []
    for number, line in enumerate(data.splitlines(keepends=True)):
        try:
            lines.append(line.decode(encoding))
        except UnicodeDecodeError as error:
            record_skipped(file.path, first_line and first_line + number, UnicodeError(f"{error}; pass encoding="))
    return "".join(lines).encode()


def _is_utf8(data: bytes) -> bool:
    offsets = pa.py_buffer(bytes(8) + len(data).to_bytes(8, "little"))
    try:
        pa.Array.from_buffers(pa.large_string(), 1, [None, offsets, pa.py_buffer(data)]).validate(full=True)
    except pa.ArrowInvalid:
        return False
    return True

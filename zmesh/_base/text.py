"""Decodes the text files that users bring, whichever program saved them.

A byte order mark decides the encoding. Without one, UTF-16 and UTF-32 are recognized by their zero bytes. Anything else
is UTF-8, and a line that is not valid UTF-8 is Windows-1252, with one warning. That choice is made for each line, so
the text does not depend on how the bytes were split, and one damaged line does not garble the others.
"""

import codecs
import functools
import io
import os
import re
from collections.abc import Callable, Iterable, Iterator

from zmesh._base import log

SAMPLE_BYTES = 4096  # examined for the zero bytes of UTF-16 and UTF-32
_BOMS = (  # UTF-32 comes first: its little-endian mark begins with that of UTF-16
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
    (codecs.BOM_UTF8, "utf-8"),
)
_NARROW_LINE = {  # the end of a line of single bytes within UTF-16, which would decode to Chinese characters
    "utf-16-le": rb"[^\0-\x1f]{3}[\r\n]*\n(\Z|[^\0]\0|\xff\xfe)",
    "utf-16-be": rb"[^\0-\x1f]{3}[\r\n]*\n(\Z|\xfe\xff)",
}
# Data may be in any script, so it gets stricter patterns, for the decoded text: a line end of single bytes becomes an
# unassigned or an Indic character, which then directly follows what looks like Chinese.
_NARROW_TEXT = {
    "utf-16-le": "\u0a0d|[\u2800-\u7e7e]{2}[\u0a20-\u0a7e][^\u0a00-\u0aff]",
    "utf-16-be": "[\u2800-\u7e7e]\u0d0a",
}
_TAIL_CHARS = 64  # of decoded UTF-16, kept for those patterns


def detect_encoding(head: bytes) -> str | None:
    """Return the encoding that the first bytes of a file prove, or None if it is UTF-8 or a legacy encoding."""
    for bom, encoding in _BOMS:
        if head.startswith(bom):
            return encoding
    sample = head[:SAMPLE_BYTES]
    if b"\0" not in sample:
        return None
    for encoding in ("utf-32-le", "utf-32-be", "utf-16-le", "utf-16-be"):
        try:
            text = codecs.getincrementaldecoder(encoding)().decode(sample)
        except UnicodeDecodeError:
            continue
        # Read with the wrong width or byte order, text has next to no ASCII characters. UTF-8 to which UTF-16 was
        # appended has some, but its first line end is a single byte.
        is_wide = b"\n" not in sample or sample.find(b"\0") < sample.find(b"\n") + 2
        if is_wide and text and "\0" not in text and 5 * len(text.encode("ascii", "ignore")) >= len(text):
            return encoding
    return None


class Decoder:
    """Decodes one file incrementally, and removes its byte order mark. Line ends are left as they are.

    Args:
        name: The file's name, for the warning and for errors.
        encoding: Overrides detection; bytes that are invalid in it are an error.
        warn: Called with the warning, at most once. By default it is the warning `text.encoding`.
    """

    def __init__(self, name: str, encoding: str | None = None, warn: Callable[[str], object] | None = None) -> None:
        self._name = name
        self._encoding = encoding
        self._warn: Callable[[str], object] | None = warn or _log_warning
        self._codec: codecs.IncrementalDecoder | None = None
        self._pending = bytearray()
        self._is_detected = False
        self._at_start = True
        self._tail = ""

    def decode(self, data: bytes, final: bool = False) -> str:
        """Return the text of the next bytes. An incomplete last line may be held back until `final`.

        Raises:
            UnicodeDecodeError: The bytes are invalid in the given encoding, or in the detected UTF-16 or UTF-32.
        """
        if not self._is_detected:
            self._pending += data
            if not final and len(self._pending) < 4 and (b"\n" not in self._pending or b"\0" in self._pending):
                return ""
            data, self._pending = bytes(self._pending), bytearray()
            self._detect(data)
        if self._codec is None:
            text = self._decode_lines(data, final)
        else:
            try:
                text = self._codec.decode(data, final)
            except UnicodeDecodeError as error:
                error.reason += f" (in {self._name})"
                raise
            if self._encoding in _NARROW_TEXT:
                self._check_narrow_lines(text, self._encoding, final)
        if self._at_start and text:
            self._at_start, text = False, text.removeprefix("\ufeff")
        return text

    def _detect(self, head: bytes) -> None:
        detected = detect_encoding(head)
        encoding = self._encoding or (None if detected == "utf-8" else detected)
        if encoding and detected and detected.startswith(f"{codecs.lookup(encoding).name}-"):
            encoding = detected  # "utf-16" leaves the byte order open
        self._codec = codecs.getincrementaldecoder(encoding)() if encoding else None
        self._encoding = encoding and codecs.lookup(encoding).name
        self._is_detected = True

    def _check_narrow_lines(self, text: str, encoding: str, final: bool) -> None:
        """Refuse lines of single bytes within UTF-16, or warn if the last line may be either."""
        text = self._tail + text
        self._tail = text[-_TAIL_CHARS:]
        last = re.split("[\r\n\ufeff]", self._tail)[-1].encode(encoding) if final else b""
        is_narrow = re.fullmatch(rb"[^\0-\x08\x0e-\x1f]+", last) and re.search(rb"[ -~]{3}|[ -~]{2}[\r\n]", last)
        is_ended = is_narrow and encoding == "utf-16-le" and last.endswith(b"\n")
        if is_ended or re.search(_NARROW_TEXT[encoding], text + "\n" * final):
            raise _mixture_error(self._name, encoding, self._tail.encode(encoding), 0)
        if is_narrow and len(last) > 4 and last.isascii():
            self._warn_once(f"{self._name} is UTF-16, but its last line may be in another encoding: {last!r}")

    def _warn_once(self, message: str) -> None:
        if self._warn is not None:
            self._warn(message)
            self._warn = None

    def _decode_lines(self, data: bytes, final: bool) -> str:
        end = len(data) if final else max(data.rfind(b"\n"), data.rfind(b"\r")) + 1
        if not end and not final:
            self._pending += data
            return ""
        lines, self._pending = bytes(self._pending) + data[:end], bytearray(data[end:])
        if self._at_start:
            lines = lines.removeprefix(codecs.BOM_UTF8)
        check_appended_utf16(lines, self._name, self._warn_once)
        try:
            return lines.decode()
        except UnicodeDecodeError:
            self._warn_once(f"{self._name} is not valid UTF-8 and was read as Windows-1252 (cp1252)")
        if lines.decode(errors="ignore").isascii():  # no line is UTF-8
            return _decode_cp1252(lines)
        return "".join(map(_decode_line, lines.splitlines(keepends=True)))


def check_appended_utf16(lines: bytes, name: str, warn: Callable[[str], object]) -> None:
    """Warn if lines of single bytes are followed by some in UTF-16, which keep their zero bytes."""
    if b"\0" in lines and re.search(rb"[^\0]\0[^\0]\0[\r\n]|[^\0]\0\r\0\n", lines):
        warn(f"{name} seems to have lines in UTF-16 after others, which are garbled; save it as UTF-8")


def _mixture_error(name: str, encoding: str, data: bytes, start: int) -> UnicodeDecodeError:
    reason = f"{name} mixes UTF-16 with another encoding; save it as UTF-8"
    return UnicodeDecodeError(encoding, data, start, len(data), reason)


def decode(data: bytes, name: str, encoding: str | None = None, warn: Callable[[str], object] | None = None) -> str:
    """Return the text of a whole file, with its line ends as they are. The arguments are those of `Decoder`."""
    return Decoder(name, encoding, warn).decode(data, final=True)


def decode_settings(data: bytes, name: str) -> str:
    r"""Return the text of a file of settings, with `\n` for every line end.

    Zero bytes and further byte order marks are dropped: PowerShell's `>>` appends UTF-16 to a file in any encoding.

    Raises:
        UnicodeDecodeError: It is damaged, or lines in another encoding were appended to UTF-16.
    """
    text = "\n".join(_decode_part(part, name) for part in _split_at_utf16(data))
    text = text.replace("\0", "").replace("\ufeff", "")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def _split_at_utf16(data: bytes) -> list[bytes]:
    """Split a file where UTF-16 was appended to another encoding, and give that part a byte order mark."""
    if b"\0" not in data or detect_encoding(data) not in (None, "utf-8"):
        return [data]
    if mark := re.search(rb"\xff\xfe|\xfe\xff", data):
        return [data[: mark.start()].removesuffix(b"\n"), data[mark.start() :]]
    start = data.rfind(b"\n", 0, data.find(b"\0") - 1) + 1
    rest = data[start:]
    if rest.endswith(b"\n\0") and not len(rest) % 2 and not re.search(_NARROW_LINE["utf-16-le"], rest):
        return [data[:start].removesuffix(b"\n"), codecs.BOM_UTF16_LE + rest]
    return [data]


def _decode_part(data: bytes, name: str) -> str:
    encoding = detect_encoding(data) or ""
    if encoding in _NARROW_LINE and (line := re.search(_NARROW_LINE[encoding], data)):
        raise _mixture_error(name, encoding, data, line.start())
    return decode(data, name)


def read_settings(path: str | os.PathLike[str]) -> str:
    """Read a file of settings; see `decode_settings`."""
    with open(path, "rb") as file:
        return decode_settings(file.read(), os.fspath(path))


def iter_lines(chunks: Iterable[bytes], name: str, encoding: str | None = None) -> Iterator[str]:
    """Yield each line of a binary stream as soon as it is complete, without its LF, CRLF or CR."""
    decoder, newlines = Decoder(name, encoding), io.IncrementalNewlineDecoder(None, translate=True)
    parts: list[str] = []
    for chunk in chunks:
        *complete, rest = newlines.decode(decoder.decode(chunk)).split("\n")
        if complete:
            complete[0], parts = "".join([*parts, complete[0]]), []
            yield from complete
        parts.append(rest)
    last = "".join(parts) + newlines.decode(decoder.decode(b"", final=True), final=True)
    if last:
        yield from last.removesuffix("\n").split("\n")


def _decode_line(line: bytes) -> str:
    try:
        return line.decode()
    except UnicodeDecodeError:
        return _decode_cp1252(line)


def _decode_cp1252(data: bytes) -> str:
    return codecs.charmap_decode(data, "strict", _cp1252_table())[0]


def _log_warning(message: str) -> None:
    log.warn("text.encoding", message)


@functools.cache
def _cp1252_table() -> str:
    # Python's codec rejects five unassigned bytes; Windows maps them to the control characters of the same number.
    return "".join(bytes([byte]).decode("cp1252", "ignore") or chr(byte) for byte in range(256))

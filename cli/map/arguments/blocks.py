"""--pipe and --pipepart: splits standard input or a file into blocks at record boundaries."""

import io
import os
import re
from collections.abc import Iterator
from typing import Any, BinaryIO

from zmesh._base.dataclass import dataclass

GROWTH = 1.3  # factor by which the block size grows when a block holds no complete record
SCAN_BYTES = 1 << 16


@dataclass(slots=True, frozen=True)
class RecordFormat:
    """Defines record boundaries: a record ends with `end` if the following bytes begin with `start`."""

    end: bytes = b"\n"
    start: bytes = b""
    lines: int = 1  # the number of delimited items that form one record

    def cut(self, block: bytearray, end: int) -> int:
        """Return the end of the last complete record within the first `end` bytes, or 0 if there is none."""
        border = self.end + self.start
        at = block.rfind(border, 0, end)
        if self.lines > 1 and at >= 0:
            for _ in range(block.count(border, 0, end) % self.lines):
                at = block.rfind(border, 0, at)
        return at + len(self.end) if at >= 0 else 0

    def split(self, text: bytes) -> list[bytes]:
        """Split data into records. The last one may be incomplete."""
        pieces = text.split(self.end + self.start)
        last = len(pieces) - 1
        found = [(self.start if at else b"") + one + (self.end if at < last else b"") for at, one in enumerate(pieces)]
        return found[1:] if last and not found[0] else found  # nothing precedes the first `start`

    def bare(self, block: bytes) -> bytes:
        """Return a block without its record separators. An `end` that is not followed by `start` is data."""
        return block.replace(self.end + self.start, b"").removeprefix(self.start).removesuffix(self.end)


def take_header(file: Any, pattern: re.Pattern[bytes]) -> tuple[bytes, BinaryIO]:
    """Read the header that matches the pattern. Returns the header, or b"", and a stream of the remaining data."""
    text = b""
    while more := file.read1(max(SCAN_BYTES, len(text))):
        text += more
        found = pattern.match(text)
        if found and b"\n" in text[found.end() :]:  # else the next line may belong to it
            break
    header = found[0] if (found := pattern.match(text)) else b""
    return header, io.BufferedReader(_PrefixedStream(text[len(header) :], file))


class _PrefixedStream(io.RawIOBase):
    """A stream that returns data that was read ahead, followed by the rest of the file."""

    def __init__(self, ahead: bytes, file: Any) -> None:
        self._ahead, self._file = ahead, file

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        """Read into a buffer, starting with the data that was read ahead."""
        if not self._ahead:
            count: int = self._file.readinto1(buffer)
            return count
        count = min(len(buffer), len(self._ahead))
        buffer[:count], self._ahead = self._ahead[:count], self._ahead[count:]
        return count


def by_size(file: BinaryIO, size: int, records: RecordFormat) -> Iterator[memoryview]:
    """Yield blocks of complete records, of about `size` bytes. Each is valid until the next is requested."""
    block = bytearray(size)
    held, want = 0, size  # bytes of an incomplete record, bytes to read next
    while True:
        if held + want > len(block):
            block = block[:held] + bytes(want)
        end = held + _fill(memoryview(block)[held : held + want], file)
        last = end < held + want
        at = records.cut(block, end) if not last or records.lines > 1 else 0
        if at:
            yield memoryview(block)[:at]
            held = end - at
            block[:held] = block[at:end]
            want = max(1, size - held)
        elif last:
            held = end
        else:  # a record is longer: so may be others
            held, size = end, int(size * GROWTH) + 1
            want = max(want, held // 4)  # else the time would grow with the square of its length
        if last:
            if held:
                yield memoryview(block)[:held]
            return


def _fill(buffer: memoryview, file: BinaryIO) -> int:
    """Read until the buffer is full or the file ends, and return the number of bytes read."""
    filled = 0
    while filled < len(buffer) and (read := file.readinto(buffer[filled:])):  # type: ignore[attr-defined]
        filled += read
    return filled


def by_count(file: Any, count: int, records: RecordFormat) -> Iterator[bytes]:
    """Yield blocks of `count` records as soon as they are available. The file must be buffered."""
    found: list[bytes] = []
    rest = bytearray()
    many, border = count * records.lines, records.end + records.start
    while more := file.read1(SCAN_BYTES):
        rest += more
        if border in rest[-len(more) - len(border) :]:  # a long record is not searched again and again
            *whole, last = records.split(bytes(rest))
            found += whole
            rest = bytearray(last)
        while len(found) >= many:
            yield b"".join(found[:many])
            del found[:many]
    if found or rest:
        yield b"".join([*found, rest])


def parts(path: str, size: int, records: RecordFormat, *, begin: int = 0) -> Iterator[tuple[int, int]]:
    """Yield the (offset, length) of each block of a file, reading only near the boundaries."""
    with open(path, "rb", buffering=0) as file:
        total = os.fstat(file.fileno()).st_size
        while begin < total:
            end = begin + size
            look = SCAN_BYTES
            while end < total:
                file.seek(end)
                text = file.read(look)
                at = text.find(records.end + records.start)
                if at >= 0:
                    end += at + len(records.end)
                    break
                look *= 2
                if end + len(text) >= total:
                    end = total
            end = min(end, total)
            yield begin, end - begin
            begin = end

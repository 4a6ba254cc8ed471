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
    """Defines how input is split into records.

    A record boundary is an `end` marker that is directly followed by a `start` marker.
    """

    end: bytes = b"\n"
    start: bytes = b""
    lines: int = 1  # with -L, this many consecutive lines (or other delimited items) form one record

    def last_boundary(self, block: bytearray, end: int) -> int:
        """Return the end of the last complete record within the first `end` bytes, or 0 if there is none."""
        separator = self.end + self.start
        position = block.rfind(separator, 0, end)
        if self.lines > 1 and position >= 0:
            for _ in range(block.count(separator, 0, end) % self.lines):
                position = block.rfind(separator, 0, position)
        return position + len(self.end) if position >= 0 else 0

    def split(self, text: bytes) -> list[bytes]:
        """Split data into records. The last one may be incomplete."""
        pieces = text.split(self.end + self.start)
        last = len(pieces) - 1
        records = [
            (self.start if index else b"") + piece + (self.end if index < last else b"")
            for index, piece in enumerate(pieces)
        ]
        # If the data begins with a `start` marker, splitting yields an empty first record. Drop it.
        return records[1:] if last and not records[0] else records

    def without_separators(self, block: bytes) -> bytes:
        """Return a block with its record separators removed.

        Inside the block, an `end` marker is kept as data unless a `start` marker follows it.
        """
        return block.replace(self.end + self.start, b"").removeprefix(self.start).removesuffix(self.end)


def take_header(file: Any, pattern: re.Pattern[bytes]) -> tuple[bytes, BinaryIO]:
    """Read a header that matches the pattern, and return (header, stream of the remaining data).

    The header is empty if the pattern does not match.
    """
    text = b""
    while chunk := file.read1(max(SCAN_BYTES, len(text))):
        text += chunk
        match = pattern.match(text)
        # Stop reading once a whole line follows the match. Until then, more data could still extend the header.
        if match and b"\n" in text[match.end() :]:
            break
    header = match[0] if (match := pattern.match(text)) else b""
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
    """Yield blocks of about `size` bytes that contain only complete records.

    A block is valid only until the next block is requested.
    """
    block = bytearray(size)
    # The size of the incomplete record left in the buffer, and the number of bytes to read next.
    held, read_size = 0, size
    while True:
        if held + read_size > len(block):
            block = block[:held] + bytes(read_size)
        end = held + _fill(memoryview(block)[held : held + read_size], file)
        at_eof = end < held + read_size
        boundary = records.last_boundary(block, end) if not at_eof or records.lines > 1 else 0
        if boundary:
            yield memoryview(block)[:boundary]
            held = end - boundary
            block[:held] = block[boundary:end]
            read_size = max(1, size - held)
        elif at_eof:
            held = end
        else:  # a record is larger than the block size, so use larger blocks from now on
            held, size = end, int(size * GROWTH) + 1
            # Grow the read size geometrically. Otherwise, reading a long record would take quadratic time.
            read_size = max(read_size, held // 4)
        if at_eof:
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
    pending: list[bytes] = []
    rest = bytearray()
    items_per_block, separator = count * records.lines, records.end + records.start
    while chunk := file.read1(SCAN_BYTES):
        rest += chunk
        # Search only the new data for a separator. Searching everything again would take quadratic time for a long
        # record.
        if separator in rest[-len(chunk) - len(separator) :]:
            *complete, last = records.split(bytes(rest))
            pending += complete
            rest = bytearray(last)
        while len(pending) >= items_per_block:
            yield b"".join(pending[:items_per_block])
            del pending[:items_per_block]
    if pending or rest:
        yield b"".join([*pending, rest])


def parts(path: str, size: int, records: RecordFormat, *, begin: int = 0) -> Iterator[tuple[int, int]]:
    """Yield the (offset, length) of each block of a file, reading only near the boundaries."""
    if not records.end:
        size = max(size, 1)  # with a size of 0, a block's own start marker would be mistaken for its end
    with open(path, "rb", buffering=0) as file:
        total = os.fstat(file.fileno()).st_size
        while begin < total:
            end = begin + size
            scan_bytes = SCAN_BYTES
            while end < total:
                file.seek(end)
                text = file.read(scan_bytes)
                position = text.find(records.end + records.start)
                if position >= 0:
                    end += position + len(records.end)
                    break
                # Stop at end-of-file, even if the file has shrunk. The job that reads this block reports the change.
                if len(text) < scan_bytes or end + len(text) >= total:
                    end = total
                scan_bytes *= 2
            end = min(end, total)
            yield begin, end - begin
            begin = end

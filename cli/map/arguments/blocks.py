"""--pipe and --pipepart: standard input, or a file, in blocks that end where a record does."""

import io
import os
import re
from collections.abc import Iterator
from typing import Any, BinaryIO

from zmesh._dataclass import dataclass

GROWTH = 1.3  # of a block in which no record ends
LOOK_BYTES = 1 << 16


@dataclass(slots=True, frozen=True)
class Records:
    """How to tell where a record ends: at its `end`, if what follows begins with `start`."""

    end: bytes = b"\n"
    start: bytes = b""
    lines: int = 1  # so many of them make one record

    def cut(self, block: bytearray, end: int) -> int:
        """Return where the last whole record of the first `end` bytes ends; 0: there is none."""
        border = self.end + self.start
        at = block.rfind(border, 0, end)
        if self.lines > 1 and at >= 0:
            for _ in range(block.count(border, 0, end) % self.lines):
                at = block.rfind(border, 0, at)
        return at + len(self.end) if at >= 0 else 0

    def split(self, text: bytes) -> list[bytes]:
        """Return the records of a text; the last may not be whole."""
        pieces = text.split(self.end + self.start)
        last = len(pieces) - 1
        found = [(self.start if at else b"") + one + (self.end if at < last else b"") for at, one in enumerate(pieces)]
        return found[1:] if last and not found[0] else found  # nothing stood before the first `start`

    def bare(self, block: bytes) -> bytes:
        """Return a block without what separates its records. An `end` that no `start` follows is data."""
        return block.replace(self.end + self.start, b"").removeprefix(self.start).removesuffix(self.end)


def take_header(file: Any, pattern: re.Pattern[bytes]) -> tuple[bytes, BinaryIO]:
    """Return what a file begins with, b"" if that does not fit the pattern, and a file that has the rest."""
    text = b""
    while more := file.read1(max(LOOK_BYTES, len(text))):
        text += more
        found = pattern.match(text)
        if found and b"\n" in text[found.end() :]:  # else the next line may belong to it
            break
    header = found[0] if (found := pattern.match(text)) else b""
    return header, io.BufferedReader(_Rest(text[len(header) :], file))


class _Rest(io.RawIOBase):
    """A file of which more was read than was wanted."""

    def __init__(self, ahead: bytes, file: Any) -> None:
        self._ahead, self._file = ahead, file

    def readable(self) -> bool:
        return True

    def readinto(self, place: Any) -> int:
        """Read what was read ahead, then what the file has next."""
        if not self._ahead:
            count: int = self._file.readinto1(place)
            return count
        count = min(len(place), len(self._ahead))
        place[:count], self._ahead = self._ahead[:count], self._ahead[count:]
        return count


def by_size(file: BinaryIO, size: int, records: Records) -> Iterator[memoryview]:
    """Yield blocks of whole records, of about `size` bytes. Each is there until the next is asked for."""
    block = bytearray(size)
    held, want = 0, size  # bytes of a record that is not whole yet, bytes to read next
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


def _fill(place: memoryview, file: BinaryIO) -> int:
    """Read until a place is full, or the file ends; returns how many bytes."""
    filled = 0
    while filled < len(place) and (read := file.readinto(place[filled:])):  # type: ignore[attr-defined]
        filled += read
    return filled


def by_count(file: Any, count: int, records: Records) -> Iterator[bytes]:
    """Yield blocks of `count` records, as soon as they are there. The file is a buffered one."""
    found: list[bytes] = []
    rest = bytearray()
    many, border = count * records.lines, records.end + records.start
    while more := file.read1(LOOK_BYTES):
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


def parts(path: str, size: int, records: Records, *, begin: int = 0) -> Iterator[tuple[int, int]]:
    """Yield where the blocks of a file lie: (first byte, bytes). Little of it is read."""
    with open(path, "rb", buffering=0) as file:
        total = os.fstat(file.fileno()).st_size
        while begin < total:
            end = begin + size
            look = LOOK_BYTES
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

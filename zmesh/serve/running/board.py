"""What a replica leaves behind when it is killed: of each connection, the request that is not answered yet.

One file a replica, mapped into memory, with a slot for each connection. The socket reads into the slot itself, so there
is no moment at which bytes have left the kernel and are not here. How many came and left is known to the kernel:

    state, bytes received before the request, bytes sent before its answer, bytes sent once that is whole, the request

What a request has beyond its slot lies in a file of its own, which is written after each read. The first slot has the
number of free places, for other replicas to read.
"""

import contextlib
import fcntl
import glob
import mmap
import os
import socket
import struct
from dataclasses import dataclass

SLOT_BYTES = 16 * 1024
SLOTS_MAX = 4096  # connections of a replica; the pages of a slot exist once they are used
TWICE = ("GET", "HEAD", "PUT", "DELETE", "OPTIONS")  # may run again. Source: RFC 9110, 9.2.2
FREE, WAITS, AGAIN, ONCE, CUT = range(5)  # see Slot.state
LARGE_BYTES_MAX = 64 * 1024 * 1024  # of all files of one replica, which mostly lie in memory
STATE, RECEIVED, SENT, WHOLE = range(4)  # the numbers at the beginning of a slot
_HEAD = struct.Struct("QQQQ")
_NUMBER = struct.Struct("Q")
ROOM_BYTES = SLOT_BYTES - _HEAD.size
_SIOCINQ, _SIOCOUTQ = 0x541B, 0x5411  # Source: tcp(7); bytes not read yet, and written but not acknowledged yet
_COUNTS = struct.Struct("<QQ")  # bytes acknowledged, bytes received
_COUNTS_AT = 120  # Source: linux/tcp.h, struct tcp_info
_INFO_BYTES = _COUNTS_AT + _COUNTS.size
_CLOSE_WAIT = 8  # Source: linux/tcp_states.h; the other side has sent its end, which counts as a byte


@dataclass(slots=True, frozen=True)
class Slot:
    """What a board says of one connection.

    Attributes:
        state: FREE: nothing; WAITS: what was read of a request has not begun to run; AGAIN: it runs, and may run twice;
            ONCE: it may not; CUT: the request is not all here.
        received, sent: bytes that the connection had received before the request, and sent before the answer.
        whole: bytes that it has sent once the answer is whole; 0 if that is not known.
        data: the request, and more.
    """

    state: int
    received: int
    sent: int
    whole: int
    data: bytes


class Board:
    """The board of one replica, for it to write.

    Args:
        path: of the file; it is made.
    """

    def __init__(self, path: str) -> None:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            os.ftruncate(descriptor, SLOTS_MAX * SLOT_BYTES)
            self._memory = mmap.mmap(descriptor, SLOTS_MAX * SLOT_BYTES)
        finally:
            os.close(descriptor)
        self._view = memoryview(self._memory)
        self._free = list(range(SLOTS_MAX - 1, 0, -1))
        self._path = path
        self._large: dict[int, int] = {}  # {slot: bytes in its file}
        self._large_bytes = 0  # in all

    def take(self) -> int:
        """Return a free slot; 0 if there is none."""
        return self._free.pop() if self._free else 0

    def room(self, slot: int) -> memoryview:
        """Return the memory for the bytes of a request."""
        return self._view[slot * SLOT_BYTES + _HEAD.size : (slot + 1) * SLOT_BYTES]

    def numbers(self, slot: int) -> memoryview:
        """Return the numbers of a slot, to be written at STATE, RECEIVED, SENT and WHOLE; see Slot."""
        return self._view[slot * SLOT_BYTES : slot * SLOT_BYTES + _HEAD.size].cast("Q")

    def append(self, slot: int, data: bytes | memoryview) -> bool:
        """Add to a request that has filled its slot, and return whether there was room."""
        if self._large_bytes + len(data) > LARGE_BYTES_MAX:
            return False
        self._large[slot] = self._large.get(slot, 0) + len(data)
        self._large_bytes += len(data)
        with contextlib.suppress(OSError), open(f"{self._path}.{slot}", "ab", buffering=0) as file:
            return file.write(data) == len(data)
        return False  # the disk is full, or there is no descriptor

    def rest(self, slot: int) -> bytes:
        """Return what was appended."""
        return _rest(self._path, slot)

    def drop_rest(self, slot: int) -> None:
        """Remove what was appended."""
        if slot in self._large:
            self._large_bytes -= self._large.pop(slot)
            with contextlib.suppress(FileNotFoundError):
                os.unlink(f"{self._path}.{slot}")

    def release(self, slot: int) -> None:
        """The connection is gone."""
        self.numbers(slot)[STATE] = FREE
        self.drop_rest(slot)
        self._free.append(slot)

    def tell_places(self, number: int) -> None:
        """So many requests more could run in this replica."""
        _NUMBER.pack_into(self._memory, 0, number)


def free_places(path: str) -> int:
    """Return how many requests more could run in the replica of a board; 0 if it is gone."""
    try:
        with open(path, "rb", buffering=0) as file:
            return int(_NUMBER.unpack(file.read(_NUMBER.size))[0])
    except OSError:
        return 0


def read(path: str, slots: list[int]) -> dict[int, Slot]:
    """Return {slot: what it says} of a replica that has died.

    Raises:
        FileNotFoundError: the replica ended in good order.
    """
    found = {}
    with open(path, "rb") as file:
        for slot in slots:
            file.seek(slot * SLOT_BYTES)
            state, received, sent, whole = _HEAD.unpack(file.read(_HEAD.size))
            found[slot] = Slot(state, received, sent, whole, file.read(ROOM_BYTES) + _rest(path, slot))
    return found


def remove(path: str) -> None:
    """Remove a board with its files."""
    for name in glob.glob(f"{glob.escape(path)}*"):
        with contextlib.suppress(FileNotFoundError):
            os.unlink(name)


def _rest(path: str, slot: int) -> bytes:
    with contextlib.suppress(FileNotFoundError), open(f"{path}.{slot}", "rb") as file:
        return file.read()
    return b""


def counts(connection: socket.socket) -> tuple[int, int]:
    """Return (bytes read from a connection, bytes written to it) since it began, by all processes together."""
    queues = _queues(connection)
    while True:
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO_BYTES)
        before, queues = queues, _queues(connection)
        if queues == before:  # nothing came or was acknowledged meanwhile
            acknowledged, received = _COUNTS.unpack_from(info, _COUNTS_AT)
            unread, unacknowledged = queues
            return received - unread - (info[0] == _CLOSE_WAIT), acknowledged + unacknowledged


def _queues(connection: socket.socket) -> tuple[int, int]:
    answers = [fcntl.ioctl(connection.fileno(), number, bytes(4)) for number in (_SIOCINQ, _SIOCOUTQ)]
    return int.from_bytes(answers[0], "little"), int.from_bytes(answers[1], "little")

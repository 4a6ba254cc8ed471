"""The request journal, which preserves each connection's current request when a replica is killed.

Each replica has one memory-mapped file, with one slot per connection. The socket reads directly into the slot, so there
is no moment when bytes have left the kernel but are not in the journal. The listener compares a slot with the kernel's
counts of received and sent bytes. A slot holds:

    state, bytes received before the request, bytes sent before the response, bytes sent at its end, the request

The part of a request that exceeds its slot goes to an overflow file, which is written after each read. Slot 0 holds the
number of further requests that the replica can run, for other replicas to read.
"""

import contextlib
import glob
import mmap
import os
import struct
from dataclasses import dataclass

SLOT_BYTES = 16 * 1024
SLOTS_MAX = 4096  # connections per replica; a slot uses memory only once it is written
IDEMPOTENT_METHODS = ("GET", "HEAD", "PUT", "DELETE", "OPTIONS")  # Source: RFC 9110, 9.2.2
FREE, WAITING, RETRYABLE, NOT_RETRYABLE, INCOMPLETE = range(5)  # the values of Slot.state, as stored in the file
OVERFLOW_BYTES_MAX = 64 * 1024 * 1024  # total size of a replica's overflow files, which are usually in memory
STATE, RECEIVED, SENT, RESPONSE_END = range(4)  # indexes of the counters at the start of a slot
_COUNTERS = struct.Struct("QQQQ")
_CAPACITY = struct.Struct("Q")
SLOT_DATA_BYTES = SLOT_BYTES - _COUNTERS.size


@dataclass(slots=True, frozen=True)
class Slot:
    """The contents of one connection's journal slot.

    Attributes:
        state: FREE: unused. WAITING: the request has not started. RETRYABLE: it is running, and may run again.
            NOT_RETRYABLE: it is running, and must not run again. INCOMPLETE: the journal does not hold all of it.
        received: Bytes that the connection had received before the request.
        sent: Bytes that it had sent before the response.
        response_end: Bytes that it will have sent when the response is complete, or 0 if that is not known yet.
        data: The request, possibly followed by stale bytes.
    """

    state: int
    received: int
    sent: int
    response_end: int
    data: bytes


class RequestJournal:
    """The writing side of one replica's journal.

    Args:
        path: The file to create.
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
        self._overflow_sizes: dict[int, int] = {}  # {slot: size of its overflow file}
        self._overflow_bytes = 0

    def allocate(self) -> int:
        """Allocate a slot and return its index, or 0 if none is free."""
        return self._free.pop() if self._free else 0

    def buffer(self, slot: int) -> memoryview:
        """Return the part of a slot that holds the request."""
        return self._view[slot * SLOT_BYTES + _COUNTERS.size : (slot + 1) * SLOT_BYTES]

    def counters(self, slot: int) -> memoryview:
        """Return the counters of a slot, indexed by STATE, RECEIVED, SENT and RESPONSE_END; see Slot."""
        return self._view[slot * SLOT_BYTES : slot * SLOT_BYTES + _COUNTERS.size].cast("Q")

    def append(self, slot: int, data: bytes | memoryview) -> bool:
        """Append to the overflow file of a full slot. Return whether there was space."""
        if self._overflow_bytes + len(data) > OVERFLOW_BYTES_MAX:
            return False
        self._overflow_sizes[slot] = self._overflow_sizes.get(slot, 0) + len(data)
        self._overflow_bytes += len(data)
        with contextlib.suppress(OSError), open(f"{self._path}.{slot}", "ab", buffering=0) as file:
            return file.write(data) == len(data)
        return False  # the disk is full, or there is no descriptor

    def read_overflow(self, slot: int) -> bytes:
        """Return the contents of a slot's overflow file."""
        return _read_overflow(self._path, slot)

    def drop_overflow(self, slot: int) -> None:
        """Remove a slot's overflow file."""
        if slot in self._overflow_sizes:
            self._overflow_bytes -= self._overflow_sizes.pop(slot)
            with contextlib.suppress(FileNotFoundError):
                os.unlink(f"{self._path}.{slot}")

    def release(self, slot: int) -> None:
        """Free a slot."""
        self.counters(slot)[STATE] = FREE
        self.drop_overflow(slot)
        self._free.append(slot)

    def publish_capacity(self, capacity: int) -> None:
        """Publish the number of further requests that this replica can run."""
        _CAPACITY.pack_into(self._memory, 0, capacity)


def read_capacity(path: str) -> int:
    """Return the number of further requests that a journal's replica can run, or 0 if it is gone."""
    try:
        with open(path, "rb", buffering=0) as file:
            return int(_CAPACITY.unpack(file.read(_CAPACITY.size))[0])
    except OSError:
        return 0


def read(path: str, slots: list[int]) -> dict[int, Slot]:
    """Return {index: Slot} from the journal of a dead replica.

    Raises:
        FileNotFoundError: The replica exited gracefully.
    """
    contents = {}
    with open(path, "rb") as file:
        for slot in slots:
            file.seek(slot * SLOT_BYTES)
            state, received, sent, response_end = _COUNTERS.unpack(file.read(_COUNTERS.size))
            contents[slot] = Slot(
                state, received, sent, response_end, file.read(SLOT_DATA_BYTES) + _read_overflow(path, slot)
            )
    return contents


def remove(path: str) -> None:
    """Remove a journal and its overflow files."""
    for name in glob.glob(f"{glob.escape(path)}*"):
        with contextlib.suppress(FileNotFoundError):
            os.unlink(name)


def _read_overflow(path: str, slot: int) -> bytes:
    with contextlib.suppress(FileNotFoundError), open(f"{path}.{slot}", "rb") as file:
        return file.read()
    return b""

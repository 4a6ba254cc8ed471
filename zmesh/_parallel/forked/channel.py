"""Carries batches of calls to a forked worker, and their results back.

The pickles travel in a file in memory, so a write never blocks and wakes nobody. A socket carries one *token* for each
call of a batch, which the worker takes before it starts the call. The program has both ends of the socket: it withdraws
calls by taking their tokens, and so always knows exactly which calls have started, also after the worker has died.
"""

import os
import socket
import struct
import sys
import threading
import weakref
from typing import Any

from zmesh import _system

WINDOW_BYTES = 64 * 1024  # small records are read and written in pieces of this size
KEPT_BYTES_MAX = 64 << 20  # a larger file is emptied after each batch. Reusing its pages is faster
_HEADER = struct.Struct("<BQI")  # of a record: its kind, the size of its pickle, and the number of buffers
_SIZE = struct.Struct("<Q")

type Record = tuple[int, bytes, list[Any]]  # the kind, a pickle, and the buffers that it has out of band

# Closed in every forked child, since a copy would keep a worker from seeing the end of its socket.
_private: "weakref.WeakSet[Any]" = weakref.WeakSet()
# Held while such descriptors are opened or closed, so that another pool does not take them for the program's.
descriptors_lock = threading.RLock()


def private[File](file: File) -> File:
    """Have a socket or file closed in the children that this process forks, and return it.

    A socket loses the program's default timeout.
    """
    if isinstance(file, socket.socket):
        file.settimeout(None)
    _private.add(file)
    return file


def descriptors() -> list[int]:
    """Return those of all private sockets and files."""
    return [file.fileno() for file in list(_private) if not getattr(file, "closed", False)]


def _close_private() -> None:
    descriptors_lock._at_fork_reinit()  # type: ignore[attr-defined]
    for file in list(_private):
        file.close()
    _private.clear()


os.register_at_fork(after_in_child=_close_private)


class Mailbox:
    """The records that one process writes from the start of a file, and the other then reads."""

    def __init__(self, fd: int) -> None:
        self.file = private(open(fd, "r+b", buffering=0))  # noqa: SIM115
        self._fd = fd
        self._position = 0
        self._unwritten: list[bytes] = []
        self._window, self._window_start = b"", 0

    def rewind(self) -> None:
        """Go back to the start, to change between reading and writing."""
        self._position, self._window, self._window_start = 0, b"", 0

    def shrink(self) -> None:
        """Free the memory of a large batch."""
        if os.fstat(self._fd).st_size > KEPT_BYTES_MAX:
            os.ftruncate(self._fd, 0)

    def append(self, kind: int, data: bytes, buffers: list[Any]) -> None:
        """Add a record. It may not be readable before `flush`."""
        self._unwritten.append(_HEADER.pack(kind, len(data), len(buffers)))
        self._add(data)
        for buffer in buffers:
            self._unwritten.append(_SIZE.pack(len(buffer)))
            self._add(buffer)

    def flush(self) -> None:
        """Make the records readable."""
        unwritten, self._unwritten = self._unwritten, []
        self._write(b"".join(unwritten))

    def _add(self, data: Any) -> None:
        if len(data) < WINDOW_BYTES:
            self._unwritten.append(bytes(data))  # a copy, since the next call may change an array
        else:
            self.flush()
            self._write(data)

    def _write(self, data: Any) -> None:
        written = os.pwrite(self._fd, data, self._position)
        while written < len(data):
            written += os.pwrite(self._fd, memoryview(data)[written:], self._position + written)
        self._position += written

    def read(self) -> Record:
        """Return the next record, which must have been written."""
        kind, size, count = _HEADER.unpack(self._take(_HEADER.size))
        data = self._take(size)
        return kind, data, [self._take_buffer(*_SIZE.unpack(self._take(_SIZE.size))) for _ in range(count)]

    def forget_window(self) -> None:
        """Prepare to read records that were written after the last `read`."""
        self._window = b""

    def _take(self, size: int) -> Any:
        start = self._position - self._window_start
        if start + size > len(self._window):
            if size >= WINDOW_BYTES:
                return self._take_buffer(size)
            self._window, self._window_start, start = (
                os.pread(self._fd, WINDOW_BYTES, self._position),
                self._position,
                0,
            )
        self._position += size
        return self._window[start : start + size]

    def _take_buffer(self, size: int) -> Any:
        if size < WINDOW_BYTES:
            return bytearray(self._take(size))
        numpy = sys.modules.get("numpy")  # it asks for huge pages, which are several times faster to fill
        view = memoryview(bytearray(size) if numpy is None else numpy.empty(size, "u1"))
        done = 0
        while done < size:
            done += os.preadv(self._fd, [view[done:]], self._position + done)
        self._position += size
        return view


class Channel:
    """The program's side of the connection to one worker."""

    def __init__(self) -> None:
        with descriptors_lock:
            self.socket, self.far_end = map(private, socket.socketpair())
            self.mailbox = Mailbox(_system.memory_file("zmesh-pool"))
        self._received = b""

    def release(self, count: int) -> None:
        """Let the worker start this many calls from the mailbox."""
        self.mailbox.flush()
        self.mailbox.rewind()
        self.socket.sendall(bytes(count))

    def withdraw(self, count_max: int) -> int:
        """Take back tokens, and return their number."""
        try:
            return len(self.far_end.recv(count_max, socket.MSG_DONTWAIT)) if count_max > 0 else 0
        except BlockingIOError:
            return 0

    def receive(self) -> list[bytes]:
        """Return the worker's messages, without blocking. An empty one ends a batch, and any other is a log record."""
        try:
            self._received += self.socket.recv(1 << 20, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return []
        messages = []
        while len(self._received) >= _SIZE.size:
            end = _SIZE.size + _SIZE.unpack_from(self._received)[0]
            if end > len(self._received):
                break
            messages.append(self._received[_SIZE.size : end])
            self._received = self._received[end:]
        return messages

    def close(self) -> None:
        """Release the descriptors."""
        with descriptors_lock:
            for file in self.socket, self.far_end, self.mailbox.file:
                file.close()


def message(data: bytes) -> bytes:
    """Return what a worker sends for `Channel.receive` to return this data."""
    return _SIZE.pack(len(data)) + data

"""Messages with descriptors over a Unix stream socket, for systems without SOCK_SEQPACKET.

Each message follows its length. A receiver never reads beyond the current message, so the socket is readable exactly
when more has arrived, and descriptors stay with their message.
"""

import contextlib
import errno
import os
import select
import socket
import struct
import threading
from typing import Any

BUFFER_BYTES = 256 * 1024  # the default of macOS is 8 KiB
SEND_TIMEOUT_S = 10.0  # for the rest of a message, once a part of it was sent
_LENGTH = struct.Struct("=I")

_Piece = tuple[bytes, list[tuple[int, int, bytes]], int, Any]  # (data, ancillary data, flags, address) of `recvmsg`


class FramedSocket(socket.socket):
    """Behaves like a SOCK_SEQPACKET socket in `send`, `sendmsg`, `recv`, `recvmsg` and `accept`; ignores their flags.

    Any thread may send, and one at a time may receive.
    """

    def __init__(self, fileno: int | None = None) -> None:
        super().__init__(socket.AF_UNIX, socket.SOCK_STREAM, fileno=fileno)
        self._sending = threading.RLock()
        self._pieces: list[_Piece] = []  # of the current message
        for option in (socket.SO_SNDBUF, socket.SO_RCVBUF):
            with contextlib.suppress(OSError):  # macOS refuses options once the peer has closed
                self.setsockopt(socket.SOL_SOCKET, option, BUFFER_BYTES)

    def accept(self) -> tuple["FramedSocket", Any]:
        """Accept a connection."""
        connection, address = super().accept()
        return FramedSocket(connection.detach()), address

    def send(self, data: Any, flags: int = 0) -> int:
        """Send one message."""
        return self.sendmsg([data])

    def sendmsg(self, buffers: Any, ancillary: Any = (), flags: int = 0, address: Any = None) -> int:
        """Send one message. A non-blocking socket raises BlockingIOError only if nothing was sent."""
        data = b"".join(buffers)
        frame = memoryview(_LENGTH.pack(len(data)) + data)
        with self._sending:
            sent = self._send_start(frame, [(level, kind, fds) for level, kind, fds in ancillary if len(fds)])
            try:
                while sent < len(frame):
                    self._wait_for_space()
                    with contextlib.suppress(BlockingIOError):
                        sent += super().send(frame[sent:])
            except BaseException:
                if sent < len(frame):  # the peer would take the next message for the rest of this one
                    with contextlib.suppress(OSError):
                        self.shutdown(socket.SHUT_RDWR)
                raise
        return len(data)

    def _send_start(self, frame: memoryview, ancillary: list[Any]) -> int:
        while True:
            try:
                return super().sendmsg([frame], ancillary)
            except OSError as error:
                if error.errno != errno.EMSGSIZE:  # how macOS says that a full buffer has no space for descriptors
                    raise
            if not self.getblocking():
                raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
            self._wait_for_space()

    def _wait_for_space(self) -> None:
        poll = select.poll()
        poll.register(self, select.POLLOUT)
        if not poll.poll(SEND_TIMEOUT_S * 1000):
            raise TimeoutError(errno.ETIMEDOUT, "the peer does not read its messages")

    def recv(self, bytes_max: int, flags: int = 0) -> bytes:
        """Return the next message, or b"" if the peer has closed the connection."""
        data, _, _, _ = self.recvmsg(bytes_max)
        return data

    def recvmsg(self, bytes_max: int, ancillary_bytes: int = 0, flags: int = 0) -> tuple[bytes, list[Any], int, Any]:
        """Return the next message. After an exception, such as BlockingIOError, the next call continues with it."""
        while True:
            frame = b"".join([data for data, _, _, _ in self._pieces])
            length = _LENGTH.unpack_from(frame)[0] if len(frame) >= _LENGTH.size else 0
            missing = _LENGTH.size + length - len(frame)
            if not missing:
                pieces, self._pieces = self._pieces, []
                _, _, first_flags, _ = pieces[0]
                ancillary = [item for _, items, _, _ in pieces for item in items]
                return frame[_LENGTH.size :], ancillary, first_flags, None
            if length > bytes_max:
                raise ConnectionResetError(errno.EMSGSIZE, "the peer sent a message that is too long")
            if any(not data for data, _, _, _ in self._pieces[-1:]):  # the peer has closed the connection
                return b"", [], 0, None
            self._receive_piece(missing, ancillary_bytes)

    def _receive_piece(self, nbytes: int, ancillary_bytes: int) -> None:
        try:
            # No bytecode runs between receiving and storing, so a KeyboardInterrupt cannot lose a piece.
            self._pieces.extend(map(super().recvmsg, [nbytes], [ancillary_bytes], strict=False))
        except OSError as error:
            if error.errno != errno.EMSGSIZE:  # too many open files: macOS drops the descriptors and keeps the data
                raise
        else:
            for fd in _descriptors(self._pieces[-1:]):
                os.set_inheritable(fd, False)

    def close(self) -> None:
        """Close the socket, and the descriptors of an incomplete message."""
        pieces, self._pieces = self._pieces, []
        for fd in _descriptors(pieces):
            os.close(fd)
        super().close()


def _descriptors(pieces: list[_Piece]) -> list[int]:
    return [fd for _, ancillary, _, _ in pieces for _, _, data in ancillary for (fd,) in struct.iter_unpack("i", data)]

"""A client's connection to the node's segment server. The connection carries shared-memory file descriptors."""

import contextlib
import errno
import itertools
import os
import struct
import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any

import msgpack

from zmesh import _system
from zmesh._runtime.store import protocol
from zmesh._wire.ids import PeerID
from zmesh.exceptions import NodeDiedError

if TYPE_CHECKING:
    import socket  # slow to import, and many programs never use shared memory

CHANNEL_TIMEOUT_S = 60.0  # a node that does not reply within this time is considered dead
_MESSAGE_BYTES_MAX = 64 * 1024
_SEGMENTS_MAX = 2048  # the maximum number of segments per message; each takes up to 19 bytes

RawReply = tuple[list[Any], list[int]]  # (fields, descriptors); protocol.py decodes the fields


class Channel:
    """A connection to the segment server. Thread-safe: one waiting thread at a time reads the replies for all threads.

    A reply can be slow if a segment is on disk or the store is full, but it does not delay other requests.
    """

    def __init__(self, path: str, peer: PeerID) -> None:
        self._path = path
        self._peer = peer
        self._opening = threading.Lock()
        self._closed = False
        # Requests take turns at reading without a lock, which Ctrl-C could leave held. `setdefault` is atomic.
        self._reader: dict[None, int] = {}  # holds the number of the request whose thread is reading the socket
        self._wakeups: dict[int, SimpleQueue[None]] = {}  # by request number
        self._numbers = itertools.count(1)
        self._replies: dict[int, RawReply | None] = {}  # by request number; None until the reply arrives
        self.socket: Any = None  # None before `open`
        self.capacity_bytes = 0  # capacity of the store; 0 before `open`
        self.packed_bytes_max = 0  # segments up to this size are slots in shared files (arenas); 0 before `open`

    def begin(self, peer: PeerID) -> None:
        """Set the PeerID under which this process connects."""
        self._peer = peer

    def open(self) -> None:
        """Connect to the node, unless already connected.

        Raises:
            NodeDiedError: No node is listening on the socket, or the channel was closed.
        """
        with self._opening:
            if self.capacity_bytes:
                return
            if self._closed:
                raise NodeDiedError("the object store is closed: zmesh was shut down")
            channel = _system.message_socket()
            try:
                channel.settimeout(CHANNEL_TIMEOUT_S)
                try:
                    channel.connect(self._path)
                except OSError as error:
                    raise NodeDiedError(
                        f"the node of this program has died: nothing listens at {self._path} ({error.strerror})"
                    ) from error
                self.socket = channel
                fields, _ = self._request(protocol.HelloRequest(self._peer))
                hello = protocol.HelloReply(*fields)
                self.packed_bytes_max = hello.packed_bytes_max
                # Set last, because a nonzero value marks the channel as open.
                self.capacity_bytes = hello.capacity_bytes
            except BaseException:  # including KeyboardInterrupt; the next call connects again
                channel.close()
                raise

    def request(self, request: protocol.Request, fd: int | None = None) -> RawReply:
        """Send a request, optionally with a descriptor, and wait for the reply."""
        if not self.capacity_bytes:
            self.open()
        return self._request(request, fd)

    def _request(self, request: protocol.Request, fd: int | None = None) -> RawReply:
        number = next(self._numbers)
        self._replies[number] = None
        try:
            self._wakeups[number] = SimpleQueue()
            data = protocol.encode_request(number, request)
            if fd is None:
                self.socket.send(data)
            else:
                import socket

                socket.send_fds(self.socket, [data], [fd])
            while (reply := self._replies[number]) is None:
                self._wait(number)
            return reply
        except (OSError, ValueError, IndexError, TypeError) as error:
            # The node may be suspended rather than dead. When it resumes and finds the connection closed, it would free
            # memory that this process still reads, so tell it to keep that memory.
            if self.capacity_bytes:
                self.send_lifeline([])
            self.socket.close()
            raise NodeDiedError(
                f"the node of this program has died: its object store does not respond ({error})"
            ) from error
        finally:
            self._wakeups.pop(number, None)
            self._replies.pop(number, None)
            self._stop_reading(number)  # an interrupted `_wait` may have left this thread as the reader

    def _wait(self, number: int) -> None:
        """Read one reply, for any request, or wait while another thread reads."""
        if self._reader.setdefault(None, number) != number:
            self._wakeups[number].get()
            return
        if self._replies[number] is None:  # the previous reader may just have stored it
            self._read_reply()
        self._stop_reading(number)

    def _stop_reading(self, number: int) -> None:
        """Give up this request's turn at reading, if it has it, and wake the waiting threads. Idempotent."""
        if self._reader.get(None) == number:
            self._reader.clear()
        for wakeup in self._wakeups.copy().values():
            wakeup.put(None)

    def _read_reply(self) -> None:
        data, fds, _ = receive(self.socket)
        if not data:
            raise ConnectionResetError(errno.ECONNRESET, "the channel was closed")
        number, *fields = msgpack.unpackb(data)
        if number in self._replies:
            self._replies[number] = (fields, fds)
        else:  # a KeyboardInterrupt has ended the wait for this reply
            for stale in fds:
                os.close(stale)

    def notify(self, notice: protocol.Notice) -> None:
        """Send a one-way message. It is dropped if the node has died or the channel was never opened."""
        if self.socket is not None:
            with contextlib.suppress(OSError):
                self.socket.send(protocol.encode_request(0, notice))

    def notify_in_batches[T](self, notice_type: Callable[[list[T]], protocol.Notice], segments: list[T]) -> None:
        """Send a list of segments in one-way messages of at most _SEGMENTS_MAX each. An empty list sends nothing."""
        for start in range(0, len(segments), _SEGMENTS_MAX):
            self.notify(notice_type(segments[start : start + _SEGMENTS_MAX]))

    def send_lifeline(self, fds: list[int]) -> None:
        """Ask the node to keep the segments that this client maps, even after the connection closes.

        The node keeps them until the lifeline in `fds` is released, or forever if `fds` is empty. See leases.py.
        """
        import socket

        with contextlib.suppress(OSError):
            socket.send_fds(self.socket, [protocol.encode_request(0, protocol.LifelineNotice())], fds)

    def close(self) -> None:
        """Close the channel. Pending requests fail."""
        self._closed = True
        if self.socket is not None:
            import socket

            with contextlib.suppress(OSError):
                self.socket.shutdown(socket.SHUT_RDWR)
            self.socket.close()


def receive(channel: "socket.socket") -> tuple[bytes, list[int], int]:
    """Receive one message, and return (data, descriptors, flags).

    This avoids socket.recv_fds, which ignores the close-on-exec flag, so subprocesses would inherit the descriptors.
    """
    import socket

    data, extra, flags, _ = channel.recvmsg(_MESSAGE_BYTES_MAX, socket.CMSG_LEN(4), _system.RECEIVE_FLAGS)
    return data, [fd for _, _, part in extra for (fd,) in struct.iter_unpack("i", part)], flags

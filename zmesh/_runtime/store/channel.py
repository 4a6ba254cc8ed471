"""A client's connection to the node's segment server, over which descriptors of shared memory travel."""

import contextlib
import errno
import itertools
import os
import struct
import threading
from typing import TYPE_CHECKING, Any

import msgpack

from zmesh import _system
from zmesh._wire.ids import PeerID
from zmesh.exceptions import (
    NodeDiedError,
)

if TYPE_CHECKING:
    import socket  # takes 3 ms, and many programs put nothing into shared memory

CHANNEL_TIMEOUT_S = 60.0  # a node that does not answer for this time counts as dead
_MESSAGE_BYTES_MAX = 64 * 1024
_SEGMENTS_MAX = 2048  # segments in one message, up to 19 bytes each


class Channel:
    """A client's end of the channel. Any thread. One thread that waits reads the answers for all.

    An answer may take long, if a segment is read from disk or there is no room. It does not delay other requests.
    """

    def __init__(self, path: str, peer: PeerID) -> None:
        self._path = path
        self._peer = peer
        self._lock = threading.RLock()  # entered directly: an interrupt in `Condition.__enter__` would leak it
        self._condition = threading.Condition(self._lock)
        self._opening = threading.Lock()
        self._closed = False
        self._reader = 0  # number of the request whose thread waits on the socket for all; 0: none
        self._numbers = itertools.count(1)
        self._answers: dict[int, Any] = {}  # {number of an open request: (facts, descriptors); None until answered}
        self.socket: Any = None  # None before `open`
        self.capacity_bytes = 0  # capacity of the store; 0 before `open`
        self.packed_bytes_max = 0  # segments up to this size lie in arenas; 0 with a node of 0.2.0

    def begin(self, peer: PeerID) -> None:
        """Ask for this process from now on."""
        self._peer = peer

    def open(self) -> None:
        """Connect to the node, unless that was done.

        Raises:
            NodeDiedError: no node listens there.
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
                self.packed_bytes_max, self.capacity_bytes = _limits(*self._request("hello", self._peer)[0])
            except BaseException:  # also a KeyboardInterrupt: the next call connects again
                channel.close()
                raise

    def ask(self, verb: str, subject: Any, fd: int = -1) -> tuple[list[Any], list[int]]:
        """Send a request, wait for the answer, and return its (facts, descriptors)."""
        if not self.capacity_bytes:
            self.open()
        return self._request(verb, subject, fd)

    def _request(self, verb: str, subject: Any, fd: int = -1) -> tuple[list[Any], list[int]]:
        number = next(self._numbers)
        self._answers[number] = None
        try:
            request = msgpack.packb([number, verb, subject])
            if fd < 0:
                self.socket.send(request)
            else:
                import socket

                socket.send_fds(self.socket, [request], [fd])
            while self._answers[number] is None:
                self._wait(number)
            facts, fds = self._answers[number]
            return facts, fds
        except (OSError, ValueError, IndexError, TypeError) as error:
            if self.packed_bytes_max:  # a node that was only suspended must not free what this process still reads
                self.send_lifeline([])
            self.socket.close()
            raise NodeDiedError(
                f"the node of this program has died: its object store does not respond ({error})"
            ) from error
        finally:
            self._answers.pop(number, None)
            self._stop_reading(number)  # if `_wait` was interrupted

    def _wait(self, number: int) -> None:
        """Read one answer, for any request, or wait while another thread reads."""
        with self._lock:
            while self._reader and self._answers[number] is None:
                self._condition.wait()
            if self._answers[number] is not None:
                return
            self._reader = number
        self._take(*receive(self.socket)[:2])
        self._stop_reading(number)

    def _stop_reading(self, number: int) -> None:
        """Let another thread read, if that of this request is the reader. Can be repeated after an interrupt."""
        if self._reader == number:
            with self._lock:
                self._condition.notify_all()
                self._reader = 0

    def _take(self, data: bytes, fds: list[int]) -> None:
        if not data:
            raise ConnectionResetError(errno.ECONNRESET, "the channel was closed")
        answer = msgpack.unpackb(data)
        if answer[0] in self._answers:
            self._answers[answer[0]] = (answer[1:], fds)
        else:  # a KeyboardInterrupt ended the wait for it
            for stale in fds:
                os.close(stale)

    def tell(self, verb: str, segments: list[Any]) -> None:
        """Send a message about segments that has no answer. Dropped if the node has died or was never asked."""
        if self.socket is None:
            return
        for start in range(0, len(segments), _SEGMENTS_MAX):
            with contextlib.suppress(OSError):
                self.socket.send(msgpack.packb([0, verb, segments[start : start + _SEGMENTS_MAX]]))

    def send_lifeline(self, fds: list[int]) -> None:
        """Tell the node that mappings may outlive this connection; see leases.py."""
        import socket

        with contextlib.suppress(OSError):
            socket.send_fds(self.socket, [msgpack.packb([0, "lifeline", None])], fds)

    def close(self) -> None:
        """Close the channel. Open requests fail."""
        self._closed = True
        if self.socket is not None:
            import socket

            with contextlib.suppress(OSError):
                self.socket.shutdown(socket.SHUT_RDWR)
            self.socket.close()


def _limits(capacity_bytes: int, packed_bytes_max: int = 0, *_: object) -> tuple[int, int]:
    return packed_bytes_max, capacity_bytes


def receive(channel: "socket.socket") -> tuple[bytes, list[int], int]:
    """Return (message, descriptors, flags). socket.recv_fds ignores flags, so children would inherit descriptors."""
    import socket

    data, extra, flags, _ = channel.recvmsg(_MESSAGE_BYTES_MAX, socket.CMSG_LEN(4), _system.RECEIVE_FLAGS)
    return data, [fd for _, _, part in extra for (fd,) in struct.iter_unpack("i", part)], flags

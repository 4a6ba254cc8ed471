"""The connection between a node and one of its agents."""

import contextlib
import socket
import struct
from collections.abc import Iterator

from zmesh._wire.ids import NODE_ID_BYTES, NodeID

CONTROL = bytes(NODE_ID_BYTES)  # in place of another host's node: the frame is between the node and the agent
BUFFER_BYTES = 1 << 20
_HEADER = struct.Struct(f"=I{NODE_ID_BYTES}s")


class Channel:
    """Carries frames, each with the node that has sent it or will receive it. No method blocks.

    Attributes:
        unsent: What did not fit into the socket. The agents' flow control limits it.
        is_closed: Whether the other side has closed the connection.
    """

    def __init__(self, link: socket.socket) -> None:
        self.link = link
        link.setblocking(False)
        with contextlib.suppress(OSError):
            link.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BUFFER_BYTES)
        self.unsent = bytearray()
        self.is_closed = False
        self._received = bytearray()
        self._buffer = memoryview(bytearray(BUFFER_BYTES))

    def send(self, node: NodeID, frame: bytes) -> None:
        """Send a frame, or add it to `unsent`."""
        self.unsent += _HEADER.pack(len(frame), node)
        self.unsent += frame
        self.flush()

    def flush(self) -> None:
        """Send as much of `unsent` as fits."""
        try:
            del self.unsent[: self.link.send(self.unsent)]
        except BlockingIOError:
            pass
        except OSError:
            self.unsent.clear()

    def receive(self) -> Iterator[tuple[NodeID, bytes]]:
        """Read once, and yield the frames that are complete."""
        try:
            size = self.link.recv_into(self._buffer)
        except BlockingIOError:
            return
        except OSError:
            size = 0
        self.is_closed = not size
        received = self._received
        received += self._buffer[:size]
        while len(received) >= _HEADER.size:
            size, node = _HEADER.unpack_from(received)
            if len(received) < (end := _HEADER.size + size):
                return
            frame = bytes(memoryview(received)[_HEADER.size : end])
            del received[:end]
            yield node, frame

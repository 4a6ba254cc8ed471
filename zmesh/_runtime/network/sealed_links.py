"""Decides which sources of a receiver get a sealed connection, and reads those connections; see sealed.py."""

import contextlib
import functools
from collections.abc import Callable, Iterator
from time import monotonic
from typing import Any

import zmq

from zmesh._core.store.object_transfer import CHUNK_BYTES, Ask
from zmesh._runtime.network import bulk_frames as wire
from zmesh._runtime.network import sealed
from zmesh._runtime.network.sealed import SealedLink, TamperedError
from zmesh._runtime.network.tcp import DONTWAIT
from zmesh._wire.ids import NodeID

# A source gets a connection once it was asked for this many bytes, if this host receives at this rate. On slower links
# the cipher makes no difference.
AFTER_BYTES, RATE_MIN = 4 * CHUNK_BYTES, 30e6
RETRY_S = 60.0  # after a grant was refused, or its connection has failed


class SealedLinks:
    """The receiving ends of a node. Use it only from the transfer thread.

    Args:
        closed: Called with a source whose connection was in use and is closed. Chunks on their way are lost.

    Attributes:
        rate: The bandwidth of this host, in bytes per second.
        have_changed: Set whenever `links` changes.
    """

    def __init__(self, context: Any, closed: Callable[[NodeID], None]) -> None:
        self.links: dict[NodeID, SealedLink] = {}
        self.rate, self.have_changed = 0, False
        self._context, self._closed = context, closed
        self._requested_bytes: dict[NodeID, int] = {}
        self._grant_due_s: dict[NodeID, float] = {}  # when another grant may be requested

    @functools.cached_property
    def _buffer(self) -> memoryview:
        """Data is authenticated here, before any of it reaches the store. It stays in the CPU's cache."""
        return memoryview(bytearray(wire.FRAME_BYTES_MAX))

    def may_carry(self, ask: Ask, curve_socket: Any) -> bool:
        """Return whether a chunk may take the sealed connection. Request or give up that connection if it is due."""
        node, link = ask.node, self.links.get(ask.node)
        if ask.repeated:  # the connection may be the reason
            self._close(node, RETRY_S)
            return False
        if link is not None and link.seal.nbytes > sealed.BYTES_PER_KEY_MAX:
            self._close(node, 0.0)
        elif link is not None and link.dialled.connected:
            return True
        self._requested_bytes[node] = nbytes = self._requested_bytes.get(node, 0) + ask.length
        if nbytes > AFTER_BYTES and self.rate >= RATE_MIN and monotonic() >= self._grant_due_s.get(node, 0.0):
            self._grant_due_s[node] = monotonic() + RETRY_S
            if sealed.cipher_class() is not None:
                with contextlib.suppress(zmq.ZMQError):
                    curve_socket.send(wire.GRANT, DONTWAIT)
        return False

    def connect(self, node: NodeID, host: str, grant: bytes) -> None:
        """Use a grant that has arrived over CURVE."""
        if node in self._grant_due_s and sealed.cipher_class() is not None:
            self._close(node, RETRY_S)
            with contextlib.suppress(zmq.ZMQError):
                self.links[node], self.have_changed = SealedLink(self._context, host, grant, self._buffer), True

    def read(self, node: NodeID) -> Iterator[tuple[bytes, memoryview]]:
        """Yield the header and data of each chunk, valid until the next. Close the connection if it has failed."""
        if (link := self.links.get(node)) is None:
            return
        link.dialled.read_events()
        is_intact = link.dialled.connected or not link.dialled.handshakes
        try:
            for _ in range(wire.MESSAGES_MAX):
                yield link.receive()
                if self.links.get(node) is not link:
                    return
        except zmq.Again:
            pass
        except TamperedError:
            is_intact = False
        if not is_intact:
            self._close(node, RETRY_S)

    def forget(self, node: NodeID) -> None:
        """Start anew with a source that has died or changed its key."""
        self._close(node, 0.0)
        self._grant_due_s.pop(node, None)
        self._requested_bytes.pop(node, None)

    def _close(self, node: NodeID, retry_s: float) -> None:
        if (link := self.links.pop(node, None)) is not None:
            link.dialled.close()
            self._grant_due_s[node], self.have_changed = monotonic() + retry_s, True
            if link.dialled.handshakes:
                self._closed(node)

"""Decides which of a receiver's CURVE links get a sealed connection, and reads those; see sealed.py."""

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

# A link gets a connection once it was asked for this many bytes, if this host receives at this rate. On slower links
# the cipher makes no difference.
AFTER_BYTES, RATE_MIN = 4 * CHUNK_BYTES, 30e6
RETRY_S = 60.0  # after a grant was refused, or its connection has failed

Lane = tuple[NodeID, int]  # a source and the index of a CURVE link. Each has its own, as networks limit single flows


class SealedLinks:
    """The receiving ends of a node. Use it only from the transfer thread.

    Args:
        changed: Called whenever `links` changes.
        closed: Called with a source whose connection was in use and is closed. Chunks on their way are lost.
    """

    def __init__(self, context: Any, changed: Callable[[], None], closed: Callable[[NodeID], None]) -> None:
        self.links: dict[Lane, SealedLink] = {}
        self._context, self._changed, self._closed = context, changed, closed
        self._requested_bytes: dict[Lane, int] = {}
        self._grant_due_s: dict[Lane, float] = {}  # when another grant may be requested

    @functools.cached_property
    def _buffer(self) -> memoryview:
        """Data is authenticated here, before any of it reaches the store. It stays in the CPU's cache."""
        return memoryview(bytearray(wire.FRAME_BYTES_MAX))

    def is_connected(self, lane: Lane) -> bool:
        """Return whether chunks may take a link's sealed connection."""
        return lane in self.links and self.links[lane].dialled.connected

    def prepare(self, ask: Ask, curve_socket: Any, rate: int) -> None:
        """Request or give up a connection, if that is due before this request. `rate` is this host's bandwidth."""
        link = self.links.get(lane := (ask.node, ask.lane))
        if ask.repeated:  # any connection to that source may be the reason
            for other in [other for other in self.links if other[0] == ask.node]:
                self._close(other, RETRY_S)
            return
        if link is not None and link.seal.nbytes > sealed.BYTES_PER_KEY_MAX:
            self._close(lane, 0.0)
        elif self.is_connected(lane):
            return
        self._requested_bytes[lane] = nbytes = self._requested_bytes.get(lane, 0) + ask.length
        if nbytes > AFTER_BYTES and rate >= RATE_MIN and monotonic() >= self._grant_due_s.get(lane, 0.0):
            self._grant_due_s[lane] = monotonic() + RETRY_S
            if sealed.is_available():
                with contextlib.suppress(zmq.ZMQError):
                    curve_socket.send(wire.GRANT, DONTWAIT)

    def connect(self, lane: Lane, host: str, grant: bytes) -> None:
        """Use a grant that has arrived over CURVE."""
        if lane in self._grant_due_s and sealed.is_available():
            self._close(lane, RETRY_S)
            with contextlib.suppress(zmq.ZMQError):
                self.links[lane] = SealedLink(self._context, host, grant, self._buffer)
                self._changed()

    def read(self, lane: Lane) -> Iterator[tuple[bytes, memoryview]]:
        """Yield the header and data of each chunk, valid until the next. Close the connection if it has failed."""
        if (link := self.links.get(lane)) is None:
            return
        link.dialled.read_events()
        is_intact = link.dialled.connected or not link.dialled.handshakes
        try:
            for _ in range(wire.MESSAGES_MAX):
                yield link.receive()
                if self.links.get(lane) is not link:
                    return
        except zmq.Again:
            pass
        except TamperedError:
            is_intact = False
        if not is_intact:
            self._close(lane, RETRY_S)

    def forget(self, lane: Lane) -> None:
        """Reset a link whose source has died or changed its key."""
        self._close(lane, 0.0)
        self._grant_due_s.pop(lane, None)
        self._requested_bytes.pop(lane, None)

    def _close(self, lane: Lane, retry_s: float) -> None:
        if (link := self.links.pop(lane, None)) is not None:
            link.dialled.close()
            self._grant_due_s[lane] = monotonic() + retry_s
            self._changed()
            if link.dialled.handshakes:
                self._closed(lane[0])

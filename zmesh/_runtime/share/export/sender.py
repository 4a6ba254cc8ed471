"""Decides who sends a block to a host, and when. The link of the program's machine is the scarce one."""

from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from zmesh._runtime.share import sealing
from zmesh._runtime.share.export.holders import HolderFile
from zmesh._runtime.share.protocol import ACKNOWLEDGED_BYTES_MIN, error_message
from zmesh._runtime.share.window import Window

UNACKNOWLEDGED_S = 3.0  # after this time, a block for a host that has stalled no longer holds up the others
AVOID_S = 60.0  # a host that has not responded to another is not asked for blocks for this long


class Read(NamedTuple):
    """A request for one block."""

    node: bytes
    number: int
    may_forward: bool
    load: Callable[[], tuple[bytes, bytes, object]]  # returns the key, the data, and details for the reply
    known: bytes = b""  # a key whose block the host has


class Sender:
    """Replies to reads with (key, data, b"", details), or (key, None, node, details) if that host will send the data.

    A reply with neither data nor a node means that the host should have the block in its own cache.
    """

    def __init__(self, holders: HolderFile, send: Callable[[bytes, list[Any]], None]) -> None:
        self._holders = holders
        self._send = send
        self._window = Window()
        self._queue: deque[Read] = deque()
        self._in_flight: dict[tuple[bytes, int], tuple[int, float]] = {}  # {(node, request): (bytes, when sent)}
        self._avoided_until_s: dict[bytes, float] = {}

    @property
    def is_waiting(self) -> bool:
        """Whether `poll` must be called again."""
        return bool(self._queue)

    def read(self, request: Read, nbytes: int, now: float) -> None:
        """Serve a small block now, and queue any other."""
        if nbytes < ACKNOWLEDGED_BYTES_MIN:
            self._serve(request, now)
        else:
            self._queue.append(request)

    def received(self, node: bytes, number: int, now: float) -> None:
        """Handle the acknowledgement of a block."""
        if (node, number) in self._in_flight:
            nbytes, sent_s = self._in_flight.pop((node, number))
            self._window.acknowledge(nbytes, now - sent_s)

    def avoid(self, node: bytes, now: float) -> None:
        """Stop asking a host for blocks for a while."""
        self._avoided_until_s = {other: until_s for other, until_s in self._avoided_until_s.items() if until_s > now}
        self._avoided_until_s[node] = now + AVOID_S

    def poll(self, now: float) -> None:
        """Serve as many reads as the window allows."""
        while self._queue:
            if self._window.is_open:
                self._serve(self._queue.popleft(), now)
                continue
            oldest, (nbytes, sent_s) = next(iter(self._in_flight.items()))
            if now < sent_s + UNACKNOWLEDGED_S:
                return
            del self._in_flight[oldest]
            self._window.in_flight -= nbytes

    def _serve(self, request: Read, now: float) -> None:
        node, number = request.node, request.number
        try:
            key, data, details = request.load()
        except OSError as error:
            self._send(node, error_message(number, error))
            return
        holder = self._holders.replace(name := sealing.name_of(key), node)
        if request.may_forward and (holder == node or key == request.known):
            self._send(node, ["reply", number, [key, None, b"", details]])
            return
        if request.may_forward and holder and self._avoided_until_s.get(holder, 0.0) <= now:
            self._send(node, ["reply", number, [key, None, holder, details]])
            self._send(holder, ["forward", name, node])
            return
        self._send(node, ["reply", number, [key, data, b"", details]])
        if len(data) >= ACKNOWLEDGED_BYTES_MIN and (node, number) not in self._in_flight:
            self._in_flight[node, number] = len(data), now
            self._window.in_flight += len(data)

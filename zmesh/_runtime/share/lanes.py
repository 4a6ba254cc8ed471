"""Direct connections between agents, which spare the nodes the frames of large transfers.

Frames start out as messages between the nodes. Once many have passed between two agents, the one on a member's host
offers a port and fresh keys in such a message, and the other connects. From then on frames are numbered, so each may
take either way. A sender keeps those that it has put on the lane until they are acknowledged. If the lane breaks or
stalls, it repeats them through the nodes, so a firewall or a laptop that changes its network costs nothing but speed.

The lane is encrypted with AES-GCM as in network/sealed.py: the nonce is the number of the message on its connection.
"""

import contextlib
import errno
import itertools
import os
import socket
import struct
from collections import deque
from collections.abc import Callable, Iterator
from math import inf

import msgpack

OFFER_BYTES = 1 << 20  # the traffic after which a lane is offered; it doubles with each offer
FRAME_COST_BYTES = 16 << 10  # what a frame counts towards that, beyond its size
FRAME_BYTES_MAX = 2 << 20  # a larger one goes through the nodes
STALL_S = 3.0  # a lane is given up after this time without an awaited sign of life
ACKNOWLEDGE_S = 0.2
_TAG_BYTES, _KEY_BYTES = 16, 16
_HEADER = struct.Struct(">IQQ")  # the size, the number of the frame or 0, and that of the last one received
_MARK = b"\xc1"  # starts the frames of this module, since msgpack never uses it
_OFFER, _NUMBERED, _CLOSED = range(3)
_PARTS_MAX = 64


class _Lane:
    """One connection, from its offer on."""

    def __init__(self, link: socket.socket, sending_key: bytes, receiving_key: bytes, now: float) -> None:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        self.link = link
        self.is_listening = self.is_up = False
        self.awaited_s = now  # since when a sign of life is due
        self.unsent: deque[bytes | memoryview] = deque()
        self._sealer, self._opener = AESGCM(sending_key), AESGCM(receiving_key)
        self._sealed, self._opened = itertools.count(), itertools.count()
        self._buffer = memoryview(bytearray(_HEADER.size + _TAG_BYTES))  # it grows once the peer is authenticated
        self._start = self._end = 0

    def put(self, number: int, received: int, frame: bytes) -> None:
        """Queue a frame."""
        header = _HEADER.pack(len(frame), number, received)
        self.unsent += header, self._sealer.encrypt(next(self._sealed).to_bytes(12), frame, header)

    def flush(self) -> None:
        """Send as much as fits."""
        with contextlib.suppress(BlockingIOError):
            while self.unsent:
                nbytes = self.link.sendmsg(itertools.islice(self.unsent, _PARTS_MAX))
                while self.unsent and nbytes >= len(self.unsent[0]):
                    nbytes -= len(self.unsent.popleft())
                if nbytes:
                    self.unsent[0] = memoryview(self.unsent[0])[nbytes:]
                    return

    def take(self) -> list[tuple[int, int, bytes]]:
        """Read once, and return the arguments of `put` for each frame that is complete.

        Raises:
            OSError: The connection has ended, or has brought something else than the next message.
        """
        from cryptography.exceptions import InvalidTag

        if not (nbytes := self.link.recv_into(self._buffer[self._end :])):
            raise ConnectionResetError
        buffer, frames, needed = self._buffer, [], _HEADER.size
        self._end += nbytes
        while self._end - self._start >= _HEADER.size:
            size, number, received = _HEADER.unpack_from(buffer, self._start)
            if size > (FRAME_BYTES_MAX if self.is_up else 0):
                raise ConnectionAbortedError
            body, end = self._start + _HEADER.size, self._start + _HEADER.size + size + _TAG_BYTES
            if end > self._end:
                needed = end - self._start
                break
            try:
                frame = self._opener.decrypt(
                    next(self._opened).to_bytes(12), buffer[body:end], buffer[self._start : body]
                )
            except InvalidTag:
                raise ConnectionAbortedError from None
            frames.append((number, received, frame))
            self._start = end
        if frames and not self.is_up:
            self.is_up, self._buffer = True, memoryview(bytearray(FRAME_BYTES_MAX + len(buffer)))
        if self._start == self._end or self._start + needed > len(buffer):
            self._buffer[: self._end - self._start] = buffer[self._start : self._end]
            self._start, self._end = 0, self._end - self._start
        return frames


class _Peer:
    """The frames to and from one other agent."""

    def __init__(self) -> None:
        self.session = b""  # chosen with the first offer, so that frames for a predecessor are ignored
        self.lane: _Lane | None = None
        self.offers = self.traffic_bytes = 0
        self.sent = self.received = 0  # the numbers of frames
        self.acknowledge_s = inf
        self.kept: deque[tuple[int, bytes]] = deque()
        self.early: dict[int, bytes] = {}
        self.is_detoured = True  # whether the next frame must follow what was sent through the nodes


class Lanes:
    """Sends and receives the frames of one agent. No method blocks.

    Args:
        send: Sends a frame through the nodes.
        host: The address on which to listen, or "".
        is_offerer: Returns whether it is this agent's part to offer a lane to a node's.

    Attributes:
        now: The time, which the event loop keeps current.
    """

    def __init__(self, send: Callable[[bytes, bytes], None], host: str, is_offerer: Callable[[bytes], bool]) -> None:
        self.now = 0.0
        self._send = send
        self._host = host
        self._is_offerer = is_offerer
        self._peers: dict[bytes, _Peer] = {}
        self._lanes: dict[bytes, _Lane] = {}

    def send(self, node: bytes, frame: bytes) -> None:
        """Send a frame. An empty one says that this agent is gone."""
        if not frame:
            self._forget(node)
            self._send(node, frame)
            return
        peer = self._count(node, frame)
        lane = peer.lane if peer.lane is not None and peer.lane.is_up else None
        if lane is None and not peer.sent:
            self._send(node, frame)
            return
        peer.sent += 1
        if lane is None or peer.is_detoured or len(frame) > FRAME_BYTES_MAX:
            peer.is_detoured = False
            self._tell(node, _NUMBERED, peer.session, peer.sent, frame)
            return
        if not peer.kept:
            lane.awaited_s = self.now
        peer.kept.append((peer.sent, frame))
        lane.put(peer.sent, peer.received, frame)
        peer.acknowledge_s = inf

    def follow_messages(self, node: bytes) -> None:
        """Let no later frame for a node overtake what this agent's node has sent it so far."""
        if node in self._peers:
            self._peers[node].is_detoured = True

    def _tell(self, node: bytes, *fields: object) -> None:
        self._send(node, _MARK + msgpack.packb(fields))

    def _count(self, node: bytes, frame: bytes) -> _Peer:
        peer = self._peers.get(node) or self._peers.setdefault(node, _Peer())
        if peer.lane is None:
            peer.traffic_bytes += len(frame) + FRAME_COST_BYTES
            if peer.traffic_bytes >= OFFER_BYTES << peer.offers and self._host and self._is_offerer(node):
                peer.offers, peer.traffic_bytes = peer.offers + 1, 0
                with contextlib.suppress(OSError):
                    self._offer(node, peer)
        return peer

    def _offer(self, node: bytes, peer: _Peer) -> None:
        family = socket.AF_INET6 if ":" in self._host else socket.AF_INET
        listener, keys = socket.create_server((self._host, 0), family=family), os.urandom(2 * _KEY_BYTES)
        listener.setblocking(False)
        peer.session = peer.session or os.urandom(8)
        peer.lane = self._lanes[node] = _Lane(listener, keys[:_KEY_BYTES], keys[_KEY_BYTES:], self.now)
        peer.lane.is_listening = True
        self._tell(node, _OFFER, peer.session, *listener.getsockname()[:2], keys)

    def _dial(self, node: bytes, peer: _Peer, host: str, port: int, keys: bytes) -> None:
        link = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
        peer.lane = self._lanes[node] = _Lane(link, keys[_KEY_BYTES:], keys[:_KEY_BYTES], self.now)
        _tune(link)
        with contextlib.suppress(BlockingIOError):
            link.connect((host, port))
        peer.lane.put(0, peer.received, b"")

    def receive(self, node: bytes, frame: bytes) -> Iterator[bytes]:
        """Handle a frame that has come through the nodes, and yield those whose turn it is."""
        if not frame.startswith(_MARK):
            if frame:
                self._count(node, frame)
            else:
                self._forget(node)
            yield frame
            return
        kind, session, *fields = msgpack.unpackb(memoryview(frame)[1:])
        peer = self._count(node, frame)
        if kind == _OFFER:
            self._close(node, peer, tells=False)
            peer.session = session
            try:
                self._dial(node, peer, *fields)
            except OSError:
                self._close(node, peer)
        elif session == peer.session and kind == _CLOSED:
            self._close(node, peer, tells=False)
        elif session == peer.session:
            yield from self._in_order(peer, *fields)

    def _in_order(self, peer: _Peer, number: int, frame: bytes) -> Iterator[bytes]:
        if number > peer.received:
            peer.early[number] = frame
        while peer.received + 1 in peer.early:
            peer.received += 1
            peer.acknowledge_s = min(peer.acknowledge_s, self.now + ACKNOWLEDGE_S)
            yield peer.early.pop(peer.received)

    def poll(self) -> tuple[dict[int, bytes], list[int], float | None]:
        """Send what is due. Return the node of each descriptor to read, those to write, and the longest wait."""
        readers, writers, due_s = {}, [], inf
        for node, lane in [*self._lanes.items()]:
            peer = self._peers[node]
            if lane.is_up and peer.acknowledge_s <= self.now:
                lane.put(0, peer.received, b"")
                peer.acknowledge_s = inf
            stall_s = lane.awaited_s + STALL_S if peer.kept or not lane.is_up else inf
            try:
                if stall_s <= self.now:
                    raise TimeoutError
                lane.flush()
            except OSError as error:
                if error.errno != errno.ENOTCONN:  # on macOS, while it connects
                    self._close(node, peer)
                    continue
            readers[lane.link.fileno()] = node
            if lane.unsent:
                writers.append(lane.link.fileno())
            due_s = min(due_s, stall_s, peer.acknowledge_s if lane.is_up else inf)
        return readers, writers, None if due_s == inf else max(0.0, due_s - self.now)

    def read(self, node: bytes) -> Iterator[bytes]:
        """Handle a descriptor that is readable, and yield the frames whose turn it is."""
        if (lane := self._lanes.get(node)) is None:
            return
        peer = self._peers[node]
        try:
            if lane.is_listening:
                link, _ = lane.link.accept()
                lane.link.close()
                lane.link, lane.is_listening = link, False
                _tune(lane.link)
                lane.put(0, peer.received, b"")
            frames = lane.take()
        except BlockingIOError:
            return
        except OSError:
            self._close(node, peer)
            return
        lane.awaited_s = self.now if lane.is_up else lane.awaited_s
        for number, received, frame in frames:
            while peer.kept and peer.kept[0][0] <= received:
                peer.kept.popleft()
            yield from self._in_order(peer, number, frame)

    def _close(self, node: bytes, peer: _Peer, *, tells: bool = True) -> None:
        if peer.lane is not None:
            self._lanes.pop(node).link.close()
            peer.lane = None
            if tells:
                self._tell(node, _CLOSED, peer.session)
        while peer.kept:
            self._tell(node, _NUMBERED, peer.session, *peer.kept.popleft())

    def _forget(self, node: bytes) -> None:
        self._peers.pop(node, None)
        if node in self._lanes:
            self._lanes.pop(node).link.close()


def _tune(link: socket.socket) -> None:
    link.setblocking(False)
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

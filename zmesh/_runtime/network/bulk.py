"""Transfers the data of objects between hosts. It has a thread and sockets of its own, so that control never waits.

It sends slices of a mapped segment with copy=False, and receives directly into one; bulk_segments.py has the mappings.
_core/store/object_transfer.py decides which node is asked for which chunk, _core/store/copies.py what happens to an
object that arrived. The loop thread and this thread exchange calls through two queues.

    receiver to server   R, object, segment, offset, length, insist?
    server to receiver   C, object, offset, codec | the chunk
                         S, object, NodeID of another node that serves it
                         E, object, the error

Sources: "copy=False" and recv_into: pyzmq's documentation.
"""

import contextlib
import struct
import threading
from collections.abc import Callable
from time import monotonic
from typing import Any

import lz4.block
import zmq

from zmesh import _system
from zmesh._core.effects import Address
from zmesh._core.store.object_transfer import CHUNK_BYTES, Ask, Finished, Receiver, Server
from zmesh._runtime.host.mailbox import Mailbox
from zmesh._runtime.network.bulk_segments import Mapped, Segments
from zmesh._runtime.network.curve import CurveKeys, Gate, secure_client, secure_server
from zmesh._runtime.network.local_sockets import new_context
from zmesh._runtime.network.mesh_sockets import ROUTING_ID, Dialled
from zmesh._runtime.network.tcp import cannot_listen, endpoint, listen, rebind, tune
from zmesh._runtime.store.extents import Extent
from zmesh._runtime.store.server import NO_ROOM
from zmesh._wire.ids import NODE_ID_BYTES, OBJECT_ID_BYTES, NodeID, ObjectID

FRAME_BYTES_MAX = 2 * CHUNK_BYTES
LOOK_S = 1.0
SAMPLE_BYTES = 32 * 1024
SAMPLE_EVERY = 16  # chunks
PAYS_BELOW = 0.6  # compress if a sample shrinks below this share; lz4 is as fast as the encryption that it saves
POST_ID = b"\x04"  # precedes a NodeID, in place of ROUTING_ID, if messages to it go over the control sockets
FULL_THERE = "it is on the disk of a host whose store is full, so it cannot be read. Raise --store-memory on that host"
LANES_MAX = 8  # I/O threads, and connections to one node; each thread encrypts about 0.75 GB/s
FRAMES_MAX = 32  # frames read from one socket before the others have their turn

_REQUEST = struct.Struct(f">c{OBJECT_ID_BYTES}sQQQ?")
_CHUNK = struct.Struct(f">c{OBJECT_ID_BYTES}sQB")
_WORD = struct.Struct(f">c{OBJECT_ID_BYTES}s")
_DONTWAIT = int(zmq.DONTWAIT)
_MORE = int(zmq.SNDMORE | zmq.DONTWAIT)

Requests = list[tuple[bytes, int, int, bool]]  # (client, offset, length, insist)


class Posted:
    """Frames that came over the control sockets, to be read like a socket."""

    def __init__(self, frames: list[bytes]) -> None:
        self.frames = frames

    def recv(self, flags: int) -> bytes:
        """Return the next frame.

        Raises:
            Again: there is none.
        """
        del flags
        if not self.frames:
            raise zmq.Again
        return self.frames.pop(0)

    def recv_into(self, place: memoryview, flags: int) -> int:
        """Write the next frame to a place, if it fits; returns its length."""
        frame = self.recv(flags)
        if len(frame) == len(place):
            place[:] = frame
        return len(frame)

    def getsockopt(self, option: int) -> int:
        """Return whether there are more frames: the only option asked for."""
        del option
        return len(self.frames)


class Bulk:
    """The bulk socket of one node, and its thread.

    Args:
        open_segment: asked in the loop thread for the bytes of (object, segment): tells, now or later, their extent,
            or LOST or NO_ROOM (_runtime/store/server.py), and the segment of this host they lie in.
        arrived: told in the loop thread that a transfer is over: (object, error, whether a full store is why).
        post: called in the loop thread: has the control sockets take frames to the bulk thread of a node. So do all
            that concern a guest: it has one connection, and listens nowhere (`port` is 0).

    Raises:
        ConfigError: the port is taken.
    """

    def __init__(
        self,
        me: NodeID,
        host: str,
        port: int,
        keys: list[CurveKeys],
        open_segment: Callable[[ObjectID, int, Callable[[Extent | int, int], None]], None],
        arrived: Callable[[ObjectID, str, bool], None],
        post: Callable[[NodeID, tuple[bytes, ...]], Any],
    ) -> None:
        self.sent_bytes = self.received_bytes = 0  # of objects, before they are packed
        self._me = me
        self._host, self._port = host, port
        self._keys = {key.id: key for key in keys}
        self._key = keys[0]  # by which we are known
        self._known_by: dict[NodeID, str] = {}
        self._open_segment = open_segment
        self._arrived = arrived
        self._post = post
        self._by_post: dict[NodeID, bool] = {}  # {node: True}; all, if we are a guest
        # {member whose port for objects has not answered: True}. The control sockets are used until it does.
        self._blocked: dict[NodeID, bool] = {}
        self.on_blocked: Callable[[Address], None] = lambda address: None  # called in the loop thread
        self.on_silent: Callable[[NodeID], None] = lambda node: None  # likewise
        self._orders = Mailbox()
        self._answers = Mailbox()
        self._effects: list[Any] = []
        self._addresses: dict[NodeID, Address] = {}
        lanes = min(LANES_MAX, len(_system.allowed_cpus()))
        self._receiver = Receiver(self._effects, reachable=self._addresses.__contains__, lanes=lanes)
        self._server = Server()
        self._links: dict[tuple[NodeID, int], Dialled] = {}  # {(node, lane): connection}
        self._segments = Segments()
        self._opening: dict[ObjectID, Requests] = {}  # requests that wait for the loop thread
        self._running = True
        self._changed = True  # the list of sockets is not what it was
        self._context = new_context(io_threads=lanes)  # which gives each connection the least used one
        self._gate = Gate(self._context, keys)
        self._router: Any = None
        self._bind()
        self._thread = threading.Thread(target=self._run, name="zmesh-bulk", daemon=True)
        self._thread.start()

    def _bind(self) -> None:
        router = tune(self._context.socket(zmq.ROUTER), self._host, FRAME_BYTES_MAX)
        router.router_mandatory = True
        router.router_handover = True
        router.sndhwm = router.rcvhwm = 0  # what was asked for bounds what is under way
        secure_server(router, self._key)
        if not self._port:
            router.bind("inproc://nobody")
            self._router = router
            return
        try:
            listen(router, self._host, self._port)
        except zmq.ZMQError as error:
            router.close()
            raise cannot_listen(self._host, self._port, error) from None
        self._router = router

    # From the loop thread.

    def fileno(self) -> int:
        """Return the descriptor that is readable when there are answers."""
        return self._answers.fileno()

    def answers(self) -> None:
        """Do what the thread asked of the loop thread."""
        self._answers.empty()

    def member(self, node: NodeID, address: Address, key_id: str, *, guest: bool = False) -> None:
        """Note the base address and server key of a node, or that it is a guest.

        This does not wake the thread, which would stall a node that joins a large mesh. The thread reads its orders
        before it does anything else, and at least every LOOK_S during a transfer.
        """
        self._orders.stage(lambda: self._know(node, address, key_id, guest or not self._port))

    def heard(self, node: NodeID, frames: list[bytes]) -> None:
        """Pass on a message from the bulk thread of a node that came over the control sockets."""
        self._orders.put(lambda: self._posted(node, Posted(frames)))

    def gone(self, node: NodeID) -> None:
        """Forget a dead node."""
        self._orders.put(lambda: self._forget_node(node))

    def fetch(self, oid: ObjectID, segment: int, nbytes: int, origin: NodeID, extent: Extent, place: int) -> None:
        """Fetch an object into the segment `place` of this node."""
        self._orders.put(lambda: self._start(oid, segment, nbytes, origin, extent, place))

    def drop(self, oid: ObjectID) -> None:
        """Stop serving a copy that was dropped. Its segment may hold another object next."""
        self._orders.put(lambda: self._drop(oid))

    def forget(self, place: int) -> None:
        """Unmap a segment of this node that was dropped."""
        self._orders.put(lambda: self._segments.forget_place(place))

    def unmap(self, segments: list[int], then: Callable[[list[int], list[int]], None]) -> None:
        """Unmap segments. `then` is called in the loop thread with (unmapped, still in use)."""
        self._orders.put(lambda: self._unmap(segments, then))

    def take_keys(self, keys: list[CurveKeys]) -> None:
        """Replace the keys of the mesh."""
        self._orders.put(lambda: self._take_keys(keys))

    def rekey(self, key: CurveKeys) -> None:
        """Use another of the keys as server key, on the same port. Transfers go on."""
        self._orders.put(lambda: self._rekey(key))

    def close(self) -> None:
        """End the thread; waits for it."""
        self._orders.put(self._stop)
        self._thread.join(timeout=5.0)
        if not self._thread.is_alive():
            self._orders.close()
            self._answers.close()

    # The thread.

    def _stop(self) -> None:
        self._running = False

    def _run(self) -> None:
        looked_s = 0.0
        while self._running:
            poller = zmq.Poller()
            for one in (self._orders.fileno(), self._gate.fileno(), self._router):
                poller.register(one, zmq.POLLIN)
            keys = {one: key for key, link in self._links.items() for one in (link.socket, link.monitor)}
            for one in keys:
                poller.register(one, zmq.POLLIN)
            self._changed = False
            while self._running and not self._changed:
                busy = self._receiver.transfers or self._segments.can_expire
                self._gate.serve()
                ready = poller.poll(int(LOOK_S * 1000) if busy else None)
                self._orders.empty()
                self._gate.serve()
                self._serve()
                for key in {keys[one] for one, _ in ready if one in keys}:
                    if (link := self._links.get(key)) is not None:
                        self._receive(key[0], link.socket)
                        self._watch(key[0], link)
                now = monotonic()
                if now - looked_s >= LOOK_S:
                    looked_s = now
                    self._look(now)
                self._carry_out()
                self._answers.flush()
        for oid in list(self._segments.objects):
            self._segments.forget(oid)
        for link in self._links.values():
            link.close()
        self._router.close(linger=0)
        self._gate.close()
        self._context.term()

    def _carry_out(self) -> None:
        while self._effects:
            effects, self._effects[:] = self._effects[:], []
            for effect in effects:
                if isinstance(effect, Ask):
                    self._ask(effect)
                else:
                    self._finished(effect)

    def _look(self, now: float) -> None:
        self._receiver.look(now)
        if silent := self._receiver.silent_sources(now):
            self._answers.put(lambda: self.on_silent(silent[0]))
        self._server.look(now)
        self._segments.expire(now)

    def _know(self, node: NodeID, address: Address, key_id: str, by_post: bool) -> None:
        if by_post:
            self._by_post[node] = True
            if node in self._addresses:  # a guest has another relay
                self._receiver.reconnected(node, monotonic())
        same_key = self._known_by.get(node, key_id) == key_id
        self._addresses[node], self._known_by[node] = address, key_id
        if not same_key:
            self._hang_up(node)
            self._receiver.reconnected(node, monotonic())

    def _hang_up(self, node: NodeID) -> None:
        for lane in range(LANES_MAX):
            if (link := self._links.pop((node, lane), None)) is not None:
                link.close()
                self._changed = True

    def _forget_node(self, node: NodeID) -> None:
        self._addresses.pop(node, None)
        self._known_by.pop(node, None)
        self._by_post.pop(node, None)
        self._blocked.pop(node, None)
        self._receiver.node_gone(node, monotonic())
        self._server.node_gone(node)
        self._hang_up(node)

    def _take_keys(self, keys: list[CurveKeys]) -> None:
        before, self._keys = self._keys, {one.id: one for one in keys}
        self._gate.accept(keys)
        for node, key_id in list(self._known_by.items()):
            if key_id in self._keys and key_id not in before:  # the member announced it before this node had it
                self._hang_up(node)
                self._receiver.reconnected(node, monotonic())

    def _rekey(self, key: CurveKeys) -> None:
        if key.id != self._key.id:
            self._key = key
            self._router.close(linger=0)
            rebind(self._bind)
            self._changed = True

    # Receiving.

    def _start(self, oid: ObjectID, segment: int, nbytes: int, origin: NodeID, extent: Extent, place: int) -> None:
        try:
            self._segments.expect(oid, nbytes, extent, place)
        except OSError as error:
            self._finished(Finished(oid, _no_memory(error)))
        else:
            self._receiver.start(oid, segment, nbytes, origin, monotonic())

    def _ask(self, ask: Ask) -> None:
        request = _REQUEST.pack(b"R", ask.oid, ask.segment, ask.offset, ask.length, ask.insist)
        if ask.node in self._by_post:
            self._say_to(POST_ID + ask.node, request)
            return
        link = self._links.get((ask.node, ask.lane))
        if link is None:
            address = self._addresses.get(ask.node)
            if address is None:
                self._receiver.node_gone(ask.node, monotonic())
                return
            socket = tune(self._context.socket(zmq.DEALER), address[0], FRAME_BYTES_MAX)
            socket.routing_id = ROUTING_ID + self._me + bytes([ask.lane])
            socket.sndhwm = socket.rcvhwm = 0
            secure_client(socket, self._keys.get(self._known_by.get(ask.node, ""), self._key))
            link = self._links[ask.node, ask.lane] = Dialled(socket, address)
            self._changed = True
            with contextlib.suppress(zmq.ZMQError):
                socket.connect(endpoint(address[0], address[1] + 2))
        if not link.connected and ask.repeated and ask.node not in self._blocked:
            self._blocked[ask.node] = True
            self._answers.stage(lambda: self.on_blocked(link.address))
        if not link.connected and ask.node in self._blocked:
            self._say_to(POST_ID + ask.node, request)
            return
        with contextlib.suppress(zmq.ZMQError):
            link.socket.send(request, _DONTWAIT)

    def _posted(self, node: NodeID, frames: "Posted") -> None:
        """A guest, or another node if we are one, asks for something or answers."""
        if frames.frames and frames.frames[0][:1] == b"R":
            self._request(POST_ID + node, frames.frames[0])
        else:
            self._receive(node, frames)

    def _receive(self, node: NodeID, socket: Any) -> None:
        for _ in range(FRAMES_MAX):
            try:
                head = socket.recv(_DONTWAIT)
            except zmq.ZMQError:
                return
            payload = socket.getsockopt(zmq.RCVMORE)
            if head[:1] == b"C" and len(head) == _CHUNK.size and payload:
                _, oid, offset, codec = _CHUNK.unpack(head)
                self._take(node, socket, oid, offset, codec)
            elif len(head) >= _WORD.size:
                oid, rest = head[1 : _WORD.size], head[_WORD.size :]
                if head[:1] == b"S":
                    self._receiver.referred(node, oid, rest[:NODE_ID_BYTES], monotonic())
                elif head[:1] in (b"E", b"F"):
                    why, full = rest.decode(errors="replace"), head[:1] == b"F"
                    self._receiver.refused(node, oid, why, monotonic(), full=full)
            while socket.getsockopt(zmq.RCVMORE):
                socket.recv(_DONTWAIT)
            self._carry_out()

    def _take(self, node: NodeID, socket: Any, oid: ObjectID, offset: int, codec: int) -> None:
        """Write one chunk in place. What was not asked for, or has the wrong length, is dropped."""
        mapped = self._segments.objects.get(oid)
        if mapped is None or mapped.here is None or offset in mapped.here or not 0 <= offset < mapped.nbytes:
            return
        if offset % CHUNK_BYTES:
            return
        length = min(CHUNK_BYTES, mapped.nbytes - offset)
        place = mapped.view[offset : offset + length]
        if codec:
            try:
                data = lz4.block.decompress(socket.recv(_DONTWAIT), uncompressed_size=length)
            except lz4.block.LZ4BlockError:
                return
            if len(data) != length:
                return
            place[:] = data
        elif socket.recv_into(place, flags=_DONTWAIT) != length:
            return
        try:
            mapped.store()
        except OSError as error:
            self._receiver.stop(oid, monotonic(), _no_memory(error))
            return
        self.received_bytes += length
        mapped.here[offset] = True
        self._receiver.arrived(node, oid, offset, monotonic())
        if mapped.parked:
            ready = [one for one in mapped.parked if one[1] in mapped.here]
            mapped.parked = [one for one in mapped.parked if one[1] not in mapped.here]
            for who, at, size in ready:
                self._send_chunk(who, oid, mapped, at, size)
        if mapped.extent is not None:
            self._segments.forget(oid)

    def _watch(self, node: NodeID, link: Dialled) -> None:
        if link.events():
            self._blocked.pop(node, None)
            if link.handshakes > 1:  # until the first one, requests wait in the socket
                self._receiver.reconnected(node, monotonic())

    def _finished(self, effect: Finished) -> None:
        oid, error = effect.oid, effect.error
        mapped = self._segments.objects.get(oid)
        if error:
            self._segments.forget(oid)
            for request in (*self._opening.pop(oid, ()), *(mapped.parked if mapped is not None else ())):
                self._say(request[0], b"E", oid, error.encode())
        elif mapped is not None:
            mapped.here = None
        self._answers.stage(lambda: self._arrived(oid, error, effect.full))

    def _unmap(self, segments: list[int], then: Callable[[list[int], list[int]], None]) -> None:
        closed, busy = self._segments.unmap(segments)
        self._answers.stage(lambda: then(closed, busy))

    def _drop(self, oid: ObjectID) -> None:
        self._receiver.stop(oid, monotonic())
        self._segments.forget(oid)

    # Serving.

    def _serve(self) -> None:
        for _ in range(FRAMES_MAX):
            try:
                frames = self._router.recv_multipart(_DONTWAIT, copy=False)
            except zmq.ZMQError:
                return
            if not self._gate.admits(frames[-1]):
                continue
            who, request = frames[0].bytes, frames[-1].bytes
            if len(frames) == 2 and len(who) == len(ROUTING_ID) + NODE_ID_BYTES + 1:
                self._request(who, request)

    def _request(self, who: bytes, request: bytes) -> None:
        if len(request) == _REQUEST.size:
            kind, oid, segment, offset, length, insist = _REQUEST.unpack(request)
            if kind == b"R" and length <= CHUNK_BYTES:
                self._requested(who, oid, segment, offset, length, insist)

    def _requested(self, who: bytes, oid: ObjectID, segment: int, offset: int, length: int, insist: bool) -> None:
        mapped = self._segments.objects.get(oid)
        if mapped is None:
            waiting = self._opening.get(oid)
            if waiting is None:
                first = self._opening[oid] = [(who, offset, length, insist)]
                self._answers.stage(lambda: self._open(oid, segment, first))
            else:
                waiting.append((who, offset, length, insist))
            return
        if offset + length > mapped.nbytes or offset % CHUNK_BYTES:
            self._say(who, b"E", oid, f"bytes {offset}-{offset + length} of {mapped.nbytes} were asked for".encode())
            return
        if mapped.here is not None:
            if offset in mapped.here:
                self._send_chunk(who, oid, mapped, offset, length)
            else:
                mapped.parked.append((who, offset, length))
            return
        if not insist and mapped.original and who[:1] == ROUTING_ID:  # guests serve no other node
            parent = self._server.parent(who[len(ROUTING_ID) : -1], oid, monotonic())
            if parent is not None:
                self._say(who, b"S", oid, parent)
                return
        self._send_chunk(who, oid, mapped, offset, length)

    def _open(self, oid: ObjectID, segment: int, waiting: Requests) -> None:
        """In the loop thread: find the bytes that a client asks for."""

        def opened(extent: Extent | int, place: int) -> None:
            self._orders.put(lambda: self._opened(oid, place, extent, waiting, original=place == segment))

        self._open_segment(oid, segment, opened)

    def _opened(self, oid: ObjectID, place: int, extent: Extent | int, waiting: Requests, *, original: bool) -> None:
        if self._opening.get(oid) is not waiting:  # the transfer that was to fill this segment has failed
            return
        del self._opening[oid]
        view = self._segments.read(place, extent) if isinstance(extent, Extent) else None
        if view is None:
            kind, why = (b"F", FULL_THERE) if extent == NO_ROOM else (b"E", "its node released it, or never had it")
            for who, _, _, _ in waiting:
                self._say(who, kind, oid, why.encode())
            return
        mapped = Mapped(view, len(view), None, monotonic(), place, original=original)
        self._segments.objects.setdefault(oid, mapped)
        for who, offset, length, insist in waiting:
            self._requested(who, oid, place, offset, length, insist)
        self._segments.served(oid, mapped)

    def _send_chunk(self, who: bytes, oid: ObjectID, mapped: Mapped, offset: int, length: int) -> None:
        chunk = mapped.view[offset : offset + length]
        mapped.used_s = monotonic()
        if mapped.served % SAMPLE_EVERY == 0:
            sample = chunk[:SAMPLE_BYTES]
            packed = lz4.block.compress(sample, store_size=False)
            mapped.codec = int(len(packed) < PAYS_BELOW * len(sample))
        mapped.served += 1
        self.sent_bytes += length
        payload: Any = lz4.block.compress(chunk, store_size=False) if mapped.codec else chunk
        self._say_to(who, _CHUNK.pack(b"C", oid, offset, mapped.codec), payload, copy=mapped.nbytes <= CHUNK_BYTES)

    def _say(self, who: bytes, kind: bytes, oid: ObjectID, rest: bytes) -> None:
        self._say_to(who, _WORD.pack(kind, oid) + rest)

    def _say_to(self, who: bytes, *frames: Any, copy: bool = True) -> None:
        if who[:1] == POST_ID:
            node, letter = who[1:], tuple(map(bytes, frames))  # a copy: the loop thread may be late
            self._answers.stage(lambda: self._post(node, letter))
            return
        with contextlib.suppress(zmq.ZMQError):
            self._router.send(who, _MORE)
            for frame in frames[:-1]:
                self._router.send(frame, _MORE)
            self._router.send(frames[-1], _DONTWAIT, copy=copy)


def _no_memory(error: OSError) -> str:
    return f"this host has no memory for it: {error.strerror}"

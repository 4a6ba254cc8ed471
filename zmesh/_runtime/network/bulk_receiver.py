"""Requests chunks of objects from other hosts, and writes them into this host's segments."""

import contextlib
import functools
from collections.abc import Callable
from time import monotonic
from typing import Any

import lz4.block
import zmq

from zmesh._core.effects import Address
from zmesh._core.store.object_transfer import Ask, Finished, Measured, Receiver
from zmesh._runtime.host.mailbox import Mailbox
from zmesh._runtime.network import bulk_frames as wire
from zmesh._runtime.network.bulk_owner import BulkOwner
from zmesh._runtime.network.bulk_segments import Segments
from zmesh._runtime.network.bulk_server import BulkServer
from zmesh._runtime.network.curve import CurveKeys
from zmesh._runtime.network.mesh_sockets import ROUTING_ID, Dialled, open_client
from zmesh._runtime.network.sealed_links import SealedLinks
from zmesh._runtime.network.tcp import DONTWAIT, endpoint
from zmesh._runtime.store.extents import Extent
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, ObjectID


class _TunnelledMessage:
    """Provides the read methods of a ZeroMQ socket for a message that arrived through the control sockets."""

    def __init__(self, frames: list[bytes]) -> None:
        self._frames = frames

    def recv(self, flags: int, copy: bool = True) -> bytes:
        del flags, copy
        if not self._frames:
            raise zmq.Again
        return self._frames.pop(0)

    def getsockopt(self, option: int) -> int:
        """Return whether more frames follow. RCVMORE is the only option that the receiver reads."""
        del option
        return len(self._frames)


class BulkReceiver:
    """The receiving half of object transfer. Use it only from the transfer thread.

    Args:
        lanes: The maximum number of connections to one node.
        bulk_server: Forwards arriving chunks to the nodes that are waiting for them.
        to_loop: The call queue of the loop thread.
        is_guest: Whether this is a remote client's node, which no source redirects.

    Attributes:
        received_bytes: The number of object bytes received, after decompression.
        own_key: This node's server key. It also serves as a fallback if this node does not have a member's key.
        sockets_changed: Whether the result of `sockets` has changed since its last call.
    """

    def __init__(
        self,
        context: Any,
        me: NodeID,
        keys: list[CurveKeys],
        lanes: int,
        segments: Segments,
        bulk_server: BulkServer,
        owner: BulkOwner,
        to_loop: Mailbox,
        *,
        is_guest: bool = False,
    ) -> None:
        self._is_guest = is_guest
        self.received_bytes = 0
        self.own_key = keys[0]
        self.sockets_changed = True
        self._context = context
        self._me = me
        self._keys = {key.id: key for key in keys}
        self._lanes = lanes
        self._segments = segments
        self._bulk_server = bulk_server
        self._owner = owner
        self._to_loop = to_loop
        self._addresses: dict[NodeID, Address] = {}
        self._key_ids: dict[NodeID, str] = {}  # the ID of the mesh key that each member uses for its listening sockets
        # The nodes that are reached through the control sockets. On a member, these are the nodes of remote clients. On
        # a remote client's node, they are all the members.
        self._tunnelled: dict[NodeID, bool] = {}
        # Members whose transfer port is unreachable. Requests to them use the control sockets until the port responds.
        self._blocked: dict[NodeID, bool] = {}
        self._links: dict[tuple[NodeID, int], Dialled] = {}  # connections, by (node, connection index)
        self._effects: list[Ask | Finished | Measured] = []
        self._receiver = Receiver(self._effects, reachable=self._addresses.__contains__, lanes=lanes)
        self._sealed = SealedLinks(
            context, self._note_change, lambda node: self._receiver.reconnected(node, monotonic())
        )

    # Members and connections.

    def add_member(self, node: NodeID, address: Address, key_id: str, *, tunnelled: bool) -> None:
        """Record or update how to reach a member."""
        if tunnelled:
            self._tunnelled[node] = True
            # A remote client's node reaches the mesh through one member, and may have switched to another. Requests in
            # flight would be lost, so repeat them.
            if node in self._addresses:
                self._receiver.reconnected(node, monotonic())
        same_key = self._key_ids.get(node, key_id) == key_id
        self._addresses[node], self._key_ids[node] = address, key_id
        if not same_key:
            self._hang_up(node)
            self._receiver.reconnected(node, monotonic())

    def remove_member(self, node: NodeID) -> None:
        """Forget a dead member, and close the connections to it."""
        self._addresses.pop(node, None)
        self._key_ids.pop(node, None)
        self._tunnelled.pop(node, None)
        self._receiver.node_gone(node, monotonic())
        self._hang_up(node)

    def set_keys(self, keys: list[CurveKeys]) -> None:
        """Replace the keys of the mesh."""
        old_keys, self._keys = self._keys, {key.id: key for key in keys}
        for node, key_id in list(self._key_ids.items()):
            # Reconnect if this node has only now received the member's key: the old connection used a wrong key.
            if key_id in self._keys and key_id not in old_keys:
                self._hang_up(node)
                self._receiver.reconnected(node, monotonic())

    def is_blocked(self, node: NodeID) -> bool:
        """Return whether a member's object transfer port was found unreachable. Any thread may call this."""
        return node in self._blocked

    def _note_change(self) -> None:
        self.sockets_changed = True

    def sockets(self) -> dict[Any, Callable[[], None]]:
        """Return the sockets to poll, each with the function to call when it is readable."""
        self.sockets_changed = False
        readers: dict[Any, Callable[[], None]] = {}
        for lane, link in self._links.items():
            for socket in link.socket, link.monitor:
                readers[socket] = functools.partial(self._read, *lane, socket)
        for lane, sealed in self._sealed.links.items():
            for socket in sealed.dialled.socket, sealed.dialled.monitor:
                readers[socket] = functools.partial(self._read_sealed, *lane)
        return readers

    def close(self) -> None:
        """Close all connections immediately."""
        for link in *self._links.values(), *(sealed.dialled for sealed in self._sealed.links.values()):
            link.close()

    def _dial(self, node: NodeID, lane: int, address: Address) -> Dialled | None:
        host, port = address
        key = self._keys.get(self._key_ids.get(node, ""), self.own_key)
        link = open_client(self._context, zmq.DEALER, address, wire.FRAME_BYTES_MAX, key)
        if link is None:
            return None
        socket = link.socket
        socket.routing_id = ROUTING_ID + self._me + bytes([lane])
        socket.sndhwm = socket.rcvhwm = 0
        self._links[node, lane] = link
        self.sockets_changed = True
        with contextlib.suppress(zmq.ZMQError):
            socket.connect(endpoint(host, port + 2))
        return link

    def _hang_up(self, node: NodeID) -> None:
        self._blocked.pop(node, None)
        for lane in range(self._lanes):
            self._sealed.forget((node, lane))
            if (link := self._links.pop((node, lane), None)) is not None:
                link.close()
                self.sockets_changed = True

    # Transfers.

    @property
    def is_busy(self) -> bool:
        """Whether a transfer is in progress."""
        return bool(self._receiver.transfers)

    def fetch(
        self, oid: ObjectID, segment: int, nbytes: int, origin: NodeID, extent: Extent, local_segment: int
    ) -> None:
        """Start fetching an object from the node `origin`.

        The data is copied from `segment` on that node to `local_segment` on this node. `extent` is the location of the
        local segment's memory.
        """
        is_from_guest = origin in self._tunnelled and not self._is_guest
        chunk_bytes = self._receiver.chunk_bytes(nbytes, is_from_guest=is_from_guest)
        wire.keep_buffers()
        self._segments.expect(oid, nbytes, extent, local_segment)
        self._receiver.start(oid, segment, nbytes, origin, monotonic(), chunk_bytes, insist=self._is_guest)

    def drop(self, oid: ObjectID) -> None:
        """Forget an object, and cancel its transfer if there is one."""
        self._receiver.stop(oid, monotonic())
        self._segments.forget(oid)

    def check_timeouts(self, now: float) -> None:
        """Request overdue chunks again, and report a node that has stopped sending chunks."""
        self._receiver.poll(now)
        if silent := self._receiver.silent_sources(now):
            self._to_loop.put(lambda: self._owner.on_source_silent(silent[0]))

    def run_effects(self) -> None:
        """Send the pending requests, and report finished transfers."""
        while self._effects:
            effects, self._effects[:] = self._effects[:], []
            for effect in effects:
                if isinstance(effect, Ask):
                    self._request_chunk(effect)
                elif isinstance(effect, Finished):
                    self._finish(effect)
                else:
                    self._to_loop.stage(functools.partial(self._owner.on_bandwidth_measured, effect.rate))

    def _request_chunk(self, ask: Ask) -> None:
        request = wire.REQUEST_FRAME.pack(wire.REQUEST, ask.oid, ask.segment, ask.offset, ask.length, ask.insist)
        if ask.node in self._tunnelled:
            self._tunnel(ask.node, request)
            return
        link = self._links.get((ask.node, ask.lane))
        if link is None:
            address = self._addresses.get(ask.node)
            if address is None:
                self._receiver.node_gone(ask.node, monotonic())
                return
            link = self._dial(ask.node, ask.lane, address)
        if link is None:  # this process is out of descriptors, so send the request through the control sockets instead
            self._tunnel(ask.node, request)
            return
        if not link.connected and ask.repeated and ask.node not in self._blocked:
            self._blocked[ask.node] = True
            blocked_address = link.address
            self._to_loop.stage(lambda: self._owner.on_port_blocked(blocked_address))
        if not link.connected and ask.node in self._blocked:
            self._tunnel(ask.node, request)
            return
        self._sealed.prepare(ask, link.socket, self._receiver.rate)
        if self._sealed.is_connected((ask.node, ask.lane)):
            request = wire.SEALED_REQUEST + request[1:]
        with contextlib.suppress(zmq.ZMQError):
            link.socket.send(request, DONTWAIT)

    def _tunnel(self, node: NodeID, request: bytes) -> None:
        self._to_loop.stage(lambda: self._owner.tunnel(node, (request,)))

    def _finish(self, effect: Finished) -> None:
        oid, error = effect.oid, effect.error
        if error:
            self._bulk_server.fail_requests(oid, error)
            self._segments.forget(oid)
        elif (mapped := self._segments.objects.get(oid)) is not None:
            mapped.received = None
        self._to_loop.stage(lambda: self._owner.on_transfer_finished(oid, error, effect.full))

    # Replies.

    def _read_sealed(self, node: NodeID, lane: int) -> None:
        for header, data in self._sealed.read((node, lane)):
            self._receive_chunk(node, header, data)
            self.run_effects()

    def _read(self, node: NodeID, lane: int, socket: Any) -> None:
        """Handle the replies of one connection unless it has been closed, and its events if `socket` is its monitor."""
        link = self._links.get((node, lane))
        if link is None:
            return
        self._receive(node, lane, link.socket)
        if socket is link.monitor and link.read_events():
            self._blocked.pop(node, None)
            # Repeat requests only after a reconnection. Requests made before the first handshake were queued in the
            # socket, not lost.
            if link.handshakes > 1:
                self._receiver.reconnected(node, monotonic())

    def receive_tunnelled(self, node: NodeID, frames: list[bytes]) -> None:
        """Handle a reply that arrived through the control sockets."""
        self._receive(node, 0, _TunnelledMessage(frames))

    def _receive(self, node: NodeID, lane: int, socket: Any) -> None:
        for _ in range(wire.MESSAGES_MAX):
            try:
                header = socket.recv(DONTWAIT)
            except zmq.ZMQError:
                return
            has_payload = socket.getsockopt(zmq.RCVMORE)
            if header[:1] == wire.CHUNK and len(header) == wire.CHUNK_HEADER.size and has_payload:
                self._receive_chunk(node, header, memoryview(socket.recv(DONTWAIT, copy=False)))
            elif header[:1] == wire.GRANT and len(header) == wire.GRANT_FRAME.size and node in self._addresses:
                self._sealed.connect((node, lane), self._addresses[node][0], header)
            elif len(header) >= wire.STATUS_HEADER.size:
                kind, oid = wire.STATUS_HEADER.unpack_from(header)
                body = header[wire.STATUS_HEADER.size :]
                if kind == wire.REFERRAL:
                    ancestors = [body[at : at + NODE_ID_BYTES] for at in range(0, len(body), NODE_ID_BYTES)]
                    self._receiver.referred(node, oid, ancestors, monotonic())
                elif kind in (wire.ERROR, wire.STORE_FULL):
                    error = body.decode(errors="replace")
                    self._receiver.refused(node, oid, error, monotonic(), full=kind == wire.STORE_FULL)
            while socket.getsockopt(zmq.RCVMORE):
                socket.recv(DONTWAIT)
            self.run_effects()

    def _receive_chunk(self, node: NodeID, header: bytes, frame: memoryview) -> None:
        """Write one chunk into its segment. An unexpected chunk, or one of the wrong length, is dropped."""
        _, oid, offset, is_compressed = wire.CHUNK_HEADER.unpack(header)
        mapped, length = self._segments.objects.get(oid), self._receiver.expected_bytes(oid, offset)
        if mapped is None or mapped.received is None or not length:
            return
        try:
            chunk = memoryview(lz4.block.decompress(frame, uncompressed_size=length)) if is_compressed else frame
        except lz4.block.LZ4BlockError:
            return
        if len(chunk) != length:
            return
        try:
            mapped.store(offset, chunk)
        except OSError as error:
            self._receiver.stop(oid, monotonic(), _no_memory(error), full=True)
            return
        self.received_bytes += length
        mapped.received[offset] = length
        self._receiver.arrived(node, oid, offset, monotonic(), len(frame))
        if mapped.parked:
            self._bulk_server.serve_parked(oid, mapped)
        if oid not in self._receiver.transfers:
            self._segments.forget(oid)  # it is opened again if another host requests it


def _no_memory(error: OSError) -> str:
    return f"this host has no memory for it: {error.strerror}"

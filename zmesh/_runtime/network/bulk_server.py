"""Serves chunks of objects to other hosts, including objects that this host is still receiving."""

import contextlib
from time import monotonic
from typing import Any

import lz4.block
import zmq

from zmesh._core.store.object_transfer import CHUNK_BYTES, CHUNK_BYTES_MIN, Server
from zmesh._runtime.host.mailbox import Mailbox
from zmesh._runtime.network import bulk_frames as wire
from zmesh._runtime.network.bulk_frames import ChunkRequest
from zmesh._runtime.network.bulk_owner import BulkOwner
from zmesh._runtime.network.bulk_segments import Mapped, Segments
from zmesh._runtime.network.curve import CurveKeys, ZapAuthenticator, secure_server
from zmesh._runtime.network.mesh_sockets import ROUTING_ID
from zmesh._runtime.network.sealed import SealedServer
from zmesh._runtime.network.tcp import DONTWAIT, cannot_listen, listen, rebind, receive, tune
from zmesh._runtime.store.extents import Extent
from zmesh._runtime.store.server import Unavailable
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, ObjectID

SAMPLE_BYTES = 32 * 1024
SAMPLE_EVERY = 16  # compressibility is sampled once in this many chunks
# Chunks are compressed if a sample shrinks to less than this fraction of its size. At this ratio, the time spent on lz4
# compression roughly equals the time saved by encrypting less data.
COMPRESS_BELOW = 0.6
# Marks the reply address of a node whose requests arrive through the control sockets, in place of the ROUTING_ID
# prefix. Replies to such a node take the same route.
TUNNEL_ID = b"\x04"
STORE_FULL_MESSAGE = (
    "it is on the disk of a host whose store is full, so it cannot be read. Raise --store-memory on that host"
)

_MORE = int(zmq.SNDMORE | zmq.DONTWAIT)


class BulkServer:
    """The serving half of object transfer. Use it only from the transfer thread, unless a method says otherwise.

    Args:
        port: The port to bind, or None for a remote client's node.
        to_loop, to_bulk: The call queues of the loop thread and the bulk thread.

    Attributes:
        sent_bytes: The number of object bytes sent, before compression.

    Raises:
        ConfigError: The port is in use.
    """

    def __init__(
        self,
        context: Any,
        authenticator: ZapAuthenticator,
        host: str,
        port: int | None,
        key: CurveKeys,
        segments: Segments,
        owner: BulkOwner,
        to_loop: Mailbox,
        to_bulk: Mailbox,
    ) -> None:
        self.sent_bytes = 0
        self._context = context
        self._authenticator = authenticator
        self._host, self._port = host, port
        self._segments = segments
        self._owner = owner
        self._to_loop, self._to_bulk = to_loop, to_bulk
        self._server = Server()
        self._members: dict[NodeID, bool] = {}  # whether each is a remote client's node
        # Chunk requests that are waiting for the event loop thread to locate their object.
        self._opening: dict[ObjectID, list[ChunkRequest]] = {}
        self.sealed = SealedServer(context, authenticator, host)
        self.router: Any = None
        self._bind(key)

    def _bind(self, key: CurveKeys) -> None:
        # A remote client's host is a placeholder, which must not be sent to a name server.
        host = "*" if self._port is None else self._host
        router = tune(self._context.socket(zmq.ROUTER), host, wire.FRAME_BYTES_MAX)
        router.router_mandatory = True
        router.router_handover = True
        router.sndhwm = router.rcvhwm = 0  # no queue limit is needed, as receivers limit their outstanding requests
        secure_server(router, key)
        if self._port is None:
            router.bind("inproc://nobody")
            self.router = router
            return
        try:
            listen(router, self._host, self._port)
        except zmq.ZMQError as error:
            router.close()
            raise cannot_listen(self._host, self._port, error) from None
        self.router = router

    def rekey(self, key: CurveKeys) -> None:
        """Replace `router` with a new socket that listens on the same port but uses the given server key."""
        self.router.close(linger=0)
        rebind(lambda: self._bind(key))

    def add_member(self, node: NodeID, *, is_guest: bool = False) -> None:
        """Count a node that may take part in a broadcast."""
        self._members[node] = is_guest

    def remove_member(self, node: NodeID) -> None:
        """Stop redirecting chunk requests to a node that has died."""
        self._members.pop(node, None)
        self._server.node_gone(node)
        for client in [client for client in self.sealed.grants if _node_of(client) == node]:
            self.sealed.revoke(client)

    def check_timeouts(self, now: float) -> None:
        """Expire the records of which nodes have fetched which objects."""
        self._server.poll(now)

    def close(self) -> None:
        """Close the socket immediately."""
        self.router.close(linger=0)
        self.sealed.close()

    # Requests.

    def read_requests(self) -> None:
        """Read and handle up to MESSAGES_MAX chunk requests from the socket."""
        for _ in range(wire.MESSAGES_MAX):
            try:
                frames, last = receive(self.router)
            except zmq.ZMQError:
                return
            if not self._authenticator.admits(last):
                continue
            client, frame = frames[0], frames[-1]
            # A valid routing ID consists of the prefix, a NodeID and one byte for the connection index.
            if len(frames) == 2 and len(client) == len(ROUTING_ID) + NODE_ID_BYTES + 1:
                self._on_request(client, frame)

    def receive_tunnelled(self, node: NodeID, frame: bytes) -> None:
        """Handle a request that arrived through the control sockets. The reply takes the same route."""
        self._on_request(TUNNEL_ID + node, frame)

    def _on_request(self, client: bytes, frame: bytes) -> None:
        if len(frame) == wire.REQUEST_FRAME.size:
            kind, oid, segment, offset, length, forbids_referral = wire.REQUEST_FRAME.unpack(frame)
            if kind in (wire.REQUEST, wire.SEALED_REQUEST) and length <= CHUNK_BYTES:
                self._serve(oid, segment, ChunkRequest(client, offset, length, forbids_referral, kind != wire.REQUEST))
        elif frame == wire.GRANT and _node_of(client) in self._members and (grant := self.sealed.grant(client)):
            self._send(client, grant)

    def _serve(self, oid: ObjectID, segment: int, request: ChunkRequest) -> None:
        mapped = self._segments.objects.get(oid)
        if mapped is None:
            if oid in self._opening:
                self._opening[oid].append(request)
            else:
                waiting = self._opening[oid] = [request]
                self._to_loop.stage(lambda: self._open(oid, segment, waiting))
            return
        client, start, end = request.client, request.offset, request.offset + request.length
        if end > mapped.nbytes or start % CHUNK_BYTES_MIN:
            error = f"bytes {start}-{end} of {mapped.nbytes} were asked for"
            self._send_status(client, wire.ERROR, oid, error.encode())
            return
        if mapped.received is not None:
            if mapped.has(start, request.length):
                self._send_chunk(oid, mapped, request)
            else:
                mapped.parked.append(request)
            return
        # Redirect the request to another node that has fetched the object, if possible. Remote clients' nodes are
        # excluded, because they cannot pass the object on to other nodes.
        receiver, is_guest = _node_of(client), self._port is None
        can_pass_on = self._members.get(receiver) is False if is_guest else client[:1] == ROUTING_ID
        if not request.forbids_referral and mapped.original and can_pass_on:
            share = mapped.nbytes / max(1, request.length * len(self._members))
            if ancestors := self._server.ancestors(
                receiver, oid, monotonic(), chunks_per_host=share, sends_once=is_guest
            ):
                self._send_status(client, wire.REFERRAL, oid, b"".join(ancestors))
                return
        self._send_chunk(oid, mapped, request)

    def _open(self, oid: ObjectID, segment: int, waiting: list[ChunkRequest]) -> None:
        """Ask the node for an object's data. This runs in the event loop thread."""

        def opened(extent: Extent | Unavailable, local_segment: int) -> None:
            original = local_segment == segment
            self._to_bulk.put(lambda: self._on_opened(oid, local_segment, extent, waiting, original=original))

        self._owner.open_object(oid, segment, opened)

    def _on_opened(
        self, oid: ObjectID, segment: int, extent: Extent | Unavailable, waiting: list[ChunkRequest], *, original: bool
    ) -> None:
        # If the fetch of the object to this host has failed, `fail_requests` has already answered these requests.
        if self._opening.get(oid) is not waiting:
            return
        del self._opening[oid]
        gone = "its node released it, or never had it"
        view = self._segments.read(segment, extent) if isinstance(extent, Extent) else gone
        if isinstance(view, str):
            for request in waiting:
                if extent is Unavailable.NO_SPACE:
                    self._send_status(request.client, wire.STORE_FULL, oid, STORE_FULL_MESSAGE.encode())
                else:
                    self._send_status(request.client, wire.ERROR, oid, view.encode())
            return
        mapped = Mapped(view, len(view), None, monotonic(), segment, original=original)
        self._segments.objects.setdefault(oid, mapped)
        for request in waiting:
            self._serve(oid, segment, request)
        self._segments.served(oid, mapped, is_split=_is_split(waiting[0]))

    # Objects that this host is still receiving.

    def serve_parked(self, oid: ObjectID, mapped: Mapped) -> None:
        """Reply to the requests that were waiting for a chunk that has just arrived."""
        parked, mapped.parked = mapped.parked, []
        for request in parked:
            if mapped.has(request.offset, request.length):
                self._send_chunk(oid, mapped, request)
            else:
                mapped.parked.append(request)

    def fail_requests(self, oid: ObjectID, error: str) -> None:
        """Answer all pending requests for an object with an error, because this host has failed to fetch the object."""
        requests = self._opening.pop(oid, [])
        if (mapped := self._segments.objects.get(oid)) is not None:
            requests += mapped.parked
        for request in requests:
            self._send_status(request.client, wire.ERROR, oid, error.encode())

    # Replies.

    def _send_chunk(self, oid: ObjectID, mapped: Mapped, request: ChunkRequest) -> None:
        chunk = mapped.read(request.offset, request.length)
        wire.keep_buffers()
        mapped.used_s = monotonic()
        if mapped.served % SAMPLE_EVERY == 0:
            sample = chunk[:SAMPLE_BYTES]
            mapped.compress = len(lz4.block.compress(sample, store_size=False)) < COMPRESS_BELOW * len(sample)
        mapped.served += 1
        self.sent_bytes += request.length
        header = wire.CHUNK_HEADER.pack(wire.CHUNK, oid, request.offset, mapped.compress)
        payload = lz4.block.compress(chunk, store_size=False) if mapped.compress else chunk
        if request.may_be_sealed and self.sealed.send(request.client, header, payload):
            return
        # A copy's segment may be reused before ZeroMQ has sent the chunk.
        self._send(request.client, header, payload, copy=not (mapped.original or type(chunk.obj) is bytes))

    def _send_status(self, client: bytes, kind: bytes, oid: ObjectID, body: bytes) -> None:
        self._send(client, wire.STATUS_HEADER.pack(kind, oid) + body)

    def _send(self, client: bytes, *frames: bytes | memoryview, copy: bool = True) -> None:
        if client[:1] == TUNNEL_ID:
            # Copy the frames, because their memory may be reused before the event loop thread sends them.
            copies = tuple(map(bytes, frames))
            self._to_loop.stage(lambda: self._owner.tunnel(client[1:], copies))
            return
        with contextlib.suppress(zmq.ZMQError):
            self.router.send(client, _MORE)
            for frame in frames[:-1]:
                self.router.send(frame, _MORE)
            self.router.send(frames[-1], DONTWAIT, copy=copy)


def _node_of(client: bytes) -> NodeID:
    return client[1 : 1 + NODE_ID_BYTES]


def _is_split(request: ChunkRequest) -> bool:
    """Return whether a request is probably one of several for its object. Only a last chunk has an odd length."""
    return request.offset > 0 or request.length % CHUNK_BYTES_MIN == 0

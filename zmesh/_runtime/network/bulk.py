"""Transfers object data between hosts. It uses its own thread and sockets, so that control messages are not delayed.

bulk_server.py sends slices of a mapped segment with copy=False, and bulk_receiver.py writes them into a local
segment. This module runs both in the *bulk thread*, which exchanges calls with the node's event loop thread through two
queues. _core/store/object_transfer.py decides which chunk to request from which node. _core/store/copies.py decides
what happens to an object after it has arrived.

Source: pyzmq's documentation of `copy=False`.
"""

import sys
import threading
from collections.abc import Callable
from time import monotonic

import zmq

from zmesh import _system
from zmesh._core.effects import Address
from zmesh._runtime.host.mailbox import Mailbox
from zmesh._runtime.network.bulk_frames import REQUEST
from zmesh._runtime.network.bulk_owner import BulkOwner
from zmesh._runtime.network.bulk_receiver import BulkReceiver
from zmesh._runtime.network.bulk_segments import Segments
from zmesh._runtime.network.bulk_server import BulkServer
from zmesh._runtime.network.curve import CurveKeys, ZapAuthenticator
from zmesh._runtime.network.local_sockets import new_context
from zmesh._runtime.store.extents import Extent
from zmesh._wire.ids import NodeID, ObjectID

# Time between checks for requested chunks that are overdue, and for memory mappings that are no longer used.
CHECK_INTERVAL_S = 1.0
RECEIVING_INTERVAL_S = 0.2  # the same, while a transfer is in progress
# The maximum number of I/O threads, and of parallel connections (lanes) to one node. Several connections are faster
# because libzmq encrypts each connection in a single thread.
LANES_MAX = 8


class Bulk:
    """A node's object transfer thread, the *bulk thread*. Call the public methods from the event loop thread.

    Args:
        port: The port to listen on, or None for a remote client's node, which tunnels everything through its control
            connection.

    Attributes:
        failure: The reason why the thread ended unexpectedly, or "" if it has not failed. After a failure the node must
            stop, because transfers would otherwise wait forever.

    Raises:
        ConfigError: The port is in use.
    """

    def __init__(self, me: NodeID, host: str, port: int | None, keys: list[CurveKeys], owner: BulkOwner) -> None:
        self._is_guest = port is None
        self._to_bulk = Mailbox()
        self._to_loop = Mailbox()
        self._segments = Segments()
        lanes = min(LANES_MAX, len(_system.allowed_cpus()))
        self._context = new_context(io_threads=lanes)  # libzmq assigns each connection to the least loaded thread
        self._authenticator = ZapAuthenticator(self._context, keys)
        self._bulk_server = BulkServer(
            self._context, self._authenticator, host, port, keys[0], self._segments, owner, self._to_loop, self._to_bulk
        )
        self._bulk_receiver = BulkReceiver(
            self._context,
            me,
            keys,
            lanes,
            self._segments,
            self._bulk_server,
            owner,
            self._to_loop,
            is_guest=self._is_guest,
        )
        self.failure = ""
        self._running = True
        self._thread = threading.Thread(target=self._run, name="zmesh-bulk", daemon=True)
        self._thread.start()

    @property
    def sent_bytes(self) -> int:
        """The number of object bytes sent to other hosts, before compression."""
        return self._bulk_server.sent_bytes

    @property
    def received_bytes(self) -> int:
        """The number of object bytes received from other hosts, after decompression."""
        return self._bulk_receiver.received_bytes

    def is_blocked(self, node: NodeID) -> bool:
        """Return whether a transfer has failed to connect to a member's object transfer port."""
        return self._bulk_receiver.is_blocked(node)

    def fileno(self) -> int:
        """Return the descriptor that is readable when `run_callbacks` has work to do."""
        return self._to_loop.fileno()

    def run_callbacks(self) -> None:
        """Run the callbacks that the transfer thread has queued for the event loop thread."""
        self._to_loop.run_pending()

    def add_member(self, node: NodeID, address: Address, key_id: str, *, guest: bool = False) -> None:
        """Record a node's address and server key ID. `guest` marks a remote client's node.

        The transfer thread is not woken, because one wake-up per member would stall a node that joins a large mesh. The
        thread empties its queue before it does anything else, and at least every CHECK_INTERVAL_S during a transfer.
        """
        tunnelled = guest or self._is_guest

        def add() -> None:
            self._bulk_receiver.add_member(node, address, key_id, tunnelled=tunnelled)
            self._bulk_server.add_member(node, is_guest=guest)

        self._to_bulk.stage(add)

    def remove_member(self, node: NodeID) -> None:
        """Forget a dead node."""
        self._to_bulk.put(lambda: self._remove_member(node))

    def receive_tunnelled(self, node: NodeID, frames: list[bytes]) -> None:
        """Handle a message that another node's transfer thread has sent through the control sockets."""
        if frames and frames[0].startswith(REQUEST):
            self._to_bulk.put(lambda: self._bulk_server.receive_tunnelled(node, frames[0]))
        else:
            self._to_bulk.put(lambda: self._bulk_receiver.receive_tunnelled(node, frames))

    def fetch(
        self, oid: ObjectID, segment: int, nbytes: int, origin: NodeID, extent: Extent, local_segment: int
    ) -> None:
        """Start fetching an object from the node `origin`.

        The data is copied from `segment` on that node to `local_segment` on this node. `extent` is the location of the
        local segment's memory.
        """
        self._to_bulk.put(lambda: self._bulk_receiver.fetch(oid, segment, nbytes, origin, extent, local_segment))

    def drop(self, oid: ObjectID) -> None:
        """Stop serving a local copy that has been freed, because its segment may be reused for another object."""
        self._to_bulk.put(lambda: self._bulk_receiver.drop(oid))

    def forget(self, local_segment: int) -> None:
        """Unmap a local segment that the store has freed."""
        self._to_bulk.put(lambda: self._segments.forget_segment(local_segment))

    def unmap(self, segments: list[int], callback: Callable[[list[int], list[int]], None]) -> None:
        """Unmap idle segments, then call `callback(unmapped, still_in_use)` in the event loop thread."""
        self._to_bulk.put(lambda: self._unmap(segments, callback))

    def set_keys(self, keys: list[CurveKeys]) -> None:
        """Replace the keys of the mesh."""
        self._to_bulk.put(lambda: self._set_keys(keys))

    def rekey(self, key: CurveKeys) -> None:
        """Switch to another server key on the same port. Transfers continue."""
        self._to_bulk.put(lambda: self._rekey(key))

    def close(self) -> None:
        """Stop the transfer thread, and wait for it to exit."""
        self._to_bulk.put(self._stop)
        self._thread.join(timeout=5.0)
        if not self._thread.is_alive():
            self._to_bulk.close()
            self._to_loop.close()

    # The methods below run in the transfer thread.

    def _run(self) -> None:
        try:
            self._serve()
        except Exception as error:
            self.failure = f"object transfer has failed ({type(error).__name__}: {error})"
            self._to_loop.put(lambda: None)  # wake the event loop, so that it notices the failure
            sys.excepthook(type(error), error, error.__traceback__)
        for oid in list(self._segments.objects):
            self._segments.forget(oid)
        self._bulk_receiver.close()
        self._bulk_server.close()
        self._authenticator.close()
        self._context.term()

    def _serve(self) -> None:
        server, receiver = self._bulk_server, self._bulk_receiver
        checked_s = 0.0
        while self._running:
            router, connections, handshakes = server.router, receiver.sockets(), self._authenticator.fileno()
            poller, sealed = zmq.Poller(), server.sealed.router
            for socket in (self._to_bulk.fileno(), handshakes, router, *connections, *filter(None, [sealed])):
                poller.register(socket, zmq.POLLIN)
            self._authenticator.serve()  # its descriptor signals only after the socket has been found empty
            while (
                self._running
                and (server.router, server.sealed.router) == (router, sealed)
                and not receiver.sockets_changed
            ):
                has_timeouts = receiver.is_busy or self._segments.can_expire
                interval_s = RECEIVING_INTERVAL_S if receiver.is_busy else CHECK_INTERVAL_S
                ready = dict(poller.poll(int(interval_s * 1000) if has_timeouts else None))
                self._to_bulk.run_pending()
                if handshakes in ready:
                    self._authenticator.serve()
                if router in ready:
                    server.read_requests()
                if sealed in ready:
                    server.sealed.drain()
                for socket in ready:
                    if socket in connections:
                        connections[socket]()
                now = monotonic()
                if now - checked_s >= interval_s:
                    checked_s = now
                    receiver.check_timeouts(now)
                    server.check_timeouts(now)
                    self._segments.expire(now)
                receiver.run_effects()
                self._to_loop.flush()

    def _stop(self) -> None:
        self._running = False

    def _remove_member(self, node: NodeID) -> None:
        self._bulk_receiver.remove_member(node)
        self._bulk_server.remove_member(node)

    def _set_keys(self, keys: list[CurveKeys]) -> None:
        self._authenticator.accept(keys)
        self._bulk_receiver.set_keys(keys)

    def _rekey(self, key: CurveKeys) -> None:
        if key.id != self._bulk_receiver.own_key.id:
            self._bulk_receiver.own_key = key
            self._bulk_server.rekey(key)

    def _unmap(self, segments: list[int], callback: Callable[[list[int], list[int]], None]) -> None:
        closed, busy = self._segments.unmap(segments)
        self._to_loop.stage(lambda: callback(closed, busy))

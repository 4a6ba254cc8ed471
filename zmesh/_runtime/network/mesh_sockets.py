"""The sockets between nodes: TCP with CURVE, on three consecutive ports.

    P      ROUTER, control: sequenced data frames between nodes, and membership messages. Peers connect with DEALERs
    P + 1  XPUB, gossip: what this node publishes
    P + 2  ROUTER, object transfer, in bulk.py

Each bound socket has the server key of the mesh and a ZAP domain. Each connecting socket has the client key. curve.py
decides which keys may connect. The sockets are used only from the event loop thread, and never block. A message to a
disconnected node is dropped, because _core/links/reliable_link.py retransmits it.

The docstring of this package explains the socket settings.
"""

import contextlib
import functools
import os
from collections.abc import Callable
from math import inf
from time import monotonic
from typing import Any

import zmq

from zmesh._core.effects import Address
from zmesh._core.links.direct_links import LINK_NAME
from zmesh._runtime.host.machine import why_unreachable
from zmesh._runtime.network.curve import CurveKeys, ZapAuthenticator, secure_client, secure_server
from zmesh._runtime.network.link_frames import (
    GOSSIP,
    LinkHandlers,
    ack_header,
    dispatch,
    envelope,
    parcel_header,
    read_envelope,
)
from zmesh._runtime.network.monitors import open_monitor, read_event
from zmesh._runtime.network.tcp import (
    CONNECT_MS,
    DONTWAIT,
    HANDSHAKE_MS,
    POLLIN,
    cannot_listen,
    endpoint,
    listen,
    process_events,
    readable,
    rebind,
    receive,
    send,
    tune,
)
from zmesh._wire.ids import NODE_ID_BYTES, NodeID

# Maximum frame size, which also applies before authentication. Large messages are split into 1 MiB fragments.
CONTROL_BYTES_MAX = 4 * 1024 * 1024
GOSSIP_BYTES_MAX = 64 * 1024
DRAIN_FRAMES_MAX = 1024  # maximum number of messages read from one socket before moving on to the next
OTHER_KEY = (
    "it has another key, or the port is wrong: use the address that `zmesh status` shows on that host, and copy the "
    "key with `zmesh key export` and `zmesh key import`"
)
NO_HANDSHAKE = "it accepted the connection, but did not complete the handshake: check the port"
NO_DESCRIPTORS = "cannot connect to other hosts, because too many files are open: raise `ulimit -n`"
RESUBSCRIBE_S = 1.0  # time between retries of subscriptions that failed for lack of a file descriptor
BLOCKED_S = 15.0  # a member's gossip port is reported as unreachable after being disconnected for this long
# If a remote client's connection ends within this time of its last message, its machine has closed it, and is not
# offline: a silent connection times out only after UNACKNOWLEDGED_MS.
CLOSED_WITHIN_S = 6.0
# After this many consecutive failed handshakes with a node, its key is assumed to differ from this node's.
REJECTIONS_MAX = 3
# Maximum number of membership messages queued while a connection is down. Older messages can be dropped, because gossip
# is repeated.
PENDING_GOSSIP_MAX = 4

# The prefix before the NodeID in a routing ID. ZeroMQ does not allow a routing ID to start with a zero byte.
ROUTING_ID = b"\x01"
# The number of random bytes after the NodeID, which give each connection of a node its own routing ID. If two
# connections shared an ID, the ROUTER would stop reading the first connection. If unread data remained, libzmq would
# then never close that connection's descriptor.
DIAL_BYTES = 4
GUEST_ID = b"\x02"  # routing ID prefix of a remote client's node, which accepts no connections
# Routing ID prefix of a driver's direct link. The prefix and the link's token together form the link's name.
DIRECT_LINK_ID = LINK_NAME
_KINDS = (ROUTING_ID, GUEST_ID, DIRECT_LINK_ID)
# The most frames that a valid forwarded message can have: two routing headers and an object chunk message.
FORWARDED_FRAMES_MAX = 5
# The maximum number of connections to addresses whose NodeID is unknown. At the limit, opening a new connection closes
# the oldest connection.
SEEDS_MAX = 64


class Dialled:
    """An outgoing connection, and its state according to the ZeroMQ socket monitor.

    Args:
        more_events: events to monitor in addition to handshakes and disconnections.
    """

    def __init__(self, socket: Any, address: Address, more_events: int = 0) -> None:
        self.socket = socket
        self.fd: int = socket.getsockopt(zmq.FD)
        self.address = address
        self.monitor = open_monitor(
            socket,
            more_events
            | zmq.EVENT_HANDSHAKE_SUCCEEDED
            | zmq.EVENT_DISCONNECTED
            | zmq.EVENT_CLOSED
            | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
            | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
            | zmq.EVENT_HANDSHAKE_FAILED_AUTH,
        )
        self.connected = False
        self.down_since_s = monotonic()
        self.handshakes = 0  # the number of successful handshakes
        # When the TCP connection was last established. Reset to None when the peer refuses a connection or a handshake.
        self.accepted_s: float | None = None
        self.refused = False  # whether a connection attempt was refused since the last successful handshake
        self.attempt = 0  # number of earlier attempts to connect; selects which key to try
        self.failures = 0  # number of consecutive failed handshakes
        self.pending_gossip: list[bytes] = []  # membership messages to send once the connection is up

    def read_events(self) -> bool:
        """Update the connection state from pending monitor events. Return whether a handshake succeeded."""
        succeeded = False
        while True:
            try:
                event, _ = read_event(self.monitor, DONTWAIT)
            except zmq.Again:
                return succeeded
            if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                succeeded = self.connected = True
                self.handshakes += 1
            elif event == zmq.EVENT_DISCONNECTED:
                self.connected = False

    def close(self) -> None:
        """Close the socket and its monitor, discarding unsent messages."""
        self.socket.disable_monitor()
        self.monitor.close()
        self.socket.close(linger=0)


def open_client(
    context: Any, socket_type: int, address: Address, bytes_max: int, key: CurveKeys, more_events: int = 0
) -> Dialled | None:
    """Return a new, unconnected socket with its monitor, or None if the process is out of descriptors."""
    host, _ = address
    socket = None
    try:
        socket = tune(context.socket(socket_type), host, bytes_max)
        secure_client(socket, key)
        return Dialled(socket, address, more_events)
    except zmq.ZMQError:
        if socket is not None:
            socket.close(linger=0)
        return None


class MeshSockets:
    """The control and gossip sockets of one node.

    Args:
        me: NodeID of this node.
        host, port: address or name to bind, and the base port P.
        keys: all keys of the mesh, newest first. The first key is this node's server key until `rekey` is called. A
            connection to another node uses the key which that node has announced. The authenticator decides which
            clients are accepted.
        handlers: the functions to call with received messages.
    """

    def __init__(
        self,
        context: Any,
        authenticator: ZapAuthenticator,
        me: NodeID,
        host: str,
        port: int,
        keys: list[CurveKeys],
        handlers: LinkHandlers,
    ) -> None:
        self._context = context
        self._authenticator = authenticator
        self._me = me
        self._host, self._port = host, port
        self._keys = {key.id: key for key in keys}
        self._key = keys[0]  # the mesh key that this node's listening sockets use
        self._key_ids: dict[NodeID, str] = {}  # the ID of the mesh key that each member's listening sockets use
        self._handlers = handlers
        # Returns a member that can forward messages to an unreachable node; see _core/links/detours.py.
        self.relay_for: Callable[[NodeID], NodeID] = lambda node: b""
        self.warn: Callable[[str], None] = lambda text: None
        self._lacks_descriptors = False
        self._postponed: dict[NodeID, Address] = {}  # subscriptions postponed for lack of a file descriptor
        self._resubscribe_s = 0.0
        # Members' addresses; the first message to a member opens the connection.
        self._addresses: dict[NodeID, Address] = {}
        self._nodes: dict[NodeID, Dialled] = {}  # control connections
        self._seeds: dict[Address, Dialled] = {}  # control connections to addresses with an unknown NodeID
        self._publishers: dict[NodeID, Dialled] = {}  # gossip subscriptions
        # Routing IDs of the remote clients' nodes that are connected to this node.
        self._guests: dict[NodeID, bytes] = {}
        self._guests_heard_s: dict[NodeID, float] = {}  # without those that are just connecting or hanging up
        self._relays: dict[NodeID, NodeID] = {}  # for each remote client's node, the member that relays its messages
        # Maps the descriptor of each connection's monitor to (node, connection).
        self._monitored: dict[int, tuple[NodeID, Dialled]] = {}
        self._subscriptions: dict[int, Dialled] = {}  # {descriptor: subscription}
        self.changed = True  # whether the set of sockets has changed since the last call to `descriptors`
        # Read callbacks by descriptor. Each returns whether more messages may be waiting.
        self._readers: dict[int, Callable[[], bool]] = {}
        # Descriptors to read next: they were readable, or a send may have consumed their edge-triggered event.
        self._touched: dict[int, bool] = {}
        self.owners: dict[int, object] = {}  # sockets by descriptor, as of the last call of `descriptors`
        self._router: Any = None
        self._pub: Any = None
        self.bind()

    # Binding.

    def bind(self) -> None:
        """Bind the control port and the gossip port.

        Raises:
            ConfigError: a port is in use, or this machine does not have the address.
        """
        router = tune(self._context.socket(zmq.ROUTER), self._host, CONTROL_BYTES_MAX)
        router.router_mandatory = True
        router.router_handover = True
        router.sndhwm = router.rcvhwm = 0  # no queue limit is needed, as each link limits its unacknowledged messages
        pub = tune(self._context.socket(zmq.XPUB), self._host, GOSSIP_BYTES_MAX)
        pub.xpub_verbose = True
        pub.sndhwm = 256
        try:
            for socket, port in ((router, self._port), (pub, self._port + 1)):
                secure_server(socket, self._key)
                listen(socket, self._host, port)
        except zmq.ZMQError as error:
            router.close()
            pub.close()
            raise cannot_listen(self._host, port, error) from None
        self._router, self._pub = router, pub
        self._pub_fd: int = pub.getsockopt(zmq.FD)
        self._router_fd: int = router.getsockopt(zmq.FD)
        self.changed = True

    def set_keys(self, keys: list[CurveKeys]) -> None:
        """Replace the keys of the mesh.

        Connections that use a retired key are reopened with the newest key. Waiting for the member to announce its new
        key would not work, because the announcement cannot arrive over such a connection. A connection is also reopened
        if this node has only now received the key that the member announced earlier.
        """
        old_keys, self._keys = self._keys, {key.id: key for key in keys}
        for node, address in list(self._addresses.items()):
            key_id = self._key_ids[node]
            if (key_id in old_keys) != (key_id in self._keys):
                del self._key_ids[node]
                self.add_member(node, address, key_id if key_id in self._keys else keys[0].id)

    def rekey(self, key: CurveKeys) -> None:
        """Rebind the ports with a new server key. Peers reconnect and retransmit, so no messages are lost."""
        self._router.close(linger=0)
        self._pub.close(linger=0)
        self._key = key
        rebind(self.bind)

    def _key_of(self, node: NodeID, attempt: int = 0) -> CurveKeys:
        """Return a node's server key. If it is unknown, cycle through the mesh's keys according to `attempt`."""
        known = self._keys.get(self._key_ids.get(node, ""))
        keys = list(self._keys.values())
        return known or keys[attempt % len(keys)]

    # Outgoing connections.

    def _open(self, socket_type: int, address: Address, bytes_max: int, key: CurveKeys) -> Dialled | None:
        dialled = open_client(self._context, socket_type, address, bytes_max, key, zmq.EVENT_CONNECTED)
        if dialled is None and not self._lacks_descriptors:
            self.warn(NO_DESCRIPTORS)
        self._lacks_descriptors = dialled is None
        return dialled

    def _dial(self, table: dict[Any, Dialled], key: Any, node: NodeID, address: Address) -> Dialled | None:
        """Open a control connection. Return None if out of file descriptors; the next message then tries again."""
        host, port = address
        attempt = table[key].attempt + 1 if key in table else 0
        self._hang_up(table, key)
        dialled = self._open(zmq.DEALER, address, CONTROL_BYTES_MAX, self._key_of(node, attempt))
        if dialled is None:
            return None
        socket = dialled.socket
        socket.routing_id = ROUTING_ID + self._me + os.urandom(DIAL_BYTES)
        socket.immediate = True
        socket.connect_timeout = CONNECT_MS
        # Disable the queue limit, because a full queue would drop messages. The link already limits the number of
        # unacknowledged messages.
        socket.sndhwm = 0
        table[key] = dialled
        dialled.attempt = attempt
        with contextlib.suppress(zmq.ZMQError):  # with an unknown host name, the socket just never connects
            socket.connect(endpoint(host, port))
        self._monitored[dialled.monitor.getsockopt(zmq.FD)] = (node, dialled)
        self.changed = True
        return dialled

    def _dial_seed(self, address: Address) -> Dialled | None:
        if len(self._seeds) >= SEEDS_MAX:
            self._hang_up(self._seeds, next(iter(self._seeds)))
        return self._dial(self._seeds, address, b"", address)

    def _hang_up(self, table: dict[Any, Dialled], key: Any) -> None:
        dialled = table.pop(key, None)
        if dialled is not None:
            self._monitored.pop(dialled.monitor.getsockopt(zmq.FD), None)
            self._subscriptions.pop(dialled.socket.getsockopt(zmq.FD), None)
            dialled.close()
            self.changed = True

    def add_member(self, node: NodeID, address: Address, key_id: str, relay: NodeID = b"") -> None:
        """Record a node's address and server key. For a remote client's node, record its relay instead."""
        if relay:
            self._relays[node] = relay
            if relay != self._me:
                self._guests.pop(node, None)
            return
        self._addresses[node] = address
        same_key = self._key_ids.get(node) == key_id
        self._key_ids[node] = key_id
        dialled, subscription = self._nodes.get(node), self._publishers.get(node)
        if dialled is not None and (dialled.address != address or not same_key):
            self._hang_up(self._nodes, node)
            self._connection_to(node)  # unacknowledged messages are resent once the new connection is up
        if subscription is not None and not same_key:
            self.unsubscribe(node)
            self.subscribe(node, address)

    def remove_member(self, node: NodeID) -> None:
        """Close the connection to a dead node."""
        self._addresses.pop(node, None)
        self._key_ids.pop(node, None)
        self._relays.pop(node, None)
        self._guests.pop(node, None)
        self._guests_heard_s.pop(node, None)
        self._hang_up(self._nodes, node)

    def redial(self, node: NodeID) -> None:
        """Close the connection to a node, and make a new one."""
        if node in self._addresses and node != self._me and not self._is_in_first_handshake(node):
            self._dial(self._nodes, node, node, self._addresses[node])

    def _is_in_first_handshake(self, node: NodeID) -> bool:
        """Return whether a node has accepted a new connection, and may just be slow to complete it.

        On an overloaded node this takes seconds, and further connections would make it take longer.
        """
        dialled = self._nodes.get(node)
        if dialled is None or dialled.attempt or dialled.handshakes or dialled.accepted_s is None:
            return False
        return monotonic() - dialled.down_since_s < HANDSHAKE_MS / 1000

    def _connection_to(self, node: NodeID) -> Dialled | None:
        """Return the connection to a node, connecting first if necessary. Return None if no socket can be opened."""
        dialled = self._nodes.get(node)
        if dialled is None and node in self._addresses and node != self._me:
            dialled = self._dial(self._nodes, node, node, self._addresses[node])
        return dialled

    def subscribe(self, node: NodeID, address: Address) -> None:
        """Subscribe to a node's gossip."""
        known = self._publishers.get(node)
        if known is not None and known.address == address:
            return
        self.unsubscribe(node)
        host, port = address
        dialled = self._open(zmq.SUB, address, GOSSIP_BYTES_MAX, self._key_of(node))
        if dialled is None:
            self._postponed[node] = address
            return
        self._publishers[node] = dialled
        socket = dialled.socket
        socket.rcvhwm = 1024
        socket.subscribe(b"")
        with contextlib.suppress(zmq.ZMQError):
            socket.connect(endpoint(host, port + 1))
        self._subscriptions[socket.getsockopt(zmq.FD)] = dialled
        self._monitored[dialled.monitor.getsockopt(zmq.FD)] = (node, dialled)
        self.changed = True

    def unsubscribe(self, node: NodeID) -> None:
        """Unsubscribe from a node's gossip."""
        self._postponed.pop(node, None)
        self._hang_up(self._publishers, node)

    # Sending.

    def publish(self, frame: bytes) -> None:
        """Publish a membership message."""
        self._touched[self._pub_fd] = True
        with contextlib.suppress(zmq.ZMQError):
            self._pub.send(self._me + frame, DONTWAIT)
        for guest in list(self._guests):
            self.send(guest, GOSSIP, frame)

    def send_gossip(self, node: NodeID, address: Address, frame: bytes) -> None:
        """Send a membership message to a node, or to an address if the node is not a member."""
        if node in self._guests or node in self._relays:
            self.send(node, GOSSIP, frame)
            return
        dialled = self._connection_to(node) if node in self._addresses else None
        if dialled is None:
            # The destination is a `--join` address or a node that is not a member, so connect by address.
            dialled = self._seeds.get(address) or self._dial_seed(address)
        if dialled is not None and not self._send(dialled, (GOSSIP, frame)):
            dialled.pending_gossip = [*dialled.pending_gossip[-PENDING_GOSSIP_MAX + 1 :], frame]

    def post(self, link: bytes, epoch: int, seq: int, ack: int, more: bool, ids: bytes, frame: bytes) -> bool:
        """Send a sequenced data frame. Return whether there was a connection. `ids` names the sender and receiver."""
        return self._send_over_link(link, (parcel_header(epoch, seq, ack, more, ids), frame))

    def post_ack(self, link: bytes, epoch: int, ack: int, missing: bool) -> bool:
        """Send an acknowledgement over a link. Return whether there was a connection."""
        return self._send_over_link(link, (ack_header(epoch, ack, missing),))

    def send(self, node: NodeID, *frames: Any) -> bool:
        """Send a message to a node, through its relay if it has one. Return whether there was a connection."""
        if node in self._guests or node in self._relays:
            return self._forward(node, (envelope(self._me, node), *frames))
        return self._send_or_detour(node, frames)

    def _send_directly(self, node: NodeID, frames: tuple[Any, ...]) -> bool:
        dialled = self._connection_to(node)
        return dialled is not None and self._send(dialled, frames)

    def _send_or_detour(self, node: NodeID, frames: tuple[Any, ...]) -> bool:
        if self._send_directly(node, frames):
            return True
        relay = b"" if self.connected(node) or self._is_in_first_handshake(node) else self.relay_for(node)
        return bool(relay) and self._send_directly(relay, (envelope(self._me, node), *frames))

    def _forward(self, to: NodeID, frames: tuple[Any, ...], *, allow_remote: bool = True) -> bool:
        """Forward a message, and return whether it was sent.

        If `allow_remote` is False, the destination must be a remote client that is connected to this node. Otherwise
        the message may also go to another member, or to the member that relays for the destination.
        """
        connection = self._guests.get(to)
        if connection is None:
            return allow_remote and self._send_or_detour(self._relays.get(to, to), frames)
        sent = self._reply(connection, frames)
        if not sent:
            del self._guests[to]  # the remote client's node registers again when it reconnects
            if monotonic() - self._guests_heard_s.pop(to, -inf) < CLOSED_WITHIN_S:
                self._handlers.down(to, True)
        return sent

    def _reply(self, connection: bytes, frames: tuple[Any, ...]) -> bool:
        self._touched[self._router_fd] = True
        try:
            send(self._router, connection, *frames)
        except zmq.ZMQError:
            return False
        return True

    def _send_over_link(self, link: bytes, frames: tuple[bytes, ...]) -> bool:
        if len(link) == NODE_ID_BYTES:
            return self.send(link, *frames)
        # The link is a driver's direct connection to this node, so reply through the listening socket.
        return self._reply(link, frames)

    def _send(self, dialled: Dialled, frames: tuple[bytes, ...]) -> bool:
        """Send a message. Return False, having sent nothing, if the socket is disconnected or its queue is full."""
        self._touched[dialled.fd] = True
        try:
            send(dialled.socket, *frames)
        except zmq.ZMQError:
            return False
        return True

    # Receiving.

    def descriptors(self) -> list[int]:
        """Return the descriptors to poll. They are edge-triggered, so call `drain` before each poll."""
        self.changed = False
        readers: dict[int, Callable[[], bool]] = {
            self._authenticator.fileno(): self._authenticator.serve,
            self._router.getsockopt(zmq.FD): self._drain_control,
            self._pub.getsockopt(zmq.FD): self._drain_subscribers,
        }
        owners: dict[int, object] = dict(zip(readers, (self._authenticator, self._router, self._pub), strict=True))
        for dialled in (*self._nodes.values(), *self._seeds.values()):
            readers[dialled.fd], owners[dialled.fd] = functools.partial(process_events, dialled.socket), dialled.socket
        for fd, dialled in self._subscriptions.items():
            readers[fd], owners[fd] = functools.partial(self._drain_subscription, dialled), dialled.socket
        for fd, (node, dialled) in self._monitored.items():
            readers[fd], owners[fd] = functools.partial(self._drain_monitor, node, dialled), dialled.monitor
        # Read each new socket once, because messages that arrived before its first poll may trigger no event.
        self._touched |= {fd: True for fd, owner in owners.items() if self.owners.get(fd) is not owner}
        self._readers, self.owners = readers, owners
        return list(readers)

    def ready(self, fd: int) -> None:
        """Record that a descriptor is readable."""
        self._touched[fd] = True

    @property
    def is_touched(self) -> bool:
        """Whether any socket may have messages that will cause no event."""
        return bool(self._touched)

    def drain(self) -> None:
        """Read the sockets that may have messages."""
        if self._postponed and monotonic() >= self._resubscribe_s:
            self._resubscribe_s = monotonic() + RESUBSCRIBE_S
            for node, address in list(self._postponed.items()):
                self.subscribe(node, address)
        touched, self._touched = self._touched, {}
        for fd in touched:
            read = self._readers.get(fd)
            if read is not None and read():
                self._touched[fd] = True

    def _drain_control(self) -> bool:
        item = [(self._router, POLLIN)]
        for _ in range(DRAIN_FRAMES_MAX):
            if not readable(item, 0):
                return False
            frames, last = receive(self._router)
            if self._authenticator.admits(last):
                self._received(frames)
        return True

    def _received(self, frames: list[bytes]) -> None:
        sender, *rest = frames
        kind, node = sender[:1], sender[1:]
        if kind != DIRECT_LINK_ID and len(node) == NODE_ID_BYTES + DIAL_BYTES:
            node = node[:NODE_ID_BYTES]
        if len(node) != NODE_ID_BYTES or kind not in _KINDS or not rest:
            self._handlers.invalid(f"{len(frames)} frames from {sender[:20].hex()}")
        elif (ids := read_envelope(rest[0])) is not None and kind != DIRECT_LINK_ID:
            self._on_envelope(sender, *ids, rest)
        elif kind != GUEST_ID:
            dispatch(self._handlers, self._me, node if kind == ROUTING_ID else sender, rest)

    def _on_envelope(self, sender: bytes, source: NodeID, to: NodeID, frames: list[bytes]) -> None:
        """Deliver or forward a message whose first frame is a routing header (envelope).

        A remote client's node registers by sending an envelope without a payload, and learns this node's ID from the
        reply.
        """
        from_guest = sender[:1] == GUEST_ID
        if from_guest and sender[1 : 1 + NODE_ID_BYTES] != source:
            self._handlers.invalid(f"a guest that calls itself {source.hex()}")
            return
        if from_guest:
            self._guests[source], self._guests_heard_s[source] = sender, monotonic()
        if from_guest and len(frames) == 1:
            del self._guests_heard_s[source]
            self._reply(sender, (envelope(self._me, source),))
        elif to == self._me and len(frames) > 1:
            inner = None if from_guest or len(frames) > FORWARDED_FRAMES_MAX else read_envelope(frames[1])
            if inner is None:
                dispatch(self._handlers, self._me, source, frames[1:])
            else:
                # Two routing headers mean that a remote client's message was also rerouted around a failed connection.
                # Remove the outer header and handle the rest.
                self._on_envelope(ROUTING_ID + source, *inner, frames[1:])
        elif to in self._addresses and not from_guest:
            self._send_directly(to, tuple(frames))
        elif to != self._me:
            self._forward(to, tuple(frames), allow_remote=from_guest)

    def _drain_subscription(self, dialled: Dialled) -> bool:
        item = [(dialled.socket, POLLIN)]
        for _ in range(DRAIN_FRAMES_MAX):
            if dialled.socket.closed or not readable(item, 0):
                return False
            frames, _ = receive(dialled.socket)
            if len(frames) == 1 and len(frames[0]) > NODE_ID_BYTES:
                self._handlers.gossip(frames[0][:NODE_ID_BYTES], frames[0][NODE_ID_BYTES:])
        return True

    def _drain_subscribers(self) -> bool:
        """Discard the subscription notifications that arrive on the XPUB socket."""
        item = [(self._pub, POLLIN)]
        while readable(item, 0):
            self._pub.recv_multipart(DONTWAIT)
        return False

    def _drain_monitor(self, node: NodeID, dialled: Dialled) -> bool:
        item = [(dialled.monitor, POLLIN)]
        while not dialled.monitor.closed and readable(item, 0):
            event, _ = read_event(dialled.monitor, DONTWAIT)
            if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                dialled.connected, dialled.refused, dialled.failures = True, False, 0
                dialled.handshakes += 1
                process_events(dialled.socket)
                # `process_events` may have consumed the edge-triggered event for a subscription's messages.
                self._touched[dialled.fd] = True
                pending_gossip, dialled.pending_gossip = dialled.pending_gossip, []
                for frame in pending_gossip:
                    self._send(dialled, (GOSSIP, frame))
                if self._nodes.get(node) is dialled:
                    self._handlers.up(node)
            elif event == zmq.EVENT_CONNECTED:
                dialled.accepted_s = monotonic()
            elif event == zmq.EVENT_DISCONNECTED:
                if node and dialled.connected:
                    dialled.down_since_s = monotonic()
                    self._handlers.down(node, False)
                dialled.connected = False
            elif event == zmq.EVENT_CLOSED:  # the node refused a new connection
                dialled.accepted_s = None
                if not dialled.connected and not dialled.refused:
                    dialled.refused = True
                    if node:
                        self._handlers.down(node, True)
            elif dialled.accepted_s is None or monotonic() - dialled.accepted_s < HANDSHAKE_MS / 1000 / 2:
                # Count only a quick handshake failure as a key mismatch: a node with a different key closes the
                # connection immediately. A handshake timeout produces the same event, but later.
                dialled.accepted_s = None
                dialled.failures += 1
                if not node and len(self._keys) > 1 and self._seeds.get(dialled.address) is dialled:
                    self._dial_again(dialled)
        return False

    def connected(self, node: NodeID) -> bool:
        """Return whether the connection to a node is up."""
        dialled = self._nodes.get(node)
        return dialled is not None and dialled.connected

    def link_state(self, node: NodeID) -> str:
        """Return the state of the connection to a member: "connected", "unused", or a description of the failure."""
        dialled = self._nodes.get(node) or self._publishers.get(node)
        if dialled is None:
            return "unused"
        if dialled.connected:
            subscription = self._publishers.get(node, dialled)
            if not subscription.connected and monotonic() - subscription.down_since_s >= BLOCKED_S:
                _, port = subscription.address
                return f"its gossip port {port + 1} cannot be reached"
            return "connected"
        if dialled.failures:
            return "it has another key"
        return "no node is listening there, or a firewall drops the packets" if dialled.refused else "no answer"

    def seed_is_connected(self) -> bool:
        """Return whether any `--join` address has accepted the TCP connection without rejecting this node's key."""
        return any(dialled.accepted_s is not None and not dialled.failures for dialled in self._seeds.values())

    def is_rejected(self, seeds: list[Address]) -> bool:
        """Return whether the handshake with every `--join` address has failed at least REJECTIONS_MAX times."""
        connections = [self._seeds.get(seed) for seed in seeds]
        return all(
            dialled is not None and not dialled.connected and dialled.failures >= REJECTIONS_MAX
            for dialled in connections
        )

    def _dial_again(self, dialled: Dialled) -> None:
        """Reconnect to a seed with the next key, because the seed refused the previous key."""
        failures, pending_gossip = dialled.failures, dialled.pending_gossip
        replacement = self._dial(self._seeds, dialled.address, b"", dialled.address)
        if replacement is not None:
            replacement.failures, replacement.pending_gossip = failures, pending_gossip

    def seed_state(self, seeds: list[Address]) -> str:
        """Describe the connections to the `--join` addresses, for use in an error message.

        This call may block for several seconds.
        """
        states = []
        for seed in seeds:
            dialled = self._seeds.get(seed)
            if dialled is None:
                states.append(NO_DESCRIPTORS if self._lacks_descriptors else "not dialled")
            elif dialled.connected:
                states.append("connected, but received no response")
            elif dialled.failures:
                states.append(OTHER_KEY)
            elif dialled.accepted_s is not None:
                states.append(NO_HANDSHAKE)
            else:
                states.append(why_unreachable(*seed) or "no connection")
        return "; ".join(dict.fromkeys(states))

    def close(self) -> None:
        """Close all sockets, discarding unsent messages."""
        for table in (self._nodes, self._seeds, self._publishers):
            for key in list(table):
                self._hang_up(table, key)
        self._router.close(linger=0)
        self._pub.close(linger=0)

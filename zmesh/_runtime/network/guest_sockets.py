"""Connects a remote client's node (a *guest*) to the mesh member (the *relay*) that forwards the guest's messages.

Such a node accepts no connections. GuestSockets has the same methods as MeshSockets. Only the base port of one member
must be reachable. If the relay dies, another member takes its place, and links send unacknowledged messages again. All
methods run in the event loop thread, and none blocks.
"""

import contextlib
import math
import os
import random
from collections.abc import Callable
from time import monotonic
from typing import Any

import zmq

from zmesh._core.effects import Address
from zmesh._core.timers import Timers
from zmesh._runtime.host.machine import is_loopback
from zmesh._runtime.network.curve import CurveKeys
from zmesh._runtime.network.link_frames import (
    GOSSIP,
    LinkHandlers,
    ack_header,
    dispatch,
    envelope,
    parcel_header,
    read_envelope,
)
from zmesh._runtime.network.mesh_sockets import (
    CONTROL_BYTES_MAX,
    DIAL_BYTES,
    GUEST_ID,
    NO_DESCRIPTORS,
    OTHER_KEY,
    REJECTIONS_MAX,
    Dialled,
    open_client,
)
from zmesh._runtime.network.monitors import read_event
from zmesh._runtime.network.refusals import Refusals
from zmesh._runtime.network.tcp import CONNECT_MS, endpoint, process_events, receive, send
from zmesh._wire.ids import NODE_ID_BYTES, NodeID

# How long a remote client waits for a member to agree to relay its messages, before trying the next member.
RELAY_TIMEOUT_S = 3.0
PAUSE_S = 0.5  # pause before starting over, once every member has been tried as a relay
NO_MEMBERS_S = 60.0  # the longest that a remote client waits for a mesh whose members have all left or died
CLOSE_LINGER_MS = 200  # how long a closing socket may take to send its queued messages
NO_RELAY = bytes(NODE_ID_BYTES)

_DONTWAIT = int(zmq.DONTWAIT)
_IN = int(zmq.POLLIN)
_readable = zmq.backend.zmq_poll


class GuestSockets:
    """The connection from a remote client's node to the member that relays its messages.

    Args:
        seeds: the addresses of the members to try first.
        keys: the keys of the mesh; each is tried.
        give_up_s: how long to look for a new relay after losing one.
        on_connected: called with the relay's NodeID after each successful connection.

    Attributes:
        problem: the reason why this node has no relay, or "" if it has a relay.
        lost_at_s: when the last relay was lost, in monotonic seconds.
    """

    def __init__(
        self,
        context: Any,
        me: NodeID,
        seeds: list[Address],
        keys: list[CurveKeys],
        handlers: LinkHandlers,
        timers: Timers,
        give_up_s: float,
        on_connected: Callable[[NodeID], None],
    ) -> None:
        self._context = context
        self._me = me
        self._seeds = seeds
        self._keys = keys
        self._handlers = handlers
        self._timers = timers
        self._give_up_s = give_up_s
        self._on_connected = on_connected
        self._addresses: dict[NodeID, Address] = {}  # addresses of the members that could be the next relay
        self._members: dict[NodeID, bool] = {}  # the known members, used as an ordered set
        self._untried = [(address, key) for address in seeds for key in keys]
        self._refusals = Refusals()
        self._may_be_tunnelled = any(is_loopback(host) for host, _ in seeds)  # the members' ports may always refuse
        self._timer = 0
        self._rounds = 0  # number of passes through all members without finding a relay
        self._uplink: Dialled | None = None
        self._relay: NodeID = NO_RELAY
        self.problem, self.lost_at_s = "no answer", math.inf  # `lost_at_s` is infinite until the first relay is lost
        self.changed = True
        self._touched = True
        self._has_events = True  # whether the monitor must be read too
        self._dial_next(monotonic())

    # Finding a relay.

    def _dial_next(self, now: float) -> None:
        """Try the next member as a relay, pausing once all members have been tried."""
        self._timers.cancel(self._timer)
        # An empty message tells the relay that this process is alive although it closes the connection.
        self._hang_up(CLOSE_LINGER_MS if self.send(self._relay) else 0)
        if not self._untried:
            addresses = list(dict.fromkeys([*self._seeds, *self._addresses.values()]))
            random.SystemRandom().shuffle(addresses)
            if self._rounds and not self._may_be_tunnelled:
                self._refusals.poll(now)
            self._rounds += 1
            self._untried = [(address, key) for address in addresses for key in self._keys]
            self._timer = self._timers.set(now + PAUSE_S, self._dial_next)
            return
        (host, port), key = self._untried.pop(0)
        self._uplink = open_client(self._context, zmq.DEALER, (host, port), CONTROL_BYTES_MAX, key)
        if self._uplink is None:
            self._lose_relay(NO_DESCRIPTORS)
            self._timer = self._timers.set(now + PAUSE_S, self._dial_next)
            return
        socket = self._uplink.socket
        socket.routing_id = GUEST_ID + self._me + os.urandom(DIAL_BYTES)
        socket.immediate = True
        socket.connect_timeout = CONNECT_MS
        socket.sndhwm = socket.rcvhwm = 0
        with contextlib.suppress(zmq.ZMQError):  # with an unknown host name, the socket just never connects
            socket.connect(endpoint(host, port))
        self.changed = self._touched = self._has_events = True
        self._timer = self._timers.set(now + RELAY_TIMEOUT_S, self._on_timeout)

    def _on_timeout(self, now: float) -> None:
        self._lose_relay("no answer")
        self._dial_next(now)

    def _hang_up(self, linger_ms: int = 0) -> None:
        self._lose_relay(self.problem or "it does not respond")
        if self._uplink is not None:
            self._uplink.socket.linger = linger_ms
            self._uplink.socket.disable_monitor()
            self._uplink.monitor.close()
            self._uplink.socket.close()
            self._uplink = None
            self.changed = True

    def _lose_relay(self, problem: str) -> None:
        if not self.problem:
            self.lost_at_s = monotonic()
        self._relay, self.problem = NO_RELAY, problem

    def redial(self, node: NodeID) -> None:
        """Handle an unresponsive member. If that member is the relay, look for a new relay."""
        if node == self._relay:
            self._dial_next(monotonic())

    def _use_relay(self, relay: NodeID) -> None:
        """Start using a member that has agreed to be the relay."""
        self._timers.cancel(self._timer)
        self._relay, self.problem, self._rounds = relay, "", 0
        self._refusals.reset()
        self._on_connected(relay)
        for node in self._members:
            self._handlers.up(node)

    # The interface shared with MeshSockets.

    def add_member(self, node: NodeID, address: Address, key_id: str, relay: NodeID = b"") -> None:
        """Record a member and its address."""
        self._members[node] = True
        if not relay:
            self._addresses[node] = address
            self._refusals.add(node, address)

    def remove_member(self, node: NodeID) -> None:
        """Forget a dead member."""
        self._members.pop(node, None)
        self._addresses.pop(node, None)
        self._refusals.remove(node)
        self.redial(node)

    def subscribe(self, node: NodeID, address: Address) -> None:
        """Do nothing, because the relay already forwards all published messages to its remote clients."""

    def unsubscribe(self, node: NodeID) -> None:
        """Do nothing, as in `subscribe`."""

    def set_keys(self, keys: list[CurveKeys]) -> None:
        """Replace the keys of the mesh."""
        self._keys = keys

    def rekey(self, key: CurveKeys) -> None:
        """Do nothing: a remote client's node has no server key."""

    def publish(self, frame: bytes) -> None:
        """Send a membership message to the relay, which publishes it for this node."""
        self.send(self._relay, GOSSIP, frame)

    def send_gossip(self, node: NodeID, address: Address, frame: bytes) -> None:
        """Send a membership message to a node."""
        self.send(node or self._relay, GOSSIP, frame)

    def post(self, link: bytes, epoch: int, seq: int, ack: int, more: bool, ids: bytes, frame: bytes) -> bool:
        """Send a sequenced data frame to a node. Return whether there was a connection."""
        return self.send(link, parcel_header(epoch, seq, ack, more, ids), frame)

    def post_ack(self, link: bytes, epoch: int, ack: int, missing: bool) -> bool:
        """Send an acknowledgement. Return whether there was a connection."""
        return self.send(link, ack_header(epoch, ack, missing))

    def send(self, node: NodeID, *frames: Any) -> bool:
        """Send a message to a node through the relay. Return whether there was a connection."""
        return self._relay != NO_RELAY and self._send(envelope(self._me, node), *frames)

    def _send(self, *frames: Any) -> bool:
        if self._uplink is None:
            return False
        self._touched = True
        try:
            send(self._uplink.socket, *frames)
        except zmq.ZMQError:
            return False
        return True

    def descriptors(self) -> list[int]:
        """Return the descriptors to poll. They are edge-triggered, so call `drain` before each poll."""
        self.changed, self._touched, self._has_events = False, True, True
        uplink = self._uplink
        return [uplink.fd, uplink.monitor.getsockopt(zmq.FD)] if uplink is not None else []

    def ready(self, fd: int) -> None:
        """Record that a descriptor is readable."""
        self._touched = True
        self._has_events = self._has_events or self._uplink is None or fd != self._uplink.fd

    @property
    def is_touched(self) -> bool:
        """Whether a socket may have messages that will cause no event."""
        return self._touched and self._uplink is not None

    def drain(self) -> None:
        """Handle the messages that have arrived from the relay."""
        uplink = self._uplink
        if not self._touched or uplink is None:
            return
        self._touched = False
        if self._has_events:
            self._has_events = False
            self._read_events(uplink)
        item = [(uplink.socket, _IN)]
        while self._uplink is uplink and _readable(item, 0):
            (header, *frames), _ = receive(uplink.socket)
            ids = read_envelope(header)
            if ids is None:
                self._handlers.invalid(f"a header of {len(header)} bytes from the relay")
                continue
            source, _ = ids
            if frames:
                dispatch(self._handlers, self._me, source, frames)
            else:  # the relay accepts this node by sending a routing header without a payload
                self._use_relay(source)

    def _read_events(self, uplink: Dialled) -> None:
        """Handle the handshakes, disconnections and failures that the relay connection's monitor reports."""
        item = [(uplink.monitor, _IN)]
        while self._uplink is uplink and _readable(item, 0):
            event, _ = read_event(uplink.monitor, _DONTWAIT)
            if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                uplink.connected = True
                process_events(uplink.socket)
                self._send(envelope(self._me, NO_RELAY))
            elif event == zmq.EVENT_DISCONNECTED:
                uplink.connected = False
                self._lose_relay("the connection was closed")
                self._timers.cancel(self._timer)
                # libzmq now tries to reconnect by itself. If it has not succeeded when this timer fires, try another
                # member.
                self._timer = self._timers.set(monotonic() + RELAY_TIMEOUT_S, self._on_timeout)
            elif not uplink.connected:
                self.problem = "no node is listening there" if event == zmq.EVENT_CLOSED else OTHER_KEY
                self._dial_next(monotonic())

    @property
    def give_up_reason(self) -> str:
        """An error message if the relay was lost at least `give_up_s` ago or the mesh is gone; otherwise ""."""
        if self._refusals.all_refuse_since(monotonic() - NO_MEMBERS_S):
            return f"this program has reached no member of the mesh for {NO_MEMBERS_S:g} s: no host runs a node"
        limit_s = self._give_up_s if self._addresses else min(self._give_up_s, NO_MEMBERS_S)
        if not self.problem or monotonic() - self.lost_at_s < limit_s:
            return ""
        why = f"this machine is offline, or all hosts are down ({self.problem})" if self._addresses else self.problem
        return f"this program has reached no member of the mesh for {limit_s:g} s: {why}"

    def link_state(self, node: NodeID) -> str:
        """Return "connected", or the reason why this node cannot reach any member."""
        return self.problem or "connected"

    def is_rejected(self, seeds: list[Address]) -> bool:
        """Return whether every member has refused this node repeatedly.

        A single refusal may only mean that the member is overloaded.
        """
        return self._rounds >= REJECTIONS_MAX and self.problem != "no answer"

    def seed_state(self, seeds: list[Address]) -> str:
        """Describe why this node is not connected to a relay."""
        return self.problem

    def close(self) -> None:
        """Close the relay connection, allowing CLOSE_LINGER_MS for queued messages to be sent."""
        self._timers.cancel(self._timer)
        self._refusals.reset()
        self._hang_up(CLOSE_LINGER_MS)

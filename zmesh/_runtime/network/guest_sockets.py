"""The connection of a guest, a node that accepts no connections. It dials a member, its relay, which forwards messages.

It has the methods of MeshSockets. Only port P of one member must be reachable. If the relay dies, another member takes
its place, and links send unacknowledged messages again. Loop thread only. Never waits.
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
from zmesh._runtime.network.curve import CurveKeys, secure_client
from zmesh._runtime.network.link_frames import (
    WORD,
    ReceivedFrames,
    ack_head,
    hear,
    letter_head,
    parcel_head,
    read_letter,
)
from zmesh._runtime.network.mesh_sockets import CONTROL_BYTES_MAX, DIAL_BYTES, GUEST_ID, OTHER_KEY, SHUT_OUT, Dialled
from zmesh._runtime.network.monitors import read_event
from zmesh._runtime.network.tcp import CONNECT_MS, endpoint, receive, send, take_edge, tune
from zmesh._wire.ids import NODE_ID_BYTES, NodeID

TRY_S = 3.0  # time for a member to answer before the next one is tried
PAUSE_S = 0.5  # pause after all members were tried
GOODBYE_MS = 200  # time for the last message to be sent
NOBODY = bytes(NODE_ID_BYTES)

_DONTWAIT = int(zmq.DONTWAIT)
_IN = int(zmq.POLLIN)
_readable = zmq.backend.zmq_poll


class GuestSockets:
    """The connection of one guest.

    Args:
        seeds: members to dial first.
        keys: the keys of the mesh; each is tried.
        give_up_s: how long it tries to find a relay.
        found: called with the NodeID of the relay each time it has connected to one.

    Attributes:
        why: why there is no relay now; "" if there is one.
        since_s: since when there is none, in monotonic seconds.
    """

    def __init__(
        self,
        context: Any,
        me: NodeID,
        seeds: list[Address],
        keys: list[CurveKeys],
        heard: ReceivedFrames,
        timers: Timers,
        give_up_s: float,
        found: Callable[[NodeID], None],
    ) -> None:
        self._context = context
        self._me = me
        self._seeds = seeds
        self._keys = keys
        self._heard = heard
        self._timers = timers
        self._give_up_s = give_up_s
        self._found = found
        self._addresses: dict[NodeID, Address] = {}  # {member that may be the next relay: its address}
        self._others: dict[NodeID, bool] = {}  # {member: True}
        self._untried = [(address, key) for address in seeds for key in keys]
        self._timer = 0
        self._rounds = 0  # how often all members were tried without success
        self._uplink: Dialled | None = None
        self._relay: NodeID = NOBODY
        self.why, self.since_s = "no answer", math.inf  # infinity before the first relay
        self.changed = True
        self._touched = True
        self._next(monotonic())

    # The relay.

    def _next(self, now: float) -> None:
        """Dial the next member. Pause after all were tried."""
        self._timers.cancel(self._timer)
        self._hang_up()
        if not self._untried:
            addresses = list(dict.fromkeys([*self._seeds, *self._addresses.values()]))
            random.shuffle(addresses)
            self._rounds += 1
            self._untried = [(address, key) for address in addresses for key in self._keys]
            self._timer = self._timers.set(now + PAUSE_S, self._next)
            return
        (host, port), key = self._untried.pop(0)
        socket = tune(self._context.socket(zmq.DEALER), host, CONTROL_BYTES_MAX)
        socket.routing_id = GUEST_ID + self._me + os.urandom(DIAL_BYTES)
        socket.immediate = True
        socket.connect_timeout = CONNECT_MS
        socket.sndhwm = socket.rcvhwm = 0
        secure_client(socket, key)
        self._uplink = Dialled(socket, (host, port))
        with contextlib.suppress(zmq.ZMQError):  # if the host name is unknown, it never connects
            socket.connect(endpoint(host, port))
        self.changed = self._touched = True
        self._timer = self._timers.set(now + TRY_S, self._overdue)

    def _overdue(self, now: float) -> None:
        self._lost("no answer")
        self._next(now)

    def _hang_up(self, linger_ms: int = 0) -> None:
        self._lost(self.why or "it does not respond")
        if self._uplink is not None:
            self._uplink.socket.linger = linger_ms
            self._uplink.socket.disable_monitor()
            self._uplink.monitor.close()
            self._uplink.socket.close()
            self._uplink = None
            self.changed = True

    def _lost(self, why: str) -> None:
        if not self.why:
            self.since_s = monotonic()
        self._relay, self.why = NOBODY, why

    def redial(self, node: NodeID) -> None:
        """Look for another relay if this member, from which nothing arrives, is the relay."""
        if node == self._relay:
            self._next(monotonic())

    def _arrived(self, relay: NodeID) -> None:
        """Note that a member has accepted to be the relay."""
        self._timers.cancel(self._timer)
        self._relay, self.why, self._rounds = relay, "", 0
        self._found(relay)
        for node in self._others:
            self._heard.up(node)

    # The methods of MeshSockets.

    def knows(self, node: NodeID, address: Address, key_id: str, relay: NodeID = b"") -> None:
        """Note a member and its address."""
        self._others[node] = True
        if not relay:
            self._addresses[node] = address

    def forgets(self, node: NodeID) -> None:
        """Forget a dead member."""
        self._others.pop(node, None)
        self._addresses.pop(node, None)
        self.redial(node)

    def subscribe(self, node: NodeID, address: Address) -> None:
        """Do nothing: the relay sends all that it publishes."""

    def unsubscribe(self, node: NodeID) -> None:
        """Do nothing, as in `subscribe`."""

    def take_keys(self, keys: list[CurveKeys]) -> None:
        """Replace the keys of the mesh."""
        self._keys = keys

    def rekey(self, key: CurveKeys) -> None:
        """Do nothing: a guest has no server key."""

    def publish(self, frame: bytes) -> None:
        """Let the relay publish a membership message."""
        self.send(self._relay, WORD, frame)

    def tell(self, node: NodeID, address: Address, frame: bytes) -> None:
        """Send a membership message to a node."""
        self.send(node or self._relay, WORD, frame)

    def post(self, link: bytes, epoch: int, seq: int, ack: int, more: bool, ids: bytes, frame: bytes) -> bool:
        """Send a parcel to a node. Return whether there was a connection."""
        return self.send(link, parcel_head(epoch, seq, ack, more, ids), frame)

    def post_ack(self, link: bytes, epoch: int, ack: int, missing: bool) -> bool:
        """Send an acknowledgement. Return whether there was a connection."""
        return self.send(link, ack_head(epoch, ack, missing))

    def send(self, node: NodeID, *frames: Any) -> bool:
        """Send a message to a node through the relay. Return whether there was a connection."""
        return self._relay != NOBODY and self._send(letter_head(self._me, node), *frames)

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
        """Return the descriptors to sleep on: edge-triggered, so drain before each sleep."""
        self.changed, self._touched = False, True
        uplink = self._uplink
        return [uplink.fd, uplink.monitor.getsockopt(zmq.FD)] if uplink is not None else []

    def ready(self, fd: int) -> None:
        """Note that a descriptor is readable."""
        self._touched = True

    def drain(self) -> bool:
        """Read the connection. Return whether more may be waiting."""
        uplink = self._uplink
        if not self._touched or uplink is None:
            return False
        self._touched = False
        self._events(uplink)
        item = [(uplink.socket, _IN)]
        while self._uplink is uplink and _readable(item, 0):
            (head, *frames), _ = receive(uplink.socket)
            ids = read_letter(head)
            if ids is None:
                self._heard.bad(f"a header of {len(head)} bytes from the relay")
            elif not frames:
                self._arrived(ids[0])
            else:
                hear(self._heard, self._me, ids[0], frames)
        return self._touched

    def _events(self, uplink: Dialled) -> None:
        """Read the events of the connection."""
        item = [(uplink.monitor, _IN)]
        while self._uplink is uplink and _readable(item, 0):
            event, _ = read_event(uplink.monitor, _DONTWAIT)
            if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                uplink.connected = True
                take_edge(uplink.socket)
                self._send(letter_head(self._me, NOBODY))
            elif event == zmq.EVENT_DISCONNECTED:
                uplink.connected = False
                self._lost("the connection was closed")
                self._timers.cancel(self._timer)
                self._timer = self._timers.set(monotonic() + TRY_S, self._overdue)  # it is dialled again
            elif not uplink.connected:
                self.why = "no node is listening there" if event == zmq.EVENT_CLOSED else OTHER_KEY
                self._next(monotonic())

    @property
    def forlorn(self) -> str:
        """A sentence if there has been no relay for `give_up_s`; "" otherwise, and before the first relay."""
        if not self.why or monotonic() - self.since_s < self._give_up_s:
            return ""
        return f"this program has reached no member of the mesh for {self._give_up_s:g} s: {self.why}"

    def link_to(self, node: NodeID) -> str:
        """Return "connected", or why this guest reaches no member."""
        return self.why or "connected"

    def shut_out(self, seeds: list[Address]) -> bool:
        """Return whether all members have refused this guest SHUT_OUT times. Once may be chance on a busy machine."""
        return self._rounds >= SHUT_OUT and self.why != "no answer"

    def state_of(self, seeds: list[Address]) -> str:
        """Return why there is no relay."""
        return self.why

    def close(self) -> None:
        """Close the connection. The last messages are still sent."""
        self._timers.cancel(self._timer)
        self._hang_up(GOODBYE_MS)

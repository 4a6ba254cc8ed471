"""A driver's direct connections to remote nodes: one CURVE-encrypted DEALER socket to each node's control port.

_core/links/direct_links.py decides which frames these connections carry. If a driver cannot read the key of the mesh,
or cannot reach a node, its messages go through its own node. Not thread-safe: the caller holds the reactor's lock.
"""

import contextlib
from collections.abc import Callable
from time import monotonic
from typing import Any

import zmq

from zmesh._core import effects as fx
from zmesh._core.links.direct_links import DirectLinks
from zmesh._runtime.network.curve import CurveKeys, curve_keys
from zmesh._runtime.network.keyring import KEYS_MAX, Keyring
from zmesh._runtime.network.link_frames import ack_header, parcel_header, read_ack, read_parcel
from zmesh._runtime.network.local_sockets import ClientSockets
from zmesh._runtime.network.mesh_sockets import CONTROL_BYTES_MAX, DIRECT_LINK_ID, Dialled, open_client
from zmesh._runtime.network.monitors import read_event
from zmesh._runtime.network.tcp import CONNECT_MS, endpoint, process_events, receive, send
from zmesh._wire.ids import NodeID
from zmesh.exceptions import ConfigError

FAILURES_MAX = 2  # failed handshakes with one key before the next key is tried

_DONTWAIT = int(zmq.DONTWAIT)
_IN = int(zmq.POLLIN)
_readable = zmq.backend.zmq_poll


class DirectSockets:
    """One driver's connections to remote nodes, which bypass its local node.

    Args:
        core: the state machine that manages the direct links and receives their events.
        sockets: the driver's local sockets, which also poll these connections.
        keyring: path of the keyring of the mesh.
        deliver: called with (source, frame) for each frame that arrived.
    """

    def __init__(
        self, core: DirectLinks, sockets: ClientSockets, keyring: str, deliver: Callable[[bytes, bytes], None]
    ) -> None:
        self._core = core
        self._sockets = sockets
        self._keyring = keyring
        self._dialled: dict[NodeID, Dialled] = {}
        self._targets: dict[NodeID, fx.DialNode] = {}
        sockets.use_direct_links(core.open, lambda to, frame: core.send(to, frame, monotonic()), self.close)
        self.handlers: dict[type[Any], Callable[[Any], None]] = {
            fx.DialNode: self._dial,
            fx.HangUp: lambda effect: self._hang_up(effect.node),
            fx.Redial: lambda effect: self._redial(effect.node),
            fx.Post: self._post,
            fx.PostAck: self._post_ack,
            fx.Relay: lambda effect: deliver(effect.source, effect.frame),
        }

    def _dial(self, effect: fx.DialNode) -> None:
        self._targets[effect.node] = effect
        self._connect(effect, 0)

    def _redial(self, node: NodeID) -> None:
        effect, dialled = self._targets.get(node), self._dialled.get(node)
        if effect is not None:
            self._connect(effect, dialled.attempt if dialled is not None else 0)

    def _keys(self) -> list[CurveKeys]:
        try:
            ring = Keyring.load(self._keyring)
        except ConfigError:
            return []  # without a key, messages go through the local node, which reports the key problem
        return [curve_keys(key.id, key.server_secret.reveal(), key.client_secret.reveal()) for key in ring.keys]

    def _connect(self, effect: fx.DialNode, attempt: int) -> None:
        """Connect to a node with the key that `attempt` selects. The key file is reread, as keys may have rotated."""
        self._close(effect.node)
        keys = self._keys()
        if not keys:
            return
        dialled = self._open(effect, keys[attempt % len(keys)])
        if dialled is None:
            return
        self._dialled[effect.node] = dialled
        dialled.attempt = attempt
        with contextlib.suppress(zmq.ZMQError):  # with an unknown host name, the socket just never connects
            dialled.socket.connect(endpoint(*effect.address))
        self._sockets.adopt(dialled.fd, lambda: self._drain(effect, dialled))
        self._sockets.adopt(dialled.monitor.getsockopt(zmq.FD), lambda: self._read_events(effect, dialled))

    def _open(self, effect: fx.DialNode, key: CurveKeys) -> Dialled | None:
        """Return a new, unconnected socket with its monitor, or None if the process is out of descriptors."""
        dialled = open_client(self._sockets.context, zmq.DEALER, effect.address, CONTROL_BYTES_MAX, key)
        if dialled is not None:
            socket = dialled.socket
            socket.routing_id = DIRECT_LINK_ID + effect.token
            socket.immediate = True
            socket.connect_timeout = CONNECT_MS
            socket.sndhwm = 0
            socket.rcvhwm = 0
        return dialled

    def _close(self, node: NodeID) -> None:
        dialled = self._dialled.pop(node, None)
        if dialled is not None:
            self._sockets.disown(dialled.fd)
            self._sockets.disown(dialled.monitor.getsockopt(zmq.FD))
            dialled.close()

    def _hang_up(self, node: NodeID) -> None:
        self._targets.pop(node, None)
        self._close(node)

    def _post(self, effect: fx.Post) -> None:
        header = parcel_header(effect.epoch, effect.seq, effect.ack, effect.more, effect.source + effect.to)
        if not self._send(effect.node, header, effect.frame):
            self._core.unsent(effect)

    def _post_ack(self, effect: fx.PostAck) -> None:
        if not self._send(effect.node, ack_header(effect.epoch, effect.ack, effect.missing)):
            self._core.unsent(effect)

    def _send(self, node: NodeID, *frames: bytes) -> bool:
        dialled = self._dialled.get(node)
        if dialled is None:
            return False
        self._sockets.touch(dialled.fd)
        try:
            send(dialled.socket, *frames)
        except zmq.ZMQError:
            return False
        return True

    def _drain(self, effect: fx.DialNode, dialled: Dialled) -> None:
        node, token = effect.node, effect.token
        item = [(dialled.socket, _IN)]
        while not dialled.socket.closed and _readable(item, 0):
            frames, _ = receive(dialled.socket)
            if (parcel := read_parcel(frames)) is not None:
                self._core.parcel(node, token, parcel, monotonic())
            elif (ack := read_ack(frames)) is not None:
                self._core.acknowledged(node, token, *ack, monotonic())

    def _read_events(self, effect: fx.DialNode, dialled: Dialled) -> None:
        """Handle the successful and failed handshakes that a connection's monitor reports."""
        item = [(dialled.monitor, _IN)]
        while not dialled.monitor.closed and _readable(item, 0):
            event, _ = read_event(dialled.monitor, _DONTWAIT)
            if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                process_events(dialled.socket)
                self._sockets.touch(dialled.fd)
                self._core.connected(effect.node, effect.token, monotonic())
                dialled.failures = 0
            elif event not in (zmq.EVENT_DISCONNECTED, zmq.EVENT_CLOSED):
                self._on_handshake_failed(effect, dialled)

    def _on_handshake_failed(self, effect: fx.DialNode, dialled: Dialled) -> None:
        """Count a failed handshake.

        After FAILURES_MAX failures, reconnect with the next key, because the node may be using a different key.
        """
        dialled.failures += 1
        if dialled.failures < FAILURES_MAX:
            return
        if dialled.attempt >= KEYS_MAX and effect.node not in self._core.open:
            self._hang_up(effect.node)  # give up, because every key has failed and no messages depend on this link yet
        else:
            self._connect(effect, dialled.attempt + 1)

    def close(self) -> None:
        """Close all direct connections immediately."""
        for node in list(self._dialled):
            self._close(node)

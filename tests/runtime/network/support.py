"""The control sockets of a node on the loopback interface, and helpers that drive them."""

import secrets
import time
from collections.abc import Callable
from typing import Any

from tests.ports import free_ports
from tests.until import HANGS_S
from zmesh._runtime.network.curve import CurveKeys, ZapAuthenticator, curve_keys
from zmesh._runtime.network.link_frames import LinkHandlers
from zmesh._runtime.network.local_sockets import new_context
from zmesh._runtime.network.mesh_sockets import MeshSockets

A, B, C = (name * 8 for name in (b"a", b"b", b"c"))


def new_keys(key_id: str = "k1") -> CurveKeys:
    return curve_keys(key_id, secrets.token_bytes(32), secrets.token_bytes(32))


def recording_handlers(events: list[Any]) -> LinkHandlers:
    """Return handlers that append (handler name, *arguments) to `events`."""

    def recorder(kind: str) -> Callable[..., None]:
        return lambda *args: events.append((kind, *args))

    return LinkHandlers(*map(recorder, ("parcel", "ack", "gossip", "bulk", "up", "down", "invalid")))


class Peer:
    """One node's sockets, and the events that they reported."""

    def __init__(self, me: bytes, keys: CurveKeys, accepted: list[CurveKeys] | None = None) -> None:
        self.me = me
        self.events: list[Any] = []
        self.context = new_context()
        self.authenticator = ZapAuthenticator(self.context, accepted or [keys])
        self.port = free_ports()
        handlers = recording_handlers(self.events)
        self.key = keys
        self.sockets = MeshSockets(self.context, self.authenticator, me, "127.0.0.1", self.port, [keys], handlers)

    @property
    def address(self) -> tuple[str, int]:
        return "127.0.0.1", self.port

    def close(self) -> None:
        self.sockets.close()
        self.authenticator.close()
        self.context.term()

    def drain(self) -> None:
        """Read every socket, as if a poll had found them all readable."""
        for fd in self.sockets.descriptors():
            self.sockets.ready(fd)
        self.sockets.drain()

    def events_of(self, kind: str) -> list[Any]:
        return [(name, *args) for name, *args in self.events if name == kind]


def until(condition: Callable[[], Any], *peers: Peer, seconds: float = HANGS_S) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, [peer.events for peer in peers]
        for peer in peers:
            peer.drain()
        time.sleep(0.002)


def drain_for(*peers: Peer, seconds: float = 0.4) -> None:
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        for peer in peers:
            peer.drain()
        time.sleep(0.002)

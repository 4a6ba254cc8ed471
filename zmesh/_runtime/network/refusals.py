"""Tells a mesh whose nodes have died from one that is out of reach. ZeroMQ reports both as a closed connection.

A refused connection shows that the host is reachable and has no node. It counts only while this machine has the address
from which it knew the member, because in another network a firewall or an unrelated machine may refuse it.
"""

import contextlib
import errno
import socket

from zmesh._core.effects import Address
from zmesh._wire.ids import NodeID


def _connect(address: Address, kind: int) -> tuple[socket.socket, int]:
    """Start to connect, and return the socket and its errno. A name raises OSError, because looking it up may block."""
    family, *_, target = socket.getaddrinfo(*address, type=kind, flags=socket.AI_NUMERICHOST)[0]
    probe = socket.socket(family, kind)
    probe.setblocking(False)
    return probe, probe.connect_ex(target)


def _source_for(address: Address) -> str:
    """Return this machine's address on the route to a host, or "". Nothing is sent."""
    with contextlib.suppress(OSError, UnicodeError):
        probe, error = _connect(address, socket.SOCK_DGRAM)
        with probe:
            return "" if error else str(probe.getsockname()[0])
    return ""


class Refusals:
    """Tries the members' ports in turn, one at a time and without blocking."""

    def __init__(self) -> None:
        self._routes: dict[NodeID, tuple[Address, str]] = {}  # with the source address; the next to try comes first
        self._refused_s: dict[NodeID, float] = {}  # since when each member has refused
        self._attempt: tuple[NodeID, socket.socket, int] | None = None

    def add(self, node: NodeID, address: Address) -> None:
        """Record a member, while this machine is online."""
        self._routes[node] = address, _source_for(address)

    def remove(self, node: NodeID) -> None:
        """Forget a member."""
        self._routes.pop(node, None)

    def poll(self, now: float) -> None:
        """Record the outcome of the last attempt, and start the next."""
        refused_s = {}
        if self._attempt is not None:
            node, probe, error = self._attempt
            if errno.ECONNREFUSED in (error, probe.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)):
                refused_s = {node: now} | self._refused_s
        self.reset()
        self._refused_s = refused_s
        if self._routes:
            node = next(iter(self._routes))
            address, source = self._routes[node] = self._routes.pop(node)
            if source and source == _source_for(address):
                with contextlib.suppress(OSError):
                    self._attempt = node, *_connect(address, socket.SOCK_STREAM)

    def all_refuse_since(self, since_s: float) -> bool:
        """Return whether every member has refused, and no attempt since that time has ended otherwise."""
        refused_s = self._refused_s
        return bool(refused_s) and refused_s.keys() >= self._routes.keys() and min(refused_s.values()) <= since_s

    def reset(self) -> None:
        """Close the attempt and forget the refusals."""
        if self._attempt is not None:
            self._attempt[1].close()
        self._attempt, self._refused_s = None, {}

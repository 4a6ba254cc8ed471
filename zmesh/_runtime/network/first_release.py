"""Detects nodes and drivers of zmesh's first release (commit b710b078), to report the version mismatch clearly.

That release identifies connections differently and drops the handshake of later releases without a reply. Its drivers
connect to a member with a *knock*, `[0, protocol]`, to which the member replies `[1, node, members, refusal]`.
"""

import contextlib
import os
from typing import Any

import msgpack
import zmq

from zmesh._core.effects import Address
from zmesh._runtime.network.curve import CurveKeys, secure_client
from zmesh._runtime.network.link_frames import GOSSIP
from zmesh._wire.ids import TOKEN_BYTES, NodeID
from zmesh._wire.versions import FIRST_VERSION, PROTOCOL_MAJOR, incompatible

SEED_ID = b"\x04"  # the routing ID prefix that the first release uses when connecting to a node that is not a member
_PROGRAM_ID = b"\x02\xff"  # prefix of the routing ID of a first-release driver
_KNOCK = msgpack.packb((0, 1, b""))


def refusal_of(sender: bytes, frames: list[bytes], me: NodeID) -> bytes | None:
    """Return a refusal if this message is a connection request from a first-release driver, or else None."""
    if frames != [GOSSIP, _KNOCK] or not sender.startswith(_PROGRAM_ID):
        return None
    reason = f"{incompatible('this program', FIRST_VERSION, 'the mesh')}: upgrade zmesh"
    return bytes(msgpack.packb((1, me, (), reason)))


class Probe:
    """Detects whether an unresponsive `--join` address runs zmesh's first release.

    The probe sends a connection request in the first release's format. Only first-release members reply to it.
    """

    def __init__(self, context: Any, endpoints: dict[str, Address], keys: list[CurveKeys]) -> None:
        self._sockets: list[Any] = []
        for endpoint, (host, _) in endpoints.items():
            for key in keys:
                socket = context.socket(zmq.DEALER)
                socket.linger, socket.ipv6, socket.maxmsgsize = 0, not host.replace(".", "").isdigit(), 1 << 16
                socket.routing_id = _PROGRAM_ID + os.urandom(TOKEN_BYTES - 1)
                secure_client(socket, key)
                self._sockets.append(socket)
                with contextlib.suppress(zmq.ZMQError):  # the host name is unknown
                    socket.connect(endpoint)
                    socket.send_multipart((GOSSIP, msgpack.packb((0, PROTOCOL_MAJOR))), zmq.DONTWAIT)

    def has_reply(self) -> bool:
        """Return whether any probed address has replied, without blocking."""
        return any(socket.poll(0) for socket in self._sockets)

    def close(self) -> None:
        """Close the connections."""
        for socket in self._sockets:
            socket.close()

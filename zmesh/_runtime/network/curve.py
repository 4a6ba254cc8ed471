"""Derives CURVE key pairs from a mesh key, and provides the authenticator that accepts or denies connections.

The authenticator handles the ZAP requests of all sockets in one context. It denies unknown client keys and invalid
requests. libzmq accepts every connection if there is no ZAP handler, so each received message must also carry the
User-Id that the authenticator assigned to its connection.

Sources: RFC 27 (ZAP), RFC 26 (CurveZMQ); for the behaviour without a handler, curve_server.cpp of libzmq 4.3.5.
"""

from typing import Any

import zmq
from zmq.utils import z85

from zmesh._base.dataclass import dataclass
from zmesh.exceptions import ConfigError

_DOMAIN = b"zmesh"
TOKEN_DOMAIN = b"zmesh-token"  # of sockets that admit a connection by a token; see sealed.py
_ZAP = "inproc://zeromq.zap.01"
_DONTWAIT = int(zmq.DONTWAIT)
_IN = int(zmq.POLLIN)
_readable = zmq.backend.zmq_poll


@dataclass(slots=True, frozen=True)
class CurveKeys:
    """The Z85-encoded server and client CURVE key pairs that are derived from one mesh key. See keyring.py."""

    id: str
    server_public: bytes
    server_secret: bytes
    client_public: bytes
    client_secret: bytes

    @property
    def client_raw(self) -> bytes:
        """The public client key as 32 raw bytes, the form in which it appears in ZAP requests."""
        raw: bytes = z85.decode(self.client_public)
        return raw

    def __repr__(self) -> str:
        return f"<CurveKeys {self.id}>"


def curve_keys(key_id: str, server_secret: bytes, client_secret: bytes) -> CurveKeys:
    """Derive the server and client key pairs from their 32-byte secrets."""
    server, client = (z85.encode(secret) for secret in (server_secret, client_secret))
    return CurveKeys(key_id, zmq.curve_public(server), server, zmq.curve_public(client), client)


def check_library() -> None:
    """Check that libzmq can authenticate connections.

    Raises:
        ConfigError: libzmq lacks CURVE support, or is older than 4.3.5.
    """
    if not zmq.has("curve") or zmq.zmq_version_info() < (4, 3, 5):
        raise ConfigError(
            f"a mesh needs libzmq 4.3.5 or later with CURVE, and this is {zmq.zmq_version()} "
            f"{'with' if zmq.has('curve') else 'without'} it: run pip install --upgrade pyzmq"
        )


class ZapAuthenticator:
    """Accepts connections that use one of the mesh's client keys, and denies all other connections.

    Attributes:
        tokens: Each admits one connection to a socket of TOKEN_DOMAIN. `admits` accepts no message from that.
    """

    def __init__(self, context: Any, keys: list[CurveKeys]) -> None:
        self._accepted: dict[bytes, str] = {}  # mesh key IDs, by 32-byte public client key
        self.tokens: set[bytes] = set()
        self.denied = 0
        self._socket = context.socket(zmq.REP)
        self._socket.linger = 0
        self._socket.bind(_ZAP)
        self.accept(keys)

    def accept(self, keys: list[CurveKeys]) -> None:
        """Accept only these keys from now on. If an existing connection uses another key, its messages are dropped."""
        self._accepted = {key.client_raw: key.id for key in keys}

    def fileno(self) -> int:
        """Return the file descriptor to poll."""
        descriptor: int = self._socket.getsockopt(zmq.FD)
        return descriptor

    def serve(self) -> bool:
        """Answer all pending authentication (ZAP) requests. Always return False, meaning that no more are waiting."""
        item = [(self._socket, _IN)]
        while _readable(item, 0):
            request = self._socket.recv_multipart(_DONTWAIT)
            status, text, user_id = b"400", b"denied", b""
            request_id = request[1] if len(request) > 1 else b""
            if len(request) == 7:
                version, _, domain, _address, _routing_id, mechanism, client_key = request
                key_id = self._accepted.get(client_key)
                if (version, domain, mechanism) == (b"1.0", _DOMAIN, b"CURVE") and key_id is not None:
                    status, text, user_id = b"200", b"OK", key_id.encode()
            elif (
                len(request) == 8 and (request[2], request[5]) == (TOKEN_DOMAIN, b"PLAIN") and request[7] in self.tokens
            ):
                self.tokens.remove(request[7])
                status, text = b"200", b"OK"
            if status != b"200":
                self.denied += 1
            self._socket.send_multipart([b"1.0", request_id, status, text, user_id, b""], _DONTWAIT)
        return False

    def admits(self, frame: Any) -> bool:
        """Return whether a frame's sender authenticated with a key that is still accepted."""
        try:
            known = frame.get("User-Id") in self._accepted.values()
        except zmq.ZMQError:  # the connection has no User-Id, so it was never authenticated
            known = False
        self.denied += not known
        return known

    def close(self) -> None:
        """Close the authenticator's socket immediately."""
        self._socket.close()


def secure_server(socket: Any, keys: CurveKeys) -> None:
    """Give a socket the server key and enable authentication. Call this before binding it."""
    socket.curve_server = True
    socket.curve_secretkey = keys.server_secret
    socket.zap_domain = _DOMAIN


def secure_client(socket: Any, keys: CurveKeys) -> None:
    """Give a socket the client key and the expected server key. Call this before connecting the socket."""
    socket.curve_serverkey = keys.server_public
    socket.curve_publickey = keys.client_public
    socket.curve_secretkey = keys.client_secret

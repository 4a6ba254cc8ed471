"""Carries chunks over a second connection, encrypted with AES-GCM, which takes a fraction of CURVE's CPU time.

The connection has one direction, from the server of the chunks to their receiver. All else stays on the CURVE link,
including the requests, so nothing is served to a peer without the mesh key. Over that link, the server sends a *grant*:
its port, a fresh key, and a token that admits one connection. The nonce of a message is its number on the connection,
so one that is altered, repeated, reordered or cut fails to authenticate. The receiver then closes the connection.

Sources: NIST SP 800-38D, section 8.2.1 (counters as nonces); RFC 8446, section 5.5 (the limit for one key).
"""

import contextlib
import functools
import os
from typing import Any

import zmq

from zmesh import _system
from zmesh._runtime.host import descriptors
from zmesh._runtime.network import bulk_frames as wire
from zmesh._runtime.network.curve import TOKEN_DOMAIN, ZapAuthenticator
from zmesh._runtime.network.mesh_sockets import Dialled
from zmesh._runtime.network.tcp import DONTWAIT, endpoint, listen, tune

KEY_BYTES = TAG_BYTES = 16  # AES-128 is as strong as the Curve25519 that protects its key
# A receiver asks for a new grant after this many bytes, and a server stops at twice as many. TLS allows 2**38.5.
BYTES_PER_KEY_MAX = 1 << 36

_MORE = int(zmq.SNDMORE | zmq.DONTWAIT)


class TamperedError(Exception):
    """A message has failed to authenticate."""


@functools.cache
def is_fast() -> bool:
    """Return whether the CPU has AES. In software, it is slower than CURVE."""
    return not _system.cpu_lacks_aes()


def is_available() -> bool:
    """Return whether this node can afford another sealed connection."""
    return is_fast() and not descriptors.shortage()


class Seal:
    """One end of a sequence of messages under one key.

    Attributes:
        nbytes: The size of the messages so far.
    """

    def __init__(self, key: bytes) -> None:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        self._cipher = AESGCM(key)
        self._number = self.nbytes = 0

    def _next_nonce(self, nbytes: int) -> bytes:
        self._number, self.nbytes = self._number + 1, self.nbytes + nbytes
        return self._number.to_bytes(12)

    def seal(self, header: bytes, data: bytes | memoryview) -> bytes:
        """Encrypt the next message. Its header is authenticated, and stays readable."""
        return self._cipher.encrypt(self._next_nonce(len(data)), data, header)

    def open(self, header: bytes, sealed: bytes | memoryview, buffer: memoryview) -> memoryview:
        """Decrypt the next message into the start of a buffer, and return that part.

        Raises:
            TamperedError: It is not the next message.
        """
        from cryptography.exceptions import InvalidTag

        if not 0 <= (nbytes := len(sealed) - TAG_BYTES) <= len(buffer):
            raise TamperedError
        try:
            self._cipher.decrypt_into(self._next_nonce(nbytes), sealed, header, buffer[:nbytes])
        except InvalidTag:
            raise TamperedError from None
        return buffer[:nbytes]


class SealedServer:
    """The sending ends of a node. It opens its port for the first grant.

    Attributes:
        router: Its socket, or None. Pass it to `drain` when it is readable.
    """

    def __init__(self, context: Any, authenticator: ZapAuthenticator, host: str) -> None:
        self._context, self._authenticator, self._host = context, authenticator, host
        # By the routing ID of the receiver's CURVE link. The token is also that of the sealed connection.
        self.grants: dict[bytes, tuple[bytes, Seal]] = {}
        self.router: Any = None

    def grant(self, client: bytes) -> bytes:
        """Replace a link's grant, and return the message with the new one, or b"" if there can be none."""
        self.revoke(client)
        if not is_available() or not (self.router or self._bind()):
            return b""
        key, token = os.urandom(KEY_BYTES), os.urandom(16).hex().encode()
        self.grants[client] = token, Seal(key)
        self._authenticator.tokens.add(token)
        return wire.GRANT_FRAME.pack(wire.GRANT, int(self.router.last_endpoint.rpartition(b":")[2]), key, token)

    def _bind(self) -> bool:
        with contextlib.suppress(zmq.ZMQError, RuntimeError), contextlib.ExitStack() as stack:
            router = self._context.socket(zmq.ROUTER)
            stack.callback(router.close, linger=0)
            tune(router, self._host, 1024)
            router.router_mandatory, router.sndhwm, router.rcvhwm = True, 0, 1
            router.plain_server, router.zap_domain = True, TOKEN_DOMAIN
            listen(router, self._host, 0)
            self.router = router
            stack.pop_all()
        return self.router is not None

    def revoke(self, client: bytes) -> None:
        """Forget a link's grant."""
        if (grant := self.grants.pop(client, None)) is not None:
            self._authenticator.tokens.discard(grant[0])

    def send(self, client: bytes, header: bytes, data: bytes | memoryview) -> bool:
        """Send a chunk, unless the link has no usable connection. Return whether it was sent."""
        token, seal = self.grants.get(client, (b"", None))
        if seal is None or seal.nbytes > 2 * BYTES_PER_KEY_MAX:
            return False
        try:
            self.router.send(token, _MORE)
        except zmq.ZMQError:
            return False
        self.router.send(header, _MORE)
        self.router.send(seal.seal(header, data), DONTWAIT, copy=False)
        return True

    def drain(self) -> None:
        """Discard what has arrived. Receivers send nothing here."""
        with contextlib.suppress(zmq.ZMQError):
            for _ in range(wire.MESSAGES_MAX):
                self.router.recv(DONTWAIT)

    def close(self) -> None:
        """Close the socket immediately."""
        if self.router is not None:
            self.router.close(linger=0)


class SealedLink:
    """The receiving end of one connection. It never reconnects, because a key serves only one.

    Args:
        buffer: Receives the decrypted data.

    Raises:
        ZMQError: The process is out of descriptors.
    """

    def __init__(self, context: Any, host: str, grant: bytes, buffer: memoryview) -> None:
        _, port, key, token = wire.GRANT_FRAME.unpack(grant)
        self.seal, self._buffer = Seal(key), buffer
        with contextlib.ExitStack() as stack:
            socket = context.socket(zmq.DEALER)
            stack.callback(socket.close, linger=0)
            tune(socket, host, wire.FRAME_BYTES_MAX)
            socket.reconnect_ivl, socket.rcvhwm = -1, 0
            socket.routing_id = socket.plain_username = socket.plain_password = token
            self.dialled = Dialled(socket, (host, port))
            stack.callback(self.dialled.close)
            socket.connect(endpoint(host, port))
            stack.pop_all()

    def receive(self) -> tuple[bytes, memoryview]:
        """Return the header and data of the next chunk. The data is in the buffer.

        Raises:
            zmq.Again: None has arrived.
            TamperedError: What has arrived is not that chunk.
        """
        frames = self.dialled.socket.recv_multipart(DONTWAIT, copy=False)
        if len(frames) != 2 or len(header := frames[0].bytes) != wire.CHUNK_HEADER.size:
            raise TamperedError
        return header, self.seal.open(header, frames[1].buffer, self._buffer)

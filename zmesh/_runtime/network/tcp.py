"""Helpers to configure, bind and use the ZeroMQ sockets that connect hosts."""

import errno
import os
import random
from collections.abc import Callable
from time import monotonic, sleep
from typing import Any

import zmq

from zmesh._runtime.host import addresses, descriptors
from zmesh._runtime.network import accept_guard
from zmesh.exceptions import ConfigError

CONNECT_MS = 3000  # a connection attempt is repeated if it gets no response within this time
HANDSHAKE_MS = 10_000  # timeout for a connection's handshake, which can take seconds on an overloaded node
# A connection whose data stays unacknowledged for this long is dead. Source: TCP_USER_TIMEOUT in tcp(7).
UNACKNOWLEDGED_MS = 10_000
KEEPALIVE_IDLE_S = 30  # an idle connection gets a keepalive probe after this time
KEEPALIVE_S = 10  # a connection is dead if a keepalive probe is not answered within this time
# The initial and the maximum interval between reconnection attempts. `tune` adds random jitter to both, because libzmq
# adds none when a maximum interval is set.
RECONNECT_MS = 100
RECONNECT_MAX_MS = 2000
# The maximum and minimum length of the listen backlog. Under a low open-file limit, the backlog is shortened so that
# accepting all the queued connections cannot exhaust the descriptors.
BACKLOG, BACKLOG_MIN = 1024, 16
REBIND_S = 2.0
DONTWAIT = int(zmq.DONTWAIT)
POLLIN = int(zmq.POLLIN)
readable = zmq.backend.zmq_poll  # calling this also consumes the socket's edge-triggered poll event
_MORE = int(zmq.SNDMORE | zmq.DONTWAIT)
_send = zmq.backend.Socket.send
_recv = zmq.backend.Socket.recv  # bypasses the overhead that zmq.Socket adds for draft socket types


def send(socket: Any, *frames: bytes) -> None:
    """Send one message without waiting.

    Raises:
        ZMQError: there is no connection, or the send queue is full; nothing was sent.
    """
    for frame in frames[:-1]:
        _send(socket, frame, _MORE)
    _send(socket, frames[-1], DONTWAIT)


def receive(socket: zmq.Socket[bytes]) -> tuple[list[bytes], zmq.Frame]:
    """Receive a message, with less overhead than `recv_multipart`.

    Return a pair: the list of all parts as bytes, and the last part as a zmq.Frame.
    """
    frame = _recv(socket, DONTWAIT, False)
    frames = [frame.bytes]
    while frame.more:
        frame = _recv(socket, DONTWAIT, False)
        frames.append(frame.bytes)
    return frames, frame


def process_events(socket: Any) -> bool:
    """Make a socket process its pending connection events, so that the next send can use a new connection.

    Always return False ("no more messages"), so that this function can serve as a read callback.
    """
    if not socket.closed:
        readable([(socket, POLLIN)], 0)
    return False


def endpoint(host: str, port: int) -> str:
    """Return the ZeroMQ address of a TCP port. An IPv6 address is enclosed in brackets."""
    return f"tcp://[{host}]:{port}" if ":" in host else f"tcp://{host}:{port}"


def cannot_listen(host: str, port: int, error: zmq.ZMQError) -> ConfigError:
    """Return the error for a port that could not be bound."""
    if error.errno == errno.EADDRINUSE:
        reason = f"port {port} is in use, and a node needs its --port and the next two. Pass another --port, or omit it"
    elif error.errno in (errno.EADDRNOTAVAIL, errno.ENODEV):
        reason = "this machine does not have this address. Pass one of its addresses with --host"
    else:
        reason = f"port {port}: {os.strerror(error.errno or 0)}. Check --host and --port"
    return ConfigError(f"cannot listen on {host}: {reason}")


def listen(socket: Any, host: str, port: int) -> None:
    """Bind a socket to a TCP port, with protection against floods of connections."""
    socket.backlog = min(BACKLOG, max(BACKLOG_MIN, descriptors.reserve() // 16))
    accept_guard.guard(socket)
    socket.bind(endpoint(host, port))


def rebind(bind: Callable[[], None]) -> None:
    """Retry `bind` until a port that was just closed is free. ZeroMQ releases ports asynchronously.

    Raises:
        ConfigError: the port is still in use after REBIND_S.
    """
    deadline = monotonic() + REBIND_S
    while True:
        try:
            bind()
            return
        except ConfigError:
            if monotonic() >= deadline:
                raise
            sleep(0.005)


def tune(socket: Any, host: str, bytes_max: int) -> Any:
    """Set the options that all sockets between hosts share. Call this before binding or connecting the socket."""
    socket.linger = 0
    socket.ipv6 = addresses.needs_ipv6(host)
    socket.maxmsgsize = bytes_max
    socket.handshake_ivl = HANDSHAKE_MS
    socket.tcp_maxrt = UNACKNOWLEDGED_MS
    # Detect dead connections with TCP keepalive instead of ZeroMQ's heartbeats. With heartbeats, libzmq aborts the
    # process if a connection breaks while libzmq has paused reading from it. Source: stream_engine_base.cpp of libzmq
    # 4.3.5, timer_event; zeromq/libzmq#4841.
    socket.reconnect_ivl = RECONNECT_MS + random.SystemRandom().randrange(RECONNECT_MS)
    socket.reconnect_ivl_max = RECONNECT_MAX_MS + random.SystemRandom().randrange(RECONNECT_MS)
    socket.tcp_keepalive = 1
    socket.tcp_keepalive_idle = KEEPALIVE_IDLE_S
    socket.tcp_keepalive_intvl = KEEPALIVE_S
    return socket

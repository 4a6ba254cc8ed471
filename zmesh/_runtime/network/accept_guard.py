"""Prevents connections from other hosts from taking the last file descriptors of a node.

A connection needs a descriptor before its other end is authenticated, and libzmq accepts all connections. When few
descriptors are left, the node closes recently accepted connections, oldest first. If such a connection belongs to a
member, that member reconnects and retransmits, so no message is lost. Closing the port for a while would make members
believe that this node is dead.
"""

import contextlib
import socket
import threading
from collections import deque
from time import monotonic
from typing import Any

import zmq

from zmesh._runtime.host import descriptors
from zmesh._runtime.network.monitors import open_monitor, read_event


def guard(port: Any) -> None:
    """Protect a socket from connection floods for its lifetime. Call this before binding the socket to a TCP port."""
    events = open_monitor(port, zmq.EVENT_ACCEPTED | zmq.EVENT_ACCEPT_FAILED | zmq.EVENT_MONITOR_STOPPED)
    # A connection that is older than this has either been authenticated or been closed by libzmq, so only younger
    # connections can belong to a flood.
    recent_s = port.handshake_ivl / 1000 + 1
    # Monitor in a separate thread, because a flood can exhaust the descriptors while the event loop is busy.
    threading.Thread(target=_watch, args=(events, recent_s), name="zmesh-accept", daemon=True).start()


def _watch(events: Any, recent_s: float) -> None:
    # The (accept time, descriptor) pairs of recent connections, oldest first. Some connections may already be closed.
    accepted: deque[tuple[float, int]] = deque()
    with contextlib.suppress(zmq.ZMQError):  # the context was terminated
        while True:
            event, fd = read_event(events)
            if event == zmq.EVENT_MONITOR_STOPPED:
                break
            now = monotonic()
            if event == zmq.EVENT_ACCEPTED:
                accepted.append((now, fd))
            while accepted:
                accepted_s, _ = accepted[0]
                if now - accepted_s <= recent_s:
                    break
                accepted.popleft()
            free, reserve = descriptors.free(), descriptors.reserve()
            if free < reserve // 2:
                for _ in range(min(len(accepted), reserve - free)):
                    _, oldest_fd = accepted.popleft()
                    _hang_up(oldest_fd)
    events.close()


def _hang_up(fd: int) -> None:
    """Shut down a connection from another host, unless its descriptor has been reused for something else."""
    with contextlib.suppress(OSError):
        connection = socket.socket(fileno=fd)  # wraps the descriptor without opening another
        try:
            if connection.family in (socket.AF_INET, socket.AF_INET6):
                connection.shutdown(socket.SHUT_RDWR)
        finally:
            connection.detach()

"""Recognizes the HTTP requests that `reconfigure` sends to its own application, by their client ports.

A paused replica runs only those that it has sent itself. Paused replicas that accept each other's would deadlock, so
each publishes its ports when it queues a request, and the others transfer its requests to it. In any cycle, the replica
that was the last to receive a request has already sent its own.
"""

import contextlib
import os
import socket
from pathlib import Path
from typing import Any

from zmesh import _system

_SUFFIX = ".board.clients"  # deleted together with the replica's journal


def local_client_port(scope: Any) -> int | None:
    """Return the port of a request's client, if that is on this host."""
    client, server = scope.get("client"), scope.get("server")
    return client[1] if client and server and client[0] == server[0] else None


def ports_connected_to(server_port: int) -> list[int]:
    """Return the local ports of this process's connections to a port."""
    ports = []
    for descriptor in _system.open_descriptors():
        with contextlib.suppress(OSError):  # it is not a connected socket
            was_blocking = os.get_blocking(descriptor)
            candidate = socket.socket(fileno=descriptor)
            try:
                if candidate.gettimeout() is not None:  # with a default timeout, wrapping it made it non-blocking
                    os.set_blocking(descriptor, was_blocking)
                if candidate.getpeername()[1:2] == (server_port,):
                    ports.append(candidate.getsockname()[1])
            finally:
                candidate.detach()
    return ports


def publish(path: str, ports: list[int]) -> None:
    """Record the ports of the replica with this socket path."""
    with contextlib.suppress(OSError):  # a deadlock then ends with the limit on a pause
        Path(path + _SUFFIX).write_text(" ".join(map(str, ports)))


def published(path: str) -> list[int]:
    """Return the ports that a replica last recorded. An outdated one only moves a request needlessly."""
    try:
        return [*map(int, Path(path + _SUFFIX).read_text().split())]
    except OSError:
        return []

"""The event loop of an agent. It never uses a mount itself, so it cannot wait for its own reply."""

import contextlib
import json
import os
import select
import signal
import socket
import sys
from collections.abc import Callable
from time import monotonic
from typing import Protocol

from zmesh._runtime.host import descriptors
from zmesh._runtime.share.channel import CONTROL, Channel
from zmesh._runtime.share.settings import Order, Share

Readers = dict[int, Callable[[], None]]


class Role(Protocol):
    """The export or a mount."""

    def receive(self, node: bytes, frame: bytes, now: float) -> None:
        """Handle a frame."""

    def poll(self, now: float) -> float | None:
        """Do what is due, and return the seconds until more is."""


def main() -> None:
    """Serve until the node closes standard input, which is the channel."""
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit())
    descriptors.raise_limit()
    try:
        with contextlib.ExitStack() as cleanup:
            _serve(Channel(socket.socket(fileno=0)), socket.socket(fileno=int(sys.argv[1])), cleanup)
    except Exception:
        sys.excepthook(*sys.exc_info())
    finally:
        os._exit(0)


def _serve(channel: Channel, keeper: socket.socket, cleanup: contextlib.ExitStack) -> None:
    role: Role | None = None
    readers: Readers = {}
    link = channel.link.fileno()
    while not channel.is_closed:
        timeout_s = role.poll(monotonic()) if role else None
        readable, writable, _ = select.select([link, *readers], [link] * bool(channel.unsent), [], timeout_s)
        if writable:
            channel.flush()
        for node, frame in channel.receive() if link in readable else ():
            if role is not None:
                role.receive(node, frame, monotonic())
            elif node == CONTROL:
                _, _, *order = json.loads(frame)
                role = _role(Order(*order), channel, keeper, readers, cleanup)
        for fd in readable:
            if fd in readers:
                readers[fd]()


def _role(
    order: Order, channel: Channel, keeper: socket.socket, readers: Readers, cleanup: contextlib.ExitStack
) -> Role:
    if order.origin:
        from zmesh._runtime.share.mounter import Mounter

        return Mounter(bytes.fromhex(order.origin), order.cache_root, channel, keeper, readers, cleanup)
    from zmesh._runtime.share.exporter import Exporter

    if order.share is None:
        sys.exit()
    return Exporter(Share(*order.share), order, channel)

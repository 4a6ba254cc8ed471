"""The event loop of an agent. It never uses a mount itself, so it cannot wait for its own reply."""

import contextlib
import gc
import importlib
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
from zmesh._runtime.share.lanes import Lanes
from zmesh._runtime.share.settings import Order, Share

_RETAINED_BYTES = 8 << 20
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
    bytes(_RETAINED_BYTES)  # see `keep_buffers` in network/bulk_frames.py
    try:
        if likely_role := sys.argv[2]:  # this is a spare agent
            importlib.import_module(f"{__package__}.{likely_role}")
        gc.freeze()
        gc.enable()  # the node has started this process without it, for the imports
        with contextlib.ExitStack() as cleanup:
            _serve(Channel(socket.socket(fileno=0)), socket.socket(fileno=int(sys.argv[1])), cleanup)
    except Exception:
        sys.excepthook(*sys.exc_info())
    finally:
        os._exit(0)


def _wait(fds: list[int], writers: list[int], *timeouts_s: float | None) -> list[tuple[int, int]]:
    """Return the events of a poll that ends with the shortest of the timeouts."""
    poll = select.poll()
    for fd in fds:
        poll.register(fd, select.POLLIN | select.POLLOUT if fd in writers else select.POLLIN)
    return poll.poll(min([1000 * seconds for seconds in timeouts_s if seconds is not None], default=None))


def _serve(channel: Channel, keeper: socket.socket, cleanup: contextlib.ExitStack) -> None:
    link = channel.link.fileno()
    received: list[tuple[bytes, bytes]] = []
    while not received:
        select.select([link], [], [])
        received = [*channel.receive()]
        if channel.is_closed:
            return
    os.chdir(os.sep)
    _, _, *fields = json.loads(received.pop(0)[1])
    order, readers = Order(*fields), Readers()
    origin, me = bytes.fromhex(order.origin), bytes.fromhex(order.node)
    lanes = Lanes(channel.send, order.host if origin else "", lambda node: node == origin or me < node)
    role = _role(order, channel, lanes, keeper, readers, cleanup)
    while not channel.is_closed:
        lanes.now = monotonic()
        for node, wrapped in received:
            for frame in [wrapped] if node == CONTROL else lanes.receive(node, wrapped):
                role.receive(node, frame, lanes.now)
        role_s = role.poll(monotonic())
        peers, writers, lanes_s = lanes.poll()
        if channel.unsent:
            writers.append(link)
        events = _wait([link, *readers, *peers], writers, role_s, lanes_s)
        lanes.now, received = monotonic(), []
        for fd, event in events:
            if fd == link and event & select.POLLOUT:
                channel.flush()
            if event == select.POLLOUT:
                continue
            if fd == link:
                received = [*channel.receive()]
            elif fd in readers:
                readers[fd]()
            elif fd in peers:
                for frame in lanes.read(peers[fd]):
                    role.receive(peers[fd], frame, lanes.now)


def _role(
    order: Order, channel: Channel, lanes: Lanes, keeper: socket.socket, readers: Readers, cleanup: contextlib.ExitStack
) -> Role:
    if order.origin:
        from zmesh._runtime.share.mounter import Mounter

        return Mounter(order, channel, lanes, keeper, readers, cleanup)
    from zmesh._runtime.share.exporter import Exporter

    if order.share is None:
        sys.exit()
    return Exporter(Share(*order.share), order, channel, lanes)

"""Opens and reads the monitor of a ZeroMQ socket, which reports its connection events."""

import contextlib
import itertools
import struct
from typing import Any

from zmq.error import InterruptedSystemCall

_EVENT = struct.Struct("=HI")  # Source: zmq_socket_monitor(3)
_numbers = itertools.count()


def open_monitor(socket: Any, events: int) -> Any:
    """Return a socket that receives these events of `socket`.

    pyzmq retries most calls that a signal interrupts, but not this one, and a node gets a signal whenever a child
    exits. pyzmq's default monitor address contains the socket's descriptor, which is reused before the monitor of a
    closed socket is gone.
    """
    while True:
        with contextlib.suppress(InterruptedSystemCall):
            return socket.get_monitor_socket(events, f"inproc://monitor-{next(_numbers)}")


def read_event(monitor: Any, flags: int = 0) -> tuple[int, int]:
    """Return the next event and its value. pyzmq's own reader imports asyncio, which slows the start of a node."""
    event, value = _EVENT.unpack(monitor.recv_multipart(flags)[0])
    return event, value

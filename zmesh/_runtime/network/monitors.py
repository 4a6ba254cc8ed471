"""Opens and reads the monitor of a ZeroMQ socket, which reports its connection events."""

import contextlib
import struct
from typing import Any

from zmq.error import InterruptedSystemCall

_EVENT = struct.Struct("=HI")  # Source: zmq_socket_monitor(3)


def open_monitor(socket: Any, events: int) -> Any:
    """Return a socket that receives these events of `socket`.

    pyzmq retries most calls that a signal interrupts, but not this one, and a node gets one whenever a child exits.
    """
    while True:
        with contextlib.suppress(InterruptedSystemCall):
            return socket.get_monitor_socket(events)


def read_event(monitor: Any, flags: int = 0) -> tuple[int, int]:
    """Return the next event and its value. pyzmq's own reader imports asyncio, which slows the start of a node."""
    event, value = _EVENT.unpack(monitor.recv_multipart(flags)[0])
    return event, value

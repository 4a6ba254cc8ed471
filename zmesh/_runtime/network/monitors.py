"""Opens and reads the monitor of a ZeroMQ socket, which reports its connection events."""

import contextlib
import itertools
import struct
from typing import Any

from zmq.error import InterruptedSystemCall

_EVENT = struct.Struct("=HI")  # Source: zmq_socket_monitor(3)
_numbers = itertools.count()


def open_monitor(socket: Any, events: int) -> Any:
    """Return a monitor socket that reports the given events for `socket`.

    The call is retried if a signal interrupts it: pyzmq does not retry this call, and a node gets a signal whenever a
    child exits. Each monitor gets a unique address, because pyzmq's default is based on the socket's descriptor, which
    can be reused while a closed socket's monitor still exists.
    """
    while True:
        with contextlib.suppress(InterruptedSystemCall):
            return socket.get_monitor_socket(events, f"inproc://monitor-{next(_numbers)}")


def read_event(monitor: Any, flags: int = 0) -> tuple[int, int]:
    """Return the next event and its value. This avoids pyzmq's reader, whose asyncio import slows node start-up."""
    event, value = _EVENT.unpack(monitor.recv_multipart(flags)[0])
    return event, value

"""Opens the monitor of a ZeroMQ socket, which reports its connection events."""

import contextlib
from typing import Any

from zmq.error import InterruptedSystemCall


def open_monitor(socket: Any, events: int) -> Any:
    """Return a socket that receives these events of `socket`.

    pyzmq retries most calls that a signal interrupts, but not this one, and a node gets one whenever a child exits.
    """
    while True:
        with contextlib.suppress(InterruptedSystemCall):
            return socket.get_monitor_socket(events)

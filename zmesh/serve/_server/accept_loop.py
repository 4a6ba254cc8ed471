"""Accepts connections from a listening socket, and pauses while the process lacks the resources for one."""

import asyncio
import errno
import socket
from collections.abc import Callable

from zmesh._base.log import warn

PAUSE_S = 0.1
# After these errors the connection stays in the backlog, so retrying at once would spin.
_EXHAUSTED = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)


def accept(listening: socket.socket, resume: Callable[[], None]) -> socket.socket | None:
    """Return the next connection as a non-blocking socket, or None if none can be accepted now.

    Args:
        listening: A socket for which the running loop has a reader.
        resume: Called after a pause, to add that reader again.
    """
    try:
        connection, _ = listening.accept()
    except OSError as error:  # usually the client has disconnected, or another process was faster
        if error.errno in _EXHAUSTED:
            loop = asyncio.get_running_loop()
            loop.remove_reader(listening.fileno())
            loop.call_later(PAUSE_S, resume)
            warn(
                "serve.open_files",
                f"cannot accept new connections for now: {error.strerror}. Check the limit with `ulimit -Hn`",
            )
        return None
    connection.setblocking(False)
    return connection

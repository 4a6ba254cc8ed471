"""A worker's end of the guard, which takes the place of the namespace on hosts with limits. See supervisor.py."""

import contextlib
import errno
import linecache
import os
import socket
import sys
import threading
from collections.abc import Iterator
from typing import Any

import msgpack

from zmesh._runtime.share.settings import is_below
from zmesh._system import seccomp

_ENDED = errno.EIO, "The process that checks the files of this worker has ended; see the node's log"


class Guard:
    """Guards this process and all that it starts, for life. Thread-safe.

    Args:
        helper: The descriptor of the fork server's socket for `supervisor.help`.

    Raises:
        OSError: This host cannot do that.
    """

    def __init__(self, helper: int) -> None:
        if problem := seccomp.why_unavailable():
            raise OSError(errno.ENOSYS, problem)
        self._lock = threading.Lock()
        self._replies = msgpack.Unpacker(unicode_errors="surrogateescape")
        self._errors: list[tuple[int, str]] = []
        self._used: dict[str, bool] = {}
        self._link, theirs = socket.socketpair()
        with theirs, socket.socket(fileno=os.dup(helper)) as server:
            for link in self._link, theirs, server:  # a task may have set a default timeout
                link.setblocking(True)
            socket.send_fds(server, [b"0"], [theirs.fileno()])
        if not self._link.recv(1):
            raise OSError(errno.EAGAIN, "its process cannot be started")
        listener = seccomp.install()
        socket.send_fds(self._link, [b"."], [listener])
        os.close(listener)

    def tell(self, *message: object) -> None:
        """Send a message, which takes effect before any later system call; see `Supervisor`."""
        with self._lock, contextlib.suppress(OSError):  # `take_errors` reports that
            self._link.sendall(msgpack.packb(message, unicode_errors="surrogateescape"))

    @contextlib.contextmanager
    def lifted(self) -> Iterator[None]:
        """Let this thread do anything."""
        self.tell("exempt", threading.get_native_id(), 1)
        try:
            yield
        finally:
            self.tell("exempt", threading.get_native_id(), -1)

    def take_errors(self) -> list[tuple[int, str]]:
        """Return the number and note of what has been refused since the last call."""
        with self._lock:
            self._collect()
            errors, self._errors = self._errors, []
        return errors

    def take_used(self) -> dict[str, bool]:
        """Return the paths in snapshots that have been used since the last call, and whether each was opened."""
        with self._lock:
            self._collect()
            used, self._used = self._used, {}
        return used

    def _collect(self) -> None:
        """The supervisor sends one byte when it has something to report."""
        try:
            self._link.recv(1, socket.MSG_DONTWAIT)
            self._link.sendall(msgpack.packb(["report"]))
            errors, used, sources = self._reply()
        except BlockingIOError:
            return
        except OSError:
            errors, used, sources = [_ENDED], {}, {}
        self._errors += errors
        self._errors += [(errno.EACCES, note) for path, note in sources.items() if not _leads_to_source(path)]
        self._used |= {path: was_opened or self._used.get(path, False) for path, was_opened in used.items()}

    def _reply(self) -> Any:
        while (reply := next(self._replies, None)) is None:
            if not (data := self._link.recv(1 << 16)):
                raise ConnectionResetError
            self._replies.feed(data)
        return reply


def _leads_to_source(path: str) -> bool:
    """Return whether a path is or holds a file of the program's code, which tracebacks and `inspect` look for."""
    sources = [*linecache.cache, getattr(sys.modules["__main__"], "__file__", "")]
    return any(is_below(str(source), path) for source in sources)

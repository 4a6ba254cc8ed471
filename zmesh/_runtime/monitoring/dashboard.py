"""Keeps the dashboard of `zmesh up --dashboard PORT` running, as a child process of the node.

The node starts it again when it has died, later each time, and ends it when it ends itself.
"""

import os
import secrets
import socket
from collections.abc import Callable
from time import monotonic
from typing import Any

from zmesh import _system
from zmesh._core.timers import Timers
from zmesh._runtime.host import processes
from zmesh._runtime.host.poller import Poller
from zmesh.exceptions import ConfigError

AGAIN_S = 1.0  # after the first death; doubled each time
AGAIN_MAX_S = 60.0


class DashboardProcess:
    """The process, or the wait for its next start. Loop thread only.

    Attributes:
        address: of the page, with its token.
    """

    def __init__(self, name: str, port: int, watch: Poller, timers: Timers, say: Callable[[str], None]) -> None:
        """Take the port. The node keeps it, so that browsers wait while the process starts again.

        Args:
            name: of this node, by which the dashboard finds it.
            port: on which it listens, on 127.0.0.1.
            watch, timers: of the node's loop.
            say: writes a line into the node's log.

        Raises:
            ConfigError: the port is taken.
        """
        try:
            self._listener = socket.create_server(("127.0.0.1", port))
        except OSError as error:
            raise ConfigError(f"the dashboard cannot listen on port {port}: {error.strerror}") from None
        token = secrets.token_urlsafe(24)
        self.address = f"http://127.0.0.1:{port}/?token={token}"
        self._order: dict[str, Any] = {"node": name, "listener": self._listener.fileno(), "token": token}
        self._watch = watch
        self._timers = timers
        self._say = say
        self._again_s = AGAIN_S
        self._fds: list[int] = []  # the pidfd, while it runs

    def start(self, now: float) -> None:
        """Start the process. Programs must be able to find the node by now."""
        del now
        process = processes.start_dashboard(self._order, 2, [self._listener.fileno()])
        assert process.stdout is not None
        process.stdout.close()  # this loop does not wait for it; what is wrong is in the log
        self._process = process
        pidfd = _system.watch_process(process.pid)
        self._fds = [pidfd]
        self._watch.add(pidfd, self._ended)

    def _ended(self, pidfd: int) -> None:
        code = self._process.wait()
        self._watch.remove(pidfd)
        os.close(pidfd)
        self._fds.clear()
        self._say(f"zmesh node: the dashboard exited with code {code}: it restarts in {self._again_s:g} s")
        self._timers.set(monotonic() + self._again_s, self.start)
        self._again_s = min(AGAIN_MAX_S, 2 * self._again_s)

    def end(self) -> None:
        """End the process."""
        if self._fds:
            self._process.terminate()
            self._process.wait()

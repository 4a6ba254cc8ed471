"""Keeps the dashboard of `zmesh up --dashboard PORT` running, as a child process of the node.

The node restarts the dashboard with exponential backoff, and terminates it at shutdown.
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

RESTART_DELAY_S = 1.0  # the delay before the first restart; it doubles after each crash
RESTART_DELAY_MAX_S = 60.0


class DashboardProcess:
    """Supervises the dashboard process. Use only from the node's event loop thread.

    Attributes:
        address: The dashboard's URL, including its token.
    """

    def __init__(self, name: str, port: int, poller: Poller, timers: Timers, log: Callable[[str], None]) -> None:
        """Bind the port. The node keeps the socket open, so that connections queue while the process restarts.

        Args:
            name: The name of this node, which the dashboard connects to.
            port: The port to listen on, at 127.0.0.1.
            poller, timers: The poller and timers of the node's event loop.
            log: Writes a line to the node's log.

        Raises:
            ConfigError: The port is in use.
        """
        try:
            self._listener = socket.create_server(("127.0.0.1", port))
        except OSError as error:
            raise ConfigError(f"the dashboard cannot listen on port {port}: {error.strerror}") from None
        token = secrets.token_urlsafe(24)
        self.address = f"http://127.0.0.1:{port}/?token={token}"
        self._settings: dict[str, Any] = {"node": name, "listener": self._listener.fileno(), "token": token}
        self._poller = poller
        self._timers = timers
        self._log = log
        self._delay_s = RESTART_DELAY_S
        self._is_running = False

    def start(self, now: float) -> None:
        """Start the process. The node must already be discoverable by its name."""
        del now
        process: processes.Child | None = None
        try:
            process = processes.start_dashboard(self._settings, 2, [self._listener.fileno()])
            assert process.stdout is not None
            # The node does not read the address that the dashboard prints; errors go to the node's log.
            process.stdout.close()
            pidfd = _system.watch_process(process.pid)
        except OSError as error:  # the system is out of processes, memory or descriptors
            if process is not None:
                process.terminate()
                process.wait()
            self._restart_later(f"could not be started ({error})")
            return
        self._process: processes.Child = process
        self._is_running = True
        self._poller.add(pidfd, self._on_exit)

    def _on_exit(self, pidfd: int) -> None:
        code = self._process.wait()
        self._poller.remove(pidfd)
        os.close(pidfd)
        self._is_running = False
        self._restart_later(f"exited with code {code}")

    def _restart_later(self, reason: str) -> None:
        self._log(f"zmesh node: the dashboard {reason}: it restarts in {self._delay_s:g} s")
        self._timers.set(monotonic() + self._delay_s, self.start)
        self._delay_s = min(RESTART_DELAY_MAX_S, 2 * self._delay_s)

    def stop(self) -> None:
        """Terminate the process, and wait for it to exit."""
        if self._is_running:
            self._process.terminate()
            self._process.wait()

"""`zmesh.dashboard()`: runs the dashboard of this program's mesh in a child process. Thread-safe."""

import atexit
import html
import json
import os
import secrets
import sys
import threading
from typing import TYPE_CHECKING, Any

from zmesh._api import functions as api
from zmesh._base.tracebacks import shortened
from zmesh._base.validation import as_integer
from zmesh.exceptions import ConfigError, NotRunningError

if TYPE_CHECKING:
    from zmesh._runtime.host.processes import Child

_lock = threading.Lock()
_running: "dict[str, Dashboard]" = {}  # {run directory of the node: its dashboard}


class Dashboard:
    """A dashboard started by this program. Notebooks display it as a link.

    Attributes:
        url: The URL of the dashboard, including its access token.
    """

    def __init__(self, url: str, process: "Child") -> None:
        self.url = url
        self._process = process

    def close(self) -> None:
        """Stop the dashboard. Does nothing if it has already stopped."""
        self._process.terminate()
        self._process.wait()

    @property
    def alive(self) -> bool:
        """Whether the dashboard process is still running."""
        return self._process.poll() is None

    def __repr__(self) -> str:
        return f"Dashboard: {self.url}"

    def _repr_html_(self) -> str:
        url = html.escape(self.url)
        return f'Dashboard: <a href="{url}" target="_blank" rel="noreferrer">{url.partition("?")[0]}</a>'


@shortened
def dashboard(port: int | None = None) -> Dashboard:
    """Start a web dashboard that shows the tasks, hosts, memory and logs of this mesh.

    The dashboard listens on 127.0.0.1 and stops when this program exits. A second call returns the same dashboard. A
    script prints the URL to standard error; a notebook displays the returned value as a link.

    Args:
        port: The port to listen on. Defaults to 27703, or the next free port.

    Returns:
        The running dashboard. Its `url` is the address, and `close()` stops it.

    Raises:
        ConfigError: The port is invalid or in use, the packages of the `watch` extra are missing, or zmesh is in
            local mode.
        NotRunningError: The dashboard did not start.

    Example:
        >>> zmesh.dashboard().url  # doctest: +SKIP
        'http://127.0.0.1:27703/?token=...'
    """
    if port is not None:
        port = as_integer("port", port, 0, 65535)
    run_dir = _run_dir()
    with _lock:
        instance = _running.get(run_dir)
        if instance is None or not instance.alive:
            instance = _running[run_dir] = _start(run_dir, port)
            atexit.register(instance.close)
    if not hasattr(sys, "ps1"):  # an interactive interpreter shows the value by itself
        print(instance, file=sys.stderr)
    return instance


def _run_dir() -> str:
    info: dict[str, Any] = api.init(ignore_reinit_error=True).address_info
    if "run_dir" not in info:
        raise ConfigError("the dashboard is not available in local mode: call zmesh.init() without local=True")
    return str(info["run_dir"])


def _start(run_dir: str, port: int | None) -> Dashboard:
    from zmesh._runtime.host import processes

    settings = {"node": os.path.basename(run_dir), "port": port, "token": secrets.token_urlsafe(24)}
    process = processes.start_dashboard(settings, sys.__stderr__.fileno() if sys.__stderr__ else 2)
    assert process.stdout is not None
    with process.stdout:
        line = process.stdout.readline()
    reply = json.loads(line) if line else {"error": f"the dashboard did not start (exit code {process.wait()})"}
    if "error" in reply:
        process.wait()
        raise (ConfigError if line else NotRunningError)(reply["error"])
    return Dashboard(reply["address"], process)

"""The entry point of a dashboard process started by a program or a node. It exits when its parent does."""

import json
import os
import select
import signal
import socket
import sys
import threading

from zmesh import _system
from zmesh._dashboard import check_installed, server
from zmesh.exceptions import MeshError


def main() -> None:
    """Read the settings as JSON from stdin and serve. Prints one JSON line, with either "address" or "error"."""
    settings = json.load(sys.stdin)
    threading.Thread(target=_exit_with_parent, args=(settings["parent"],), daemon=True).start()

    def reply(line: dict[str, str]) -> None:
        try:
            print(json.dumps(line), flush=True)
        except BrokenPipeError:  # a node does not read the reply; errors go to its log
            print(line.get("error", ""), end="", file=sys.stderr, flush=True)
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # the reader closes its end

    try:
        check_installed()
        inherited = settings.get("listener")
        listener = socket.socket(fileno=inherited) if inherited else server.listen("127.0.0.1", settings["port"])
        server.watch(
            settings["node"], listener, token=settings["token"], announce=lambda address: reply({"address": address})
        )
    except MeshError as error:
        reply({"error": str(error)})
        raise SystemExit(1) from None


def _exit_with_parent(parent: int) -> None:
    """Terminate this process when its parent exits."""
    try:
        pidfd = _system.watch_process(parent)
        if os.getppid() == parent:
            select.select([pidfd], [], [])
    except ProcessLookupError:
        pass
    os.kill(os.getpid(), signal.SIGTERM)

"""The process of a dashboard that a program or a node has started. It ends with the process that started it."""

import json
import os
import select
import signal
import socket
import sys
import threading

from zmesh import _linux
from zmesh.exceptions import ConfigError, MeshError
from zmesh.web import NEEDS, is_installed, server


def main() -> None:
    """Read an order as JSON from stdin, serve, and print a line of JSON: {"address"} or {"error"}."""
    order = json.load(sys.stdin)
    threading.Thread(target=_end_with, args=(order["parent"],), daemon=True).start()

    def tell(line: dict[str, str]) -> None:
        try:
            print(json.dumps(line), flush=True)
        except BrokenPipeError:  # a node does not wait for it, and has errors in its log
            print(line.get("error", ""), end="", file=sys.stderr, flush=True)
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # the reader closes its end

    try:
        if not is_installed():
            raise ConfigError(NEEDS)
        inherited = order.get("listener")
        listener = socket.socket(fileno=inherited) if inherited else server.listen("127.0.0.1", order["port"])
        server.watch(order["node"], listener, token=order["token"], announce=lambda address: tell({"address": address}))
    except MeshError as error:
        tell({"error": str(error)})
        raise SystemExit(1) from None


def _end_with(parent: int) -> None:
    """End this process when the one that started it has ended."""
    try:
        pidfd = _linux.pidfd_open(parent)
        if os.getppid() == parent:
            select.select([pidfd], [], [])
    except ProcessLookupError:
        pass
    os.kill(os.getpid(), signal.SIGTERM)

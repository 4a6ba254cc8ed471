"""Starts the nodes of `ray start`. Run as a program, it stops such a node once its head is gone, as Ray would."""

import contextlib
import socket
import subprocess
import sys
import time
from typing import Any

from zmesh import keys, lifecycle
from zmesh._options.limits import HEAD_LABEL
from zmesh._runtime.connect import connect
from zmesh._runtime.connect.ray_addresses import HEAD_PORT as HEAD_PORT
from zmesh._runtime.connect.ray_addresses import own_address as own_address
from zmesh._runtime.connect.ray_addresses import resolve
from zmesh._runtime.host import addresses, machine, rundir
from zmesh._runtime.host.machine import format_address as format_address
from zmesh._runtime.host.machine import is_loopback as is_loopback
from zmesh.exceptions import ConfigError, GetTimeoutError, MeshError, NotRunningError

POLL_INTERVAL_S = 1.0
DEAD_HEAD_TIMEOUT_S = 60.0  # a head that was only unreachable may return. Source: Ray's reconnection timeout


def split_address(address: str) -> tuple[str, int]:
    """Return the host and port of a head."""
    return machine.parse_address(address, HEAD_PORT)


def listen_host(given: str | None, *, is_head: bool) -> str:
    """Return the address on which a node listens. Scripts usually give workers the name of the head's host."""
    if given and given not in machine.WILDCARDS:
        numeric = own_address(given)
        if not machine.is_loopback(numeric) or machine.is_loopback(given):  # Debian's own name is 127.0.1.1
            return numeric or given
    if not is_head:
        return addresses.AUTO
    if (named := own_address(socket.gethostname())) and not machine.is_loopback(named):
        return named
    with contextlib.suppress(ConfigError):
        return addresses.own([])
    return "127.0.0.1"


def wait_for_head(address: str, timeout_s: float) -> tuple[str, int]:
    """Wait until a head accepts connections, and return its host and port. By then it has created the key.

    Raises:
        NotRunningError: It does not respond in time.
        ConfigError: This host does not have the key.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        head = _head_address(address)
        if not (reason := machine.why_unreachable(*head)):
            break
        if time.monotonic() > deadline:
            raise NotRunningError(f"no node responded at {address} within {timeout_s:g} s: {reason}")
        time.sleep(POLL_INTERVAL_S)
    try:
        keys.export()
    except ConfigError as error:
        copy = f"ssh {head[0]} zmesh key export | zmesh key import"
        raise ConfigError(f"{error}. Without a shared home directory, copy the head's key once: `{copy}`") from None
    return head


def _head_address(address: str) -> tuple[str, int]:
    if address == "auto":
        if (name := resolve(None)) is None:
            raise NotRunningError("no node is running on this host: give --address=HOST:PORT")
        return lifecycle.parse_address(name)
    if (node := rundir.find(address)) and node["private"]:
        raise ConfigError("the private node of a program cannot be joined: connect the program to `ray start --head`")
    host, port = split_address(address)
    # A node listens on only one of its host's addresses, whereas Ray's head accepts "localhost" too.
    here = [node["host"] for node in rundir.list_running() if node.get("port") == port and own_address(host)]
    return here[0] if here else host, port


def stop_with_head(name: str) -> None:
    """Start a process that stops a node once its head is gone. It exits with the node."""
    members: list[dict[str, Any]] = lifecycle.status(name)["members"]
    if heads := [member["node"] for member in members if HEAD_LABEL in member["labels"] and member["state"] == "alive"]:
        command, nowhere = [sys.executable, "-P", "-m", __name__, name, heads[0]], subprocess.DEVNULL
        subprocess.Popen(command, stdin=nowhere, stdout=nowhere, stderr=nowhere, cwd="/", start_new_session=True)


def _follow(name: str, head: str) -> None:
    session, last_seen = connect.observe(name), time.monotonic()
    while True:
        with contextlib.suppress(GetTimeoutError):  # the node is busy
            states = {member["node"]: member["state"] for member in session.status(brief=True)["members"]}
            if states.get(head) != "dead":
                last_seen = time.monotonic()
            if states.get(head, "left") == "left" or time.monotonic() - last_seen > DEAD_HEAD_TIMEOUT_S:
                break
        time.sleep(POLL_INTERVAL_S)
    session.shutdown()
    lifecycle.stop(name, now=True)


if __name__ == "__main__":
    with contextlib.suppress(MeshError):  # the node has stopped
        _follow(*sys.argv[1:])

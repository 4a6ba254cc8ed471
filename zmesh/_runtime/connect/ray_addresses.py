"""Translates Ray addresses, such as "auto" and ray:// or http:// URLs, into zmesh node names and addresses."""

import contextlib
import os
from typing import Any
from urllib.parse import urlsplit

from zmesh._base.urls import redact
from zmesh._runtime.connect.connect import parse_remote_address
from zmesh._runtime.host import addresses, machine, rundir
from zmesh.exceptions import ConfigError, NotRunningError

# HEAD_PORT is the default port of a Ray head node. CLIENT_PORT is the default port of the Ray Client server.
HEAD_PORT, CLIENT_PORT = 6379, 10001
URL_SCHEMES = ("http://", "https://")

NodeRecord = dict[str, Any]


def resolve(address: str | None) -> str | None:
    """Translate a Ray address into an argument for `connect`. As in Ray, a driver uses the node on its own host.

    Raises:
        NotRunningError: No node responds on the host of a URL, or "auto" is ambiguous.
        ConfigError: The address is invalid.
    """
    if address in (None, "auto"):
        started = [node["name"] for node in _named_nodes() if _ray_settings(node) or node["name"] == "default"]
        return started[0] if started else address and _node_of_program()
    assert address is not None
    if address.startswith(URL_SCHEMES):
        try:
            url = urlsplit(address)
            host, port = machine.parse_address(url.hostname or "", url.port or 0)
        except ValueError:
            raise ConfigError(f"{redact(address)!r} is not a valid URL: use http://HOST:PORT") from None
        return _node_of_host(host, port, ())
    if (remote := parse_remote_address(address)) is None:
        return address
    host, port = remote
    if node := next(iter(_members_here(host, port)), None):
        return str(node["name"])
    is_client = address.startswith("ray://") and (
        port == CLIENT_PORT or any(port in _other_ports(node) for node in _members_here(host))
    )
    return _node_of_host(host, port, (port,)) if is_client else address


def _ray_settings(node: NodeRecord) -> dict[str, Any]:
    return node.get("settings", {}).get("ray") or {}


def _other_ports(node: NodeRecord) -> list[int | None]:
    return [node.get("settings", {}).get("dashboard"), *_ray_settings(node).get("ports", ())]


def _running() -> list[NodeRecord]:
    with contextlib.suppress(ConfigError):  # without a runtime directory, no node can be found
        return rundir.list_running()
    return []


def _named_nodes() -> list[NodeRecord]:
    """Return this user's named nodes on this host, in order of preference.

    Head nodes come first, from newest to oldest. They are followed by other nodes started by `ray start`, and then by
    the node named "default".
    """

    def precedence(node: NodeRecord) -> tuple[bool, bool, bool, int]:
        ray = _ray_settings(node)
        return bool(ray.get("head")), bool(ray), not ray and node["name"] == "default", node["born"]

    return sorted((node for node in _running() if not node["private"]), key=precedence, reverse=True)


def _node_of_program() -> str:
    """Return the name of a running driver's private node, or "auto" if there is none.

    A node in the same Unix session as this process is preferred.
    """
    private = [node for node in _running() if node["private"] and not node.get("relay")]
    with contextlib.suppress(OSError):  # one of these nodes has just exited
        private = [node for node in private if os.getsid(node["pid"]) == os.getsid(0)] or private
    names = [str(node["name"]) for node in private]
    if len(names) > 1:
        raise NotRunningError(f"{len(names)} programs have their own node here: set RAY_ADDRESS to one of {names}")
    return names[0] if names else "auto"


def _members_here(host: str, port: int | None = None) -> list[NodeRecord]:
    """Return the local nodes that listen on this address, followed by the local nodes that joined through it."""
    nodes, numeric = _named_nodes(), set(addresses._numeric(host, 0))

    def has_joined(node: NodeRecord) -> bool:
        seeds = node.get("settings", {}).get("join") or ()
        return any(port in (None, number) and numeric & set(addresses._numeric(name, 0)) for name, number in seeds)

    own = [node for node in nodes if port in (None, node["port"])] if own_address(host) else []
    return [*own, *filter(has_joined, nodes)]


def own_address(host: str) -> str:
    """Return the IP address of `host` if it refers to this machine, or else ""."""
    return next(filter(addresses.is_assigned, addresses._numeric(host, 0)), "")


def _node_of_host(host: str, port: int, first_ports: tuple[int, ...]) -> str:
    """Translate the address of a Ray dashboard or Ray Client server into the name or address of a zmesh node."""
    if nodes := _members_here(host):
        numeric = own_address(host)
        node = max(nodes, key=lambda node: (port in (node["port"], *_other_ports(node)), node.get("host") == numeric))
        if port not in (0, node["port"], *_other_ports(node)) and numeric:
            _refuse_tunnel(host, port, node["name"])
        return str(node["name"])
    ports = first_ports if own_address(host) else (*first_ports, machine.DEFAULT_PORT, HEAD_PORT)
    for candidate in ports:
        if not machine.why_unreachable(host, candidate):
            return machine.format_address(host, candidate)
    raise NotRunningError(
        f"no node of yours was found on {host}: start one there, or give its HOST:PORT if the port is neither "
        f"{HEAD_PORT} nor {machine.DEFAULT_PORT}"
    )


def _refuse_tunnel(host: str, port: int, name: str) -> None:
    if not machine.why_unreachable(host, port):
        raise ConfigError(
            f"another program listens on port {port}. If that is a tunnel to a cluster, give the HOST:PORT of one of "
            f"its nodes, since zmesh has no Jobs REST server. For the node on this machine, give its name, {name!r}"
        )

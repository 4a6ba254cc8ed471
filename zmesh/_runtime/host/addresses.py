"""Resolves `--join NAME` and `--host auto`: the members' addresses, and the one at which they reach this host.

For a name with both IPv4 and IPv6 addresses libzmq tries IPv6 alone (zeromq/libzmq#4313), so such names are resolved
here. Only they make this module connect to another host, to find out which family a member listens on.
"""

import functools
import os
import socket
from typing import Any

from zmesh._runtime.host import machine
from zmesh.exceptions import ConfigError

Address = tuple[str, int]  # (host, port)

AUTO = "auto"
_ANYWHERE = ("198.51.100.1", 9)  # an address for documents (RFC 5737): the route to it is that to other networks


def resolve(settings: dict[str, Any]) -> dict[str, Any]:
    """Return the settings of a node with "host", "port" and "join" as they are on this machine.

    "alone" is True if the node was to join a name that stands for this node only: then it is the first of its mesh.

    Raises:
        ConfigError: the host or port is invalid, or this host has no route to others.
    """
    join: list[Address] = [(host, port) for host, port in settings.get("join") or ()]
    if settings.get("host") == AUTO:
        settings = settings | {"host": own(join)}
    host, port = machine.listen_address(settings)
    found = seeds(join, host, port)
    if ":" in host and host not in machine.WILDCARDS and settings.get("advertise"):
        name, advertised_port = machine.parse_address(settings["advertise"], port)
        known = _numeric(name, port)
        if _is_dual(known):  # other members would dial its IPv4 address
            settings = settings | {"advertise": machine.format_address(known[-1], advertised_port)}
    return settings | {"host": host, "port": port, "join": found, "alone": bool(join) and not found}


def own(join: list[Address]) -> str:
    """Return the address of this host for the members to join; without any, the one for other hosts at large.

    That is where the caller's ssh connection came in, else the address of the default route.

    Raises:
        ConfigError: this host has no route to others.
    """
    for name, port in join:
        known = _numeric(name, port)
        if _is_dual(known):
            known = [next((one for one in known if not machine.why_unreachable(one, port)), known[0]), *known]
        for host in known:
            itself = machine.is_loopback(host) and machine.is_free(host, port)  # Debian calls a host itself 127.0.1.1
            if not itself and (source := _source(host, port)):
                return source
    came_in = os.environ.get("SSH_CONNECTION", "").split()[2:3]  # inherited by jobs on other hosts, too
    for host in came_in:
        if not machine.is_loopback(host) and _is_here(host):
            return host
    if source := _source(*_ANYWHERE):
        return source
    raise ConfigError(
        "--host auto found no address that other hosts can reach: specify one, such as --host 192.168.1.7"
    )


def seeds(join: list[Address], host: str, port: int) -> list[Address]:
    """Return where members may be: all addresses of each name, without that of this node.

    Args:
        host, port: on which this node will listen.

    Returns:
        [] if each name stands for this node alone: it is the first of its mesh. A name with one address stays as it
        is, so that it may get another one later.
    """
    found: list[Address] = []
    for name, seed_port in join:
        others = known = _numeric(name, seed_port)
        if seed_port == port:
            others = [one for one in known if not _listens_on(host, one)]
            if not _is_numeric(name) and name != "localhost":  # a host's name may resolve to any of its interfaces
                others = [one for one in others if not machine.is_free(one, port)]
        found += [(name, seed_port)] if len(known) == len(others) <= 1 else [(one, seed_port) for one in others]
    return found


def reachable(name: str, port: int) -> Address:
    """Return the address of a name that accepts connections. A name with one address, or none that does, stays."""
    known = _numeric(name, port)
    answering = (one for one in known if len(known) > 1 and not machine.why_unreachable(one, port))
    return next(answering, name), port


@functools.lru_cache(maxsize=4096)  # it is asked for each connection, in the loop of a node
def needs_ipv6(host: str) -> bool:
    """Return whether a socket for this host needs ZMQ_IPV6. A name with both families is used with IPv4."""
    return host == "*" or all(":" in one for one in ([host] if _is_numeric(host) else _numeric(host, 0)))


def _numeric(name: str, port: int) -> list[str]:
    """Return all addresses of a name, each once and those of IPv4 first; [] if it is unknown."""
    try:
        found = [str(one[4][0]) for one in socket.getaddrinfo(name, port, type=socket.SOCK_STREAM)]
    except (OSError, UnicodeError):
        return []
    return sorted(dict.fromkeys(found), key=lambda one: ":" in one)


def _is_dual(hosts: list[str]) -> bool:
    return len({":" in host for host in hosts}) == 2


def _is_numeric(host: str) -> bool:
    return ":" in host or not host.strip("0123456789.")


def _source(host: str, port: int) -> str:
    """Return the address from which this host reaches another; "" if there is no route."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((host, port))  # sends nothing
            return str(probe.getsockname()[0])
    except OSError:
        return ""


def _listens_on(host: str, address: str) -> bool:
    """Return whether a node with this `--host` accepts connections to a numeric address."""
    return _is_here(address) if host in machine.WILDCARDS else address in _numeric(host, 0)


def is_assigned(host: str) -> bool:
    """Return False if `host` is a numeric address that this machine does not have."""
    return not _is_numeric(host) or _is_here(host)


def _is_here(host: str) -> bool:
    """Return whether an address belongs to this machine."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0))
            return True
    except OSError:
        return False

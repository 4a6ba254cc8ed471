"""Resolves `--join NAME` to member addresses, and `--host auto` to a local address that members can reach.

If a name has both IPv4 and IPv6 addresses, libzmq tries only IPv6 (zeromq/libzmq#4313), so such names are resolved
here. This module connects to another host only if a name has several addresses, to find the one that a member listens
on.
"""

import functools
import os
import socket
from typing import Any

from zmesh._runtime.host import machine
from zmesh.exceptions import ConfigError

Address = tuple[str, int]  # (host, port)

AUTO = "auto"
# Any address outside the local networks, used to look up the default route. This one is reserved for documentation (RFC
# 5737), and no packet is sent to it.
_ANYWHERE = ("198.51.100.1", 9)


def resolve(settings: dict[str, Any]) -> dict[str, Any]:
    """Return a node's settings with "host", "port" and "join" resolved for this machine.

    The "alone" entry is True if the `--join` names resolve only to this node. The node is then the first member of its
    mesh.

    Raises:
        ConfigError: the host or port is invalid, or this host has no route to other hosts.
    """
    join: list[Address] = [(host, port) for host, port in settings.get("join") or ()]
    if settings.get("host") == AUTO:
        settings = settings | {"host": own(join)}
    host, port = machine.listen_address(settings)
    seed_addresses = seeds(join, host, port)
    if ":" in host and host not in machine.WILDCARDS and settings.get("advertise"):
        name, advertised_port = machine.parse_address(settings["advertise"], port)
        ips = _numeric(name, port)
        if _is_dual(ips):
            # This node listens on IPv6 only, but other members would resolve the name to its IPv4 address. Advertise
            # the IPv6 address instead of the name.
            settings = settings | {"advertise": machine.format_address(ips[-1], advertised_port)}
    return settings | {"host": host, "port": port, "join": seed_addresses, "alone": bool(join) and not seed_addresses}


def own(join: list[Address]) -> str:
    """Return the local IP address from which the members listed in `join` can be reached.

    If there is no route to those members, return the address at which the user's ssh connection arrived. Failing that,
    return the local address of the default route.

    Raises:
        ConfigError: this host has no route to other hosts.
    """
    for name, port in join:
        ips = _numeric(name, port)
        if _is_dual(ips):
            ips = [next((ip for ip in ips if not machine.why_unreachable(ip, port)), ips[0]), *ips]
        for host in ips:
            # Skip a loopback address unless a node really listens there. Debian maps a host's own name to 127.0.1.1,
            # and other hosts could not reach this node at such an address.
            is_self = machine.is_loopback(host) and machine.is_free(host, port)
            if not is_self and (source := _source(host, port)):
                return source
    # SSH_CONNECTION may have been inherited from a process on another host, so check that its address is local.
    ssh_addresses = os.environ.get("SSH_CONNECTION", "").split()[2:3]
    for host in ssh_addresses:
        if not machine.is_loopback(host) and _is_here(host):
            return host
    if source := _source(*_ANYWHERE):
        return source
    raise ConfigError(
        "--host auto found no address that other hosts can reach: specify one, such as --host 192.168.1.7"
    )


def seeds(join: list[Address], host: str, port: int) -> list[Address]:
    """Resolve the `--join` names into the addresses to contact (the seeds), excluding this node's own address.

    Args:
        host, port: The address on which this node will listen.

    Returns:
        An empty list if every name resolves only to this node, which is then the first member. A name with a single
        address is left unresolved, because that address may change.
    """
    seed_addresses: list[Address] = []
    for name, seed_port in join:
        others = ips = _numeric(name, seed_port)
        if seed_port == port:
            others = [ip for ip in ips if not _listens_on(host, ip)]
            # A shared `--join` list may name this host itself, and the name may resolve to any of its interfaces. So
            # also skip the local addresses on which no other node listens.
            if not _is_numeric(name) and name != "localhost":
                others = [ip for ip in others if not machine.is_free(ip, port)]
        seed_addresses += [(name, seed_port)] if len(ips) == len(others) <= 1 else [(ip, seed_port) for ip in others]
    return seed_addresses


def reachable(name: str, port: int) -> Address:
    """Resolve a host name, and return (IP address, port) for the first address that accepts connections.

    The name is returned unresolved if it has only one address, or if no address accepts connections.
    """
    ips = _numeric(name, port)
    listening = (ip for ip in ips if len(ips) > 1 and not machine.why_unreachable(ip, port))
    return next(listening, name), port


@functools.lru_cache(maxsize=4096)  # cached, because the node's event loop calls this for every connection
def needs_ipv6(host: str) -> bool:
    """Return whether a socket for this host needs ZMQ_IPV6. IPv4 is used for a name that has both IPv4 and IPv6."""
    return host == "*" or all(":" in ip for ip in ([host] if _is_numeric(host) else _numeric(host, 0)))


def _numeric(name: str, port: int) -> list[str]:
    """Return the distinct IP addresses of a host name, IPv4 first; [] if the name is unknown."""
    try:
        ips = [str(ip) for *_, (ip, *_rest) in socket.getaddrinfo(name, port, type=socket.SOCK_STREAM)]
    except OSError, UnicodeError:
        return []
    return sorted(dict.fromkeys(ips), key=lambda ip: ":" in ip)


def _is_dual(hosts: list[str]) -> bool:
    return len({":" in host for host in hosts}) == 2


def _is_numeric(host: str) -> bool:
    return ":" in host or not host.strip("0123456789.")


def _source(host: str, port: int) -> str:
    """Return the local IP address that is used to reach `host`, or "" if there is no route."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((host, port))  # connecting a UDP socket selects a route without sending a packet
            return str(probe.getsockname()[0])
    except OSError:
        return ""


def _listens_on(host: str, address: str) -> bool:
    """Return whether a node that is bound to `host` accepts connections to the given IP address."""
    return _is_here(address) if host in machine.WILDCARDS else address in _numeric(host, 0)


def is_assigned(host: str) -> bool:
    """Return whether an IP address is assigned to this machine. For a host name, always return True."""
    return not _is_numeric(host) or _is_here(host)


def _is_here(host: str) -> bool:
    """Return whether an address belongs to this machine."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0))
            return True
    except OSError:
        return False

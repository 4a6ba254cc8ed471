"""The addresses at which ranks listen for their framework's traffic, which does not go through the mesh."""

import contextlib
import os
import socket
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING

from zmesh import _system
from zmesh._api import cluster
from zmesh._api.internal import is_loopback as is_loopback
from zmesh._options.limits import TRUSTED_LABEL
from zmesh.exceptions import ConfigError

if TYPE_CHECKING:
    import torch

LOOPBACK = "127.0.0.1"
CONNECT_TIMEOUT_S = 10.0  # allows for three lost SYN packets
PARALLEL_CONNECTS_MAX = 64
COLLECTIVE_TIMEOUT_S = 1800  # the default of torch.distributed


def family_of(address: str) -> socket.AddressFamily:
    """Return the address family of a numeric address."""
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def local_address(advertised: str, peers: Sequence[str]) -> str:
    """Return a numeric address of this host at which other ranks can expect to reach it.

    That is the node's advertised address, unless it belongs to a NAT gateway or is a name that this host maps to
    loopback. Then it is the source address of the route to another node.
    """
    for address in _resolve(advertised):
        if address == advertised or not is_loopback(address):
            with contextlib.suppress(OSError), socket.socket(family_of(address)) as probe:
                probe.bind((address, 0))
                return address
    for peer in peers:
        for address in _resolve(peer):
            with contextlib.suppress(OSError), socket.socket(family_of(address), socket.SOCK_DGRAM) as probe:
                probe.connect((address, 9))  # selects a route and sends nothing
                if not is_loopback(source := str(probe.getsockname()[0])):
                    return source
    return LOOPBACK


def _resolve(host: str) -> list[str]:
    """Return the addresses of a host. IPv4 comes first, as it does for nodes."""
    try:
        entries = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
    except socket.gaierror:
        return []
    return sorted((str(address[0]) for _, _, _, _, address in entries), key=family_of)


def require_trusted(nodes: Collection[str], who: str) -> None:
    """Raise ConfigError unless `who` may listen beyond loopback, without authentication, on these nodes."""
    listed = [node for node in cluster.nodes() if node["NodeID"] in nodes]
    hosts = {node["NodeManagerHostname"] for node in listed if node["Labels"].get(TRUSTED_LABEL) != "true"}
    if hosts:
        raise ConfigError(
            f"{who} would open ports without authentication or encryption on {', '.join(sorted(hosts))}. If only "
            "trusted machines can reach them, start the nodes there with `zmesh up --trusted-network`"
        )


def free_port(address: str) -> int:
    """Return a port that is free on this address and on loopback."""
    with socket.socket(family_of(address)) as probe:
        probe.bind(("", 0))  # it never listens
        return int(probe.getsockname()[1])


def bracketed(endpoint: str) -> str:
    """Return "host:port" with an IPv6 host in brackets."""
    host, _, port = endpoint.rpartition(":")
    return f"[{host}]:{port}" if ":" in host else endpoint


def first_unreachable(endpoints: Sequence[tuple[str, int]]) -> str:
    """Connect to each (address, port). Describe the first failure, or return "" if there is none."""
    with ThreadPoolExecutor(PARALLEL_CONNECTS_MAX) as pool:
        return next(filter(None, pool.map(_connection_error, endpoints)), "")


def _connection_error(endpoint: tuple[str, int]) -> str:
    try:
        socket.create_connection(endpoint, CONNECT_TIMEOUT_S).close()
    except OSError as error:
        return f"port {endpoint[1]} of {endpoint[0]} ({error.strerror or error})"
    return ""


@contextlib.contextmanager
def gloo_on(address: str) -> Iterator[None]:
    """Make gloo listen on the interface of an address, without changing the program's environment permanently."""
    with contextlib.ExitStack() as restore:
        if "GLOO_SOCKET_IFNAME" not in os.environ and (interface := _system.interface_of(address)):
            os.environ["GLOO_SOCKET_IFNAME"] = interface
            restore.callback(os.environ.pop, "GLOO_SOCKET_IFNAME", None)
        yield


def start_store_server(host: str, port: int) -> "torch.distributed.TCPStore":
    """Serve the rendezvous store on one address only. By itself, torch would listen on every interface."""
    from torch import distributed

    listener = socket.create_server((host, port), family=family_of(host), backlog=socket.SOMAXCONN)
    port = listener.getsockname()[1]
    return distributed.TCPStore(
        host, port, is_master=True, wait_for_workers=False, multi_tenant=True, master_listen_fd=listener.detach()
    )

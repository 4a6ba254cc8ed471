"""Detects this machine's software versions and free ports, and validates addresses."""

import re
import sys
from typing import TYPE_CHECKING, Any

from zmesh import _system
from zmesh.exceptions import ConfigError

if TYPE_CHECKING:
    import socket  # imported lazily, because most programs use a running node

# The default base port. A node also uses the next two ports. All three are below the ephemeral range
# (ip_local_port_range), so outgoing connections never occupy them.
DEFAULT_PORT = 27700
PORTS = range(DEFAULT_PORT, DEFAULT_PORT + 1000, 10)  # tried in turn if no port was given
CONNECT_TIMEOUT_S = 2.0  # a host that has not responded within this time counts as unreachable
_claims: "list[socket.socket]" = []  # sockets that reserve this process's base port until the process exits
WILDCARDS = ("0.0.0" + ".0", "::", "*")
_NAME = r"[A-Za-z0-9._-]{1,255}"


def python_minor() -> str:
    """Return the minor version of this Python, e.g. "3.11". Pickled code works only within one minor version."""
    return f"{sys.version_info.major}.{sys.version_info.minor}"


def listen_address(settings: dict[str, Any]) -> tuple[str, int]:
    """Return (host, base port) on which a node listens for other nodes.

    Raises:
        ConfigError: the host or port is invalid, or the host is a wildcard without --advertise.
    """
    host, port = settings.get("host") or "127.0.0.1", settings.get("port")
    if port is None:
        port = next((port for port in PORTS if _try_claim(host, port)), None)
        if port is None:
            # Every candidate is reserved, perhaps by other users who do not listen on it. Take any port that is
            # actually free.
            port = next((port for port in PORTS if is_free(host, port)), DEFAULT_PORT)
    if not isinstance(port, int) or not 1 <= port <= 65533:
        raise ConfigError(f"--port must be from 1 to 65533, as the node also uses the next two ports, not {port!r}")
    if not isinstance(host, str) or not (host in WILDCARDS or _is_host(host)):
        raise ConfigError(f"--host must be an address of this machine, or auto, not {host!r}")
    if host in WILDCARDS and not settings.get("advertise"):
        raise ConfigError(
            f"--host {host} listens on every interface: also pass --advertise ADDR, the address for other hosts"
        )
    return host, port


def is_loopback(host: str) -> bool:
    """Return whether only processes of this machine can reach this address."""
    return host.startswith("127.") or host in ("::1", "localhost")


def is_loopback_address(address: str) -> bool:
    """The same for HOST:PORT, as `format_address` returns it."""
    return is_loopback(address.rpartition(":")[0].strip("[]"))


def _is_host(text: str) -> bool:
    """Return whether a string could be a host name or is a valid numeric address."""
    if ":" not in text and text.strip("0123456789."):
        return bool(re.fullmatch(_NAME, text))
    import socket

    try:
        socket.inet_pton(socket.AF_INET6 if ":" in text else socket.AF_INET, text.partition("%")[0])
    except OSError:
        return False
    return True


def why_unreachable(host: str, port: int, timeout_s: float = CONNECT_TIMEOUT_S) -> str:
    """Return the reason why a port of another host is unreachable, or "" if the port is reachable.

    This call may block until the timeout expires.
    """
    import socket

    try:
        socket.create_connection((host, port), timeout_s).close()
    except socket.gaierror:
        return f"the host name {host!r} is unknown"
    except ConnectionRefusedError:
        return "the host responds, but nothing is listening on this port"
    except TimeoutError:
        return "there is no response: the host is down, or a firewall drops the packets"
    except OSError as error:
        return f"it cannot be reached ({error.strerror})"
    return ""


def _try_claim(host: str, port: int) -> bool:
    """Reserve three ports, starting at `port`, for this process. Return False if they are in use or reserved."""
    claim = _system.claim_port(port)
    if claim is None:
        return False
    if not is_free(host, port):
        claim.close()
        return False
    _claims.append(claim)
    return True


def is_free(host: str, port: int) -> bool:
    """Return whether `port` and the next two ports are free.

    Another process may still bind these ports before the node does.
    """
    import socket

    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    for candidate in range(port, port + 3):
        with socket.socket(family) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((host, candidate))
            except OSError:
                return False
    return True


def format_address(host: str, port: int) -> str:
    """Format an address as HOST:PORT, which `parse_address` accepts. An IPv6 address is enclosed in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def parse_address(text: str, port: int = DEFAULT_PORT) -> tuple[str, int]:
    """Parse `host`, `host:port`, `[v6]:port` or a plain IPv6 address into a (host, port) pair.

    Raises:
        ConfigError: the text has none of these forms.
    """
    host, colon, number = text.rpartition(":")
    if text.startswith("["):
        host, _, rest = text[1:].partition("]")
        number, colon = rest.removeprefix(":"), rest[:1]
    elif not colon or ":" in host:
        host, number, colon = text, "", ""
    if not _is_host(host) or (colon and not (number.isdigit() and 1 <= int(number) <= 65533)):
        raise ConfigError(f"{text!r} is not an address: use HOST:PORT, e.g. 192.168.1.7:{port} or [fe80::1]:{port}")
    return host, int(number) if colon else port

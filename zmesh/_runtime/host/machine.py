"""Detects this machine's resources and addresses, and validates a node's settings at start-up."""

import contextlib
import math
import os
import re
import sys
from typing import TYPE_CHECKING, Any

from zmesh import _system
from zmesh._base.dataclass import dataclass
from zmesh._options.limits import AMOUNT_MAX, is_amount, is_text
from zmesh._options.tasks import ACCELERATOR
from zmesh._runtime.host import gpus
from zmesh._system import cgroups
from zmesh._wire.constraints import LABEL, UNIT, is_constraint
from zmesh.exceptions import ConfigError

if TYPE_CHECKING:
    import socket  # imported lazily, because most programs use a running node

# The default base port. A node also uses the next two ports. All three are below the ephemeral range
# (ip_local_port_range), so outgoing connections never occupy them.
DEFAULT_PORT = 27700
PORTS = range(DEFAULT_PORT, DEFAULT_PORT + 1000, 10)  # tried in turn if no port was given
CONNECT_TIMEOUT_S = 2.0  # a host that has not responded within this time counts as unreachable
_OPTIONS = {"CPU": "num_cpus", "GPU": "num_gpus", "memory": "memory"}  # {resource: the option that sets it}
_claims: "list[socket.socket]" = []  # sockets that reserve this process's base port until the process exits
WILDCARDS = ("0.0.0" + ".0", "::", "*")
_NAME = r"[A-Za-z0-9._-]{1,255}"
COMPRESSIONS = ("none", "lz4")
SPILL_BYTES_MAX = 1 << 62  # effectively unlimited: by default, spilling may use the whole disk
MEMORY_LIMIT_MIN = 16 << 20
STORE_FRACTION = 0.3  # the object store's default share of usable memory, as in Ray


def cpus() -> int:
    """Return the number of CPUs that this process may use.

    This is the size of the CPU affinity mask or the cgroup's CPU quota, whichever is smaller, rounded up.
    """
    allowed = len(_system.allowed_cpus())
    return math.ceil(min(allowed, cgroups.cpu_limit() or allowed))


def physical_memory_bytes() -> int:
    """Return the memory of this machine, in bytes."""
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def memory_bytes() -> int:
    """Return the memory this process may use, in bytes."""
    return min([physical_memory_bytes(), *cgroups.memory_limits().values()])


def host_memory_share() -> float:
    """Return the share of this machine's memory that is in use."""
    available, total = _system.host_memory()
    return 1 - available / total if total else 0.0


def accelerators() -> dict[str, int]:
    """Return a resource for each GPU model in this machine, e.g. {"accelerator_type:A100": 1}."""
    names = [name for name in gpus.installed() if name]
    # Also offer RTX model names with spaces, which is how earlier releases spelled them.
    names += [name.replace("-", " ") for name in names if name.startswith("RTX-")]
    return {f"{ACCELERATOR}{name}": 1 for name in names}


def python_minor() -> str:
    """Return the minor version of this Python, e.g. "3.11". Pickled code works only within one minor version."""
    return f"{sys.version_info.major}.{sys.version_info.minor}"


def numpy_version() -> str:
    """Return the installed NumPy version, or "" if it is unknown. NumPy is not imported, because that is slow."""
    with contextlib.suppress(OSError, StopIteration):
        folder = next(path for path in sys.path if os.path.isdir(os.path.join(path, "numpy")))
        name = next(name for name in os.listdir(folder or ".") if name.startswith("numpy-") and name.endswith("-info"))
        _, version, *_ = name.rpartition(".")[0].split("-")
        return version
    return ""


def total_resources(settings: dict[str, Any]) -> dict[str, int]:
    """Return a node's total resources under these settings, as fixed-point integers (10,000 means 1.0).

    Raises:
        ConfigError: an amount or a name is invalid.
    """
    usable_bytes = min(filter(None, (memory_bytes(), memory_limit(settings))), default=0)
    amounts: dict[str, Any] = {
        "CPU": cpus() if settings.get("num_cpus") is None else settings["num_cpus"],
        "GPU": len(gpus.visible()) if settings.get("num_gpus") is None else settings["num_gpus"],
        "memory": usable_bytes if settings.get("memory") is None else settings["memory"],
    }
    for name in settings.get("resources") or {}:
        if name in amounts:
            raise ConfigError(f"resources must not contain {name!r}: use the option {_OPTIONS[name]}")
        if is_constraint(name):
            raise ConfigError(f"{name!r} cannot be the name of a resource: to label a node, use --label KEY=VALUE")
        if "@" in name:
            raise ConfigError(f"the name of a resource must not contain '@', as {name!r} does")
        if not is_text(name):
            raise ConfigError(f"the name of a resource must be a string that can be encoded as UTF-8, not {name!r}")
    amounts = (accelerators() if amounts["GPU"] else {}) | amounts | (settings.get("resources") or {})
    if isinstance(amounts["GPU"], float) and amounts["GPU"] != int(amounts["GPU"]):
        raise ConfigError(f"num_gpus of a node must be an integer; got {amounts['GPU']!r}")
    for name, amount in amounts.items():
        if not is_amount(amount):
            raise ConfigError(f"{_OPTIONS.get(name, name)} must be a number from 0 to {AMOUNT_MAX:.0e}, not {amount!r}")
    variable = gpus.variable()
    if variable and 0 < len(gpus.visible()) < amounts["GPU"]:
        raise ConfigError(
            f"num_gpus is {amounts['GPU']:g}, but {variable}={os.environ[variable]} names only {len(gpus.visible())}: "
            f"lower num_gpus, or name more GPUs in {variable}"
        )
    return {name: round(amount * UNIT) for name, amount in amounts.items() if amount} | _label_resources(settings)


def _label_resources(settings: dict[str, Any]) -> dict[str, int]:
    """Return the resources that represent a node's labels. Their amounts are practically unlimited."""
    labels = settings.get("labels") or {}
    names = [name for key, value in labels.items() for name in (f"{LABEL}{key}", f"{LABEL}{key}={value}")]
    return dict.fromkeys(names, 1 << 40)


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


def store_bytes(settings: dict[str, Any]) -> int:
    """Return the size of the object store in bytes.

    Raises:
        ConfigError: the configured size is less than 1 MiB, or more than the memory of this machine.
    """
    size = settings.get("store_bytes")
    if size is None:
        return int(memory_bytes() * STORE_FRACTION)
    if not isinstance(size, int):
        raise ConfigError(f"object_store_memory must be a number of bytes, such as 2 * 10**9; got {size!r}")
    if size < 1 << 20:
        raise ConfigError(f"the object store must have at least {1 << 20:,} bytes, not {size!r}")
    if size > memory_bytes():
        raise ConfigError(f"the object store cannot have {size:,} bytes: this machine has {memory_bytes():,} in total")
    return size


@dataclass(slots=True, frozen=True)
class SpillSettings:
    """Where objects are written when the store is full."""

    directory: str
    bytes_max: int  # 0 disables spilling
    compression: str


def spill_settings(settings: dict[str, Any]) -> SpillSettings:
    """Check the settings for spilling and return them. The directory is created if it does not exist.

    Raises:
        ConfigError: the directory cannot be written, or a value is invalid.
    """
    compression = settings.get("spill_compression") or "none"
    if compression not in COMPRESSIONS:
        raise ConfigError(f"spill_compression must be one of {', '.join(COMPRESSIONS)}, not {compression!r}")
    bytes_max = settings.get("spill_bytes_max")
    if bytes_max is not None and (not isinstance(bytes_max, int) or bytes_max < 0):
        raise ConfigError(
            f"spill_bytes_max must be a number of bytes, 0 to write nothing to disk, or None, not {bytes_max!r}"
        )
    if bytes_max is None:
        bytes_max = SPILL_BYTES_MAX
    configured = settings.get("spill_directory")
    if configured:
        if bytes_max and not _usable(configured):
            raise ConfigError(
                f"spill_directory must be a directory in which this user can create files, not {configured!r}"
            )
        return SpillSettings(configured, bytes_max, compression)
    cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    candidates = (f"{cache}/zmesh", f"/var/tmp/zmesh-{os.getuid()}")
    # Skip relative paths: "~" stays unexpanded if the user has no home directory.
    usable = [path for path in candidates if os.path.isabs(path) and _usable(path)]
    directory = next((path for path in usable if not _system.is_in_memory(path)), next(iter(usable), ""))
    return SpillSettings(directory, bytes_max if directory else 0, compression)


def _usable(path: str) -> bool:
    """Return whether this user can write files to a directory. The directory is created if it does not exist."""
    try:
        os.makedirs(path, 0o700, exist_ok=True)
        # Test by creating a file, because for root the permission bits do not show whether a directory is writable.
        os.close(_system.unnamed_file(path))
    except OSError:
        return False
    return True


def memory_limit(settings: dict[str, Any]) -> int:
    """Return the combined memory limit of a node's workers in bytes, or 0 if there is no limit.

    Raises:
        ConfigError: the limit is not an integer, or is too small.
    """
    limit = settings.get("memory_limit") or 0
    if not isinstance(limit, int) or limit < 0:
        raise ConfigError(f"memory_limit must be a number of bytes, not {limit!r}")
    if 0 < limit < MEMORY_LIMIT_MIN:
        text = f"memory_limit must be at least {MEMORY_LIMIT_MIN:,} bytes, which one worker needs, not {limit:,}"
        raise ConfigError(text)
    return limit


def memory_shares(settings: dict[str, Any]) -> tuple[float, float]:
    """Return two memory usage thresholds: a node stops starting tasks at the first, and kills tasks at the second.

    Raises:
        ConfigError: a threshold is not a positive number, or the first exceeds the second.
    """
    from zmesh._core.scheduling.memory_monitor import KILL_AT, STEADY_AT

    steady, kill = settings.get("memory_steady_at", STEADY_AT), settings.get("memory_kill_at", KILL_AT)
    if not (isinstance(steady, int | float) and isinstance(kill, int | float) and 0 < steady <= kill):
        raise ConfigError(
            f"memory_steady_at must be above 0 and at most memory_kill_at, but they are {steady!r} and {kill!r}"
        )
    return steady, kill

"""Detects this machine's CPUs, memory and disk space, and validates the settings that give a node its share."""

import os
from typing import Any

from zmesh import _system
from zmesh._base.dataclass import dataclass
from zmesh._options.limits import AMOUNT_MAX, TRUSTED_LABEL, is_amount, is_text
from zmesh._options.tasks import ACCELERATOR
from zmesh._runtime.host import gpus
from zmesh._system import cgroups
from zmesh._wire.constraints import LABEL, UNIT, is_constraint
from zmesh.exceptions import ConfigError

_OPTIONS = {"CPU": "num_cpus", "GPU": "num_gpus", "memory": "memory"}  # {resource: the option that sets it}
COMPRESSIONS = ("none", "lz4")
SPILL_BYTES_MAX = 1 << 62  # effectively unlimited: by default, spilling may use the whole disk
MEMORY_LIMIT_MIN = 16 << 20
STORE_FRACTION = 0.3  # the object store's default share of usable memory, as in Ray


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
    return {f"{ACCELERATOR}{name}": 1 for name in gpus.installed() if name}


def total_resources(settings: dict[str, Any]) -> dict[str, int]:
    """Return a node's total resources under these settings, as fixed-point integers (10,000 means 1.0).

    Raises:
        ConfigError: an amount or a name is invalid.
    """
    usable_bytes = min(filter(None, (memory_bytes(), memory_limit(settings))), default=0)
    amounts: dict[str, Any] = {
        "CPU": cgroups.usable_cpus() if settings.get("num_cpus") is None else settings["num_cpus"],
        "GPU": len(gpus.visible()) if settings.get("num_gpus") is None else settings["num_gpus"],
        "memory": usable_bytes if settings.get("memory") is None else settings["memory"],
    }
    custom = settings.get("resources") or {}
    for name in custom:
        _check_custom_name(name)
    amounts = (accelerators() if amounts["GPU"] else {}) | amounts | custom
    _check_amounts(amounts)
    return {name: round(amount * UNIT) for name, amount in amounts.items() if amount} | _label_resources(settings)


def _check_custom_name(name: str) -> None:
    if name in _OPTIONS:
        raise ConfigError(f"resources must not contain {name!r}: use the option {_OPTIONS[name]}")
    if is_constraint(name):
        raise ConfigError(f"{name!r} cannot be the name of a resource: to label a node, use --label KEY=VALUE")
    if "@" in name:
        raise ConfigError(f"the name of a resource must not contain '@', as {name!r} does")
    if not is_text(name):
        raise ConfigError(f"the name of a resource must be a string that can be encoded as UTF-8, not {name!r}")


def _check_amounts(amounts: dict[str, Any]) -> None:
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


def _label_resources(settings: dict[str, Any]) -> dict[str, int]:
    """Return the resources that represent a node's labels. Their amounts are practically unlimited."""
    labels = dict(settings.get("labels") or {})
    if settings.get("trusted_network"):
        labels[TRUSTED_LABEL] = "true"
    names = [name for key, value in labels.items() for name in (f"{LABEL}{key}", f"{LABEL}{key}={value}")]
    return dict.fromkeys(names, 1 << 40)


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

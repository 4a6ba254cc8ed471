"""The CPU and memory limits of this process's cgroups, in version 1 and version 2.

A limit may be set at any level: a container has it at the root of what it sees, a SLURM job or a systemd service
further down. The smallest one along the path applies.

Source: cgroups(7), and the kernel's admin-guide/cgroup-v2 and admin-guide/cgroup-v1/memory.
"""

import contextlib
import math
import os

from zmesh import _system

PROC = "/proc/self"
_UNLIMITED_BYTES = 1 << 62  # version 1 reports "no limit" as a number just below 2**63
# Version 1 has both spellings; those with `total_` include the descendants, as its usage does.
_FILE_CACHE = (("total_inactive_file", "total_active_file"), ("inactive_file", "active_file"))


def usable_cpus() -> int:
    """Return the number of CPUs that this process may use.

    This is the size of the CPU affinity mask or the cgroup's CPU quota, whichever is smaller, rounded up.
    """
    allowed = len(_system.allowed_cpus())
    return math.ceil(min(allowed, cpu_limit() or allowed))


def cpu_limit() -> float | None:
    """Return the smallest CPU quota in CPUs, or None if there is none."""
    quotas = []
    for directory in _directories("cpu"):
        text = _read(directory, "cpu.max")
        text = text or f"{_read(directory, 'cpu.cfs_quota_us')} {_read(directory, 'cpu.cfs_period_us')}"
        with contextlib.suppress(ValueError, ZeroDivisionError):  # "max", or no such files
            quota, period = map(int, text.split())
            if quota > 0:
                quotas.append(quota / period)
    return min(quotas, default=None)


def memory_limits() -> dict[str, int]:
    """Return {directory: its limit in bytes} of the cgroups around this process that limit memory."""
    return {directory: limit for directory in _directories("memory") if (limit := _memory_limit(directory))}


def memory_share(directory: str) -> float:
    """Return the share of a cgroup's memory limit that is in use, without the file cache, which can be reclaimed."""
    with contextlib.suppress(ValueError, ZeroDivisionError):
        used = int(_read(directory, "memory.current") or _read(directory, "memory.usage_in_bytes"))
        stat = dict(line.split() for line in _read(directory, "memory.stat").splitlines())
        names = next((names for names in _FILE_CACHE if names[0] in stat), ())
        return max(0, used - sum(int(stat.get(name, 0)) for name in names)) / _memory_limit(directory)
    return 0.0


def _memory_limit(directory: str) -> int:
    text = _read(directory, "memory.max") or _read(directory, "memory.limit_in_bytes")
    return int(text) if text.isdecimal() and int(text) < _UNLIMITED_BYTES else 0


def _directories(controller: str) -> list[str]:
    """Return the directories of this process's cgroup and of its visible ancestors, for a controller."""
    if not _system.IS_LINUX:
        return []
    memberships = [line.split(":", 2) for line in _read(PROC, "cgroup").splitlines()]
    paths = {name: path for _, names, path in memberships for name in names.split(",")}
    is_v1 = controller in paths  # on a hybrid system each controller belongs to one of the versions
    path = paths.get(controller if is_v1 else "", "/")
    found: list[str] = []
    for line in _read(PROC, "mountinfo").splitlines():
        mount, _, filesystem = line.partition(" - ")
        kind, options = filesystem.partition(" ")[0], filesystem.rpartition(" ")[2].split(",")
        if (kind == "cgroup" and controller in options) if is_v1 else kind == "cgroup2":
            root, mount_point = map(_unescaped, mount.split(" ")[3:5])
            # A container may have only its own cgroup mounted, while the path is still that of the host.
            is_below = f"{path}/".startswith(f"{root.rstrip('/')}/") and "/../" not in f"{path}/"
            parts = [part for part in path[len(root) :].split("/") if part] if is_below else []
            found += [os.path.join(mount_point, *parts[:depth]) for depth in range(len(parts) + 1)]
    return found


def _unescaped(path: str) -> str:
    """Undo the octal escapes of mountinfo; see proc_pid_mountinfo(5)."""
    first, *rest = path.split("\\")
    return first + "".join(chr(int(part[:3], 8)) + part[3:] for part in rest)


def _read(directory: str, name: str) -> str:
    try:
        with open(os.path.join(directory, name), "rb") as file:
            return os.fsdecode(file.read()).strip()
    except OSError:
        return ""

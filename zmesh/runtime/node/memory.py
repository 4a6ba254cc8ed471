"""Measures the memory in use: of this host, of the cgroups of this process, and of single processes."""

import contextlib
import os

from zmesh.runtime.host import cgroups, machine

_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


class MemoryGauge:
    """Reads shares of the memory that are in use, some 50 microseconds a time.

    Args:
        limit_bytes: what the workers of this node may use together; 0: what the host and the cgroup have.
    """

    def __init__(self, limit_bytes: int = 0) -> None:
        self.limit_bytes = limit_bytes
        self._cgroups = list(cgroups.memory_limits())

    def read(self, anonymous_bytes: int) -> float:
        """Return the largest of the shares in use: of the limit, of the cgroup, of the host.

        Args:
            anonymous_bytes: what the workers use.
        """
        shares = [machine.host_memory_share(), *map(cgroups.memory_share, self._cgroups)]
        if self.limit_bytes:
            shares.append(anonymous_bytes / self.limit_bytes)
        return max(shares)


def anonymous_bytes(pid: int) -> int:
    """Return the memory that only this process has, without shared memory and files; 0 if it is gone."""
    with contextlib.suppress(OSError, ValueError), open(f"/proc/{pid}/statm") as file:
        _, resident, shared = file.read().split()[:3]
        return max(0, int(resident) - int(shared)) * _PAGE_BYTES
    return 0

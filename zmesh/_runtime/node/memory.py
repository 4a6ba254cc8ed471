"""Measures the memory in use: of this host, and of the cgroups of this process."""

from zmesh._runtime.host import machine
from zmesh._system import cgroups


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

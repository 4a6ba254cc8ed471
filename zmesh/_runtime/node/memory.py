"""Measures the memory usage of this host and of this process's cgroups."""

from zmesh._runtime.host import capacity
from zmesh._system import cgroups


class MemoryGauge:
    """Reads the fraction of memory that is in use.

    Args:
        limit_bytes: the combined limit for this node's workers. If it is 0, only the host and cgroup limits apply.
    """

    def __init__(self, limit_bytes: int = 0) -> None:
        self.limit_bytes = limit_bytes
        self._cgroups = list(cgroups.memory_limits())

    def read(self, anonymous_bytes: int) -> float:
        """Return the memory usage as a fraction of the host's memory, a cgroup's limit or `limit_bytes`.

        The highest of these fractions is returned.

        Args:
            anonymous_bytes: the private memory of all workers.
        """
        shares = [capacity.host_memory_share(), *map(cgroups.memory_share, self._cgroups)]
        if self.limit_bytes:
            shares.append(anonymous_bytes / self.limit_bytes)
        return max(shares)

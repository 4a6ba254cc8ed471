"""Passes the niceness, CPU affinity, resource limits and file descriptors of `zmesh map` on to its jobs.

Jobs do not inherit this state automatically, because they are children of workers.
"""

import contextlib
import fcntl
import os
import re
import resource
import stat
from typing import Any, NamedTuple

from zmesh import _system

# The resource limits to pass on, under the names that `prlimit` uses. The limit on open files is omitted, because every
# zmesh process raises that limit.
LIMITS = ("as", "core", "cpu", "data", "fsize", "nproc", "stack")
_DESCRIPTOR = rf"(?:(?:{'|'.join(_system.OWN_DESCRIPTOR_DIRECTORIES)})/|[<>]&)(\d+)"


class InheritedState(NamedTuple):
    """The state that a process passes on to its children."""

    pid: int
    niceness: int
    cpus: frozenset[int]  # the CPU affinity
    limits: dict[str, tuple[int, int]]  # the (soft, hard) value of each resource limit in LIMITS
    descriptors: dict[int, int]  # the `os.open` flags of each inherited file descriptor above 2

    @classmethod
    def of_this_process(cls) -> "InheritedState":
        """Capture the state of the current process."""
        descriptors = {}
        for number in _system.open_descriptors():
            # The list includes the descriptor that was used to read it, which is closed by now.
            with contextlib.suppress(OSError):
                flags = fcntl.fcntl(number, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND)
                # Skip regular files opened for writing without O_APPEND. Each job would reopen the file with its own
                # offset, and overwrite what the others write.
                overwrites = flags in (os.O_WRONLY, os.O_RDWR) and stat.S_ISREG(os.fstat(number).st_mode)
                if (
                    number > 2
                    and os.get_inheritable(number)
                    and not overwrites
                    and _system.descriptor_path(os.getpid(), number)
                ):
                    descriptors[number] = flags
        limits = {name: resource.getrlimit(getattr(resource, f"RLIMIT_{name.upper()}")) for name in LIMITS}
        return cls(os.getpid(), os.nice(0), frozenset(_system.allowed_cpus()), limits, descriptors)

    def launcher(self, nice: int | None, *, on_origin: bool) -> list[str]:
        """Return a command prefix, such as `nice -n 5`, that applies this state to a job. The prefix may be empty.

        Args:
            nice: The value of --nice. If None, jobs get the captured niceness or the worker's niceness, whichever is
                higher.
            on_origin: Whether this host runs `zmesh map`. CPU affinity and limits are not applied on other hosts.
        """
        own = self.of_this_process()
        increment = max(0, self.niceness - own.niceness) if nice is None else nice - own.niceness
        words = ["nice", "-n", str(increment)] if increment else []
        if not on_origin:
            return words
        cpus = self.cpus & own.cpus
        limits = {}
        for name, (soft, _) in self.limits.items():
            own_soft, own_hard = own.limits[name]
            limit = min(soft, own_hard, key=_unsigned)
            if limit != own_soft:
                limits[name] = limit
        return words + _system.restricting_prefix(() if cpus == own.cpus else cpus, limits)

    def reopen_actions(self, command: str) -> list[tuple[Any, ...]]:
        """Return `os.posix_spawn` file actions to reopen each inherited descriptor that the command refers to."""
        mentioned = {int(number) for number in re.findall(_DESCRIPTOR, command)} if self.descriptors else ()
        return [
            (os.POSIX_SPAWN_OPEN, number, _system.descriptor_path(self.pid, number), self.descriptors[number], 0)
            for number in mentioned
            if number in self.descriptors
        ]


def _unsigned(limit: int) -> int:
    """Return a sort key for a resource limit. A negative limit means "unlimited", and sorts last."""
    return limit % (1 << 64)

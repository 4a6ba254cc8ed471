"""What a job would inherit as a child of `zmesh map`: niceness, CPUs, limits, descriptors. Its parent is a worker."""

import contextlib
import fcntl
import os
import re
import resource
import stat
from typing import Any, NamedTuple

# As `prlimit` calls them. That of open files is left out: zmesh raises it in each of its processes.
LIMITS = ("as", "core", "cpu", "data", "fsize", "nproc", "stack")
_DESCRIPTOR = r"(?:/dev/fd/|/proc/self/fd/|[<>]&)(\d+)"


class Inherited(NamedTuple):
    """The state of a process."""

    pid: int
    niceness: int
    cpus: frozenset[int]  # on which it may run
    limits: dict[str, tuple[int, int]]  # {one of LIMITS: (soft, hard)}
    descriptors: dict[int, int]  # {one that it has inherited, beyond the standard ones: its flags}

    @classmethod
    def of_this_process(cls) -> "Inherited":
        """Return it."""
        descriptors = {}
        for number in map(int, os.listdir("/proc/self/fd")):
            with contextlib.suppress(OSError):  # that of the listing is closed by now
                flags = fcntl.fcntl(number, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND)
                # A job opens it anew. At a position of its own it would write over what others write.
                overwrites = flags in (os.O_WRONLY, os.O_RDWR) and stat.S_ISREG(os.fstat(number).st_mode)
                if number > 2 and os.get_inheritable(number) and not overwrites:
                    descriptors[number] = flags
        limits = {name: resource.getrlimit(getattr(resource, f"RLIMIT_{name.upper()}")) for name in LIMITS}
        return cls(os.getpid(), os.nice(0), frozenset(os.sched_getaffinity(0)), limits, descriptors)

    def launcher(self, nice: int | None, *, at_home: bool) -> list[str]:
        """Return the words before a command that give it this state; none if children of the caller have it.

        Args:
            nice: the niceness; None: that of this state, or a higher one.
            at_home: the caller is on the host of that process. CPUs and limits say nothing of other hosts.
        """
        own = self.of_this_process()
        more = max(0, self.niceness - own.niceness) if nice is None else nice - own.niceness
        words = ["nice", "-n", str(more)] if more else []
        if not at_home:
            return words
        if (cpus := self.cpus & own.cpus) and cpus != own.cpus:
            words += ["taskset", "--cpu-list", ",".join(map(str, cpus))]
        wanted = {name: min(soft, own.limits[name][1], key=_unsigned) for name, (soft, _) in self.limits.items()}
        limits = [f"--{name}={soft}:" for name, soft in wanted.items() if soft != own.limits[name][0]]
        return [*words, "prlimit", *limits] if limits else words

    def openings(self, command: str) -> list[tuple[Any, ...]]:
        """Return the file actions of os.posix_spawn that open those descriptors of this host that a command names."""
        named = {int(number) for number in re.findall(_DESCRIPTOR, command)} if self.descriptors else ()
        return [
            (os.POSIX_SPAWN_OPEN, number, f"/proc/{self.pid}/fd/{number}", self.descriptors[number], 0)
            for number in named
            if number in self.descriptors
        ]


def _unsigned(limit: int) -> int:
    """Return a number by which limits compare: that of no limit is negative."""
    return limit % (1 << 64)

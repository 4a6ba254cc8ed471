"""The record locks (fcntl) that processes on other hosts than the program's hold on one file.

The export is a single process, so the kernel cannot tell these owners apart. This table decides between them, and the
export holds the union of their locks against the processes of its own machine.
"""

from typing import NamedTuple

from zmesh._runtime.share.protocol import EXCLUSIVE_LOCK, UNLOCK


class Lock(NamedTuple):
    """A range of bytes, which excludes `end`."""

    node: bytes
    owner: int
    handle: int
    kind: int
    start: int
    end: int


class LockTable:
    """The locks on one file."""

    def __init__(self) -> None:
        self.locks: list[Lock] = []

    def conflict(self, wanted: Lock) -> Lock | None:
        """Return a lock of another owner that prevents this one."""
        if wanted.kind == UNLOCK:
            return None
        for lock in self.locks:
            if _overlap(lock, wanted) and not _same_owner(lock, wanted) and EXCLUSIVE_LOCK in (lock.kind, wanted.kind):
                return lock
        return None

    def apply(self, new: Lock) -> None:
        """Replace what an owner holds in a range."""
        kept = [new] if new.kind != UNLOCK else []
        for lock in self.locks:
            if _overlap(lock, new) and _same_owner(lock, new):
                rests = lock._replace(end=new.start), lock._replace(start=new.end)
                kept += [rest for rest in rests if rest.start < rest.end]
            else:
                kept.append(lock)
        self.locks = kept

    def gaps(self, start: int, end: int) -> list[tuple[int, int]]:
        """Return the parts of a range that nobody has locked."""
        gaps = []
        for lock in sorted(self.locks, key=lambda lock: lock.start):
            gaps.append((start, min(lock.start, end)))
            start = max(start, lock.end)
        return [(first, last) for first, last in (*gaps, (start, end)) if first < last]


def _overlap(a: Lock, b: Lock) -> bool:
    return a.start < b.end and b.start < a.end


def _same_owner(a: Lock, b: Lock) -> bool:
    return (a.node, a.owner) == (b.node, b.owner)

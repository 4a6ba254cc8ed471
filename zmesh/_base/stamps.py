"""Tells whether two hosts share a file or directory, or merely have one at the same path.

One host makes a stamp, and the other checks it. Where a file may be created, use `marker`, which is exact on any file
system. Otherwise `stamp` relies on the inode number, which a mount must preserve, and on the ctime.
"""

import contextlib
import os
from collections.abc import Callable

Stamp = tuple[str, int, int]  # (path, inode number, ctime in ns)

# On other hosts, the upper bits of a shared file's inode number tell the program's disks apart, so they do not count.
INODE_BITS = 48
INODE_MASK = (1 << INODE_BITS) - 1
_ANY_INODE, _MISSING = 0, -1
is_fenced: Callable[[str], bool] | None = None  # in a worker: whether using a path would fail the task


def marker(path: str) -> Stamp:
    """Create an empty file and return its stamp. The caller chooses a name that is never reused, and removes it."""
    with open(path, "wb"):
        return path, _ANY_INODE, 0


def stamp(path: str) -> Stamp:
    """Renew the ctime of a file or directory, and return its stamp.

    The inode number alone does not identify a directory: it is equal on hosts from one image, and at mount points.
    """
    with contextlib.suppress(OSError, ValueError):
        status = os.stat(path)
        try:
            os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
        except PermissionError:  # only the owner may keep the times, but whoever may write can renew them
            os.utime(path)
    return read(path)


def read(path: str) -> Stamp:
    """Return the stamp of a path as it is."""
    if is_fenced is not None and is_fenced(path):
        return path, _MISSING, 0
    with contextlib.suppress(OSError, ValueError), contextlib.ExitStack() as stack:
        fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK)  # unlike `stat`, this refreshes the attribute cache of NFS
        stack.callback(os.close, fd)
        status = os.fstat(fd)
        return path, status.st_ino & INODE_MASK, status.st_ctime_ns
    with contextlib.suppress(OSError, ValueError):  # it is not readable
        status = os.stat(path)
        return path, status.st_ino & INODE_MASK, status.st_ctime_ns
    return path, _MISSING, 0


def matches(earlier: Stamp, later: Stamp) -> bool:
    """Return whether two stamps are of one file or directory."""
    (_, inode, changed_ns), (_, later_inode, later_changed_ns) = earlier, later
    return later_inode != _MISSING and inode in (_ANY_INODE, later_inode) and later_changed_ns >= changed_ns


def is_shared(theirs: Stamp) -> bool:
    """Return whether this host has the very file or directory that another host has stamped."""
    return matches(theirs, read(theirs[0]))


def is_unchanged(theirs: Stamp) -> bool:
    """Return whether a path still has exactly another host's stamp, which leaves no doubt that it is shared.

    Hosts cloned from one image have equal inode numbers, so a later ctime may be that of another file.
    """
    return tuple(theirs) == read(theirs[0])  # JSON turns a stamp into a list

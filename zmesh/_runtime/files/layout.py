"""What a driver tells workers about its directory, apart from the files themselves."""

import contextlib
import json
import os
import zlib
from collections.abc import Mapping, Sequence
from typing import NamedTuple


class Layout(NamedTuple):
    """Accompanies the package of a program's directory. The defaults stand for a driver that runs zmesh 0.2 or 0.3."""

    revision: int = 0  # increases whenever the driver sends other contents
    stamps: Mapping[str, Sequence[int]] = {}  # of the directory and the driver's working directory, by path
    directories: Sequence[str] = ()  # those without files
    omitted: Mapping[str, str] | None = None  # see `archives.Selection`
    incomplete: Sequence[str] = ()  # see `archives.Selection`

    def is_shared(self, directory: str) -> bool:
        """Return whether a directory of this host is the driver's directory at the same path."""
        if directory not in self.stamps:
            return False
        (inode, changed_ns), (own_inode, own_changed_ns) = self.stamps[directory], _read_stamp(directory)
        return own_inode == inode and own_changed_ns >= changed_ns


def stamp(directory: str) -> tuple[int, int]:
    """Renew a directory's ctime, and return its inode number and ctime.

    The inode number alone does not identify a directory: it is equal on hosts from one image, and at mount points.
    """
    with contextlib.suppress(OSError):
        status = os.stat(directory)
        os.utime(directory, ns=(status.st_atime_ns, status.st_mtime_ns))
    return _read_stamp(directory)


def _read_stamp(directory: str) -> tuple[int, int]:
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        fd = os.open(directory, os.O_RDONLY)  # unlike `stat`, this refreshes the attribute cache of NFS
        stack.callback(os.close, fd)
        status = os.fstat(fd)
        return status.st_ino, status.st_ctime_ns
    return -1, 0


def encode(layout: Layout) -> bytes:
    """Return a layout as the value of a task option."""
    return zlib.compress(json.dumps(layout).encode())


def decode(data: bytes | None) -> Layout:
    """Undo `encode`. Fields that later releases have added are ignored."""
    return Layout() if data is None else Layout(*json.loads(zlib.decompress(data))[: len(Layout._fields)])

"""Makes files survive a power failure. A checkpoint needs that before an older one may be deleted."""

import errno
import os

from zmesh._system.exports import write_through


def sync(path: str) -> None:
    """Wait until a file, or the list of a directory's entries, is on the disk."""
    fd = os.open(path, os.O_RDONLY)
    try:
        write_through(fd)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):  # the file system cannot do that
            raise
    finally:
        os.close(fd)


def sync_tree(top: str) -> None:
    """Wait until a directory and everything in it is on the disk. A missing one is skipped."""
    for folder, _, names in os.walk(top):
        paths = (os.path.join(folder, name) for name in names)
        for path in (*filter(os.path.isfile, paths), folder):
            sync(path)

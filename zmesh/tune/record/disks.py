"""Tells network file systems from local ones."""

import contextlib
import os

MOUNTS = "/proc/self/mountinfo"
_NETWORK = (  # how the names of their types begin; FUSE has sshfs, GlusterFS and the mounts of object stores
    *("nfs", "cifs", "smb", "lustre", "gpfs", "beegfs", "ceph", "panfs", "wekafs", "afs", "pvfs2", "gfs2", "ocfs2"),
    *("9p", "virtiofs", "fuse."),
)


def is_on_network(path: str) -> bool:
    """Return whether other hosts may open a file too."""
    with contextlib.suppress(OSError), open(MOUNTS, errors="replace") as mounts:
        device = os.stat(path).st_dev
        number = f"{os.major(device)}:{os.minor(device)}"
        return any(line.split()[2] == number and line.partition(" - ")[2].startswith(_NETWORK) for line in mounts)
    return False

"""Detection of network file systems, on which SQLite cannot use a write-ahead log."""

from zmesh import _system

_NETWORK = (  # prefixes of file system types; FUSE covers sshfs, GlusterFS and mounted object stores
    "nfs",
    "cifs",
    "smb",
    "lustre",
    "gpfs",
    "beegfs",
    "ceph",
    "panfs",
    "wekafs",
    "afs",
    "pvfs2",
    "gfs2",
    "ocfs2",
    "9p",
    "virtiofs",
    "fuse.",
    "macfuse",
    "afpfs",
    "webdav",
)


def is_on_network(path: str) -> bool:
    """Return whether a path is on a file system that other hosts may also access."""
    return _system.file_system_type(path).startswith(_NETWORK)

"""Detects whether the driver's directory, as seen on this host, is on a shared file system or is an outdated copy.

A shared directory must be used in place, because tasks write their results there. Its files may have been edited since
the driver zipped them, so a difference alone does not prove that the directory is an outdated copy. The directory
counts as shared if it has the same inode number as the driver's, and every file that differs was changed later than all
the files that were zipped.
"""

import os
import zlib
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from zmesh._options.archives import digest_of


class Fingerprint(NamedTuple):
    """A summary of the files that the driver zipped, as they were on the driver's host."""

    names: bytes  # the files' relative paths, compressed
    metadata: str  # a digest of the files' sizes and modification times
    inode: int  # the inode number of the directory
    changed_ns: int  # the latest ctime among the files


def fingerprint(root: str, names: Sequence[str]) -> Fingerprint:
    """Return a fingerprint of the named files in `root`, computed from their metadata."""
    stats = [_stat(os.path.join(root, name)) for name in names]
    metadata = digest_of(repr([(stat.st_size, stat.st_mtime_ns) for stat in stats]).encode())
    packed = zlib.compress(os.fsencode("\0".join(names)))
    return Fingerprint(packed, metadata, _stat(root).st_ino, max(stat.st_ctime_ns for stat in stats))


def files_to_compare(root: str, theirs: Fingerprint) -> list[str]:
    """Return the files whose contents must be compared with the driver's, because their metadata is inconclusive."""
    names = os.fsdecode(zlib.decompress(theirs.names)).split("\0")
    ours = fingerprint(root, names)
    if ours.metadata == theirs.metadata:
        return []
    if ours.inode != theirs.inode:
        return names
    return [name for name in names if _stat(os.path.join(root, name)).st_ctime_ns < theirs.changed_ns]


def differing_files(root: str, package: str, names: Iterable[str]) -> list[str]:
    """Return those files of an unpacked package that are missing or different in a directory."""
    import filecmp

    packed = [name for name in names if os.path.exists(os.path.join(package, name))]
    _, different, missing = filecmp.cmpfiles(root, package, packed, shallow=False)
    return [*different, *missing]


def link_other_entries(root: str, copy: str) -> None:
    """Symlink the files that exist only in `root`, such as large data sets, into the copy of the driver's files."""
    for name in os.listdir(root):
        source, target = os.path.join(root, name), os.path.join(copy, name)
        if os.path.isdir(target) and not os.path.islink(target) and os.path.isdir(source):
            link_other_entries(source, target)
        elif name != "__pycache__" and not os.path.lexists(target):
            os.symlink(source, target)


def _stat(path: str) -> os.stat_result:
    """Return `os.stat` of a file, or of its directory if the file is missing.

    The directory's ctime shows when the file may have been deleted.
    """
    try:
        return os.stat(path)
    except OSError:
        return _stat(os.path.dirname(path))

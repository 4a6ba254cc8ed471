"""A host's store of the contents of jobs' files, in which equal chunks exist once.

The modification time of a chunk is that of its last use. The managers of unfinished jobs renew it, so eviction needs
no other knowledge, even if several nodes share the cache.
"""

import contextlib
import errno
import os
import shutil
import tempfile
import time
from collections.abc import Iterable

from zmesh._runtime.files.cache import Cache, cache_root
from zmesh._runtime.files.jobs.manifest import Chunk, chunk_of

IN_USE_S = 2 * 3600.0  # a chunk that was used this recently is never evicted
KEPT_S = 7 * 86400.0  # an older one always is
FREE_FRACTION_MIN = 0.1  # those in between are evicted to keep this much of the disk free


def directory() -> str:
    """Return the directory of the store. The cache's own eviction leaves alone what is in `unlocked`."""
    Cache(cache_root()).open_root()
    os.makedirs(path := os.path.join(cache_root(), "unlocked", "job-contents"), 0o700, exist_ok=True)
    return path


def _stored() -> list[tuple[float, int, str]]:
    """Return the time since the last use, the size and the path of each chunk, least recently used first."""
    rows, now = [], time.time()
    with os.scandir(directory()) as listing:
        for entry in listing:
            with contextlib.suppress(FileNotFoundError):
                rows.append((now - entry.stat().st_mtime, entry.stat().st_size, entry.path))
    return sorted(rows, reverse=True)


def capacity(*, keeps_recent: bool = True) -> int:
    """Return how many bytes this host's disk could take after eviction, or with an empty store."""
    evictable = sum(size for age_s, size, _ in _stored() if age_s > IN_USE_S or not keeps_recent)
    return shutil.disk_usage(directory()).free + evictable


def evict(needed: int = 0) -> None:
    """Delete old chunks, and make room for a number of bytes.

    Raises:
        OSError: They do not fit.
    """
    total, _, free = shutil.disk_usage(directory())
    for age_s, size, path in _stored():
        if age_s > KEPT_S or (age_s > IN_USE_S and free < needed + total * FREE_FRACTION_MIN):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path)
                free += size
    if free < needed:
        host = os.uname().nodename
        raise OSError(errno.ENOSPC, f"the job needs {needed:,} bytes in {host}:{cache_root()}, which has {free:,}")


def missing(chunks: Iterable[Chunk]) -> set[Chunk]:
    """Return the chunks that this host lacks, and count the others as used."""
    folder, lacking = directory(), set()
    for digest, size in chunks:
        try:
            os.utime(path := os.path.join(folder, digest))
            if os.stat(path).st_size != size:  # after a power failure
                lacking.add((digest, size))
        except FileNotFoundError:
            lacking.add((digest, size))
    return lacking


def write(contents: Iterable[bytes]) -> None:
    """Store chunks."""
    folder = directory()
    for data in contents:
        fd, temporary = tempfile.mkstemp(dir=folder)
        try:
            with open(fd, "wb") as file:
                file.write(data)
            os.replace(temporary, os.path.join(folder, chunk_of(data)[0]))
        except BaseException:
            os.unlink(temporary)
            raise


def read(chunks: Iterable[Chunk], folder: str = "") -> list[bytes]:
    """Return the contents of chunks.

    Args:
        folder: The result of `directory`, if it is known.

    Raises:
        OSError: One is missing, or was damaged and has been deleted.
    """
    contents, folder = [], folder or directory()
    for chunk in chunks:
        with open(path := os.path.join(folder, chunk[0]), "rb") as file:
            contents.append(file.read())
        if chunk_of(contents[-1]) != chunk:
            os.unlink(path)
            raise OSError(errno.EIO, f"{os.uname().nodename}:{path} was damaged: submit the job again")
    return contents

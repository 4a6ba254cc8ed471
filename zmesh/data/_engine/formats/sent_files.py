"""Lets tasks read the program's local files on hosts that do not share them.

When a run begins on a mesh with such hosts, the program puts the contents of a small source into the object store. A
task reads a file in place if its host has one with the same contents, and otherwise fetches them. Each host must have
the files of a larger source: a task fails if one is missing there, or has another size or is older. A dataset
that is passed to a task or actor takes its files along in the same way. Contents are stored once for all runs.
"""

import contextlib
import functools
import hashlib
import os
import socket
import threading
import time
from collections.abc import Iterable, Sequence
from contextvars import ContextVar
from typing import Any, NamedTuple

import pyarrow as pa

from zmesh._api import functions as api
from zmesh._api import internal
from zmesh._base import stamps
from zmesh.exceptions import ConfigError
from zmesh.runtime_context import get_runtime_context

SENT_BYTES_MAX, SENT_FILES_MAX = 64 << 20, 1000  # the largest source that is sent to other hosts
MTIME_RESOLUTION_S = 2.0  # some tools and file systems round the time of a copy

_reads_in_place = ContextVar("reads_in_place", default=False)
_lock = threading.Lock()
# The (ref, digest) of the files that were stored last, oldest first, by (size, job, path, inode number, ctime).
_stored: dict[tuple[int, str, str, int, int], tuple[Any, bytes]] = {}


class Original(NamedTuple):
    """What other hosts know about a local file of the program.

    Attributes:
        status: The result of `os.stat` in the program.
        content: The ref of its bytes, or None if its source is too large.
        digest: The digest of those bytes.
    """

    path: str
    status: os.stat_result
    content: Any = None
    digest: bytes = b""

    def is_shared(self) -> bool:
        """Return whether this host has the very same file."""
        return stamps.is_unchanged((self.path, self.status.st_ino & stamps.INODE_MASK, self.status.st_ctime_ns))

    def has_local_copy(self) -> bool:
        """Return whether the file at this path on this host can be read in place of the program's."""
        if internal.locate(self.path) != self.path or internal.is_fenced(self.path):
            return False
        try:
            local, original = os.stat(self.path), self.status
        except OSError:
            return False
        is_same_inode = not (local.st_ino ^ original.st_ino) & stamps.INODE_MASK
        if is_same_inode and (local.st_size, local.st_mtime_ns) == (original.st_size, original.st_mtime_ns):
            return True
        if self.content is not None:
            return local.st_size == original.st_size and _digest_of(self.path, local.st_ctime_ns) == self.digest
        is_older = local.st_mtime < original.st_mtime - MTIME_RESOLUTION_S
        if local.st_size != original.st_size:  # a shared file may have grown
            return is_same_inode and not is_older
        return not is_older

    def fetch(self) -> pa.NativeFile:
        """Open the stored contents.

        Raises:
            ConfigError: They were not stored. Unlike an OSError, that is never skipped as a corrupt file.
        """
        if self.content is not None:
            return pa.BufferReader(api.get(self.content))
        if (mounted := internal.locate(self.path)) != self.path or internal.is_fenced(self.path):
            return pa.OSFile(mounted)
        problem = "is missing"
        with contextlib.suppress(OSError):
            problem = "is older" if os.path.getsize(self.path) == self.status.st_size else "has another size"
        raise ConfigError(
            f"{self.path} {problem} on the host {socket.gethostname()}. Local files are sent to other hosts only up to "
            f"{SENT_BYTES_MAX >> 20} MiB in {SENT_FILES_MAX:,} files: copy them again, or use object storage or a "
            "directory that all hosts share, as with ZMESH_SHARE"
        )


@functools.lru_cache(SENT_FILES_MAX)
def _digest_of(path: str, _changed_ns: int) -> bytes:
    with contextlib.suppress(OSError), open(path, "rb") as stream:
        return hashlib.file_digest(stream, "sha256").digest()
    return b""


def may_be_sent(sizes: Sequence[int]) -> bool:
    """Return whether a source whose files have these sizes is small enough to be sent to other hosts."""
    return len(sizes) <= SENT_FILES_MAX and sum(sizes) <= SENT_BYTES_MAX


def has_other_hosts() -> bool:
    """Return whether tasks may run on other hosts."""
    return not is_reading_in_place() and api.is_initialized() and internal.may_use_other_hosts()


def is_reading_in_place() -> bool:
    """Return whether this thread is within `reading_in_place`."""
    return _reads_in_place.get()


def reading_in_place() -> contextlib.AbstractContextManager[object]:
    """Return a context in which sources prepare their files for this process, and so send nothing."""
    return _reads_in_place.set(True)


def capture_source(sizes: Iterable[tuple[str, int]]) -> dict[str, Original | None]:
    """Return {path: its original} for the local files of a source, given each path with its listed size."""
    context, statuses = get_runtime_context(), {}
    is_driver = context.get_task_id() is None and context.get_actor_id() is None
    for path, size in sizes:
        with contextlib.suppress(OSError):  # the task that reads the file reports the error
            # A task may hold a source that was listed on another host. It must not send its own file of that name.
            if (status := os.stat(path)).st_size == size or is_driver:
                statuses[path] = status
    is_small = may_be_sent([status.st_size for status in statuses.values()])
    return {path: _capture(path, status, is_small) for path, status in statuses.items()}


def capture_file(path: str, *, is_source_small: bool) -> Original | None:
    """Return the original of one file of a source, or None if it cannot be read."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return _capture(path, status, is_source_small and status.st_size <= SENT_BYTES_MAX)


def _capture(path: str, status: os.stat_result, has_contents: bool) -> Original | None:
    has_contents = has_contents and not internal.is_named(path)  # a host's snapshot may lack other shared files
    try:
        return Original(path, status, *_store(path, status)) if has_contents else Original(path, status)
    except OSError:
        return None


def _store(path: str, status: os.stat_result) -> tuple[Any, bytes]:
    key = status.st_size, get_runtime_context().get_job_id(), path, status.st_ino, status.st_ctime_ns
    if stored := _stored.get(key):
        return stored
    is_settled = status.st_ctime < time.time() - MTIME_RESOLUTION_S  # until then, a write may not change the ctime
    with open(path, "rb") as stream:
        content = stream.read()
    stored = api.put(content), hashlib.sha256(content).digest()
    if is_settled:
        with _lock:
            _stored[key] = stored
            while not may_be_sent([size for size, *_ in _stored]):
                del _stored[next(iter(_stored))]
    return stored

"""Lets tasks read the program's local files on hosts that do not share them.

When a run begins on a mesh with such hosts, the program puts the contents of a small source into the object store. A
task reads a file in place if its host has one with the same contents, and otherwise fetches them. Each host must have
the files of a larger source: a task fails if one is missing there, or is evidently another file. A dataset
that is passed to a task or actor takes its files along in the same way. Contents are stored once for all runs.
"""

import contextlib
import functools
import hashlib
import logging
import os
import socket
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, fields
from typing import Any

import pyarrow as pa

from zmesh._api import functions as api
from zmesh._api import internal
from zmesh._base import stamps
from zmesh.data._engine.formats.paths import SENT_BYTES_MAX, SENT_FILES_MAX, File, may_be_sent
from zmesh.exceptions import ConfigError
from zmesh.runtime_context import get_runtime_context

MTIME_RESOLUTION_S = 2.0  # some tools and file systems round the time of a copy

_lock = threading.Lock()
# The (ref, digest) of the files that were stored last, oldest first, by (size, job, path, inode number, ctime).
_stored: dict[tuple[int, str, str, int, int], tuple[Any, bytes]] = {}


@dataclass(frozen=True)
class SentFile(File):
    """A local file of the program, in a task that may run on another host.

    Attributes:
        status: The result of `os.stat` in the program.
        content: The ref of its bytes, or None if its source is too large.
        digest: The digest of those bytes.
    """

    status: Any = None
    content: Any = None
    digest: bytes = b""

    def stat(self) -> Any:
        """Return the status of the program's file."""
        return self.status

    @property
    def is_local(self) -> bool:
        """Whether the file at this path on this host can be read in place of the program's."""
        try:
            local, original = os.stat(self.path), self.status
        except OSError:
            return False
        if (local.st_ino, local.st_size, local.st_mtime_ns) == (
            original.st_ino,
            original.st_size,
            original.st_mtime_ns,
        ):
            return True
        if self.content is not None:
            return bool(local.st_size == original.st_size) and _digest_of(self.path, local.st_ctime_ns) == self.digest
        is_older = local.st_mtime < original.st_mtime - MTIME_RESOLUTION_S
        if local.st_size != original.st_size:  # a shared file may have grown
            return bool(local.st_ino == original.st_ino and not is_older)
        if is_older:
            _warn_of_older_copy(os.path.dirname(self.path))
        return True

    def open(self, *, seekable: bool = True) -> Any:
        """Open the file, or its contents.

        Raises:
            ConfigError: This host has neither. Unlike an OSError, that is never skipped as a corrupt file.
        """
        if self.is_local:
            return super().open(seekable=seekable)
        if self.content is not None:
            return pa.BufferReader(api.get(self.content))
        problem = "has another size" if os.path.exists(self.path) else "is missing"
        raise ConfigError(
            f"{self.path} {problem} on the host {socket.gethostname()}. Local files are sent to other hosts only up to "
            f"{SENT_BYTES_MAX >> 20} MiB in {SENT_FILES_MAX:,} files: use object storage, or a directory that all "
            "hosts share"
        )


@functools.lru_cache(SENT_FILES_MAX)
def _digest_of(path: str, _changed_ns: int) -> bytes:
    with contextlib.suppress(OSError), open(path, "rb") as stream:
        return hashlib.file_digest(stream, "sha256").digest()
    return b""


@functools.cache
def _warn_of_older_copy(directory: str) -> None:
    logging.getLogger("zmesh.data").warning(
        "the host %s reads its own files in %s, which are older than the program's. Copy them again if they differ",
        *(socket.gethostname(), directory),
    )


def for_other_hosts(files: Sequence[File]) -> Sequence[File]:
    """Prepare the files of a source for tasks. Local files become `SentFile`s if tasks may run on other hosts."""
    if not (files and api.is_initialized() and internal.may_use_other_hosts()):
        return files
    context, statuses = get_runtime_context(), {}
    is_driver = context.get_task_id() is None and context.get_actor_id() is None
    for file in files:
        if file.is_mounted and not isinstance(file, SentFile):
            with contextlib.suppress(OSError):  # the task that reads the file reports the error
                # A task may hold a source that was listed on another host. It must not send its own file of that name.
                if (status := file.stat()).st_size == file.size or is_driver:
                    statuses[file.path] = status
    is_small = may_be_sent([status.st_size for status in statuses.values()])
    return [(file.path in statuses and _sent(file, statuses[file.path], is_small)) or file for file in files]


def for_a_plan(file: File) -> SentFile | None:
    """Prepare a local file for pickling with its dataset. Return None if it can be pickled unchanged."""
    if not (api.is_initialized() and internal.may_use_other_hosts()):
        return None
    try:
        status = file.stat()
    except OSError:
        return None
    return _sent(file, status, file.may_be_sent and status.st_size <= SENT_BYTES_MAX)


def on_arrival(file: SentFile) -> File:
    """Unpickle a result of `for_a_plan`. A file that this host shares becomes a plain `File`, which sees changes."""
    # Hosts cloned from one image have equal inode numbers, so the ctime must match too.
    is_shared = stamps.read(file.path) == (file.path, file.status.st_ino, file.status.st_ctime_ns)
    return File(**{field.name: getattr(file, field.name) for field in fields(File)}) if is_shared else file


def _sent(file: File, status: os.stat_result, has_contents: bool) -> SentFile | None:
    try:
        content, digest = _store(file.path, status) if has_contents else (None, b"")
    except OSError:
        return None
    return SentFile(**vars(file), status=status, content=content, digest=digest)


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


@contextlib.contextmanager
def openable_path(file: File) -> Iterator[str]:
    """Yield a path at which the file's filesystem can open it on this host: its own, or that of a temporary copy."""
    if not isinstance(file, SentFile) or file.is_local:
        yield file.path
        return
    with tempfile.TemporaryDirectory() as directory, file.open() as stream:
        path = os.path.join(directory, os.path.basename(file.path))
        stream.download(path)
        yield path

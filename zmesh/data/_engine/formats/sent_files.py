"""Lets tasks read the program's local files on hosts that do not share them.

When a run begins on a mesh with such hosts, the program puts the contents of a small source into the object store. A
task reads a file in place if its host has one with the same contents, and otherwise fetches them. Each host must have
the files of a larger source: a task fails if one is missing there, or is evidently another file.
"""

import contextlib
import functools
import hashlib
import logging
import os
import socket
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import pyarrow as pa

from zmesh._api import functions as api
from zmesh._api import internal
from zmesh.data._engine.formats.paths import File
from zmesh.exceptions import ConfigError
from zmesh.runtime_context import get_runtime_context

SENT_BYTES_MAX = 64 << 20
SENT_FILES_MAX = 1000
MTIME_RESOLUTION_S = 2.0  # some tools and file systems round the time of a copy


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

    @property
    def is_local(self) -> bool:
        """Whether the file at this path on this host can be read in place of the program's."""
        try:
            here, there = os.stat(self.path), self.status
        except OSError:
            return False
        if (here.st_ino, here.st_size, here.st_mtime_ns) == (there.st_ino, there.st_size, there.st_mtime_ns):
            return True
        if self.content is not None:
            return bool(here.st_size == there.st_size) and _digest_of(self.path, here.st_ctime_ns) == self.digest
        is_older = here.st_mtime < there.st_mtime - MTIME_RESOLUTION_S
        if here.st_size != there.st_size:  # a shared file may have grown
            return bool(here.st_ino == there.st_ino and not is_older)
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
    """Return the files of a source as its tasks should get them."""
    if not (files and api.is_initialized() and internal.may_use_other_hosts()):
        return files
    context, statuses = get_runtime_context(), {}
    is_driver = context.get_task_id() is None and context.get_actor_id() is None
    for file in files:
        if file.is_local:
            with contextlib.suppress(OSError):  # the task that reads it reports that
                # A task or actor may run a source that was listed on another host, and must not send a namesake.
                if (status := os.stat(file.path)).st_size == file.size or is_driver:
                    statuses[file.path] = status
    contents: dict[str, dict[str, Any]] = {}
    if len(statuses) <= SENT_FILES_MAX and sum(status.st_size for status in statuses.values()) <= SENT_BYTES_MAX:
        for path in list(statuses):
            try:
                with open(path, "rb") as stream:
                    content = stream.read()
            except OSError:
                del statuses[path]
            else:
                contents[path] = {"content": api.put(content), "digest": hashlib.sha256(content).digest()}
    return [
        SentFile(**vars(file), status=statuses[file.path], **contents.get(file.path, {}))
        if file.path in statuses
        else file
        for file in files
    ]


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

"""Lets tasks read the program's local files on hosts that do not share them.

When a run begins on a mesh with such hosts, the program puts the contents of a small source into the object store. A
task reads a file in place if its host has the very same one, and otherwise fetches the contents. Each host must have
the files of a larger source: a task fails if one is missing there, or is evidently another file.
"""

import contextlib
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

SENT_BYTES_MAX = 64 << 20
SENT_FILES_MAX = 1000


@dataclass(frozen=True)
class SentFile(File):
    """A local file of the program, in a task that may run on another host.

    Attributes:
        status: The result of `os.stat` in the program.
        content: The ref of its bytes, or None if its source is too large.
    """

    status: Any = None
    content: Any = None

    @property
    def is_local(self) -> bool:
        """Whether the file at this path on this host can be read in place of the program's."""
        try:
            here, there = os.stat(self.path), self.status
        except OSError:
            return False
        if self.content is None:  # a file that is shared but has grown, or a copy that the user has made
            return bool(here.st_ino == there.st_ino or here.st_size == there.st_size)
        return (here.st_ino, here.st_size, here.st_mtime_ns) == (there.st_ino, there.st_size, there.st_mtime_ns)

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


def for_other_hosts(files: Sequence[File]) -> Sequence[File]:
    """Return the files of a source as its tasks should get them."""
    if not (files and api.is_initialized() and internal.may_use_other_hosts()):
        return files
    statuses = {}
    for file in files:
        if file.is_local:
            with contextlib.suppress(OSError):  # the task that reads it reports that
                statuses[file.path] = os.stat(file.path)
    contents = {}
    if len(statuses) <= SENT_FILES_MAX and sum(status.st_size for status in statuses.values()) <= SENT_BYTES_MAX:
        for path in list(statuses):
            try:
                with open(path, "rb") as stream:
                    content = stream.read()
            except OSError:
                del statuses[path]
            else:
                contents[path] = api.put(content)
    return [
        SentFile(**vars(file), status=statuses[file.path], content=contents.get(file.path))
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

"""Checkpoints in files, from which a program, task or actor can resume after a crash."""

import functools
import os
import pathlib
import socket
import urllib.parse
from typing import Any

from zmesh._api import internal
from zmesh._base import stamps
from zmesh._base.log import warn
from zmesh._base.validation import INT32_MAX, as_integer
from zmesh._memo.folder import Folder
from zmesh._options.limits import is_text
from zmesh.exceptions import ConfigError


class Store:
    """A folder of named checkpoints. It can be passed to tasks and actors, and shared by threads and processes.

    Saving is atomic: a checkpoint is either complete or absent, whatever happens while it is being written. It
    reaches the disk before an older one is removed.

    Args:
        path: A directory or URL that all hosts using the store can reach. It is created on the first save. On a host
            that does not share the directory, the methods raise ConfigError.
        keep: Number of most recent checkpoints to keep for each name.

    Raises:
        ConfigError: `path` or `keep` is invalid, or `path` is a URL and fsspec is not installed.

    Example:
        >>> import tempfile
        >>> store = zmesh.util.checkpoint.Store(tempfile.mkdtemp())
        >>> done, total = store.load("sum", default=(0, 0))
        >>> for number in range(done, 4):
        ...     total += number
        ...     _ = store.save("sum", (number + 1, total))
        >>> store.load("sum")
        (4, 6)
    """

    __zmesh_unhashed__ = ("_origin",)
    _origin: tuple[str, stamps.Stamp] | None = None  # see `_origin_of`; a stored pickle may lack it

    def __init__(self, path: str | os.PathLike[str], keep: int = 2) -> None:
        keep = as_integer("keep", keep, 1, INT32_MAX)
        self._folder = Folder(path)
        self._keep = keep
        self._origin = None if self._folder.is_url else _origin_of(self._folder.path)

    def save(self, name: str, value: Any, step: int | None = None) -> int:
        """Save a checkpoint and return its step. All but the latest `keep` checkpoints of this name are removed.

        Args:
            name: Identifies what is being checkpointed.
            value: Any picklable value that contains no ObjectRefs.
            step: A non-negative integer. Default: one more than the latest step. Checkpoints with a higher step are
                removed, because the program has rolled back.

        Raises:
            SerializationError: The value cannot be pickled.
            OSError: The checkpoint cannot be written. Earlier checkpoints are unaffected.
            ConfigError: The latest checkpoint of this name was saved by a newer release of zmesh.
        """
        existing = self.steps(name)
        if existing:
            self._folder.check_format(self._file(name, existing[-1]))
        if step is None:
            step = existing[-1] + 1 if existing else 0
        step = as_integer("step", step, 0, INT32_MAX)
        earlier = [old_step for old_step in existing if old_step < step]
        later = [old_step for old_step in existing if old_step > step]
        with internal.repeatable_changes():
            self._folder.write(self._file(name, step), value, is_durable=True)
            for old_step in (*earlier[: max(0, len(earlier) + 1 - self._keep)], *later):
                self._folder.remove(self._file(name, old_step))
        return step

    def load(self, name: str, default: Any = None) -> Any:
        """Return the latest checkpoint of a name, or `default` if there is none.

        Damaged checkpoints are skipped with a warning.

        Raises:
            ConfigError: The checkpoint was saved by a newer release of zmesh.
            OSError: The folder cannot be read.
        """
        tried: set[int] = set()
        # List again after each failure: another process may have saved later checkpoints and removed this one.
        while steps := [step for step in self.steps(name) if step not in tried]:
            file = self._file(name, steps[-1])
            loaded = self._folder.read(file)
            if loaded is not None:
                return loaded[0]
            tried.add(steps[-1])
            if self._folder.has(file):
                warn("checkpoint.damaged", f"checkpoint {self._folder.describe(file)} is damaged and was skipped")
        return default

    def steps(self, name: str) -> list[int]:
        """Return the steps of the existing checkpoints of a name, in ascending order."""
        if self._origin is not None:
            _check_shared(self._folder.original, *self._origin)
        return sorted(int(file) for file in self._folder.names(_folder_of(name)) if file.isdecimal())

    def delete(self, name: str) -> None:
        """Remove all checkpoints of a name.

        Raises:
            OSError: A checkpoint cannot be removed.
        """
        for step in self.steps(name):  # oldest first, so that an interruption does not bring back an earlier state
            self._folder.remove(self._file(name, step))
        self._folder.remove(_folder_of(name))

    def _file(self, name: str, step: int) -> str:
        return f"{_folder_of(name)}/{step:012d}"

    def __repr__(self) -> str:
        return f"Store({str(self._folder)!r}, keep={self._keep})"


def _origin_of(path: str) -> tuple[str, stamps.Stamp] | None:
    """Return this host's name, and the stamp of a directory or of its nearest existing ancestor."""
    for directory in (path, *map(str, pathlib.PurePath(path).parents)):
        if os.path.exists(directory):
            return socket.gethostname(), stamps.stamp(directory)
    return None


@functools.lru_cache(maxsize=64)  # the check reads a file system that may be slow
def _check_shared(path: str, host: str, stamp: stamps.Stamp) -> None:
    if socket.gethostname() == host:
        return
    if internal.is_in_snapshot(path):
        raise ConfigError(
            f"the Store {path} cannot be used on the host {socket.gethostname()}, where this process has a read-only "
            "snapshot of the program's files, as detached actors and hosts without FUSE do. Give it a URL, or a "
            "directory on a network file system"
        )
    if not stamps.is_shared((internal.locate(stamp[0]), *stamp[1:])):
        raise ConfigError(
            f"the Store {path} on the host {socket.gethostname()} is not the directory of that name on {host}. Put it "
            "in the program's directory, add its directory to ZMESH_SHARE, or give it a URL"
        )


def _folder_of(name: str) -> str:
    if not is_text(name) or not name:
        raise ConfigError(f"a checkpoint name must be a non-empty string; got {name!r}")
    return urllib.parse.quote(name, safe=" ").replace(".", "%2E")

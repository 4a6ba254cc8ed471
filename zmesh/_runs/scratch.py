"""Temporary directories for checkpoint files. Directories left by a killed process are removed by a later one."""

import contextlib
import fcntl
import os
import shutil
import socket
import tempfile
import time
import weakref
from collections.abc import Iterator
from functools import cache

PREFIX = "zmesh-checkpoint-"
MIN_ORPHAN_AGE_S = 60.0  # a newer directory may not have been locked yet


def host_prefix() -> str:
    """Return the name prefix of this host's directories. A host removes only its own, as NFS hides others' locks."""
    return f"{PREFIX}{socket.gethostname()}+"


def folder_for(owner: object) -> str:
    """Create a directory that is removed when `owner` is garbage collected."""
    path, lock = _create()
    weakref.finalize(owner, _remove, path, lock)
    return path


@contextlib.contextmanager
def folder() -> Iterator[str]:
    """Create a directory that is removed at the end of the `with` block."""
    path, lock = _create()
    try:
        yield path
    finally:
        _remove(path, lock)


def _create() -> tuple[str, int]:
    """Create a directory, and return it with a file descriptor that locks it until this process exits."""
    remove_orphans(tempfile.gettempdir())
    path = tempfile.mkdtemp(prefix=host_prefix())
    lock = os.open(path, os.O_RDONLY)
    with contextlib.suppress(OSError):  # on a file system without locks, `remove_orphans` removes nothing
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    return path, lock


def _remove(path: str, lock: int) -> None:
    shutil.rmtree(path, ignore_errors=True)
    os.close(lock)


@cache  # runs once per process and parent directory
def remove_orphans(parent: str) -> None:
    """Remove the directories of processes that exited without cleaning up."""
    for entry in os.scandir(parent):
        with contextlib.suppress(OSError):  # it belongs to another user, is in use, or has been removed
            if (
                entry.name.startswith(host_prefix())
                and time.time() - entry.stat(follow_symlinks=False).st_mtime > MIN_ORPHAN_AGE_S
            ):
                lock = os.open(entry.path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
                try:
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    shutil.rmtree(entry.path, ignore_errors=True)
                finally:
                    os.close(lock)

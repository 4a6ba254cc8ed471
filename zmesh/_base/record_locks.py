"""Reads a user's files without releasing the record locks that this process holds on them.

Closing any descriptor of a file releases all of the process's `fcntl` locks on it. SQLite relies on those: without
them, another process deletes the log of a database that is in use. So a locked file stays open here, until no other
descriptor of this process refers to it.

Source: https://www.sqlite.org/howtocorrupt.html, section 2.2
"""

import contextlib
import os
from collections.abc import Iterator
from typing import BinaryIO

from zmesh import _system

_kept: list[tuple[tuple[int, int], int]] = []  # ((device, inode), descriptor); a thread owns what it has removed


@contextlib.contextmanager
def reading(path: str) -> Iterator[BinaryIO]:
    """Open a regular file for reading. Thread-safe."""
    fd = _take_kept(path) if _kept else None
    if fd is None:
        fd = os.open(path, os.O_RDONLY)
    try:
        with open(fd, "rb", closefd=False) as file:
            file.seek(0)
            yield file
    finally:
        if _system.may_be_locked(fd):
            _kept.append((_identity(os.fstat(fd)), fd))
            _close_unneeded()
        else:
            os.close(fd)


def _close_unneeded() -> None:
    """Close the files that only this module still has open."""
    entries, in_use = list(_kept), set()
    for fd in _system.open_descriptors().keys() - {fd for _, fd in list(_kept)}:
        with contextlib.suppress(OSError):
            in_use.add(_identity(os.fstat(fd)))
    for identity, fd in entries:
        if identity not in in_use and _take((identity, fd)):
            os.close(fd)


def _take_kept(path: str) -> int | None:
    identity = _identity(os.stat(path))
    return next((entry[1] for entry in list(_kept) if entry[0] == identity and _take(entry)), None)


def _take(entry: tuple[tuple[int, int], int]) -> bool:
    with contextlib.suppress(ValueError):
        _kept.remove(entry)
        return True
    return False


def _identity(status: os.stat_result) -> tuple[int, int]:
    return status.st_dev, status.st_ino

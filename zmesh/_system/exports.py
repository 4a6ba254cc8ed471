"""The calls that differ between Linux and macOS when a machine shares its directories."""

import contextlib
import fcntl
import os
import struct
import sys

from zmesh import _system

SEARCH: int = getattr(os, "O_PATH", os.O_RDONLY)  # opens a directory in order to look up names in it

_is_in_memory: dict[int, bool] = {}  # by device


def conflicting_lock(fd: int, is_exclusive: bool, start: int, length: int) -> tuple[bool, int, int] | None:
    """Return (is exclusive, start, length) of another process's record lock that prevents this one.

    Source: `struct flock` in sys/fcntl.h of macOS, and in fcntl(2) of Linux.
    """
    kind = fcntl.F_WRLCK if is_exclusive else fcntl.F_RDLCK
    if sys.platform == "darwin":
        layout = struct.Struct("qq4xh2x")
        start, length, kind = layout.unpack(fcntl.fcntl(fd, fcntl.F_GETLK, layout.pack(start, length, kind)))
    else:
        layout = struct.Struct("h2xqq8x")
        kind, start, length = layout.unpack(fcntl.fcntl(fd, fcntl.F_GETLK, layout.pack(kind, start, length)))
    return None if kind == fcntl.F_UNLCK else (kind == fcntl.F_WRLCK, start, length)


def track_mappings(fd: int, path: bytes, device: int) -> bool:
    """Make sure that a later write through a mapping changes a file's times. Return False if that is impossible.

    Linux updates them only when a clean page is first written, so the pages of a file that any process has open for
    writing are cleaned. A lease is refused for exactly those files. The pages of tmpfs are never clean. The caller must
    ignore SIGIO. macOS updates the times when a mapping is flushed or removed.
    """
    set_lease = getattr(fcntl, "F_SETLEASE", None)
    if set_lease is None:
        return True
    if device not in _is_in_memory:
        _is_in_memory[device] = _system.is_in_memory(os.fsdecode(path))
    if _is_in_memory[device]:
        return False
    try:
        fcntl.fcntl(fd, set_lease, fcntl.F_RDLCK)
        fcntl.fcntl(fd, set_lease, fcntl.F_UNLCK)
    except OSError as error:
        # It may instead belong to another user, or its file system may have no leases.
        if not isinstance(error, BlockingIOError) and not os.access(path, os.W_OK):
            return True
        with contextlib.suppress(OSError):  # this waits for a write in progress, which has set the times already
            os.lseek(fd, 0, os.SEEK_DATA)
        try:
            os.fsync(fd)
        except OSError:
            return False
    return True


def write_through(fd: int) -> None:
    """Make a file reach the disk. On macOS, `fsync` leaves it in the disk's own cache."""
    os.fsync(fd)
    if sys.platform == "darwin":
        with contextlib.suppress(OSError):  # not every file system has it
            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)


def chmod_entry(directory: int, name: bytes, mode: int) -> None:
    """Change the mode of a directory's entry, without following it if it is a symbolic link."""
    try:
        os.chmod(name, mode, dir_fd=directory, follow_symlinks=False)
    except (NotImplementedError, ValueError):  # it is a link, or glibc is older than 2.32
        fd = os.open(name, SEARCH | os.O_NOFOLLOW, dir_fd=directory)
        try:
            os.chmod(f"/proc/self/fd/{fd}", mode)
        finally:
            os.close(fd)

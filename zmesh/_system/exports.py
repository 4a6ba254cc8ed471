"""The calls that differ between Linux and macOS when a machine shares its directories."""

import contextlib
import fcntl
import functools
import os
import struct
from collections.abc import Iterator
from typing import Any, NamedTuple

from zmesh import _system

SEARCH: int = getattr(os, "O_PATH", os.O_RDONLY)  # opens a directory in order to look up names in it

# On Linux, these give a file a new ctime at every change, and no program can set it.
_EXACT_TIMES = ("ext4", "xfs", "f2fs")
_START_WRITING = 3  # all dirty pages, without waiting for them. Source: sync_file_range(2)

_LOCAL_DISKS = (*_EXACT_TIMES, "apfs", "btrfs", "exfat", "ext3", "hfs", "overlay", "tmpfs", "vfat")

_has_exact_times: dict[int, bool] = {}  # by device
_may_have_quota: dict[int, bool] = {}  # by device


class RecordLock(NamedTuple):
    """A lock of another process. A length of 0 includes all future bytes."""

    is_exclusive: bool
    start: int
    length: int
    pid: int


def conflicting_lock(fd: int, is_exclusive: bool, start: int, length: int) -> RecordLock | None:
    """Return another process's record lock that prevents this one.

    Source: `struct flock` in sys/fcntl.h of macOS, and in fcntl(2) of Linux.
    """
    kind = fcntl.F_WRLCK if is_exclusive else fcntl.F_RDLCK
    if is_macos():
        layout = struct.Struct("qqih2x")
        start, length, pid, kind = layout.unpack(fcntl.fcntl(fd, fcntl.F_GETLK, layout.pack(start, length, 0, kind)))
    else:
        layout = struct.Struct("h2xqqi4x")
        kind, start, length, pid = layout.unpack(fcntl.fcntl(fd, fcntl.F_GETLK, layout.pack(kind, start, length, 0)))
    return None if kind == fcntl.F_UNLCK else RecordLock(kind == fcntl.F_WRLCK, start, length, pid)


def is_macos() -> bool:
    """Return whether this is macOS, or the tests' emulation of it."""
    return hasattr(fcntl, "F_FULLFSYNC")


def maps_for_writing(pid: int, inode: int, name: bytes) -> bool:
    """Return whether a process has a shared, writable mapping of a file. On macOS this is unknown, and so False.

    The name stands in for the device, which some file systems report differently here than in `stat`.
    """
    suffix = b"/" + name.replace(b"\n", b"\\012")
    return any(
        permissions[1::2] == b"ws" and number == inode and path.endswith(suffix)
        for permissions, number, path in mappings_of(pid)
    )


def mappings_of(pid: int) -> Iterator[tuple[bytes, int, bytes]]:
    """Yield the permissions, inode and path of each file that a process has mapped. Source: proc_pid_maps(5)."""
    with contextlib.suppress(OSError), open(f"/proc/{pid}/maps", "rb") as lines:
        for line in lines:
            _, permissions, _, _, inode, *path = line[:-1].split(maxsplit=5)
            if path:
                yield permissions, int(inode), path[0].removesuffix(b" (deleted)")


def track_changes(fd: int, path: bytes) -> bool:
    """Make sure that any later change of a file gives it another ctime. Return False if that is impossible.

    Linux updates the times when a clean page is first written through a mapping, so the file's pages are cleaned. macOS
    may never update them for such a write.
    """
    device = os.fstat(fd).st_dev
    if device not in _has_exact_times:
        _has_exact_times[device] = not is_macos() and _system.file_system_type(os.fsdecode(path)) in _EXACT_TIMES
    if not _has_exact_times[device]:
        return False
    with contextlib.suppress(OSError):  # this waits for a write in progress, which has set the times already
        os.lseek(fd, 0, os.SEEK_DATA)
    return bool(_sync_file_range()(fd, 0, 0, _START_WRITING) == 0)


@functools.cache
def _sync_file_range() -> Any:
    import ctypes

    function = ctypes.CDLL(None).sync_file_range
    function.argtypes = ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint
    return function


def may_have_quota(fd: int, path: bytes) -> bool:
    """Return whether a write may find no space although `statvfs` shows plenty. File servers do not tell."""
    device = os.fstat(fd).st_dev
    if device not in _may_have_quota:
        kind, options = (_system.file_system_type(os.fsdecode(path)), []) if is_macos() else _file_system_of(fd)
        has_option = any("quota" in option and option != "noquota" for option in options)
        _may_have_quota[device] = has_option or kind not in _LOCAL_DISKS
    return _may_have_quota[device]


def _file_system_of(fd: int) -> tuple[str, list[str]]:
    """Return its type and options. Sources: proc_pid_fdinfo(5) and proc_pid_mountinfo(5)."""
    with open(f"/proc/self/fdinfo/{fd}") as lines:
        mount = next((line.split()[1] for line in lines if line.startswith("mnt_id:")), None)
    with open("/proc/self/mountinfo", errors="replace") as lines:
        for line in lines:
            if line.startswith(f"{mount} "):
                kind, *_, options = line.partition(" - ")[2].split()
                return kind, options.split(",")
    return "", []


def write_through(fd: int) -> None:
    """Make a file reach the disk. On macOS, `fsync` leaves it in the disk's own cache."""
    os.fsync(fd)
    if is_macos():
        with contextlib.suppress(OSError):  # not every file system has it
            fcntl.fcntl(fd, vars(fcntl)["F_FULLFSYNC"])


def chmod_entry(directory: int, name: bytes, mode: int) -> None:
    """Change the mode of a directory's entry, without following it if it is a symbolic link."""
    try:
        os.chmod(name, mode, dir_fd=directory, follow_symlinks=False)
    except NotImplementedError, ValueError:  # it is a link, or glibc is older than 2.32
        fd = os.open(name, SEARCH | os.O_NOFOLLOW, dir_fd=directory)
        try:
            os.chmod(f"/proc/self/fd/{fd}", mode)
        finally:
            os.close(fd)

"""Creates the temporary directory for the job logs and unpacked files of a host, and removes abandoned ones."""

import contextlib
import fcntl
import glob
import os
import shutil
import socket
import stat
import tempfile
import time
from urllib.parse import unquote

from zmesh._options.job_directories import FILES_SUFFIX, LOGS_PREFIX, remove_unless_held

NEW_S = 60.0  # a younger log directory that is empty may not be locked yet
KEPT_BYTES_MAX = 10 << 30  # of the files of finished runs
KEPT_DISK_FRACTION_MAX = 0.1
_ESCAPES = {ord(sign): f"%{ord(sign):02X}" for sign in "%./@"}  # the signs with a meaning in the names of these files


def log_name(job_id: str, attempt: int) -> str:
    """Return the name with which the files of an attempt begin."""
    return f"{job_id.translate(_ESCAPES)}.{attempt}"


def job_of_file(name: str) -> str:
    """Return the ID of the job that a file in the log directory belongs to."""
    return unquote(name.partition(".")[0])


def create_log_directory() -> tuple[str, int]:
    """Create a log directory, and return it with a descriptor that locks it. Remove those of dead managers.

    A manager is killed when its node stops, so it cannot remove its own directory.
    """
    prefix = f"{LOGS_PREFIX}{socket.gethostname()}+"  # NFS does not show the lock of a directory to other hosts
    for old in glob.glob(glob.escape(os.path.join(tempfile.gettempdir(), prefix)) + "*"):
        with contextlib.suppress(OSError):  # it is in use, belongs to another user, or has just been removed
            if os.listdir(old) or time.time() - os.stat(old).st_mtime > NEW_S:
                lock = _locked(old)
                if all(map(remove_unless_held, glob.glob(f"{glob.escape(old)}/*{FILES_SUFFIX}"))):
                    shutil.rmtree(old, ignore_errors=True)
                os.close(lock)
    folder = tempfile.mkdtemp(prefix=prefix)
    return folder, _opened(folder)


def recreate(folder: str) -> None:
    """Create a log directory again if a cleaner of temporary files has removed it.

    Raises:
        OSError: That is impossible, or another user has taken its name.
    """
    os.makedirs(folder, 0o700, exist_ok=True)
    found = os.lstat(folder)
    if found.st_uid != os.getuid() or not stat.S_ISDIR(found.st_mode):
        raise PermissionError(f"the directory for job logs, {folder}, has been replaced by another user")


def restore_log_directory(folder: str, lock: int) -> tuple[str, int]:
    """Return a log directory and its lock, after recreating or replacing them if necessary."""
    try:
        recreate(folder)
        if os.path.samestat(os.stat(folder), os.fstat(lock)):
            return folder, lock
        restored = folder, _opened(folder)
    except OSError:
        restored = create_log_directory()
    os.close(lock)
    return restored


def evict_files(directories: set[str], sizes: dict[str, int]) -> None:
    """Remove the oldest directories of finished runs while they take too much space. The newest is always kept.

    Args:
        directories: The directories of all finished runs.
        sizes: The bytes in each directory, oldest first. It is updated, so that each is measured only once.
    """
    for path in sizes.keys() - directories:
        del sizes[path]
    for path in directories - sizes.keys():
        sizes[path] = _size(path)
    if len(sizes) > 1:
        *older, newest = sizes
        excess = sum(sizes.values()) - min(KEPT_BYTES_MAX, shutil.disk_usage(newest).total * KEPT_DISK_FRACTION_MAX)
        for path in older:
            if excess > 0 and remove_unless_held(path):
                excess -= sizes.pop(path)


def _size(directory: str) -> int:
    total = 0
    for folder, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(OSError):
                total += os.lstat(os.path.join(folder, name)).st_size
    return total


def _opened(folder: str) -> int:
    try:
        return _locked(folder)
    except OSError:  # the disk has no locks, so no other manager can lock and remove it either
        return os.open(folder, os.O_RDONLY)


def _locked(folder: str) -> int:
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor

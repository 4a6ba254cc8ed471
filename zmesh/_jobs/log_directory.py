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

LOCK_GRACE_S = 60.0  # an empty log directory that is younger than this may be in use, but not locked yet
# The files of finished runs are limited to the smaller of this size and this fraction of the disk.
KEPT_BYTES_MAX = 10 << 30
KEPT_DISK_FRACTION_MAX = 0.1
# Characters that have a meaning in the names of log files, and are therefore percent-encoded in job IDs.
_ESCAPES = {ord(character): f"%{ord(character):02X}" for character in "%./@"}


def log_name(job_id: str, attempt: int) -> str:
    """Return the common prefix of the names of an attempt's files."""
    return f"{job_id.translate(_ESCAPES)}.{attempt}"


def job_of_file(name: str) -> str:
    """Return the ID of the job that a file in the log directory belongs to."""
    return unquote(name.partition(".")[0])


def create_log_directory() -> tuple[str, int]:
    """Create a log directory, and return it with a descriptor that locks it. Remove those of dead managers.

    A manager is killed when its node stops, so it cannot remove its own directory.
    """
    # Consider only this host's directories, because NFS does not share the lock of a directory with other hosts.
    prefix = f"{LOGS_PREFIX}{socket.gethostname()}+"
    for existing in glob.glob(glob.escape(os.path.join(tempfile.gettempdir(), prefix)) + "*"):
        with contextlib.suppress(OSError):  # it is in use, belongs to another user, or has just been removed
            if os.listdir(existing) or time.time() - os.stat(existing).st_mtime > LOCK_GRACE_S:
                lock = _open_and_lock(existing)
                if all(map(remove_unless_held, glob.glob(f"{glob.escape(existing)}/*{FILES_SUFFIX}"))):
                    shutil.rmtree(existing, ignore_errors=True)
                os.close(lock)
    folder = tempfile.mkdtemp(prefix=prefix)
    return folder, _open_and_try_lock(folder)


def recreate(folder: str) -> None:
    """Create a log directory again if a cleaner of temporary files has removed it.

    Raises:
        OSError: It cannot be created, or another user has taken its name.
    """
    os.makedirs(folder, 0o700, exist_ok=True)
    status = os.lstat(folder)
    if status.st_uid != os.getuid() or not stat.S_ISDIR(status.st_mode):
        raise PermissionError(f"the directory for job logs, {folder}, has been replaced by another user")


def restore_log_directory(folder: str, lock: int) -> tuple[str, int]:
    """Return a log directory and its lock, after recreating or replacing them if necessary."""
    try:
        recreate(folder)
        if os.path.samestat(os.stat(folder), os.fstat(lock)):
            return folder, lock
        restored = folder, _open_and_try_lock(folder)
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
        sizes[path] = _directory_size(path)
    if len(sizes) > 1:
        *older, newest = sizes
        excess = sum(sizes.values()) - min(KEPT_BYTES_MAX, shutil.disk_usage(newest).total * KEPT_DISK_FRACTION_MAX)
        for path in older:
            if excess > 0 and remove_unless_held(path):
                excess -= sizes.pop(path)


def _directory_size(directory: str) -> int:
    total = 0
    for folder, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(OSError):
                total += os.lstat(os.path.join(folder, name)).st_size
    return total


def _open_and_try_lock(folder: str) -> int:
    try:
        return _open_and_lock(folder)
    except OSError:  # the file system has no locks, so no other manager can lock and remove the directory either
        return os.open(folder, os.O_RDONLY)


def _open_and_lock(folder: str) -> int:
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor

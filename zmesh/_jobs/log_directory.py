"""Creates the temporary directory for the job logs of a host, and removes abandoned ones."""

import contextlib
import fcntl
import glob
import os
import shutil
import socket
import tempfile
import time

NEW_S = 60.0  # a younger log directory may not be locked yet
_LOGS = "zmesh-job-logs-"


def create_log_directory() -> tuple[str, int]:
    """Create a log directory, and return it with a descriptor that locks it. Remove those of dead managers.

    A manager is killed when its node stops, so it cannot remove its own directory.
    """
    prefix = f"{_LOGS}{socket.gethostname()}+"  # NFS does not show the lock of a directory to other hosts
    for old in glob.glob(glob.escape(os.path.join(tempfile.gettempdir(), prefix)) + "*"):
        with contextlib.suppress(OSError):  # it is in use, belongs to another user, or has just been removed
            if time.time() - os.stat(old).st_mtime > NEW_S:
                lock = _locked(old)
                shutil.rmtree(old, ignore_errors=True)
                os.close(lock)
    folder = tempfile.mkdtemp(prefix=prefix)
    try:
        return folder, _locked(folder)
    except OSError:  # the disk has no locks, so no other manager can lock and remove it either
        return folder, os.open(folder, os.O_RDONLY)


def _locked(folder: str) -> int:
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor

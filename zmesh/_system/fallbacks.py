"""Substitutes for facilities that a Linux sandbox or another system lacks. On Linux they are imported on demand."""

import _thread
import os
import signal
from collections.abc import Callable


def create_unlinked(directory: str, mode: int = 0o600) -> int:
    """Return the descriptor of a new file, which has a name only for a moment."""
    path = os.path.join(directory, f".zmesh-{os.urandom(8).hex()}")
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    os.unlink(path)
    return fd


def temporary_file(mode: int = 0o600) -> int:
    """Return the descriptor of a new unlinked file in $TMPDIR or, if that cannot be used, in /tmp."""
    try:
        return create_unlinked(os.environ.get("TMPDIR") or "/tmp", mode)
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return create_unlinked("/tmp", mode)


def probe_umask() -> int:
    """Return the umask, from the mode of a new file. `os.umask` would change it for a moment, for all threads."""
    try:
        with open(temporary_file(0o777), "rb", buffering=0) as file:
            return ~os.fstat(file.fileno()).st_mode & 0o777
    except OSError:
        return 0o022


def start_watcher(watch: Callable[[], None]) -> None:
    """Call a function in a thread that receives no signals, and that `threading` neither lists nor waits for."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # the thread inherits the mask
    try:
        _thread.start_new_thread(watch, ())
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)

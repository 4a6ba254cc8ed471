"""Writes the log of a node. A full disk does not stop the node, and the log does not fill the disk."""

import contextlib
import os
import time

from zmesh import _system

LOG_BYTES_MAX = 4 << 20  # above this, the older half is deleted

_TIME = "%Y-%m-%dT%H:%M:%S%z"
_STDERR = 2  # in a node this is the log, opened for reading and appending


def log_line(text: str) -> None:
    """Write a timestamped line to the log. If that fails, the line is lost."""
    with contextlib.suppress(OSError):
        os.write(_STDERR, f"{time.strftime(_TIME)} {text}\n".encode(errors="replace"))
        if os.fstat(_STDERR).st_size > LOG_BYTES_MAX:
            _halve()


def _halve() -> None:
    """Keep the newer half of the log in the same file, as other processes write to it too."""
    with open(_system.reopen_for_reading(_STDERR), "rb") as file:
        file.seek(LOG_BYTES_MAX // 2)
        file.readline()
        kept = file.read()
    os.ftruncate(_STDERR, 0)
    os.write(_STDERR, kept)

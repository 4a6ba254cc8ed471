"""Writes a node's log. The log's size is bounded, and write errors such as a full disk are ignored."""

import contextlib
import os
import time

from zmesh import _system

LOG_BYTES_MAX = 4 << 20  # when the log exceeds this size, its older half is deleted

_TIME = "%Y-%m-%dT%H:%M:%S%z"
_STDERR = 2  # a node redirects stderr to its log file, which is opened for reading and appending


def log_line(text: str) -> None:
    """Write a timestamped line to the log. If that fails, the line is lost."""
    with contextlib.suppress(OSError):
        os.write(_STDERR, f"{time.strftime(_TIME)} {text}\n".encode(errors="replace"))
        if os.fstat(_STDERR).st_size > LOG_BYTES_MAX:
            _halve()


def _halve() -> None:
    """Delete the older half of the log. The file is rewritten in place, because other processes have it open."""
    with open(_system.reopen_for_reading(_STDERR), "rb") as file:
        file.seek(LOG_BYTES_MAX // 2)
        file.readline()
        kept = file.read()
    os.ftruncate(_STDERR, 0)
    os.write(_STDERR, kept)

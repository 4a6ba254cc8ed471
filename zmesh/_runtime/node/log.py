"""Writes the log of a node. A full disk does not end the node, and the log does not fill the disk."""

import contextlib
import os
import time

from zmesh import _system

LOG_BYTES_MAX = 4 << 20  # then the older half is deleted

_TIME = "%Y-%m-%dT%H:%M:%S%z"
_STDERR = 2  # of a node: its log, opened to read and append


def say(text: str) -> None:
    """Write a line to the log, after the time. If that fails, the line is lost."""
    with contextlib.suppress(OSError):
        os.write(_STDERR, f"{time.strftime(_TIME)} {text}\n".encode(errors="replace"))
        if os.fstat(_STDERR).st_size > LOG_BYTES_MAX:
            _halve()


def _halve() -> None:
    """Keep the younger half of the log in the same file, as other processes write to it too."""
    with open(_system.reopen_for_reading(_STDERR), "rb") as file:
        file.seek(LOG_BYTES_MAX // 2)
        file.readline()
        kept = file.read()
    os.ftruncate(_STDERR, 0)
    os.write(_STDERR, kept)

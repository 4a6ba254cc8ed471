"""Notices that a driver's working directory has changed by other means than `os.chdir`, such as C code."""

import contextlib
import os

from zmesh._runtime.program import notebook

_known = b""  # empty unless this process is a driver


def watch() -> None:
    """Start watching, until `stop` is called."""
    global _known
    _known = b"/"
    with contextlib.suppress(OSError):
        _known = os.getcwdb()


def stop() -> None:
    """Stop watching."""
    global _known
    _known = b""


def has_changed() -> bool:
    """Return whether the directory has changed. If so, functions are registered again at their next calls."""
    global _known
    try:
        if not _known or (current := os.getcwdb()) == _known:
            return False
    except OSError:  # it has been deleted
        return False
    _known = current
    notebook.invalidate()
    return True

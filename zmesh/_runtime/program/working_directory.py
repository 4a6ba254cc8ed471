"""Notices that a driver's working directory has changed by other means than `os.chdir`, such as C code.

The directory is read before each submission, except in a long burst of them, where that would be a measurable cost.
If a change is found after unchecked submissions, that is an error. After any such change, all are checked.
"""

import os
from math import inf
from time import monotonic

from zmesh._runtime.program import notebook
from zmesh.exceptions import LocalProtocolError

INTERVAL_S = 0.00025  # between checks in a burst
BURST_S = 0.25  # a burst begins after BURST_S / INTERVAL_S checks in quick succession

_known = ""  # "" unless this process is a driver
_due_s = inf
_has_moved = False
has_unchecked_calls = False


def watch() -> None:
    """Start watching, until `stop` is called."""
    global _known, _due_s, _has_moved, has_unchecked_calls
    _known, _due_s, _has_moved, has_unchecked_calls = _current() or os.sep, 0.0, False, False


def stop() -> None:
    """Stop watching."""
    global _known, _due_s
    _known, _due_s = "", inf


def accept() -> None:
    """Record a change that was made by `os.chdir`."""
    global _known
    _known = _known and _current()


def has_changed() -> bool:
    """Call `_check` before a submission, if there is time for it."""
    global _due_s, has_unchecked_calls
    if monotonic() < _due_s:
        has_unchecked_calls = True
        return False
    if not _has_moved:
        _due_s = max(_due_s, monotonic() - BURST_S) + INTERVAL_S
    return _check()


def end_burst() -> None:
    """Make up for the unchecked submissions, and have the next one checked. Called on `get` and `chdir`."""
    global _due_s
    if _known:
        _due_s = min(_due_s, monotonic())
    _check()


def _check() -> bool:
    """Return whether the directory has changed. If so, functions are registered again at their next calls."""
    global _known, _due_s, _has_moved, has_unchecked_calls
    was_unchecked, has_unchecked_calls = has_unchecked_calls, False
    if not _known or (current := _current()) == _known:
        return False
    before, _known, _due_s, _has_moved = _known, current, 0.0, True
    notebook.invalidate()
    if was_unchecked:
        raise LocalProtocolError(
            f"the working directory changed to {current} without os.chdir, during a burst of submissions. The last "
            f"tasks of that burst may run in {before}. Use os.chdir, or absolute paths"
        )
    return True


def _current() -> str:
    try:
        return os.getcwd()
    except OSError:  # it has been deleted
        return _known

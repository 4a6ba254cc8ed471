"""Recognizes exceptions that indicate a faulty host rather than a faulty task."""

import errno

from zmesh._base.urls import redact
from zmesh.exceptions import SpillError, TaskError

SUMMARY_CHARS_MAX = 200
_HOST_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO, errno.ESTALE)


def points_to_host(error: BaseException) -> bool:
    """Return whether an exception indicates a missing package or a broken disk."""
    if isinstance(error, TaskError):  # the error came from another task, which may have run on another host
        return False
    return isinstance(error, ImportError | SpillError) or (isinstance(error, OSError) and error.errno in _HOST_ERRNOS)


def summary(error: BaseException) -> str:
    """Return an exception's type and the first line of its message. This calls `__str__`, which may be user code."""
    try:
        message = redact(str(error).partition("\n")[0][: 10 * SUMMARY_CHARS_MAX])
    except Exception:
        message = ""
    return "".join(filter(str.isprintable, f"{type(error).__name__}: {message}"))[:SUMMARY_CHARS_MAX].rstrip(": ")

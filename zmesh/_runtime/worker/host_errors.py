"""Recognizes exceptions that indicate a faulty host rather than a faulty task."""

import errno

from zmesh._wire.errors import error_line
from zmesh.exceptions import SpillError, TaskError

_HOST_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO, errno.ESTALE)


def points_to_host(error: BaseException) -> bool:
    """Return whether an exception indicates a missing package or a broken disk."""
    if isinstance(error, TaskError):  # the error came from another task, which may have run on another host
        return False
    return isinstance(error, ImportError | SpillError) or (isinstance(error, OSError) and error.errno in _HOST_ERRNOS)


def summary(error: BaseException) -> str:
    """Return an exception's type and the first line of its message. This calls `__str__`, which may be user code."""
    try:
        message = str(error)
    except Exception:
        message = ""
    return error_line(type(error).__name__, message)

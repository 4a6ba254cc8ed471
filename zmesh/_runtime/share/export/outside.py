"""Answers hosts' questions about fenced paths. They learn which names exist there, and nothing else."""

import errno
import os
import stat

from zmesh._runtime.share.fence import Fence, ancestors
from zmesh._runtime.share.protocol import ExplainedError, error_of
from zmesh._runtime.share.settings import Share


def look_up(share: Share, given: bytes) -> bool | bytes:
    """Return True for a directory, False for a missing path, and the target of a link into a shared directory.

    Raises:
        OSError: It is anything else, or is not fenced.
    """
    path = os.fsdecode(given)
    if not share.fence or path != os.path.normpath(path) or not path.startswith("/"):
        raise error_of(errno.EINVAL)
    fence = Fence(*share.fence)
    top, directory = fence.top_of(path), os.path.dirname(path)
    if not top or share.contains(path) or any(map(fence.is_hidden, ancestors(path))):
        return False
    if path != top and os.path.realpath(directory) != os.path.realpath(top) + directory[len(top) :]:
        return False  # a host never gets past a link, unless that has just been created
    try:
        status = os.stat(path)
    except FileNotFoundError, NotADirectoryError:
        return False
    except PermissionError:
        if fence.tops.get(top, ()) is None and os.access(directory, os.X_OK):  # fenced for the program too
            raise ExplainedError(errno.EACCES, fence.advice(path), fails_task=True) from None
        return False
    if path != top and os.path.islink(path):
        if share.contains(real := os.path.realpath(path)):
            return os.fsencode(real)
    elif stat.S_ISDIR(status.st_mode):
        return True
    raise ExplainedError(errno.EACCES, fence.advice(path, is_directory=stat.S_ISDIR(status.st_mode)), fails_task=True)

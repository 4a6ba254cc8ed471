"""Lifelines, which show another process whether inherited mappings may still exist.

A lifeline has a holder and a watched descriptor. Forked children inherit the holder, and the lifeline is released when
every process has deleted its holder, exited or run another program. Closing all descriptors, as a daemon does, releases
only the simpler kind, a pipe. That kind is for systems that cannot create the other.
"""

import contextlib
import io
import os
import select
import stat

from zmesh import _system


class Descriptor(io.FileIO):
    """A file that is closed when its last reference is deleted."""

    __del__ = io.FileIO.close  # close silently; FileIO's own finalizer would emit a ResourceWarning


def create() -> tuple[Descriptor, object]:
    """Return the descriptor to watch, and the holder. Raises OSError if there are too many open files."""
    with contextlib.suppress(OSError):
        watched, holder = _system.open_lifeline()
        return Descriptor(watched), holder
    read_end, write_end = os.pipe()
    return Descriptor(read_end), Descriptor(write_end, "w")


def is_released(watched: int) -> bool:
    """Return whether no process holds a lifeline any more; False if that is unknown. Never blocks."""
    try:
        if not stat.S_ISFIFO(os.fstat(watched).st_mode):
            return not _system.is_lifeline_held(watched)
    except OSError:
        return False
    poll = select.poll()
    poll.register(watched, select.POLLHUP)  # macOS reports POLLHUP only if asked
    return bool(poll.poll(0))

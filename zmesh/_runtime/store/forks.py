"""Tracks which forked children of this process may still read its shared memory.

A forked child inherits all mappings of its parent, and the child's use of them is not reference-counted. So each child
holds the write end of a pipe, into which it never writes. The pipe is closed when the child and all its own children
have exited or run another program.
"""

import functools
import os
import select
import threading

_children: dict[int, int] = {}  # pipe read ends of the children that may be alive, by fork number
_forking: dict[int, int] = {}  # pipe write ends, by the thread that is forking
_count = 0


@functools.cache
def watch() -> None:
    """Track all forks from now on."""
    os.register_at_fork(before=_before, after_in_parent=_in_parent, after_in_child=_in_child)


def count() -> int:
    """Return the number of forks so far. Thread-safe, and takes no lock."""
    return _count


def newest() -> int:
    """Return the number of the latest fork whose child may be alive, or 0. Thread-safe, and takes no lock."""
    if _children:
        poll = select.poll()
        ends = {end: number for number, end in list(_children.items())}
        for end in ends:
            poll.register(end, select.POLLHUP)  # macOS reports POLLHUP only if asked
        for end, _ in poll.poll(0):
            if _children.pop(ends[end], None) is not None:  # None if another thread has already closed this pipe
                os.close(end)
    return max(list(_children), default=0)


def _before() -> None:
    global _count
    newest()  # closes the pipes of children that have exited
    try:
        read_end, write_end = os.pipe()
    except OSError:  # too many open files: this child is not tracked
        return
    _count += 1
    _children[_count] = read_end
    _forking[threading.get_ident()] = write_end


def _in_parent() -> None:
    write_end = _forking.pop(threading.get_ident(), None)
    if write_end is not None:
        os.close(write_end)


def _in_child() -> None:
    """In a forked child, close the inherited read ends of the tracking pipes, and keep the child's write end open."""
    for end in _children.values():
        os.close(end)
    _children.clear()
    _forking.clear()

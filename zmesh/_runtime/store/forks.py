"""Tracks which forked children of this process may still read its shared memory.

A forked child inherits all mappings of its parent, and the child's use of them is not reference-counted. So each child
holds a lifeline (lifelines.py), which is released when the child and all its own children have exited or run another
program.
"""

import functools
import os
import threading

from zmesh._runtime.store import lifelines

# The lifelines of the children that may be alive, by fork number. A child without one counts as alive forever.
_children: dict[int, lifelines.Descriptor | None] = {}
_forking: dict[int, object] = {}  # holders of lifelines, by the thread that is forking
_held: list[object] = []  # the holders that this process has inherited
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
    return next(filter(_may_be_alive, sorted(_children, reverse=True)), 0) if _children else 0


def _may_be_alive(number: int) -> bool:
    """Return whether the child of a fork may be alive, and forget it if not."""
    watched = _children.get(number)  # this reference keeps the descriptor open if another thread forgets the child
    if watched is not None and lifelines.is_released(watched.fileno()):
        _children.pop(number, None)
    return number in _children


def _before() -> None:
    global _count
    for number in list(_children):
        _may_be_alive(number)
    try:
        watched, _forking[threading.get_ident()] = lifelines.create()
    except OSError:  # too many open files
        watched = None
    _count += 1
    _children[_count] = watched


def _in_parent() -> None:
    _forking.pop(threading.get_ident(), None)


def _in_child() -> None:
    _held.append(_forking.get(threading.get_ident()))
    _forking.clear()
    _children.clear()

"""Drops what a pool's worker prints and logs while it repeats an import of the program. A fork would import nothing."""

import contextlib
from collections.abc import Iterator
from threading import get_ident

silent_threads: list[int] = []


@contextlib.contextmanager
def silenced() -> Iterator[None]:
    """Drop this thread's log records, and what it writes to the worker's `sys.stdout` and `sys.stderr`."""
    silent_threads.append(thread := get_ident())
    try:
        yield
    finally:
        silent_threads.remove(thread)

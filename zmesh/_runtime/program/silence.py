"""Drops what a pool's worker prints and logs while it repeats an import of the program. A fork would import nothing."""

import contextlib
from collections.abc import Callable, Iterator
from threading import get_ident

withheld: dict[int, list[Callable[[], object]]] = {}  # the writes of each silenced thread


@contextlib.contextmanager
def silenced() -> Iterator[None]:
    """Withhold this thread's log records and Python's output. Write them if the block raises, as they may say why."""
    if (thread := get_ident()) in withheld:
        yield
        return
    withheld[thread] = []
    try:
        yield
    except BaseException:
        for write in withheld.pop(thread):
            write()
        raise
    finally:
        withheld.pop(thread, None)

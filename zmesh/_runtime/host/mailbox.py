"""A queue of calls from other threads to one thread, with a descriptor that is readable while it is not empty."""

import contextlib
import queue
from collections.abc import Callable

from zmesh import _system


class Mailbox:
    """Calls for one thread. Any thread may call `put`, `stage` and `flush`; the rest is for that one."""

    def __init__(self) -> None:
        self._calls: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._fd = _system.open_wakeup()

    def put(self, call: Callable[[], None]) -> None:
        """Let the thread make this call, after earlier ones."""
        self._calls.put(call)
        _system.send_wakeup(self._fd, 1)

    def stage(self, call: Callable[[], None]) -> None:
        """Do the same, but wake the thread only with `flush`: a wake-up costs more than most calls."""
        self._calls.put(call)

    def flush(self) -> None:
        """Wake the thread if there are calls."""
        if not self._calls.empty():
            _system.send_wakeup(self._fd, 1)

    def fileno(self) -> int:
        """Return the descriptor that is readable when there are calls."""
        return self._fd

    def empty(self) -> None:
        """Make all queued calls."""
        with contextlib.suppress(BlockingIOError):
            _system.clear_wakeup(self._fd)
        while True:
            try:
                call = self._calls.get_nowait()
            except queue.Empty:
                return
            call()

    def close(self) -> None:
        """Close the descriptor. `put` must not be called afterwards."""
        _system.close_wakeup(self._fd)

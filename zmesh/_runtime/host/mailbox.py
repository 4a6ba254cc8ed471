"""A queue of callbacks from other threads, with a file descriptor that wakes the receiving thread."""

import contextlib
import queue
from collections.abc import Callable

from zmesh import _system


class Mailbox:
    """A queue of calls that one receiving thread runs.

    Any thread may call `put`, `stage` and `flush`. Only the receiving thread may call the other methods.
    """

    def __init__(self) -> None:
        self._calls: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._fd = _system.open_wakeup()

    def put(self, call: Callable[[], None]) -> None:
        """Queue a call and wake the receiving thread."""
        self._calls.put(call)
        _system.send_wakeup(self._fd, 1)

    def stage(self, call: Callable[[], None]) -> None:
        """Queue a call, but leave it to `flush` to wake the receiving thread. A wake-up costs more than most calls."""
        self._calls.put(call)

    def flush(self) -> None:
        """Wake the receiving thread if any calls are queued."""
        if not self._calls.empty():
            _system.send_wakeup(self._fd, 1)

    def fileno(self) -> int:
        """Return the descriptor that the receiving thread polls to learn of queued calls."""
        return self._fd

    def run_pending(self) -> None:
        """Run all queued calls."""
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

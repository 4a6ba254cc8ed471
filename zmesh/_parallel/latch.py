"""An event that survives Ctrl-C.

`threading.Event.wait` releases a lock twice if it is interrupted at the wrong moment, and then raises a RuntimeError
instead of the KeyboardInterrupt.
"""

import contextlib
from queue import Empty, SimpleQueue


class Latch:
    """Like `threading.Event`, but it cannot be cleared. Thread-safe."""

    def __init__(self) -> None:
        self._is_set = False
        self._waiters: set[SimpleQueue[None]] = set()

    def is_set(self) -> bool:
        """Return whether `set` was called."""
        return self._is_set

    def set(self) -> None:
        """Wake all waiting threads."""
        self._is_set = True
        for waiter in self._waiters.copy():
            waiter.put(None)

    def wait(self, timeout: float | None = None) -> bool:
        """Wait for `set`, and return whether it was called in time."""
        waiter: SimpleQueue[None] = SimpleQueue()
        try:
            self._waiters.add(waiter)
            if not self._is_set:
                with contextlib.suppress(Empty):
                    waiter.get(timeout=None if timeout is None else max(0.0, timeout))
        finally:
            self._waiters.discard(waiter)
        return self._is_set

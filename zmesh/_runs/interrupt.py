"""Interrupting user code that runs in a thread, and deferring Ctrl-C until a controller is between steps."""

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


def interrupt(thread: threading.Thread, error: type[BaseException]) -> None:
    """Raise an exception in another thread. If the thread is in a C function, it is raised when that returns."""
    import ctypes  # imported here because most runs never interrupt a thread

    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread.ident or 0), ctypes.py_object(error))


def is_clean_exit(error: BaseException) -> bool:
    """Return whether the exception is a `SystemExit` with a successful exit status."""
    return isinstance(error, SystemExit) and error.code in (0, None)


class DeferredInterrupt:
    """Defers Ctrl-C until a controller step ends, so that it cannot orphan an actor or abandon a transaction."""

    def __init__(self) -> None:
        self._previous_handler: Any = signal.getsignal(signal.SIGINT)
        self._was_signaled = self._is_pending = False

    @contextmanager
    def deferring(self) -> Iterator[None]:
        """Defer the first Ctrl-C until `release` or the end of the block. Further ones take effect immediately."""
        if threading.current_thread() is not threading.main_thread() or not callable(self._previous_handler):
            yield
            return
        signal.signal(signal.SIGINT, self._on_signal)
        try:
            yield
        finally:
            signal.signal(signal.SIGINT, self._previous_handler)
        self.release()

    def _on_signal(self, signal_number: int, frame: Any) -> None:
        is_first, self._was_signaled = not self._was_signaled, True
        self._is_pending = is_first
        if not is_first:
            self._previous_handler(signal_number, frame)

    def release(self) -> None:
        """Deliver a deferred Ctrl-C, if there is one. This usually raises KeyboardInterrupt."""
        if self._is_pending:
            self._is_pending = False
            self._previous_handler(signal.SIGINT, None)


def has_deferred_interrupt() -> bool:
    """Return whether a Ctrl-C is waiting for a controller in this process to end its step."""
    handler_owner = getattr(signal.getsignal(signal.SIGINT), "__self__", None)
    return isinstance(handler_owner, DeferredInterrupt) and handler_owner._is_pending

"""Ends the function of a user that runs in a thread, and holds Ctrl-C back while a driver is amid a step."""

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


def interrupt(thread: threading.Thread, error: type[BaseException]) -> None:
    """Raise an error in a thread, as Ctrl-C does in the main one. If it is inside a C function, it ends after that."""
    import ctypes  # few runs need it

    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread.ident or 0), ctypes.py_object(error))


def is_good_exit(error: BaseException) -> bool:
    """Return whether the function has ended itself as a script does that has done its work."""
    return isinstance(error, SystemExit) and error.code in (0, None)


class HeldBack:
    """Ctrl-C, which takes effect between two steps: amid one it would leave an actor or a transaction to nobody."""

    def __init__(self) -> None:
        self._previous: Any = signal.getsignal(signal.SIGINT)
        self._has_come = self._is_due = False

    @contextmanager
    def holding(self) -> Iterator[None]:
        """Hold the first Ctrl-C back until `release`, or the end of a block. Others take effect at once."""
        if threading.current_thread() is not threading.main_thread() or not callable(self._previous):
            yield
            return
        signal.signal(signal.SIGINT, self._note)
        try:
            yield
        finally:
            signal.signal(signal.SIGINT, self._previous)
        self.release()

    def _note(self, number: int, frame: Any) -> None:
        is_first, self._has_come = not self._has_come, True
        self._is_due = is_first
        if not is_first:
            self._previous(number, frame)

    def release(self) -> None:
        """Let a Ctrl-C take effect that has come meanwhile; usually it raises KeyboardInterrupt."""
        if self._is_due:
            self._is_due = False
            self._previous(signal.SIGINT, None)

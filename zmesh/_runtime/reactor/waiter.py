"""Threads and callbacks that wait for objects to become ready. Everything here requires the reactor's lock."""

import select
from collections import deque
from collections.abc import Callable
from typing import Any

from zmesh._core.records import WAITED, Entry
from zmesh._wire.messages import ERROR, FAILED

# The longest that a waiting thread sleeps before it checks for signals. A signal that arrives just before a sleep
# begins does not interrupt it, so an unlimited sleep could ignore Ctrl-C.
SIGNAL_S = 0.5
# The longest that an idle worker or an event loop sleeps. An event loop need not wake to check for signals, because
# they wake it through a socket.
IDLE_S = 60.0
_native_poll = select.poll


class Waiter:
    """The state of a thread that waits for objects.

    `remaining` is the number of objects still needed. `ready` collects the object table entries of the objects that are
    ready, in order of completion.

    Args:
        first_error: whether the first error also ends the wait.
        condition: called under the lock after each poll of the sockets; True ends the wait.
        idle: whether the thread is an idle worker or an event loop, which need not wake to check for signals.
    """

    __slots__ = ("condition", "first_error", "gate", "idle", "ready", "remaining", "satisfied", "sleeping")

    def __init__(
        self,
        remaining: int,
        *,
        first_error: bool = False,
        condition: Callable[[], bool] | None = None,
        idle: bool = False,
    ) -> None:
        self.remaining = remaining
        self.first_error = first_error
        self.condition = condition
        self.ready: deque[Entry] = deque()
        self.satisfied = remaining <= 0
        self.idle = idle
        self.sleeping = False
        # The lock on which this thread blocks while another thread polls the sockets. It is created on demand.
        self.gate: Any = None

    def resolved(self, entry: Entry) -> None:
        """Record that an awaited object now has its value or error."""
        self.ready.append(entry)
        self.remaining -= 1
        if self.remaining <= 0 or (self.first_error and entry.status in (FAILED, ERROR)):
            self.satisfied = True


class Callback:
    """Calls a function when one object is ready, without blocking a thread.

    Args:
        call: Called under the lock with the object table entry. It must only pass the entry on, for example by putting
            it in a queue.
        waits: A table of pending waits, which lists this callback until it runs; see _core/waiting/stalls.py.
        future: The future that `call` completes, if any. Once the future is cancelled, `is_awaited` ignores this
            callback.
    """

    __slots__ = ("_call", "_waits", "future")
    satisfied = False  # always False, because there is no thread to wake

    def __init__(
        self, call: Callable[[Entry], None], waits: dict[Any, list[float]] | None = None, future: Any = None
    ) -> None:
        self._call, self._waits, self.future = call, waits, future
        if waits is not None:
            waits[self] = []

    def resolved(self, entry: Entry) -> None:
        """Call the callback with the object table entry of the object that is now ready."""
        if self._waits is not None:
            self._waits.pop(self, None)
        self._call(entry)


def listen(entry: Entry, waiter: Waiter | Callback) -> None:
    """Register a waiter to be notified when an object is ready."""
    if entry.waiter is None or entry.waiter is WAITED:
        entry.waiter = waiter
    elif isinstance(entry.waiter, list):
        entry.waiter.append(waiter)
    else:
        entry.waiter = [entry.waiter, waiter]


def unlisten(entry: Entry, waiter: Waiter) -> None:
    """Unregister a waiter from an object that is still pending."""
    if entry.waiter is waiter:
        entry.waiter = WAITED
    elif isinstance(entry.waiter, list) and waiter in entry.waiter:
        entry.waiter.remove(waiter)
        if not entry.waiter:
            entry.waiter = WAITED


def is_awaited(entry: Entry) -> bool:
    """Return whether a thread, a coroutine or a future of this process waits for an object."""
    if entry.waiter is None or entry.waiter is WAITED:
        return False
    waiters = entry.waiter if isinstance(entry.waiter, list) else [entry.waiter]
    return any(getattr(waiter, "future", None) is None or not waiter.future.cancelled() for waiter in waiters)


def poll_of(*fds: int, native: bool = False) -> "select.poll":
    """Return a poll object that watches these descriptors for input.

    Args:
        native: use the original `select.poll` even if gevent has replaced it. Only gevent's version lets other
            greenlets run.
    """
    poll = _native_poll() if native else select.poll()
    for fd in fds:
        poll.register(fd, select.POLLIN)
    return poll

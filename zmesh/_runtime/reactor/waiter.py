"""Threads and callbacks that wait for objects to become ready. Everything here requires the reactor's lock."""

import select
from collections import deque
from collections.abc import Callable
from typing import Any

from zmesh._core.records import WAITED, Entry
from zmesh._wire.messages import ERROR, FAILED

SIGNAL_S = 0.5  # the longest sleep, because a signal that arrives just before a sleep does not interrupt it
# The longest sleep of an idle worker, or of an event loop, which signals wake through a socket.
IDLE_S = 60.0
_native_poll = select.poll


class Waiter:
    """A wait until `remaining` more objects are ready. `ready` collects their entries, in order of completion.

    Args:
        first_error: the first error also ends the wait.
        condition: called under the lock after each poll of the sockets; True ends the wait.
        idle: the thread is an idle worker or an event loop, which need not wake to check for signals.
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
        self.gate: Any = None  # the lock that this thread blocks on while another polls; created on demand

    def resolved(self, entry: Entry) -> None:
        """Record that an awaited object now has its value or error."""
        self.ready.append(entry)
        self.remaining -= 1
        if self.remaining <= 0 or (self.first_error and entry.status in (FAILED, ERROR)):
            self.satisfied = True


class Callback:
    """Calls a function when one object is ready, without blocking a thread.

    Args:
        call: Called under the lock with the object's entry. It must only hand the entry over, such as to a queue.
        waits: A table of pending waits, which lists this callback until it runs; see _core/waiting/stalls.py.
        future: The future that `call` completes, if any. Once it is cancelled, `is_awaited` ignores this callback.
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
        """Call the callback with the entry of the object that is now ready."""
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
        native: do not use the replacement that gevent may have installed, which lets other greenlets run.
    """
    poll = _native_poll() if native else select.poll()
    for fd in fds:
        poll.register(fd, select.POLLIN)
    return poll

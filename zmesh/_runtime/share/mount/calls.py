"""Requests to the export, and the coroutines that wait for them.

A coroutine continues as soon as its reply is handled, before the next one is. State therefore changes in the order in
which the export has replied, which asyncio would not guarantee.
"""

import contextlib
import errno
import itertools
from collections.abc import Callable, Coroutine, Generator
from math import inf
from typing import Any

from zmesh._core.timers import Timers
from zmesh._runtime.share import protocol

# A frame costs far more than a request, so requests wait for each other. These are the longest waits:
LINGER_S = 0.003  # of a request that nobody waits for
UNANSWERED_S = 0.002  # for a reply to the previous frame
_STEP_S = 1e-7


class Future:
    """A value or an error that will be known later."""

    __slots__ = ("_callbacks", "asked_s", "error", "is_done", "value")

    def __init__(self, asked_s: float = -inf) -> None:
        self.asked_s = asked_s  # of a request: the `Calls.moment` at which it was made
        self.is_done = False
        self.value: Any = None
        self.error: OSError | None = None
        self._callbacks: list[Callable[[], None]] = []

    def __await__(self) -> Generator["Future", None, Any]:
        if not self.is_done:
            yield self
        if self.error is not None:
            raise self.error
        return self.value

    def then(self, callback: Callable[[], None]) -> None:
        """Call a function when this is done."""
        if self.is_done:
            callback()
        else:
            self._callbacks.append(callback)

    def resolve(self, value: Any = None, error: OSError | None = None) -> None:
        """Set the outcome, unless there is one."""
        if not self.is_done:
            self.is_done, self.value, self.error = True, value, error
            callbacks, self._callbacks = self._callbacks, []
            for callback in callbacks:
                callback()


def start(coroutine: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine up to its next wait, and arrange for it to continue."""
    try:
        awaited = coroutine.send(None)
    except StopIteration:
        return
    awaited.then(lambda: start(coroutine))


class Calls:
    """One mount's connection to the export.

    Args:
        first_number: Differs between mounts, so that one ignores the replies to its predecessor.

    Attributes:
        now: The time, which the event loop keeps current.
        answered_s: When the request was made whose reply was handled last.
        round_trip_s: The shortest so far.
    """

    def __init__(self, send: Callable[[bytes], None], first_number: int) -> None:
        self.now = self._moment_s = 0.0
        self.answered_s, self.round_trip_s = -inf, inf
        self.timers = Timers()
        self._send = send
        self._numbers = itertools.count(first_number)
        self._pending: dict[int, Future] = {}
        self._outbox: list[list[Any]] = []
        self._outbox_bytes = 0
        self._queued_s = inf  # of the oldest request in the outbox
        self._is_urgent = False
        self._awaits_reply = False  # whether nothing has arrived since urgent requests were sent

    def moment(self) -> float:
        """Return about the time, later at each call. The export handles later requests after this moment."""
        self._moment_s = moment_s = max(self.now, self._moment_s + _STEP_S)
        return moment_s

    def call(self, name: str, *arguments: Any) -> Future:
        """Send a request that a caller waits for."""
        self._is_urgent = True
        return self.post(name, *arguments)

    def post(self, name: str, *arguments: Any, nbytes: int = 0) -> Future:
        """Send a request soon, in one frame with others."""
        number, future = next(self._numbers), Future(self.moment())
        self._pending[number] = future
        self._queue([name, number, *arguments], nbytes)
        return future

    def notify(self, name: str, *arguments: Any) -> None:
        """Like `post`, for a request that gets no reply."""
        self._queue([name, 0, *arguments], 0)

    def hurry(self) -> None:
        """Stop waiting for further requests."""
        self._is_urgent = True

    async def settle(self, reply: Future | None) -> None:
        """Wait for a request that was posted, if it is outstanding. Whoever has posted it reports its error."""
        if reply is not None and not reply.is_done:
            self.hurry()
            with contextlib.suppress(OSError):
                await reply

    def sleep(self, seconds: float) -> Future:
        """Return a future that is done after some time."""
        future = Future()
        self.timers.set(self.now + seconds, future.resolve)
        return future

    def _queue(self, request: list[Any], nbytes: int) -> None:
        self._outbox.append(request)
        self._outbox_bytes += nbytes
        if self._queued_s == inf:
            self._queued_s = self.now
        if self._outbox_bytes >= protocol.BLOCK_BYTES:
            self._flush()

    def _flush(self) -> None:
        if self._outbox:
            self._send(protocol.encode(self._outbox))
        self._outbox, self._outbox_bytes, self._queued_s = [], 0, inf
        self._awaits_reply, self._is_urgent = self._is_urgent, False

    def poll(self) -> float | None:
        """Run timers and send what is due. Return the seconds after which to call this again, or None."""
        now, timers = self.now, self.timers
        if timers.soonest_s <= now:
            timers.tick(now)
        if (due_s := self._due_s()) <= now:
            self._flush()
            due_s = inf
        due_s = min(due_s, timers.soonest_s)
        return None if due_s == inf else max(0.0, due_s - now)

    def _due_s(self) -> float:
        if self._awaits_reply:
            return self._queued_s + UNANSWERED_S
        return self._queued_s + (0.0 if self._is_urgent else LINGER_S)

    def _resolve(self, number: int, value: Any, error: OSError | None) -> None:
        self._awaits_reply = False
        if (future := self._pending.pop(number, None)) is not None:
            self.answered_s = future.asked_s
            self.round_trip_s = min(self.round_trip_s, self.now - future.asked_s)
            future.resolve(value, error)

    def on_reply(self, number: int, value: Any) -> None:
        """Handle the reply to a request."""
        if protocol.is_large_block(value):
            self.notify("received", number)
        self._resolve(number, value, None)

    def on_error(self, number: int, name: str, note: str, fails_task: bool) -> None:
        """Handle the failure of a request."""
        # ENOSYS would make the kernel stop sending requests of that kind, and pretend that some succeed.
        code = getattr(errno, name, errno.EIO) if name.isupper() and name != "ENOSYS" else errno.EIO
        error = protocol.ExplainedError(code, note, fails_task=fails_task) if note else protocol.error_of(code)
        self._resolve(number, None, error)

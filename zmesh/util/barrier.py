"""A barrier shared by programs, tasks and actors across the mesh. An actor counts the waiting callers.

A caller that dies while waiting is no longer counted.
"""

import asyncio
import threading
from typing import Any

from zmesh.util._liveness import CallerTracker, TrackedCaller, start_actor

__all__ = ["Barrier", "BrokenBarrierError"]


class BrokenBarrierError(threading.BrokenBarrierError):
    """A caller's timeout expired before all parties arrived. Every waiting caller receives this error."""


class _BarrierActor(CallerTracker):
    """Counts the waiting callers and releases them together."""

    def __init__(self, parties: int) -> None:
        super().__init__()
        self._parties = parties
        self._waiting: dict[int, asyncio.Future[int]] = {}  # {caller's number: its arrival index, or -1 if broken}

    async def wait(self, connection: list[Any], number: int, timeout: float | None) -> int:
        """Wait for all parties. Return the number that arrived before this caller, or -1 on timeout."""
        arrival: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._waiting[number] = arrival
        self.monitor(connection[0], number)
        if len(self._waiting) == self._parties:
            self._release_all(list(range(self._parties)))
        try:
            return await asyncio.wait_for(asyncio.shield(arrival), timeout)
        except TimeoutError:
            if not arrival.done():
                self._release_all([-1] * len(self._waiting))
            return arrival.result()

    def _release_all(self, indexes: list[int]) -> None:
        waiting, self._waiting = self._waiting, {}
        for future, index in zip(waiting.values(), indexes, strict=True):
            future.set_result(index)

    def on_disconnect(self, number: int) -> None:
        """Stop counting a caller that died, so that the others wait for a replacement."""
        future = self._waiting.pop(number, None)
        if future is not None:
            future.set_result(-1)


class Barrier:
    """A mesh-wide barrier: `wait` returns once `parties` callers are waiting. Thread-safe.

    It is reusable, and can be passed to tasks and actors. A caller that dies while waiting is no longer counted. The
    waiting tasks must all be able to run at the same time; a placement group guarantees that.

    Args:
        parties: Number of callers that must wait, at least 1.
        actor_options: Options for the actor that counts them, as for `.options()`.

    Example:
        >>> start = zmesh.util.barrier.Barrier(1)
        >>> start.wait()
        0
    """

    def __init__(self, parties: int, actor_options: dict[str, Any] | None = None) -> None:
        self.actor = start_actor(_BarrierActor, "parties", parties, actor_options)
        self.parties = parties

    def wait(self, timeout: float | None = None) -> int:
        """Wait until all parties are waiting, and return the number that arrived before this caller.

        Args:
            timeout: Maximum number of seconds to wait. Default: no limit.

        Raises:
            BrokenBarrierError: One caller's timeout expired before all parties arrived. Every waiting caller receives
                this error, which is a subclass of the one in `threading`.
        """
        caller = TrackedCaller(self.actor)
        return self._arrival_index(caller, caller.call("wait", timeout))

    async def wait_async(self, timeout: float | None = None) -> int:
        """The coroutine version of `wait`."""
        caller = TrackedCaller(self.actor)
        return self._arrival_index(caller, await caller.call_async("wait", timeout))

    def _arrival_index(self, caller: TrackedCaller, index: int) -> int:
        """Disconnect and return the arrival index, or raise BrokenBarrierError if it is negative."""
        caller.disconnect()
        if index < 0:
            raise BrokenBarrierError(f"fewer than {self.parties} callers reached the barrier before a timeout")
        return index

"""A semaphore shared by programs, tasks and actors across the mesh. An actor keeps its count.

When a process dies, its permits are released.
"""

import asyncio
from typing import Any

from zmesh.exceptions import LocalProtocolError
from zmesh.util._liveness import CallerTracker, TrackedCaller, start_actor

__all__ = ["Semaphore"]


class _SemaphoreActor(CallerTracker):
    """Grants permits to callers in the order in which they asked."""

    def __init__(self, permits: int) -> None:
        super().__init__()
        self._free = permits
        self._waiting: dict[int, asyncio.Event] = {}  # {caller's number: set when it gets a permit}, in order
        self._holders: set[int] = set()  # the numbers of the callers that have a permit

    async def acquire(self, connection: list[Any], number: int, timeout: float | None) -> bool:
        """Wait for a permit, and return whether one was granted in time."""
        granted = self._waiting[number] = asyncio.Event()
        self.monitor(connection[0], number)
        self._grant()
        try:
            await asyncio.wait_for(granted.wait(), None if granted.is_set() else timeout)
        except TimeoutError:
            self.on_disconnect(number)
        return number in self._holders

    def _grant(self) -> None:
        while self._free and self._waiting:
            number = next(iter(self._waiting))
            self._waiting.pop(number).set()
            self._holders.add(number)
            self._free -= 1

    def on_disconnect(self, number: int) -> None:
        """Free the permit of a caller that released it, died or stopped waiting."""
        self._waiting.pop(number, asyncio.Event()).set()
        if number in self._holders:
            self._holders.remove(number)
            self._free += 1
            self._grant()


class Semaphore:
    """A mesh-wide semaphore that at most `value` callers can hold at once. Thread-safe.

    It can be passed to tasks and actors, and supports `with` and `async with`. A permit belongs to the process that
    acquired it, and is released when that process dies. A worker outlives its task, so use `with` to release permits
    reliably.

    Args:
        value: Number of permits, at least 1.
        actor_options: Options for the actor that keeps the count, as for `.options()`.

    Example:
        >>> downloads = zmesh.util.semaphore.Semaphore(4)
        >>> with downloads:
        ...     print("at most four at once")
        at most four at once
    """

    def __init__(self, value: int = 1, actor_options: dict[str, Any] | None = None) -> None:
        self.actor = start_actor(_SemaphoreActor, "value", value, actor_options)
        self._held: list[TrackedCaller] = []

    def acquire(self, timeout: float | None = None) -> bool:
        """Wait up to `timeout` seconds for a permit, or indefinitely if None. Return whether one was acquired."""
        caller = TrackedCaller(self.actor)
        return self._record(caller, caller.call("acquire", timeout))

    async def acquire_async(self, timeout: float | None = None) -> bool:
        """The coroutine version of `acquire`."""
        caller = TrackedCaller(self.actor)
        return self._record(caller, await caller.call_async("acquire", timeout))

    def _record(self, caller: TrackedCaller, acquired: bool) -> bool:
        if acquired:
            self._held.append(caller)
        else:
            caller.disconnect()
        return acquired

    def release(self) -> None:
        """Release a permit that this process acquired through this object.

        Raises:
            LocalProtocolError: This process holds no such permit.
        """
        if not self._held:
            raise LocalProtocolError("release() without acquire(): this process holds no permit of this semaphore")
        self._held.pop().disconnect()

    def __enter__(self) -> None:
        self.acquire()

    def __exit__(self, *exc: object) -> None:
        self.release()

    async def __aenter__(self) -> None:
        await self.acquire_async()

    async def __aexit__(self, *exc: object) -> None:
        self.release()

    def __getstate__(self) -> dict[str, Any]:
        return self.__dict__ | {"_held": []}  # permits belong to the process that acquired them

"""A queue shared by programs, tasks and actors across the mesh. An actor holds its items. It follows Ray's API."""

import asyncio
import queue
from typing import Any

from zmesh._api import functions as api
from zmesh._base.own_work import own_work
from zmesh._base.validation import as_integer
from zmesh.actor import ActorHandle, kill
from zmesh.exceptions import ConfigError
from zmesh.remote_function import remote

__all__ = ["Empty", "Full", "Queue"]


class Empty(queue.Empty):
    """The queue had no item, or fewer than requested, within the timeout. A subclass of `queue.Empty`."""


class Full(queue.Full):
    """The queue had no free slot within the timeout. A subclass of `queue.Full`."""


@own_work
class _QueueActor:
    """Holds the items of a Queue."""

    def __init__(self, maxsize: int) -> None:
        self._queue: asyncio.Queue[Any] = asyncio.Queue(maxsize)
        self._maxsize = maxsize

    async def put(self, item: Any, timeout: float | None) -> bool:
        """Add an item and return True, or return False if the queue stayed full. A timeout of 0 does not wait."""
        try:
            if timeout == 0:
                self._queue.put_nowait(item)
            else:
                await asyncio.wait_for(self._queue.put(item), timeout)
        except asyncio.QueueFull, TimeoutError:
            return False
        return True

    async def get(self, timeout: float | None) -> tuple[bool, Any]:
        """Return (True, the oldest item), or (False, None) if there was none in time."""
        try:
            if timeout == 0:
                return True, self._queue.get_nowait()
            return True, await asyncio.wait_for(self._queue.get(), timeout)
        except asyncio.QueueEmpty, TimeoutError:
            return False, None

    async def put_batch(self, items: list[Any]) -> bool:
        """Add all items, or none if they do not all fit."""
        if self._maxsize and self._queue.qsize() + len(items) > self._maxsize:
            return False
        for item in items:
            self._queue.put_nowait(item)
        return True

    async def get_batch(self, count: int) -> list[Any] | None:
        """Remove `count` items and return them; None if there are fewer."""
        if self._queue.qsize() < count:
            return None
        return [self._queue.get_nowait() for _ in range(count)]

    async def size(self) -> int:
        """Return the number of items."""
        return self._queue.qsize()


def _seconds(block: bool, timeout: float | None) -> float | None:
    """Return the number of seconds to wait, or None for no limit.

    Raises:
        ConfigError: The timeout is negative.
    """
    if timeout is not None and timeout < 0:
        raise ConfigError(f"timeout must be non-negative; got {timeout}")
    return timeout if block else 0


class Queue[T]:
    """A mesh-wide first-in, first-out queue that can be passed to tasks and actors. Thread-safe.

    Its methods raise `zmesh.util.queue.Empty` and `Full`, which are subclasses of the standard library's exceptions.

    Args:
        maxsize: Maximum number of items, or 0 for no limit.
        actor_options: Options for the actor that holds the items, as for `.options()`.

    Attributes:
        actor: The handle to that actor.

    Example:
        >>> jobs = zmesh.util.queue.Queue(maxsize=100)
        >>> jobs.put("one")
        >>> jobs.get()
        'one'
    """

    def __init__(self, maxsize: int = 0, actor_options: dict[str, Any] | None = None) -> None:
        maxsize = as_integer("maxsize", maxsize, None)
        self.maxsize = maxsize
        factory: Any = remote(_QueueActor)
        self.actor: ActorHandle = factory.options(**({"num_cpus": 0} | (actor_options or {}))).remote(maxsize)

    def __len__(self) -> int:
        return self.size()

    def size(self) -> int:
        """Return the number of items."""
        count: int = api.get(self.actor.size.remote())
        return count

    def qsize(self) -> int:
        """Return the number of items."""
        return self.size()

    def empty(self) -> bool:
        """Return whether the queue is empty."""
        return not self.size()

    def full(self) -> bool:
        """Return whether the queue is full."""
        return 0 < self.maxsize <= self.size()

    def put(self, item: T, block: bool = True, timeout: float | None = None) -> None:
        """Add an item to the queue.

        Args:
            item: Any picklable value.
            block: Whether to wait for a free slot.
            timeout: Maximum number of seconds to wait. Default: no limit.

        Raises:
            Full: No slot became free in time.
        """
        if not _get_or_cancel(self.actor.put.remote(item, _seconds(block, timeout))):
            raise Full(f"the queue is full (maxsize={self.maxsize})")

    async def put_async(self, item: T, block: bool = True, timeout: float | None = None) -> None:
        """The coroutine version of `put`."""
        if not await self.actor.put.remote(item, _seconds(block, timeout)):
            raise Full(f"the queue is full (maxsize={self.maxsize})")

    def get(self, block: bool = True, timeout: float | None = None) -> T:
        """Remove the oldest item and return it.

        Args:
            block: Whether to wait for an item.
            timeout: Maximum number of seconds to wait. Default: no limit.

        Raises:
            Empty: No item arrived in time.
        """
        reply: tuple[bool, T] = _get_or_cancel(self.actor.get.remote(_seconds(block, timeout)))
        if not reply[0]:
            raise Empty("the queue is empty")
        return reply[1]

    async def get_async(self, block: bool = True, timeout: float | None = None) -> T:
        """The coroutine version of `get`."""
        reply: tuple[bool, T] = await self.actor.get.remote(_seconds(block, timeout))
        if not reply[0]:
            raise Empty("the queue is empty")
        return reply[1]

    def put_nowait(self, item: T) -> None:
        """Add an item without blocking. Raises Full if the queue is full."""
        self.put(item, block=False)

    def get_nowait(self) -> T:
        """Remove and return the oldest item without blocking. Raises Empty if the queue is empty."""
        return self.get(block=False)

    def put_nowait_batch(self, items: list[T]) -> None:
        """Add all items without blocking.

        Raises:
            Full: The items do not all fit. None were added.
        """
        if not api.get(self.actor.put_batch.remote(list(items))):
            raise Full(f"the queue does not have space for {len(items)} items")

    def get_nowait_batch(self, num_items: int) -> list[T]:
        """Remove and return `num_items` items without blocking.

        Raises:
            Empty: The queue has fewer items. None were removed.
        """
        items: list[T] | None = api.get(self.actor.get_batch.remote(num_items))
        if items is None:
            raise Empty(f"the queue has fewer than {num_items} items")
        return items

    def shutdown(self, force: bool = False, grace_period_s: float = 5) -> None:
        """Stop the queue's actor. Any remaining items are lost.

        Args:
            force: Stop it immediately.
            grace_period_s: Number of seconds that pending calls get to finish, unless `force` is set.
        """
        if not force:
            api.wait([self.actor.__zmesh_terminate__.remote()], timeout=grace_period_s)
        kill(self.actor)


def _get_or_cancel(call: Any) -> Any:
    """Wait for a call. If Ctrl-C ends the wait, the call must not take or add an item later."""
    try:
        return api.get(call)
    except KeyboardInterrupt:
        api.cancel(call)
        raise

"""Admission control: limits the number of requests that run in a replica, and queues the rest in order of arrival."""

import asyncio
import contextlib
import logging
import math
from collections.abc import AsyncIterator, Callable

from zmesh.serve.exceptions import BackPressureError, ElsewhereError

_log = logging.getLogger("zmesh.serve")


class ConcurrencyLimiter:
    """A semaphore whose queued requests can be evicted to another host. Use it only from the event loop.

    Args:
        number: The number of slots, which is the number of requests that may run at once.

    Attributes:
        free: The number of free slots. It is negative while requests are queued.
    """

    def __init__(self, number: int) -> None:
        self.free = number
        self._callbacks: list[Callable[[], None]] = []
        self._notify_threshold = -1.0
        self._number = number
        self._running = 0
        self._pausing = asyncio.Lock()
        self._waiting: dict[asyncio.Future[None], bool] = {}  # {waiter: whether it is evictable}

    @property
    def ongoing(self) -> int:
        """The number of running and queued requests."""
        return self._number - self.free

    @property
    def is_paused(self) -> bool:
        """Whether all new requests are queued; see `paused`."""
        return not self._number

    def add_callback(self, callback: Callable[[], None], free_max: float = math.inf) -> None:
        """Call a function after each change that leaves at most `free_max` slots free, and possibly after others."""
        self._callbacks.append(callback)
        self._notify_threshold = max(self._notify_threshold, free_max)

    def try_acquire(self) -> bool:
        """Take a slot if one is free, and return whether one was."""
        if self.free <= 0:
            return False
        self.free -= 1
        self._running += 1
        if self.free <= self._notify_threshold:
            self._notify()
        return True

    async def acquire(self, *, evictable: bool = False) -> None:
        """Wait for a slot.

        Raises:
            ElsewhereError: The request is `evictable`, and should run on another host.
            BackPressureError: A pause has lasted too long.
        """
        self._change(1)
        if self._running < self._number:
            self._running += 1
        else:
            waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiting[waiter] = evictable
            try:
                await waiter
            except ElsewhereError:
                self._change(-1)
                raise
            except BaseException:
                if waiter.cancelled():
                    self._waiting.pop(waiter, None)
                    self._change(-1)
                elif waiter.done() and waiter.exception() is not None:  # it had been evicted or rejected
                    self._change(-1)
                else:  # it had already been given the slot
                    self.release()
                raise

    def release(self) -> None:
        """Release a slot to the next queued request."""
        self._running -= 1
        if self._waiting:
            self._admit()
        self.free += 1
        if self.free <= self._notify_threshold:
            self._notify()

    def _admit(self) -> None:
        while self._waiting and self._running < self._number:
            waiter = next(iter(self._waiting))
            del self._waiting[waiter]
            if not waiter.done():
                self._running += 1
                waiter.set_result(None)

    @contextlib.asynccontextmanager
    async def paused(self, timeout_s: float, limit_s: float) -> AsyncIterator[int]:
        """Queue new requests, and wait up to `timeout_s` for the running ones. Yield the number that still run.

        A request that has been queued for `limit_s` is rejected, because the block may be waiting for it.
        """

        def resume() -> None:
            self._number = number
            self._admit()
            self._change(-number)

        async with self._pausing, contextlib.AsyncExitStack() as cleanup:
            number, self._number = self._number, 0
            self._change(number)
            cleanup.callback(resume)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    while self._running:
                        await asyncio.sleep(0.005)
            cleanup.callback(asyncio.create_task(self._reject_queued(limit_s)).cancel)
            yield self._running

    async def _reject_queued(self, limit_s: float) -> None:
        deadlines: dict[asyncio.Future[None], float] = {}
        while True:
            now = asyncio.get_running_loop().time()
            deadlines = {waiter: deadlines.get(waiter, now + limit_s) for waiter in self._waiting if not waiter.done()}
            if late := [waiter for waiter, deadline in deadlines.items() if deadline <= now]:
                reason = (
                    f"reconfigure() has not returned within {limit_s:g} s; it is slow, or waits for its own request"
                )
                _log.warning("rejecting %d requests: %s", len(late), reason)
                for waiter in late:
                    del self._waiting[waiter]
                    waiter.set_exception(BackPressureError(reason))
            await asyncio.sleep(limit_s / 20)

    def evict(self, number: int) -> None:
        """Evict up to `number` queued requests, oldest first, so that they run on another host."""
        leaving = [waiter for waiter, evictable in self._waiting.items() if evictable and not waiter.done()]
        for waiter in leaving[:number]:
            del self._waiting[waiter]
            waiter.set_exception(ElsewhereError())

    async def __aenter__(self) -> None:
        await self.acquire()

    async def __aexit__(self, *exc: object) -> None:
        self.release()

    def _change(self, by: int) -> None:
        self.free -= by
        self._notify()

    def _notify(self) -> None:
        for callback in self._callbacks:
            callback()

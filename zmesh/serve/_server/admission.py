"""Admission control: limits the number of requests that run in a replica, and queues the rest in order of arrival."""

import asyncio
import math
from collections.abc import Callable

from zmesh._base.log import warn
from zmesh.serve.exceptions import BackPressureError, ElsewhereError, RetiredError

_CLOSED = "the replica is not accepting requests"


class ConcurrencyLimiter:
    """A semaphore whose queued requests can be evicted to another host. Use it only from the event loop.

    Args:
        slots: The number of slots, which is the number of requests that may run at once.

    Attributes:
        slots: The configured number of slots, which a pause does not change.
        free: The number of free slots. It is negative while requests are queued.
        earlier: The number of running requests that started before `count_earlier` was called.
    """

    def __init__(self, slots: int) -> None:
        self.free = slots
        self._callbacks: list[Callable[[], None]] = []
        self._notify_threshold = -1.0
        self.earlier = 0
        self._is_counting = False
        self._recent_tasks: set[object] = set()  # tasks of the running requests that started after `count_earlier`
        self._limit = self.slots = slots  # the limit is 0 during a pause
        self._running = 0
        self._is_closed = False
        self._waiting: dict[asyncio.Future[bool], bool] = {}  # {waiter: whether it is evictable}

    @property
    def ongoing(self) -> int:
        """The number of running and queued requests."""
        return self._limit - self.free

    @property
    def running(self) -> int:
        """The number of requests that have a slot."""
        return self._running

    @property
    def has_queued(self) -> bool:
        """Whether a request is waiting for a slot."""
        return bool(self._waiting)

    @property
    def is_paused(self) -> bool:
        """Whether all new requests are queued; see `pause`."""
        return not self._limit

    def add_callback(self, callback: Callable[[], None], free_max: float = math.inf) -> None:
        """Call a function after each change that leaves at most `free_max` slots free, and possibly after others."""
        self._callbacks.append(callback)
        self._notify_threshold = max(self._notify_threshold, free_max)

    def try_acquire(self) -> bool:
        """Take a slot if one is free, and return whether one was."""
        if self.free <= 0:
            return False
        if self._is_counting:
            self._recent_tasks.add(asyncio.current_task())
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
            RetiredError: The limiter is closed.
        """
        if self._is_closed:
            raise RetiredError(_CLOSED)
        self._add_ongoing(1)
        if self._running < self._limit:
            self._running += 1
            is_recent = self._is_counting
        else:
            waiter: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
            self._waiting[waiter] = evictable
            try:
                is_recent = await waiter
            except ElsewhereError:
                self._add_ongoing(-1)
                raise
            except BaseException:
                if waiter.cancelled():
                    self._waiting.pop(waiter, None)
                    self._add_ongoing(-1)
                elif waiter.done() and waiter.exception() is not None:  # it had been evicted or rejected
                    self._add_ongoing(-1)
                else:  # it had already been given the slot
                    self.release()
                raise
        if is_recent:
            self._recent_tasks.add(asyncio.current_task())

    def release(self) -> None:
        """Release a slot to the next queued request."""
        self._running -= 1
        if self._is_counting:
            if (task := asyncio.current_task()) in self._recent_tasks:
                self._recent_tasks.remove(task)
            else:
                self.earlier = max(0, self.earlier - 1)
        if self._waiting:
            self._admit()
        self.free += 1
        if self.free <= self._notify_threshold:
            self._notify()

    def _admit(self) -> None:
        while self._waiting and self._running < self._limit:
            waiter = next(iter(self._waiting))
            del self._waiting[waiter]
            if not waiter.done():
                self._running += 1
                waiter.set_result(self._is_counting)

    def count_earlier(self) -> None:
        """Count the requests that are running now in `earlier`, until they finish."""
        self._is_counting, self._recent_tasks, self.earlier = True, set(), self._running

    def stop_counting_earlier(self) -> None:
        """Undo `count_earlier`."""
        self._is_counting, self._recent_tasks, self.earlier = False, set(), 0

    def pause(self) -> None:
        """Queue all new requests until `resume`."""
        self._resize(0)

    def resume(self) -> None:
        """End the pause, if there is one."""
        self._resize(self.slots)
        self._admit()

    def close(self) -> None:
        """Reject all queued and future requests, so that they are retried on other replicas."""
        self._is_closed = True
        self.pause()
        for waiter in self._waiting:
            if not waiter.done():
                waiter.set_exception(RetiredError(_CLOSED))
        self._waiting.clear()

    def _resize(self, limit: int) -> None:
        old_limit, self._limit = self._limit, limit
        self._add_ongoing(old_limit - limit)

    async def reject_paused(self, limit_s: float) -> None:
        """Reject each request that a pause has kept queued for `limit_s`. This runs until it is cancelled."""
        deadlines: dict[asyncio.Future[bool], float] = {}
        while True:
            now = asyncio.get_running_loop().time()
            waiting = self._waiting if self.is_paused else ()
            deadlines = {waiter: deadlines.get(waiter, now + limit_s) for waiter in waiting if not waiter.done()}
            if expired := [waiter for waiter, deadline in deadlines.items() if deadline <= now]:
                reason = (
                    f"reconfigure() has not returned within {limit_s:g} s; it is slow, or waits for its own request"
                )
                warn("serve.rejected_requests", f"rejecting {len(expired)} requests: {reason}", key=reason)
                for waiter in expired:
                    del self._waiting[waiter]
                    waiter.set_exception(BackPressureError(reason))
            await asyncio.sleep(limit_s / 20)

    def evict(self, number: int) -> None:
        """Evict up to `number` queued requests, oldest first, so that they run on another host."""
        candidates = [waiter for waiter, evictable in self._waiting.items() if evictable and not waiter.done()]
        for waiter in candidates[:number]:
            del self._waiting[waiter]
            waiter.set_exception(ElsewhereError())

    async def __aenter__(self) -> None:
        await self.acquire()

    async def __aexit__(self, *exc: object) -> None:
        self.release()

    def _add_ongoing(self, count: int) -> None:
        self.free -= count
        self._notify()

    def _notify(self) -> None:
        for callback in self._callbacks:
            callback()

"""Calls the user's `reconfigure` so that requests see no half-applied configuration, and wait as little as possible.

Requests wait for all of a plain `def`. An `async def` runs in steps, from one suspension to the next, and each step
runs between requests. They continue while it is suspended, as when it loads a model, until it has assigned an attribute
of its object. From then on, they wait for it to return.
"""

import asyncio
import logging
import time
import types
import weakref
from collections.abc import Callable, Generator
from functools import partial
from typing import Any

from zmesh._base.log import warn
from zmesh.serve._server.admission import ConcurrencyLimiter
from zmesh.serve._server.user_callable import UserCallable
from zmesh.serve.config import _removes_setting

POLL_INTERVAL_S = 0.005
SLOW_PAUSE_S = 1.0  # warn if requests wait for `reconfigure` during a longer pause

_SCALARS = (int, float, str)
_log = logging.getLogger("zmesh.serve")


class Reconfigurer:
    """Reconfigures one replica. Use it only from the event loop.

    Attributes:
        is_inconsistent: A failed call may have left changes that the previous config does not undo. Requests stay
            paused until the controller retires the replica.
    """

    def __init__(self, servable: UserCallable, limiter: ConcurrencyLimiter) -> None:
        self._servable, self._limiter = servable, limiter
        self._lock = asyncio.Lock()
        self.is_inconsistent = self._is_retiring = False
        self._wait_s = 0.0  # remaining time for which new requests may be paused while running ones finish
        self._hold_reason = ""  # why requests may not run until `reconfigure` returns, or "" if it has changed nothing
        self._held_at = 0.0

    async def apply(self, user_config: Any, wait_s: float, limit_s: float, previous: Any = None) -> None:
        """Call `reconfigure`.

        Args:
            wait_s: The total time for which new requests wait for running ones.
            limit_s: Reject a request that has waited this long, because `reconfigure` may be waiting for it.
            previous: The config to restore if `reconfigure` fails.
        """
        self._servable.function("reconfigure")  # raises if there is none
        async with self._lock:
            if self.is_inconsistent:
                return  # its replacement gets the config
            self._hold_reason = ""
            rejecting = asyncio.create_task(self._limiter.reject_paused(limit_s))
            try:
                await self._call(user_config, wait_s)
            except Exception:
                self.is_inconsistent = not await self._undo(user_config, previous, wait_s)
                raise
            finally:
                rejecting.cancel()
                self._limiter.stop_counting_earlier()
                self._warn_if_slow()
                if not self.is_inconsistent:
                    self._limiter.resume()
                elif self._is_retiring:
                    self._limiter.close()

    def retire(self) -> None:
        """Send queued requests to other replicas if this one is, or becomes, unable to run them."""
        self._is_retiring = True
        if self.is_inconsistent:
            self._limiter.close()

    async def _undo(self, rejected: Any, previous: Any, wait_s: float) -> bool:
        """Apply the previous config again, and return whether nothing of the rejected one can remain."""
        if _removes_setting(rejected, previous) and self._hold_reason:
            return False
        if previous is not None:
            try:
                await self._call(previous, wait_s)
            except Exception as error:
                _log.error("reconfigure() also failed with the previous user_config: %r", error)
                return not self._hold_reason
        return True

    async def _call(self, user_config: Any, wait_s: float) -> None:
        """Call `reconfigure` once, and leave requests paused."""
        function, is_async = self._servable.function("reconfigure")
        if not self._hold_reason:
            self._wait_s = wait_s
            if is_async:
                await self._run_in_steps(partial(function, user_config))
                return
            await self._drain()
            self._hold("is not async")
        await self._servable.call("reconfigure", (user_config,), {})

    @types.coroutine
    def _run_in_steps(self, start: Callable[[], Any]) -> Generator[Any, Any]:
        """Drive the coroutine that `start` returns, and run each of its steps while no request is running."""
        self._limiter.count_earlier()
        yield from self._skip_long_requests().__await__()
        coroutine, wait_s = start(), self._wait_s
        error: BaseException | None = None
        while True:
            # Keep enough time to wait before the final assignment.
            if self._wait_s < wait_s / 2 and not self._hold_reason:
                self._hold("awaited more often than running requests could finish")
                self._wait_s = wait_s
            try:
                yield from self._drain().__await__()
            except asyncio.CancelledError as cancellation:  # pass it on: `reconfigure` may have set a timeout
                error = cancellation
            before = _attributes_of(self._servable.object)
            try:
                awaited = coroutine.send(None) if error is None else coroutine.throw(error)
            except StopIteration:
                return
            except Exception:
                self._hold_if_assigned(before)
                raise
            self._hold_if_assigned(before)
            if not self._hold_reason:
                self._limiter.resume()
            try:
                error = None
                yield awaited
            except BaseException as caught:
                error = caught

    def _hold_if_assigned(self, before: set[tuple[str, object]]) -> None:
        assigned = before ^ _attributes_of(self._servable.object)
        if assigned and not self._hold_reason:
            self._hold(f"assigned {min(name for name, _ in assigned)!r} before it had finished")

    async def _skip_long_requests(self) -> None:
        """Wait for the running requests while admitting new ones. Later steps ignore any that remain, like streams."""
        deadline = time.monotonic() + self._wait_s
        while self._limiter.earlier and time.monotonic() < deadline:
            await asyncio.sleep(POLL_INTERVAL_S)
        if self._limiter.earlier:
            self._warn_of_long_requests()

    def _warn_of_long_requests(self) -> None:
        warn(
            "serve.long_requests",
            f"calling reconfigure() while {self._limiter.running} long requests are still running",
            key="",
        )

    async def _drain(self) -> None:
        """Queue new requests, and wait for the running ones."""
        self._limiter.pause()
        while self._limiter.running > self._limiter.earlier and self._wait_s > 0:
            started_at = time.monotonic()
            await asyncio.sleep(POLL_INTERVAL_S)
            self._wait_s -= time.monotonic() - started_at
            if self._wait_s <= 0 and self._limiter.running > self._limiter.earlier:
                self._warn_of_long_requests()

    def _hold(self, cause: str) -> None:
        """Queue new requests until `reconfigure` returns."""
        self._hold_reason, self._held_at = cause, time.monotonic()
        self._limiter.pause()

    def _warn_if_slow(self) -> None:
        seconds = time.monotonic() - self._held_at
        if self._hold_reason and seconds > SLOW_PAUSE_S and self._limiter.has_queued:
            warn(
                "serve.paused_requests",
                f"requests were paused for {seconds:.1f} s because reconfigure() {self._hold_reason}. To keep "
                "serving, load into local variables in an `async def`, and assign them after the last `await`",
                key=self._hold_reason,
            )


def _attributes_of(target: object) -> set[tuple[str, object]]:
    """Return the name and identity of each attribute, without keeping a model alive that `reconfigure` may free."""
    attributes = getattr(target, "__dict__", {}).copy()
    for cls in type(target).__mro__:
        slots = [name for name, value in vars(cls).items() if type(value) is types.MemberDescriptorType]
        attributes |= {name: getattr(target, name, None) for name in slots}
    return {(name, _Identity(value)) for name, value in attributes.items()}


class _Identity:
    """Equals that of the same object. A new object often gets the address of the one that was just freed."""

    def __init__(self, value: object) -> None:
        self._key = repr(value) if type(value) in _SCALARS else id(value)
        self._reference = weakref.ref(value) if type(value).__weakrefoffset__ else None

    def __hash__(self) -> int:
        return hash(self._key)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Identity) and self._key == other._key and self._reference is other._reference

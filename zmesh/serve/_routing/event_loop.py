"""The event loop from which a process sends requests: the replica's own loop, or else one in a background thread."""

import asyncio
import contextlib
import contextvars
import functools
import os
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from zmesh._api import internal
from zmesh.exceptions import LocalProtocolError

_lock = threading.Lock()
_loop: asyncio.AbstractEventLoop | None = None
_pid = 0
_actor_loop: internal.ActorLoop | None = None  # the runtime's interface to the same loop
_threads: ThreadPoolExecutor | None = None
_method_thread: ThreadPoolExecutor | None = None  # set if synchronous methods must run one at a time
_constructor_loop: asyncio.AbstractEventLoop | None = None  # the loop in which a synchronous constructor is running


def loop() -> asyncio.AbstractEventLoop:
    """Return the event loop of this process, starting it if necessary. Thread-safe."""
    global _loop, _pid, _actor_loop
    with _lock:
        if _loop is None or _pid != os.getpid():
            new_loop = asyncio.new_event_loop()
            threading.Thread(target=new_loop.run_forever, name="zmesh-serve", daemon=True).start()
            _loop, _pid, _actor_loop = new_loop, os.getpid(), None
        return _loop


def adopt_running_loop(threads: int) -> None:
    """Use the running event loop for this process, with a pool of `threads` threads for synchronous methods."""
    global _loop, _pid, _threads, _method_thread, _actor_loop
    with _lock:
        _actor_loop = internal.actor_loop()
        _loop, _pid = asyncio.get_running_loop(), os.getpid()
        _threads = ThreadPoolExecutor(threads, thread_name_prefix="serve")
        if internal.has_ray_semantics() and os.environ.get("RAY_SERVE_RUN_SYNC_IN_THREADPOOL") != "1":
            _method_thread = ThreadPoolExecutor(1, thread_name_prefix="serve")


def in_replica(expected: asyncio.AbstractEventLoop) -> internal.ActorLoop | None:
    """Return the replica's ActorLoop if it wraps this loop and the caller is running in it, otherwise None."""
    # In a forked child, asyncio reports no running loop, so the parent's ActorLoop is never returned.
    return _actor_loop if expected is _loop and expected is asyncio._get_running_loop() else None


def in_event_loop() -> bool:
    """Return whether the caller is running in an event loop, and therefore must not block."""
    return asyncio._get_running_loop() is not None


def would_block_loop() -> bool:
    """Return whether blocking would stall an event loop. A replica's synchronous constructor may block."""
    running = asyncio._get_running_loop()
    return running is not None and running is not _constructor_loop


@contextlib.contextmanager
def constructing() -> Iterator[None]:
    """Allow a synchronous constructor to block. Until `adopt_running_loop`, a thread sends its requests."""
    global _constructor_loop
    _constructor_loop = asyncio.get_running_loop()
    try:
        with may_wait():
            yield
    finally:
        _constructor_loop = None


def run[T](coroutine: "Coroutine[Any, Any, T]", timeout_s: float | None = None) -> T:
    """Run a coroutine in this process's event loop and return its result. Do not call it from an event loop.

    Raises:
        TimeoutError: The timeout expired, and the coroutine was cancelled.
        LocalProtocolError: The caller is running in the event loop that would have to do the work.
    """
    if asyncio._get_running_loop() is loop():
        coroutine.close()
        raise LocalProtocolError("blocking here would deadlock the event loop; use `await` instead")
    future = asyncio.run_coroutine_threadsafe(coroutine, loop())
    try:
        return future.result(timeout_s)
    except TimeoutError:
        future.cancel()
        raise


@contextlib.contextmanager
def may_wait() -> Iterator[None]:
    """Suppress the warning about a blocking `get` in a replica's event loop, for waits that are short or harmless."""
    loop = internal.actor_loop()
    if loop is None or loop.may_wait:
        yield
        return
    loop.may_wait = True
    try:
        yield
    finally:
        loop.may_wait = False


async def in_thread(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Run a synchronous function in the request thread pool, with the caller's context."""
    return await _run_in(_threads, function, *args, **kwargs)


async def in_method_thread(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Run synchronous code of a deployment like `in_thread`, but under Ray's semantics one call at a time."""
    return await _run_in(_method_thread or _threads, function, *args, **kwargs)


async def in_background_thread(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Run a synchronous function outside the request thread pool, whose threads may all be waiting for it."""
    return await _run_in(None, function, *args, **kwargs)


def _run_in(
    pool: ThreadPoolExecutor | None, function: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> asyncio.Future[Any]:
    call = functools.partial(contextvars.copy_context().run, _call, function, *args, **kwargs)
    return asyncio.get_running_loop().run_in_executor(pool, call)


def _call(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    try:
        return function(*args, **kwargs)
    except StopIteration as error:  # asyncio futures cannot hold StopIteration, so the caller would wait forever
        raise RuntimeError("the function raised StopIteration") from error

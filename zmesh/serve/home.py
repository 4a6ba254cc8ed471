"""The event loop in which a process sends its requests: that of its replica, else one in a thread of its own."""

import asyncio
import contextlib
import contextvars
import functools
import os
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

from zmesh import api
from zmesh.exceptions import LocalProtocolError

T = TypeVar("T")

_lock = threading.Lock()
_loop: asyncio.AbstractEventLoop | None = None
_pid = 0
_of_replica: Any = None  # the same loop as the actor has it
_threads: ThreadPoolExecutor | None = None
_constructs: asyncio.AbstractEventLoop | None = None  # the event loop in which a plain constructor runs now


def loop() -> asyncio.AbstractEventLoop:
    """Return the event loop of this process. Any thread."""
    global _loop, _pid, _of_replica
    with _lock:
        if _loop is None or _pid != os.getpid():
            made = asyncio.new_event_loop()
            threading.Thread(target=made.run_forever, name="zmesh-serve", daemon=True).start()
            _loop, _pid, _of_replica = made, os.getpid(), None
        return _loop


def settle_here(threads: int) -> None:
    """Make the running event loop that of the process, and let so many plain functions run at once in threads."""
    global _loop, _pid, _threads, _of_replica
    with _lock:
        _of_replica = api.auto_init().in_actor().loop
        _loop, _pid = asyncio.get_running_loop(), os.getpid()
        _threads = ThreadPoolExecutor(threads, thread_name_prefix="serve")


def in_replica(used: asyncio.AbstractEventLoop) -> Any:
    """Return the ActorLoop of the replica if that is the loop `used`, and the caller runs in it, else None."""
    return _of_replica if used is _loop and used is asyncio._get_running_loop() else None  # None in a fork


def in_a_loop() -> bool:
    """Return whether the caller runs in an event loop, and so must not wait."""
    return asyncio._get_running_loop() is not None


def would_stop_a_loop() -> bool:
    """Return whether the caller runs in an event loop, and is no plain constructor of a replica, which may wait."""
    running = asyncio._get_running_loop()
    return running is not None and running is not _constructs


@contextlib.contextmanager
def constructing() -> Iterator[None]:
    """Let a plain constructor wait for answers. That is before `settle_here`, so a thread sends its requests."""
    global _constructs
    _constructs = asyncio.get_running_loop()
    try:
        with may_wait():
            yield
    finally:
        _constructs = None


def run(steps: "Coroutine[Any, Any, T]", timeout_s: float | None = None) -> T:
    """Run a coroutine in the event loop of this process, and wait for it. Any thread, but that of an event loop.

    Raises:
        TimeoutError: it was not over in time; it is cancelled.
        LocalProtocolError: the caller runs in the event loop that would have to do the work.
    """
    if asyncio._get_running_loop() is loop():
        steps.close()
        raise LocalProtocolError("waiting here would stop the event loop that does the work: use `await` instead")
    future = asyncio.run_coroutine_threadsafe(steps, loop())
    try:
        return future.result(timeout_s)
    except TimeoutError:
        future.cancel()
        raise


@contextlib.contextmanager
def may_wait() -> Iterator[None]:
    """Let `get` wait in the event loop of a replica without a warning, as it is for something short, or for nobody."""
    process = api.auto_init().in_actor()
    loop = None if process is None else process.loop
    if loop is None or loop.may_wait:
        yield
        return
    loop.may_wait = True
    try:
        yield
    finally:
        loop.may_wait = False


async def in_thread(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Run a plain function in a thread, with the context of the caller."""
    call = functools.partial(contextvars.copy_context().run, _call, function, *args, **kwargs)
    return await asyncio.get_running_loop().run_in_executor(_threads, call)


async def aside(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Do the same in a thread that no request has: requests may have all of theirs, and wait for this."""
    return await asyncio.to_thread(_call, function, *args, **kwargs)


def _call(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    try:
        return function(*args, **kwargs)
    except StopIteration as error:  # which a future does not take, so that it would never be done
        raise RuntimeError("the function raised StopIteration") from error

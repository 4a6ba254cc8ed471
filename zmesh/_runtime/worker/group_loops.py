"""Runs each concurrency group of an async actor in its own thread and event loop, so no group can block another."""

import asyncio
import functools
import threading
from collections.abc import Callable
from typing import Any


class SharedLoop(asyncio.SelectorEventLoop):
    """An event loop that wakes up when one of its futures is completed by another thread.

    Methods in different concurrency groups share the actor's attributes. In a plain loop, a coroutine that waits for an
    asyncio.Event would not wake up when another group sets the event.
    """

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> asyncio.Handle:  # type: ignore[override]
        """Schedule a callback. Unlike the base method, this may be called from any thread."""
        running = asyncio._get_running_loop()
        if running is self:
            return super().call_soon(callback, *args, context=context)
        if isinstance(running, SharedLoop):
            # The caller is another group's loop, so wait until its current coroutine yields. The caller may be
            # `Event.set`, which is still iterating over the event's waiters. A waiter that woke up now would remove
            # itself from that collection during the iteration.
            return running.call_soon(functools.partial(self.call_soon_threadsafe, callback, *args, context=context))
        return self.call_soon_threadsafe(callback, *args, context=context)


def run_until(loop: asyncio.AbstractEventLoop, ended: Callable[[], bool]) -> None:
    """Run an actor's event loop until the actor has ended. If user code stops the loop earlier, restart the loop.

    Raises:
        SystemExit: Raised by a callback, or by an asyncio task that is not an actor call.
    """
    while not ended():
        try:
            loop.run_forever()
        except KeyboardInterrupt as error:
            # Workers ignore Ctrl-C, so user code raised this in a callback or task. Log it and keep the loop running.
            loop.call_exception_handler({"message": "raised in the event loop", "exception": error})


def start_loop(group: str, ended: Callable[[], bool], on_exit: Callable[[SystemExit], None]) -> SharedLoop:
    """Start a concurrency group's thread, and return its event loop.

    If the loop raises SystemExit, that thread calls `on_exit` with the exception.
    """
    loop = SharedLoop()

    def run() -> None:
        asyncio.set_event_loop(loop)
        try:
            run_until(loop, ended)
        except SystemExit as error:
            on_exit(error)

    threading.Thread(target=run, name=f"zmesh-{group}", daemon=True).start()
    return loop

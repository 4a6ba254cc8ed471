"""Lets an async actor's `__init__` use the actor's event loop, although the loop starts only afterwards."""

import asyncio
import contextlib
from collections.abc import Iterator
from threading import get_ident


@contextlib.contextmanager
def as_if_running(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Make `asyncio.get_running_loop` and `asyncio.create_task` behave as if `loop` were running.

    The patch applies only to this thread, and only while no loop is really running. If `loop` were started or set with
    `asyncio._set_running_loop`, the actor's `__init__` could not call `asyncio.run` or `run_until_complete`.
    """
    original = asyncio.get_running_loop
    thread: int | None = get_ident()

    def get_running_loop() -> asyncio.AbstractEventLoop:
        return loop if get_ident() == thread and asyncio._get_running_loop() is None else original()

    asyncio.get_running_loop = asyncio.events.get_running_loop = get_running_loop
    try:
        yield
    finally:
        thread = None  # disable the patched function, in case a module imported by `__init__` kept a reference to it
        asyncio.get_running_loop = asyncio.events.get_running_loop = original

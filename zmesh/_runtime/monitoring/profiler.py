"""Looks at the stacks of a worker's threads a hundred times a second, in a thread of its own: no tracer, no root."""

import os
import sys
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Any

from zmesh import exceptions
from zmesh._core.tasks.execution import Running
from zmesh._runtime.reactor.reactor import Reactor
from zmesh._wire.ids import NODE_ID_BYTES, PeerID

EVERY_S = 0.01
SECONDS_MAX = 60.0
STACKS_MAX = 2000  # different ones; more are left out
DEPTH_MAX = 100
_HERE = os.path.dirname(os.path.abspath(exceptions.__file__)) + os.sep


class Profiles:
    """The profiles of one worker.

    Args:
        running: returns the task that its main thread runs.
    """

    def __init__(self, peer: PeerID, reactor: Reactor, running: Callable[[], Running | None]) -> None:
        self._peer = peer
        self._reactor = reactor
        self._running = running

    def look(self, filters: dict[str, Any], then: Callable[[list[Any]], None]) -> None:
        """Start to look, and call `then` in the end with a row of the kind "profile".

        A stack is a line for each call, the outermost first: name, file and first line of the function, with tabs
        between.

        Args:
            filters: "seconds", and the "function" that must run, if any.
        """
        thread = threading.Thread(target=self._look, args=(filters, then), name="zmesh-profile", daemon=True)
        thread.start()

    def _look(self, filters: dict[str, Any], then: Callable[[list[Any]], None]) -> None:
        me, stacks = threading.get_ident(), dict[str, int]()
        function, job = filters.get("function", ""), bytes(16)
        end = time.monotonic() + min(float(filters.get("seconds", 1.0)), SECONDS_MAX)
        while time.monotonic() < end:
            running = self._running()
            if running is not None and function in ("", running.spec.name):
                job = running.spec.job
                for thread, frame in sys._current_frames().items():
                    stack = _stack(frame) if thread != me else ""
                    if stack and (stack in stacks or len(stacks) < STACKS_MAX):
                        stacks[stack] = stacks.get(stack, 0) + 1
            time.sleep(EVERY_S)
        with self._reactor.turn():
            then([["profile", (self._peer[:NODE_ID_BYTES], os.getpid(), self._peer, job), stacks]])


def _stack(frame: FrameType | None) -> str:
    """Return the calls of user code, and of those into zmesh only the first; "" if the thread runs none."""
    found: list[str] = []
    inner, user = "", False
    while frame is not None and len(found) < DEPTH_MAX:
        code: Any = frame.f_code
        line = f"{code.co_qualname}\t{code.co_filename}\t{code.co_firstlineno}"
        if frame.f_back is None and code.co_filename == "<string>":
            break  # the command that started the process
        if not code.co_filename.startswith(_HERE):
            if inner:
                found.append(inner)
                inner = ""
            found.append(line)
            user = user or code.co_filename != threading.__file__
        else:
            inner = line  # counts only if user code has called it
        frame = frame.f_back
    return "\n".join(reversed(found)) if user else ""

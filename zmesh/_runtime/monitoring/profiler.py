"""A sampling profiler. A thread in the worker reads the stacks of those that use the CPU, at 100 Hz."""

import os
import sys
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Any

from zmesh import _system, exceptions
from zmesh._base.own_work import OWN
from zmesh._core.tasks.execution import Running
from zmesh._runtime.reactor.reactor import Reactor
from zmesh._wire.ids import NODE_ID_BYTES, PeerID
from zmesh._wire.rows import ProcessIdentity, Row, StackSamples

SAMPLE_INTERVAL_S = 0.01
SECONDS_MAX = 60.0
STACKS_MAX = 2000  # the maximum number of distinct stacks per profile; further stacks are dropped
DEPTH_MAX = 100
_PACKAGE_DIR = os.path.dirname(os.path.abspath(exceptions.__file__)) + os.sep
_RUNNERS = tuple(
    os.path.join(os.path.dirname(threading.__file__), name)
    for name in ("threading.py", "selectors.py", "asyncio/", "concurrent/")
)


class Profiler:
    """The profiler of one worker.

    Args:
        running: Returns the task that the worker's main thread is running.
    """

    def __init__(self, peer: PeerID, reactor: Reactor, running: Callable[[], Running | None]) -> None:
        self._peer = peer
        self._reactor = reactor
        self._running = running

    def start(self, filters: dict[str, Any], then: Callable[[list[Row]], None]) -> None:
        """Start sampling, and pass a StackSamples row to `then` when the time is up.

        A stack has one line per frame, outermost first. Each line contains the function's name, file and first line
        number, separated by tabs.

        Args:
            filters: "seconds" is the duration. If "function" is given, samples are taken only while that function runs.
        """
        thread = threading.Thread(target=self._sample, args=(filters, then), name="zmesh-profile", daemon=True)
        thread.start()

    def _sample(self, filters: dict[str, Any], then: Callable[[list[Row]], None]) -> None:
        seconds: dict[str, float] = {}  # by stack
        function, job, clocks = filters.get("function", ""), bytes(16), _Clocks()
        deadline = time.monotonic() + min(float(filters.get("seconds", 1.0)), SECONDS_MAX)
        while time.monotonic() < deadline:
            running, used_s = self._running(), clocks.advance()
            if running is not None and function in ("", running.spec.name) and OWN not in running.spec.options:
                job = running.spec.job
                for thread, frame in sys._current_frames().items():
                    stack = _stack(frame) if used_s.get(thread) else ""
                    if stack and (stack in seconds or len(seconds) < STACKS_MAX):
                        seconds[stack] = seconds.get(stack, 0.0) + used_s[thread]
            time.sleep(SAMPLE_INTERVAL_S)
        counts = {stack: count for stack, total in seconds.items() if (count := round(total / SAMPLE_INTERVAL_S))}
        with self._reactor.turn():
            then([StackSamples(ProcessIdentity(self._peer[:NODE_ID_BYTES], os.getpid(), self._peer, job), counts)])


class _Clocks:
    """The CPU clocks of this process's other threads."""

    def __init__(self) -> None:
        self._last_s: dict[int, float] = {}

    def advance(self) -> dict[int, float]:
        """Return the CPU time of each thread since the last call. Where that is unknown, it counts as busy."""
        used_s = {}
        for thread in threading.enumerate():
            if thread is not threading.current_thread() and thread.ident and thread.native_id:
                now_s = _system.thread_cpu_seconds(thread.native_id)
                if now_s is None:
                    used_s[thread.ident] = SAMPLE_INTERVAL_S
                else:
                    used_s[thread.ident] = now_s - self._last_s.get(thread.native_id, now_s)
                    self._last_s[thread.native_id] = now_s
        return used_s


def _stack(frame: FrameType | None) -> str:
    """Format a stack for a profile, or return "" if it has no user code.

    zmesh's own frames are omitted, except for those that user code called directly. So are the outermost frames that
    only run a thread or an event loop.
    """
    lines: list[str] = []
    zmesh_entry, user_depth = "", 0  # `user_depth` counts the lines up to the outermost one of user code
    while frame is not None and len(lines) < DEPTH_MAX:
        code: Any = frame.f_code
        line = f"{code.co_qualname}\t{code.co_filename}\t{code.co_firstlineno}"
        if frame.f_back is None and code.co_filename == "<string>":
            break  # the remaining frames belong to the command that started the process
        if not code.co_filename.startswith(_PACKAGE_DIR):
            if zmesh_entry:
                lines.append(zmesh_entry)
                zmesh_entry = ""
            lines.append(line)
            if not code.co_filename.startswith(_RUNNERS):
                user_depth = len(lines)
        else:
            zmesh_entry = line  # a zmesh frame is kept only if user code called it
        frame = frame.f_back
    return "\n".join(reversed(lines[:user_depth]))

"""Splits an operation on a large memory range into chunks, and runs them on a few threads."""

import _thread
import contextlib
import threading
from collections import deque
from collections.abc import Callable

from zmesh import _system

# The size of one chunk. When a signal interrupts an allocation, the kernel undoes and restarts it. A single large
# allocation would therefore never finish while a profiler sends timer signals.
STEP_BYTES = 4 << 20
THREAD_BYTES = 16 << 20  # use at most one thread per this many bytes; with less work, a thread does not pay off
THREADS_MAX = 4  # more threads would be no faster, because the memory bandwidth is then the limit


def in_steps(work: Callable[[int, int], object], size: int) -> None:
    """Call `work(start, nbytes)` for each chunk of a range of `size` bytes. `work` should release the GIL.

    No call is running when this function returns or raises, so the caller may then reuse the memory.
    """
    if size <= STEP_BYTES:
        work(0, size)
        return
    starts = deque(range(0, size, STEP_BYTES))
    errors: list[Exception] = []

    def run(running: threading.Lock) -> None:
        with running:
            while not errors:
                try:
                    start = starts.popleft()
                except IndexError:
                    return
                try:
                    work(start, min(STEP_BYTES, size - start))
                except Exception as error:
                    errors.append(error)

    helpers = [threading.Lock() for _ in range(min(THREADS_MAX, len(_system.allowed_cpus()), size // THREAD_BYTES) - 1)]
    try:
        with contextlib.suppress(RuntimeError):  # the system cannot start more threads
            for lock in helpers:
                _thread.start_new_thread(run, (lock,))
        run(threading.Lock())
        _wait(helpers)
    finally:  # wait for the helper threads even if KeyboardInterrupt has cut short the wait above
        starts.clear()
        _wait(helpers)
    if errors:
        raise errors.pop()


def _wait(locks: list[threading.Lock]) -> None:
    for lock in locks:
        with lock:
            pass

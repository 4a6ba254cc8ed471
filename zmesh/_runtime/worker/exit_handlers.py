"""The exit steps that Python skips in a forked process: joining threads, `atexit` handlers and flushing files."""

import atexit
import contextlib
import ctypes
import gc
import io
import os
import signal
import sys
import threading
from time import monotonic
from typing import NoReturn

from zmesh._runtime.worker.forkserver import kill_descendants

EXIT_S = 30  # after this time the process is killed
THREADS_S = 3.0  # time for non-daemon threads to finish; less than END_S, after which the node kills the worker

_fflush = ctypes.CDLL(None).fflush


def finish() -> None:
    """End what user code has begun in this process. Main thread, once."""
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(EXIT_S)
    _join_threads()
    atexit._run_exitfuncs()
    close_files()
    signal.alarm(0)


def leave(code: int) -> NoReturn:
    """End this process, from any thread, with the same care but no limit in time."""
    atexit._run_exitfuncs()
    close_files()
    kill_descendants()
    os._exit(code)


def _join_threads() -> None:
    """Wait for non-daemon threads, but not for ever: the worker holds its resources meanwhile."""
    if not _user_threads():
        return
    # These hooks let the threads of executors end once their queues are empty. They wait for that without a limit.
    for hook in vars(threading).get("_threading_atexits", ()):
        threading.Thread(target=hook, daemon=True).start()
    deadline = monotonic() + THREADS_S
    while (threads := _user_threads()) and monotonic() < deadline:
        threads[0].join(deadline - monotonic())
    if threads:
        print(
            f"zmesh worker: threads were terminated {THREADS_S:g} s after their actor or worker exited: "
            f"{', '.join(thread.name for thread in threads)}. Stop them in __ray_shutdown__, or make them daemons",
            file=sys.stderr,
        )


def _user_threads() -> list[threading.Thread]:
    main = threading.main_thread()
    return [
        thread for thread in threading.enumerate() if thread is not main and thread.is_alive() and not thread.daemon
    ]


def close_files() -> None:
    """Close all files that are open for writing, those that write into others first, and flush those of C."""
    keep = [sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__]
    # Not isinstance: it asks objects for their class, at which some of torch print a warning.
    files = [one for one in gc.get_objects() if issubclass(type(one), io.IOBase) and one not in keep]
    for file in sorted(files, key=_depth):
        with contextlib.suppress(Exception):  # of a class of the user's, or of a full disk: Python only complains, too
            if file.writable():
                file.close()
    for stream in filter(None, keep):
        with contextlib.suppress(Exception):
            stream.flush()
    _fflush(None)


def _depth(file: io.IOBase) -> int:
    """Text goes to what may compress it, and that to a buffer."""
    return 0 if isinstance(file, io.TextIOBase) else 2 if isinstance(file, io.BufferedWriter | io.BufferedRandom) else 1

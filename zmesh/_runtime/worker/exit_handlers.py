"""Performs the exit steps that a forked process skips: joining threads, running `atexit` handlers, flushing files."""

import atexit
import contextlib
import ctypes
import os
import signal
import threading
from math import inf
from typing import NoReturn

from zmesh._core.exit_limits import WRITES_END_S
from zmesh._runtime.host.exit_steps import close_files, join_threads
from zmesh._runtime.share.worker import shared
from zmesh._runtime.worker.forkserver import kill_descendants

EXIT_TIMEOUT_S = 30  # the process is killed if its exit handlers take longer than this
# How long to wait for non-daemon threads. This must be less than the time after which the node kills a worker that was
# told to exit (END_S in _core/exit_limits.py).
JOIN_TIMEOUT_S = 3.0

# Whether this process ends with C's `exit`, which runs static destructors. A spawned process does, a fork does not.
runs_native_handlers = False


def finish() -> None:
    """Join threads, run `atexit` handlers and close files. Must be called only once, in the main thread."""
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    if shared.is_mounted:
        signal.alarm(EXIT_TIMEOUT_S + int(WRITES_END_S) + 1)
        timer = threading.Timer(EXIT_TIMEOUT_S, _time_out)
        timer.daemon = True
        with contextlib.suppress(RuntimeError):  # no thread can be started
            timer.start()
        shared.resume()
    else:
        signal.alarm(EXIT_TIMEOUT_S)
    _join_threads(JOIN_TIMEOUT_S)
    atexit._run_exitfuncs()
    close_files()
    shared.exit()
    signal.alarm(0)


def finish_pool_worker() -> None:
    """Do what `finish` does, in the last call of a pool's worker. There is no timeout, as in the standard library."""
    _join_threads(inf)
    atexit._run_exitfuncs()
    close_files()
    shared.exit()


def exit_natively() -> None:
    """End the process with C's exit handlers, if it should run them."""
    if runs_native_handlers:
        kill_descendants()
        signal.alarm(EXIT_TIMEOUT_S)
        ctypes.PyDLL(None).exit(0)  # this keeps the GIL, so that no daemon thread uses what the handlers destroy


def _time_out() -> None:
    shared.await_other_threads()
    if signal.alarm(0):  # the exit handlers are still running
        signal.raise_signal(signal.SIGALRM)


def exit_process(code: int) -> NoReturn:
    """Run `atexit` handlers, close files and exit, without a timeout. May be called from any thread."""
    atexit._run_exitfuncs()
    close_files()
    shared.exit()
    kill_descendants()
    os._exit(code)


def _join_threads(timeout_s: float) -> None:
    """Wait for non-daemon threads. Those that outlast the timeout end with the process, as in Ray."""
    if not join_threads(timeout_s):
        shared.await_other_threads()

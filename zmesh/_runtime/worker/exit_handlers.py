"""Performs the exit steps that a forked process skips: joining threads, running `atexit` handlers, flushing files."""

import _io
import atexit
import contextlib
import ctypes
import gc
import io
import os
import signal
import sys
import threading
from math import inf
from time import monotonic
from typing import NoReturn

from zmesh import _system
from zmesh._core.exit_limits import WRITES_END_S
from zmesh._runtime.share.worker import shared
from zmesh._runtime.worker.forkserver import kill_descendants

EXIT_TIMEOUT_S = 30  # the process is killed if its exit handlers take longer than this
# How long to wait for non-daemon threads. This must be less than the time after which the node kills a worker that was
# told to exit (END_S in _core/exit_limits.py).
JOIN_TIMEOUT_S = 3.0

# Whether this process ends with C's `exit`, which runs static destructors. A spawned process does, a fork does not.
runs_native_handlers = False

_fflush = ctypes.CDLL(None).fflush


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
    if not _user_threads():
        return
    # The exit hooks of the `threading` module stop executor threads once their queues are empty. A hook can block
    # indefinitely, so run each hook in a daemon thread.
    for hook in vars(threading).get("_threading_atexits", ()):
        threading.Thread(target=hook, daemon=True).start()
    deadline = monotonic() + timeout_s
    while (threads := _user_threads()) and monotonic() < deadline:
        threads[0].join(min(deadline - monotonic(), EXIT_TIMEOUT_S))
    if threads:
        shared.await_other_threads()


def _user_threads() -> list[threading.Thread]:
    main = threading.main_thread()
    return [
        thread for thread in threading.enumerate() if thread is not main and thread.is_alive() and not thread.daemon
    ]


def close_files() -> None:
    """Close all files that are open for writing, outermost wrappers first. Also flush those of native code."""
    standard_streams = [sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__]
    # Avoid isinstance, because it reads `__class__`, which makes some PyTorch objects print a warning. Avoid the
    # abstract `io.IOBase` too, because it hashes each class, and not all can be hashed.
    files = [obj for obj in gc.get_objects() if issubclass(type(obj), _io._IOBase) and obj not in standard_streams]
    for file in sorted(files, key=_closing_order):
        # Closing may fail for a user-defined class or on a full disk. Continue, as Python does at exit.
        with contextlib.suppress(Exception):
            if file.writable():
                file.close()
    for stream in filter(None, standard_streams):
        with contextlib.suppress(Exception):
            stream.flush()
    _fflush(None)
    _flush_native_runtimes()


def _flush_native_runtimes() -> None:
    """Flush the units of GNU Fortran and `std::cout`, which the C exit handlers of a process would."""
    for path in _system.loaded_libraries():
        with contextlib.suppress(OSError, AttributeError, ValueError):  # it has been deleted, or lacks the symbol
            if "/libgfortran" in path:
                ctypes.CDLL(path, os.RTLD_NOLOAD)._gfortran_flush_i4(None)  # without a unit, it flushes all
            elif "/libstdc++" in path:
                library = ctypes.CDLL(path, os.RTLD_NOLOAD)
                if (cout := ctypes.c_void_p.in_dll(library, "_ZSt4cout")).value:  # it has been constructed
                    library["_ZNSo5flushEv"](ctypes.byref(cout))  # std::ostream::flush()


def _closing_order(file: io.IOBase) -> int:
    """Return a sort key that puts text wrappers first, then compressors, buffered files, and their raw files."""
    if isinstance(file, io.TextIOBase):
        return 0
    if isinstance(file, io.BufferedWriter | io.BufferedRandom):
        return 2
    return 3 if isinstance(file, io.FileIO) else 1

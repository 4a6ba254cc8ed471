"""The steps of Python's exit that a forked process skips: joining threads, and closing and flushing files."""

import _io
import contextlib
import ctypes
import gc
import io
import os
import sys
import threading
from time import monotonic

from zmesh import _system

_fflush = ctypes.CDLL(None).fflush


def join_threads(timeout_s: float) -> bool:
    """Wait for non-daemon threads, and return whether all have ended."""
    if not _user_threads():
        return True
    # The exit hooks of the `threading` module stop executor threads once their queues are empty. A hook can block
    # indefinitely, so run each hook in a daemon thread.
    for hook in vars(threading).get("_threading_atexits", ()):
        threading.Thread(target=hook, daemon=True).start()
    deadline = monotonic() + timeout_s
    while (threads := _user_threads()) and monotonic() < deadline:
        threads[0].join(min(deadline - monotonic(), threading.TIMEOUT_MAX))
    return not threads


def _user_threads() -> list[threading.Thread]:
    main = threading.main_thread()
    return [
        thread for thread in threading.enumerate() if thread is not main and thread.is_alive() and not thread.daemon
    ]


def close_files() -> None:
    """Close all files that are open for writing, outermost wrappers first. Also flush those of native code."""
    standard_streams = [sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__]
    _flush_standard_streams()  # the files below them are closed too
    # Avoid isinstance, because it reads `__class__`, which makes some PyTorch objects print a warning. Avoid the
    # abstract `io.IOBase` too, because it hashes each class, and not all can be hashed.
    files = [obj for obj in gc.get_objects() if issubclass(type(obj), _io._IOBase) and obj not in standard_streams]
    for file in sorted(files, key=_closing_order):
        # Closing may fail for a user-defined class or on a full disk. Continue, as Python does at exit.
        with contextlib.suppress(Exception):
            if file.writable():
                file.close()
    flush_streams()


def flush_streams() -> None:
    """Flush the standard streams of Python, and the files of native code."""
    _flush_standard_streams()
    _fflush(None)
    _flush_native_runtimes()


def _flush_standard_streams() -> None:
    for stream in filter(None, (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__)):
        with contextlib.suppress(Exception):
            stream.flush()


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

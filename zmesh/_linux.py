"""System calls that some builds of Python lack: those of conda are made with the headers of an old Linux.

Source: memfd_create(2), pidfd_open(2), pidfd_send_signal(2), fcntl(2); include/uapi/asm-generic/unistd.h.
"""

import os
import signal

F_ADD_SEALS, F_GET_SEALS = 1033, 1034
F_SEAL_SHRINK, F_SEAL_GROW = 2, 4
_MFD_CLOEXEC, _MFD_ALLOW_SEALING = 1, 2
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434


def memfd_create(name: str) -> int:
    """Return the descriptor of a new file in memory, which may be sealed and is not inherited."""
    flags = _MFD_CLOEXEC | _MFD_ALLOW_SEALING
    return os.memfd_create(name, flags) if hasattr(os, "memfd_create") else _libc("memfd_create", name.encode(), flags)


def pidfd_open(pid: int) -> int:
    """Return a descriptor that is readable when a process has ended. Raises ProcessLookupError if there is none."""
    return os.pidfd_open(pid) if hasattr(os, "pidfd_open") else _libc("syscall", _PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    """Send a signal to the process of such a descriptor. Raises ProcessLookupError if it has ended."""
    if hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(pidfd, number)
    else:
        _libc("syscall", _PIDFD_SEND_SIGNAL, pidfd, int(number), None, 0)


def _libc(function: str, *arguments: object) -> int:
    import ctypes

    result: int = getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments)
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result

"""The queries that psutil answers on every system.

Importing psutil takes about 7 ms, so `linux.py` has its own code for those that a program's start or its tasks need.
"""

import contextlib
import os
from typing import Any


def ask_process(pid: int, method: str, default: Any) -> Any:
    """Return what a method of `psutil.Process` returns, or a default if the process has exited or is protected."""
    with contextlib.suppress(OSError):  # even the import fails if no descriptor is left
        import psutil

        with contextlib.suppress(psutil.Error):
            return getattr(psutil.Process(pid), method)()
    return default


def is_stopped(pid: int) -> bool:
    """Return whether a process is suspended."""
    return ask_process(pid, "status", "") in ("stopped", "tracing-stop")


def command_of(pid: int, bytes_max: int) -> str:
    """Return the beginning of a process's command line; "" if it has exited."""
    return os.fsencode(" ".join(ask_process(pid, "cmdline", [])))[:bytes_max].decode(errors="replace").strip()


def interface_of(address: str) -> str | None:
    """Return the name of the network interface that has a numeric address, None if there is none."""
    import psutil

    for name, addresses in psutil.net_if_addrs().items():
        if any(known.address.partition("%")[0] == address.partition("%")[0] for known in addresses):
            return str(name)
    return None

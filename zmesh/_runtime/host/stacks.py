"""Dumps the Python stacks of a node and its workers, even if a process hangs or holds the GIL.

They write the stacks of their threads into a file of the run directory. The node does so on a signal. In a worker, that
would end a task's system call early, so a thread of its own gets all signals. It takes the GIL first, because the
stacks of running threads cannot be read safely. If the GIL does not come, its holder is in native code, and
faulthandler writes them without it. If C code crashes, faulthandler writes the stack to stderr.
"""

import _thread
import contextlib
import faulthandler
import os
import re
import signal
import time
from typing import BinaryIO

from zmesh import _system
from zmesh._runtime.host.rundir import RunDir

GIL_TIMEOUT_S = 0.3  # how long a worker may take to write its stacks with the GIL
DUMP_TIMEOUT_S = 0.5  # and then without it
QUIET_S = 0.02  # a stack dump counts as complete once nothing has been written for this long

_file = -1


def listen(run_dir: RunDir) -> None:
    """Install the stack dump signal handlers. Call this in the main thread before forking, so workers inherit them."""
    global _file
    _file = os.open(run_dir.stacks_path(), os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
    faulthandler.register(_system.STACK_SIGNAL, _file, all_threads=True, chain=False)
    # A crash error includes only the last 4 KiB of stderr, so the C stack would displace the Python stack.
    # Pass descriptor 2 rather than sys.stderr, so that each forked process writes to its own stderr.
    faulthandler.enable(2, all_threads=False, c_stack=False)


def start_thread() -> None:
    """Start the thread that writes a worker's stacks. Call this before any other thread starts."""

    def write_when_woken() -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, [_system.WAKE_SIGNAL])
        _system.claim_stack_signals()
        while True:
            signal.sigwait([_system.WAKE_SIGNAL])
            # If the GIL has come late, the reader is waiting for another process by now.
            os.write(_file, b"\0%d\n" % os.getpid())
            faulthandler.dump_traceback(_file, all_threads=True)
            os.write(_file, b"\0\n")

    if _file >= 0:
        _system.reserve_stack_signals()
        _thread.start_new_thread(write_when_woken, ())


def processes_of(node: int) -> list[tuple[int, str]]:
    """Return (pid, role) for each of a node's processes that can dump its stacks.

    The role is "node", "forkserver" or "worker".

    Args:
        node: process ID of the node.
    """
    forkservers = _system.children_of(node)
    workers = [pid for forkserver in forkservers for pid in _descendants(forkserver)]
    processes = [(node, "node"), *((pid, "forkserver") for pid in forkservers), *((pid, "worker") for pid in workers)]
    return [(pid, role) for pid, role in processes if _system.writes_stacks(pid)]


def _descendants(pid: int) -> list[int]:
    """Return all descendants of a process, because workers may be children of a per-job fork of the fork server."""
    return [descendant for child in _system.children_of(pid) for descendant in (child, *_descendants(child))]


def read(run_dir: RunDir, pid: int, role: str) -> str:
    """Return a process's stacks, innermost call first, or a message that says why the dump failed.

    Returns "" for a descendant of the fork server that is no worker, such as a process that a task has forked.
    """
    if _system.is_stopped(pid):
        return f"suspended by SIGSTOP or a debugger: `kill -CONT {pid}` resumes it"
    with open(run_dir.stacks_path(), "rb") as file:
        file.seek(0, os.SEEK_END)
        if role != "worker":
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, _system.STACK_SIGNAL)
            text = _await_dump(file, pid, DUMP_TIMEOUT_S)
        elif _system.signal_stack_thread(pid, _system.WAKE_SIGNAL):
            text = _await_dump(file, pid, GIL_TIMEOUT_S)
            if not text and _system.signal_stack_thread(pid, _system.STACK_SIGNAL):
                text = _await_dump(file, pid, DUMP_TIMEOUT_S)
            text = "\n\n".join(stack for stack in text.split("\n\n") if " in write_when_woken" not in stack)
        else:
            return ""
    return text or f"it wrote no stacks within {DUMP_TIMEOUT_S:g} s"


def _await_dump(file: BinaryIO, pid: int, timeout_s: float) -> str:
    data, deadline = b"", time.monotonic() + timeout_s
    last_write_s = deadline
    while time.monotonic() < min(deadline, last_write_s + QUIET_S):
        time.sleep(0.002)
        if written := file.read():
            data, last_write_s = data + written, time.monotonic()
    own = re.sub(rb"(?s)\0(\d+)\n(.*?)(?:\0\n|\Z)", lambda dump: dump[2] if int(dump[1]) == pid else b"", data)
    return own.decode(errors="replace").strip()

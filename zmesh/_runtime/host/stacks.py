"""Dumps the Python stacks of a node and its workers, even if a process hangs or holds the GIL.

On a signal, the node and its forks write the stacks of their threads into a file of the run directory. faulthandler
does this without running Python code and without a tracer. If C code crashes, faulthandler writes the stack to stderr.
"""

import contextlib
import faulthandler
import os
import sys
import time

from zmesh import _system
from zmesh._runtime.host.rundir import RunDir

DUMP_TIMEOUT_S = 0.5  # how long a process may take to write its stacks
QUIET_S = 0.02  # a stack dump counts as complete once nothing has been written for this long


def listen(run_dir: RunDir) -> None:
    """Install the stack dump signal handlers. Call this in the main thread before forking, so workers inherit them."""
    file = os.open(run_dir.stacks_path(), os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
    faulthandler.register(_system.STACK_SIGNAL, file, all_threads=True, chain=False)
    # Omit the C stack that Python 3.14 adds. A crash error includes only the last 4 KiB of stderr, so the C stack would
    # displace the Python stack.
    options = {"c_stack": False} if sys.version_info >= (3, 14) else {}
    # Pass descriptor 2 rather than sys.stderr, so that each forked process writes to its own stderr.
    faulthandler.enable(2, all_threads=False, **options)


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


def read(run_dir: RunDir, pid: int) -> str:
    """Return a process's stacks, innermost call first, or a message that says why the dump failed.

    Waits up to DUMP_TIMEOUT_S.
    """
    if _system.is_stopped(pid):
        return f"suspended by SIGSTOP or a debugger: `kill -CONT {pid}` resumes it"
    with open(run_dir.stacks_path(), "rb") as file:
        start = size = file.seek(0, os.SEEK_END)
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, _system.STACK_SIGNAL)
        deadline = time.monotonic() + DUMP_TIMEOUT_S
        last_write_s = deadline
        while time.monotonic() < min(deadline, last_write_s + QUIET_S):
            time.sleep(0.002)
            new_size = file.seek(0, os.SEEK_END)
            if new_size > size:
                size, last_write_s = new_size, time.monotonic()
        file.seek(start)
        return file.read().decode(errors="replace").strip() or f"it wrote no stacks within {DUMP_TIMEOUT_S:g} s"

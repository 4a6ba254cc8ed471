"""Decides whether a pool may fork this program. If not, its workers are actors, which inherit only what is copied."""

import contextlib
import fcntl
import os
import stat
import sys
import threading
from time import sleep

from zmesh import _system
from zmesh._parallel.calls import sentinel_pipes
from zmesh._parallel.forked import channel
from zmesh._runtime.host import rundir
from zmesh._runtime.program import ray_mode

# Settings that only a node and its workers follow.
_MESH_VARIABLES = ("ZMESH_NODE", "ZMESH_JOB", "ZMESH_LAUNCH", "ZMESH_BARE_FORK", "ZMESH_POST_MORTEM", "ZMESH_LOG")
# The threads of other pools, and those that only tidy up now and then: Arrow's allocator starts one on import.
_HARMLESS_THREADS = ("zmesh-executor", "zmesh-pool", "jemalloc_bg_thd", "tqdm_monitor")
_HARMLESS_DEVICES = ("/dev/null", "/dev/zero", "/dev/random", "/dev/urandom", "/dev/tty", "/dev/pts/")
_THREAD_CHECKS, _THREAD_EXIT_S = 5, 0.002  # a thread that has been joined may still be listed for a moment


def uses_mesh() -> bool:
    """Return whether this process has ever connected to a node, or may do so through a remote function or class."""
    return "zmesh._runtime.session.session" in sys.modules or "zmesh.remote_function" in sys.modules


def is_alone() -> bool:
    """Return whether there is no mesh for a pool to use, and the standard library could fork here."""
    if not _system.IS_LINUX or uses_mesh():
        return False
    if any(map(os.environ.get, _MESH_VARIABLES)) or ray_mode.has_semantics() or hasattr(sys, "ps1"):
        return False
    return rundir.find("default") is None


def may_fork() -> bool:
    """Return whether a copy of this process would work, as far as that can be known before the fork."""
    if sys.stdout is not sys.__stdout__ or sys.stderr is not sys.__stderr__:
        return False
    current = threading.current_thread()
    if not all(thread is current or thread.name.startswith(_HARMLESS_THREADS) for thread in threading.enumerate()):
        return False
    mapped = {name for _, _, name, _ in _system.shared_mappings()}
    return all(_can_be_shared(fd, path, mapped) for fd, path in own_descriptors().items())


def has_threads() -> bool:
    """Return whether a library has threads that a fork loses, as polars, OpenMP and CUDA do.

    Call this right after the fork, because OpenBLAS stops its threads for one and starts them again when needed.
    """
    for _ in range(_THREAD_CHECKS):
        if sum(not name.startswith(_HARMLESS_THREADS) for name in _system.thread_names()) <= 1:
            return False
        sleep(_THREAD_EXIT_S)
    return True


def own_descriptors() -> dict[int, str]:
    """Return the path or kind of each open descriptor, except the standard streams and those of pools."""
    tracker = getattr(sys.modules.get("multiprocessing.resource_tracker"), "_resource_tracker", None)
    with channel.descriptors_lock:
        known = {0, 1, 2, getattr(tracker, "_fd", None), *channel.descriptors(), *sentinel_pipes}
        return {fd: path for fd, path in _system.open_descriptors().items() if fd not in known}


def access_mode(fd: int) -> int | None:
    """Return O_RDONLY, O_WRONLY or O_RDWR for a regular file, and None for any other descriptor."""
    with contextlib.suppress(OSError):  # another pool's thread has closed it
        if stat.S_ISREG(os.fstat(fd).st_mode):
            return fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE
    return None


def _can_be_shared(fd: int, path: str, mapped: set[str]) -> bool:
    """Databases, connections, pipes to subprocesses and GPUs cannot."""
    if (mode := access_mode(fd)) is not None:
        return mode != os.O_RDWR or path in mapped
    if path.startswith(("pipe:", "socket:")):
        with contextlib.suppress(OSError):
            return os.get_inheritable(fd)  # then it is from the program's parent, since Python's own are not
    return path.startswith(_HARMLESS_DEVICES) or os.path.isdir(path) or os.path.isfile(path)

"""The state of a launched process: its connection, which it makes on first use, and where its calls have gone."""

import contextlib
import functools
import os
import sys
import weakref
from contextvars import ContextVar
from typing import Any

from zmesh._base.plural import plural

_PID = os.getpid()
_LAUNCH = "ZMESH_LAUNCH"  # "PID" of the command, or "PID:CPUS" once the mesh's CPUs have been counted
# Arguments of the interpreters that multiprocessing and loky start.
_OF_CHILDREN = ("--multiprocessing-fork", ".forkserver import main;", "loky.backend.popen_loky_posix")
_IS_SPAWNED = any(mark in argument for argument in sys.orig_argv for mark in _OF_CHILDREN)

is_local = ContextVar("is_local", default=False)  # within work that has been found to need this machine
calls: list[int] = [0]
local_pools: dict[str, None] = {}  # a sentence about each
clusters: list[str] = []  # likewise, about those of dask.distributed
of_pools: "weakref.WeakSet[Any]" = weakref.WeakSet()  # the locks of the pools' own queues


def is_launched() -> bool:
    """Return whether this process's pools may use the mesh. Those of a pool's worker or of a `Process` may not."""
    process = sys.modules.get("multiprocessing.process")
    return os.getpid() == _PID and not (_IS_SPAWNED or is_local.get()) and not (process and process.parent_process())


def is_command() -> bool:
    """Return whether this is the process that `zmesh launch` has become."""
    return os.environ.get(_LAUNCH, "").partition(":")[0] == str(_PID)


@functools.cache
def mesh_problem() -> str:
    """Connect, and return why there is no mesh, or ""."""
    from zmesh._api.connection import init, is_initialized
    from zmesh.exceptions import NotRunningError

    threads = os.environ.get("OMP_NUM_THREADS")  # without it, each worker sets that to 1
    runtime_env = {"env_vars": {"OMP_NUM_THREADS": threads}} if threads else None
    try:
        if not is_initialized():
            init("auto", ignore_reinit_error=True, runtime_env=runtime_env)
    except NotRunningError as error:
        return str(error) if os.environ.get("ZMESH_NODE") else "no mesh is running: use `zmesh up`, or set ZMESH_NODE"
    return ""


def mesh_cpus() -> int:
    """Return the number of CPUs in the mesh, or 0 if this process uses none."""
    if not is_launched() or mesh_problem():
        return 0
    from zmesh.util.multiprocessing import cpu_count

    count = cpu_count()
    os.environ[_LAUNCH] = f"{os.environ.get(_LAUNCH, '').partition(':')[0]}:{count}"
    return count


def inherited_cpus() -> int:
    """Return the last result of `mesh_cpus` in this process or its parents, which may have divided work by it, or 0."""
    return int(os.environ.get(_LAUNCH, "").partition(":")[2] or 0)


def locks() -> list[Any]:
    """Return the program's locks, also those in queues and values, and its proxies of standard managers."""
    modules = [sys.modules.get(f"{package}.util") for package in ("multiprocessing", "multiprocess")]
    found = [value for module in modules if module for value in list(module._afterfork_registry.values())]
    of_tqdm = getattr(getattr(sys.modules.get("tqdm.std"), "TqdmDefaultWriteLock", None), "mp_lock", None)
    kinds = [value for value in found if type(value).__module__.endswith((".synchronize", ".managers"))]
    return [value for value in kinds if value is not of_tqdm and value not in of_pools]


def note_local(pool: str, reason: str) -> None:
    """Record that a pool has stayed local."""
    local_pools[f"{pool} stayed local, because {reason}"] = None


def print_line(is_command: bool) -> None:
    """Print the summary. The command's subprocesses are silent unless they have used a pool."""
    has_pools = bool(calls[0] or local_pools or clusters)
    if not is_launched() or not (is_command or has_pools):
        return
    hosts = len(getattr(sys.modules.get("zmesh._parallel.actors.proxy"), "used_hosts", ())) if calls[0] else 0
    parts = [*dict.fromkeys(clusters), *local_pools]
    if calls[0] or not clusters:  # those of a cluster are not counted
        parts.insert(0, f"{plural(calls[0], 'call')} went to {plural(hosts, 'host')}")
    if not has_pools:
        parts.append("this process used no pool that zmesh knows")
    with contextlib.suppress(OSError):
        os.write(2, f"zmesh: {' '.join('; '.join(parts).split())}\n".encode(errors="backslashreplace"))

"""Measures the CPU time of a worker, including that of the commands which its tasks run."""

import os
import time

from zmesh import _system


def own_cpu_s() -> float:
    """Return the CPU time of this process, and of the children that it has waited for."""
    times = os.times()
    return time.process_time() + times.children_user + times.children_system


def cpu_s_of(pid: int) -> float:
    """Like `own_cpu_s`, for any process, and including the descendants that still run. This is much slower."""
    children = _system.children_of(pid) if _system.IS_LINUX else []  # elsewhere, that examines all processes
    return _system.cpu_seconds_of(pid) + sum(map(cpu_s_of, children))

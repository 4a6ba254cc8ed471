"""Asks the kernel for short time slices, so that messages are handled sooner on a busy machine.

A process that is woken by a message waits until the running process has used its time slice, which lasts milliseconds,
unless the woken process has shorter slices. Shorter slices do not change a process's share of the CPU.

Source: Linux 6.12, kernel/sched/fair.c, do_preempt_short; sched_setattr(2). Older kernels ignore the request.
"""

from zmesh import _system

SLICE_S = 0.0001  # the shortest time slice that the kernel accepts


def shorten() -> None:
    """Shorten the time slices of this thread, and of all threads and processes that it starts later."""
    _system.set_time_slice(int(SLICE_S * 1e9))


def restore() -> None:
    """Restore the default time slice for this thread.

    With short slices, a busy server is preempted by each client that it responds to, which costs CPU time.
    """
    _system.set_time_slice(0)


def slice_s() -> float:
    """Return the time slice of this thread in seconds, or 0 if it is unknown."""
    return _system.time_slice() / 1e9

"""Asks the kernel for short time slices, so that messages are handled sooner on a busy machine.

A process that is woken by a message waits until the running process has used its time slice, some 3 ms, unless its own
slices are shorter. Its share of the CPU stays the same. Beside two busy loops the mean round trip took 0.6 ms without
short slices, and 0.3 ms with them.

Source: Linux 6.12, kernel/sched/fair.c, do_preempt_short; sched_setattr(2). Older kernels ignore it.
"""

from zmesh import _system

SLICE_S = 0.0001  # the shortest that the kernel takes


def shorten() -> None:
    """Shorten the time slices of this thread, and of all threads and processes that it starts later."""
    _system.set_time_slice(int(SLICE_S * 1e9))


def restore() -> None:
    """Give this thread the time slices that others have.

    A server that clients keep busy otherwise stops for each that it answers, which took a seventh more CPU time.
    """
    _system.set_time_slice(0)


def slice_s() -> float:
    """Return the time slice of this thread in seconds; 0 if it is unknown."""
    return _system.time_slice() / 1e9

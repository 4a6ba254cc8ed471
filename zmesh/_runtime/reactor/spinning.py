"""Decides how long a thread busy-polls its sockets before it blocks.

A thread does not busy-poll while other processes need the CPUs.

Waking an idle CPU takes longer than delivering the message, so a short busy-poll speeds up a round trip. On a busy
machine, busy-polling has the opposite effect: a polling thread uses up its time slice, waits behind the busy processes
for the next slice, and occupies the CPU that its peer needs.

Source: perf/benchmarks/roundtrip.py, alone and with `--busy 2`. Precedents: adaptive mutexes, MPI's polling receives.
"""

from collections.abc import Callable

from zmesh import _system

# After a short wait, the next wait busy-polls for twice that duration, within these limits. The upper limit covers the
# round trip of a task on another host. The thread yields the CPU between polls.
SPIN_S, SPIN_MAX_S = 0.0001, 0.0006
SHORT_WAIT_S = 0.0006
COUNT_INTERVAL_S = 0.02  # time between counts of the runnable threads; counting is too slow to do for every round trip
# The machine counts as overloaded only if its runnable threads exceed its CPUs by more than this. The margin allows for
# ZeroMQ's I/O thread, which runs briefly in each round trip.
IO_THREADS = 1


class Spinning:
    """Decides how long a waiting thread busy-polls before it blocks.

    Args:
        cpus: number of CPUs of the machine.
        usable_cpus: number of CPUs that this process may use. With only one CPU, busy-polling is disabled, because it
            would keep the peer process from running.
        count_running: returns the number of runnable threads on the machine, including this one.
    """

    def __init__(self, cpus: int, usable_cpus: int, count_running: Callable[[], int] = _system.running_threads) -> None:
        self._cpus = cpus
        self._enabled = usable_cpus > 1
        self._count_running = count_running
        self._spin_s = 0.0  # how long the next wait busy-polls; 0 if the last wait took SHORT_WAIT_S or more
        self._counted_s = -COUNT_INTERVAL_S  # when the runnable threads were last counted
        self._is_overloaded = False

    def seconds(self, now: float) -> float:
        """Return how many seconds a wait that begins now should busy-poll before it blocks."""
        if not self._spin_s:
            return 0.0
        if now - self._counted_s >= COUNT_INTERVAL_S:
            self._counted_s = now
            self._is_overloaded = self._count_running() > self._cpus + IO_THREADS
        return 0.0 if self._is_overloaded else self._spin_s

    def stop(self) -> None:
        """Disable spinning, for a process in which CPU time matters more than latency."""
        self._enabled = False

    def waited(self, seconds: float) -> None:
        """Set the next wait's busy-polling time from the duration of the wait that has just ended."""
        short = self._enabled and seconds < SHORT_WAIT_S
        self._spin_s = min(SPIN_MAX_S, max(SPIN_S, 2 * seconds)) if short else 0.0

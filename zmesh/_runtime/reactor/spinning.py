"""Decides how long a thread busy-polls its sockets before it blocks.

A thread does not busy-poll while other processes need the CPUs.

Waking an idle CPU takes longer than delivering the message, so a short busy-poll speeds up a round trip. On a busy
machine, busy-polling has the opposite effect: a polling thread uses up its time slice, waits behind the busy processes
for the next slice, and occupies the CPU that its peer needs.

Source: perf/benchmarks/roundtrip.py, alone and with `--busy 2`. Precedents: adaptive mutexes, MPI's polling receives.
"""

from collections.abc import Callable
from math import inf

from zmesh import _system

# After two waits shorter than this, the next wait busy-polls for up to this long. The limit covers the round trip of a
# task on another host. The thread yields the CPU between polls.
SHORT_WAIT_S = 0.0006
COUNT_INTERVAL_S = 0.02  # time between counts of the runnable threads; counting is too slow to do for every round trip
# The machine counts as overloaded only if its runnable threads exceed its CPUs by more than this. The margin allows for
# ZeroMQ's I/O thread, which runs briefly in each round trip.
IO_THREADS = 1
# It must do so in this many consecutive counts. A single count often includes the peer's I/O thread as well.
HIGH_COUNTS_MIN = 2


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
        self._last_s = self._earlier_s = inf  # the durations of the last two waits
        self._counted_s = -COUNT_INTERVAL_S  # when the runnable threads were last counted
        self._high_counts = 0  # how many counts in a row have exceeded the limit

    def seconds(self, now: float) -> float:
        """Return how many seconds a wait that begins now should busy-poll before it blocks."""
        # One short wait is not enough: it is usually followed by a long one if several workers finish together.
        if self._last_s >= SHORT_WAIT_S or self._earlier_s >= SHORT_WAIT_S or not self._enabled:
            return 0.0
        if now - self._counted_s >= COUNT_INTERVAL_S:
            self._counted_s = now
            self._high_counts = self._high_counts + 1 if self._count_running() > self._cpus + IO_THREADS else 0
        return 0.0 if self._high_counts >= HIGH_COUNTS_MIN else SHORT_WAIT_S

    def stop(self) -> None:
        """Disable spinning, for a process in which CPU time matters more than latency."""
        self._enabled = False

    def waited(self, seconds: float) -> None:
        """Record the duration of the wait that has just ended."""
        self._earlier_s, self._last_s = self._last_s, seconds

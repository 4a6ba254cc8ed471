"""How long a thread polls its sockets before it sleeps on them: not at all while other processes need the CPUs.

Waking an idle CPU takes longer than the message itself. Polling for a moment reduced a round trip from 1.8 to 0.8 times
the raw echo, which sleeps. On a busy machine the opposite holds: a thread that polls uses up its time slice, waits
behind the busy processes for the next one, and takes the CPU that its own peer needs. There a round trip took 3 times
as long with polling as without.

Source: perf/roundtrip.py, alone and with `--busy 2`. Precedents: adaptive mutexes, MPI's polling receives.
"""

from collections.abc import Callable

from zmesh import _system

# After a short wait, the next one polls for twice its length, within these limits: the upper one is the time of a task
# on another host. Other threads may run between two polls.
SPIN_S, SPIN_MAX_S = 0.0001, 0.0006
SHORT_WAIT_S = 0.0006
COUNT_S = 0.02  # time between two counts of the running processes, which take too long for each round trip
IO_THREADS = 1  # of ZeroMQ, which run for a moment in each round trip: they do not make a machine busy


class Spinning:
    """Decides how long the leader polls.

    Args:
        cpus: number of CPUs of the machine.
        usable_cpus: number of CPUs that this process may use. With one, its peer could not run while it polls.
        count_running: returns the number of threads of the machine that run or are ready to, with this one.
    """

    def __init__(self, cpus: int, usable_cpus: int, count_running: Callable[[], int] = _system.running_threads) -> None:
        self._cpus = cpus
        self._possible = usable_cpus > 1
        self._count_running = count_running
        self._spin_s = 0.0  # how long the next wait polls; 0 if the last one was not short
        self._counted_s = -COUNT_S  # when the processes were counted last
        self._crowded = False

    def seconds(self, now: float) -> float:
        """Return how long a wait that begins now should poll."""
        if not self._spin_s:
            return 0.0
        if now - self._counted_s >= COUNT_S:
            self._counted_s = now
            self._crowded = self._count_running() > self._cpus + IO_THREADS
        return 0.0 if self._crowded else self._spin_s

    def stop(self) -> None:
        """Poll no more: CPU time counts for more in this process than the time of a round trip."""
        self._possible = False

    def waited(self, seconds: float) -> None:
        """Note how long a wait took."""
        short = self._possible and seconds < SHORT_WAIT_S
        self._spin_s = min(SPIN_MAX_S, max(SPIN_S, 2 * seconds)) if short else 0.0

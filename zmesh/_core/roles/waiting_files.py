"""Tracks the files of submitted commands on this host, until `zmesh job fetch` takes them or UNFETCHED_S has passed.

The autoscaler must not stop such a host, because its disk may be deleted with it.
"""

from zmesh._core.host_calls import HostCalls
from zmesh._core.scheduling.workers import Worker
from zmesh._core.timers import Timers
from zmesh._wire.ids import PeerID

UNFETCHED_S = 24 * 3600.0
CHECK_INTERVAL_S = 5.0


class WaitingFiles:
    """The directories of the commands that one node's workers have run.

    Attributes:
        unfetched: The set of copies in which a submitted command runs, or has left files.
    """

    def __init__(self, host: HostCalls, timers: Timers) -> None:
        self.unfetched: dict[bytes, bool] = {}
        self._host = host
        self._timers = timers
        self._runners: dict[PeerID, bool] = {}  # the workers that run those commands

    def command_started(self, worker: Worker, copy: bytes, now: float) -> None:
        """Watch the copy in which a worker runs a submitted command."""
        self._runners[worker.peer] = self.unfetched[copy] = True
        self._check(worker.peer, copy, now, now)

    def _check(self, runner: PeerID, copy: bytes, ran_s: float, now: float) -> None:
        if runner in self._runners:
            ran_s = now
        elif now - ran_s >= UNFETCHED_S or not self._host.has_job_files(copy):
            self.unfetched.pop(copy, None)
            return
        self._timers.set(now + CHECK_INTERVAL_S, lambda then: self._check(runner, copy, ran_s, then))

    def worker_ended(self, worker: Worker) -> None:
        """Note that a worker runs no command any more."""
        self._runners.pop(worker.peer, None)

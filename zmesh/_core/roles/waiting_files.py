"""Tracks the jobs whose tasks have written files on this host, which their programs will fetch when they end.

The autoscaler must not stop such a host, because its disk may be deleted with it. The same holds for the files of a
submitted command, until `zmesh job fetch` takes them or UNFETCHED_S has passed.
"""

from zmesh._core.host_calls import HostCalls
from zmesh._core.scheduling.workers import Worker
from zmesh._core.timers import Timers
from zmesh._wire.ids import PeerID
from zmesh._wire.messages import CopyEvent, CopyReport

UNFETCHED_S = 24 * 3600.0
CHECK_INTERVAL_S = 5.0


class WaitingFiles:
    """What one node's workers have reported about their copies of programs' directories.

    Attributes:
        jobs: The set of live jobs that have files here.
        unfetched: The set of copies in which a submitted command runs, or has left files.
    """

    def __init__(self, host: HostCalls, timers: Timers) -> None:
        self.jobs: dict[PeerID, bool] = {}
        self.unfetched: dict[bytes, bool] = {}
        self._host = host
        self._timers = timers
        self._runners: dict[PeerID, bool] = {}  # the workers that run those commands
        self._copies: dict[PeerID, list[bytes]] = {}  # of each worker that has not yet made its last check

    def reported(self, worker: Worker, report: CopyReport) -> None:
        """Handle a worker's report. Nothing comes back from the copy of a `working_dir`, so that does not count."""
        if report.event == CopyEvent.OPENED and report.path and report.detail:
            self._copies.setdefault(worker.peer, []).append(report.path)
        elif report.event == CopyEvent.WRITTEN and report.path in self._copies.get(worker.peer, ()):
            self.jobs[worker.job] = True
        elif report.event == CopyEvent.CLOSED:
            self._copies.pop(worker.peer, None)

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

    def worker_ended(self, worker: Worker, *, is_job_running: bool) -> None:
        """Make the last check for a worker that was killed or has crashed."""
        self._runners.pop(worker.peer, None)
        copies = self._copies.pop(worker.peer, [])
        if is_job_running and worker.job not in self.jobs and any(map(self._host.has_task_files, copies)):
            self.jobs[worker.job] = True

    def job_ended(self, job: PeerID) -> None:
        """Forget a job, whose program has fetched its files or never will."""
        self.jobs.pop(job, None)

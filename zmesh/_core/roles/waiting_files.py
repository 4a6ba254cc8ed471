"""Tracks the jobs whose tasks have written files on this host, which their programs will fetch when they end.

The autoscaler must not stop such a host, because its disk may be deleted with it.
"""

from zmesh._core.host_calls import HostCalls
from zmesh._core.scheduling.workers import Worker
from zmesh._wire.ids import PeerID
from zmesh._wire.messages import CopyEvent, CopyReport


class WaitingFiles:
    """What one node's workers have reported about their copies of programs' directories.

    Attributes:
        jobs: The set of live jobs that have files here.
    """

    def __init__(self, host: HostCalls) -> None:
        self.jobs: dict[PeerID, bool] = {}
        self._host = host
        self._copies: dict[PeerID, list[bytes]] = {}  # of each worker that has not yet made its last check

    def reported(self, worker: Worker, report: CopyReport) -> None:
        """Handle a worker's report. Nothing comes back from the copy of a `working_dir`, so that does not count."""
        if report.event == CopyEvent.OPENED and report.path and report.detail:
            self._copies.setdefault(worker.peer, []).append(report.path)
        elif report.event == CopyEvent.WRITTEN and report.path in self._copies.get(worker.peer, ()):
            self.jobs[worker.job] = True
        elif report.event == CopyEvent.CLOSED:
            self._copies.pop(worker.peer, None)

    def worker_ended(self, worker: Worker, *, is_job_running: bool) -> None:
        """Make the last check for a worker that was killed or has crashed."""
        copies = self._copies.pop(worker.peer, [])
        if is_job_running and worker.job not in self.jobs and any(map(self._host.has_task_files, copies)):
            self.jobs[worker.job] = True

    def job_ended(self, job: PeerID) -> None:
        """Forget a job, whose program has fetched its files or never will."""
        self.jobs.pop(job, None)

"""Keeps jobs that are pinned to nodes away from a broken host. For all other jobs, the scheduler does that."""

from collections.abc import Sequence

from zmesh._api.failing_hosts import HostHealth
from zmesh._base.bounded import BoundedDict

from .jobs.task import Outcome, Task

FAILED_MAX = 4096  # how many failed jobs are remembered, in case they are retried


class PinnedJobs:
    """The nodes of one run's pinned jobs."""

    def __init__(self) -> None:
        self._nodes: Sequence[str] = ()
        self._running: dict[int, str] = {}  # by job slot
        self._failed: BoundedDict[int, str] = BoundedDict(FAILED_MAX)  # by job number
        self._health = HostHealth("the command", lambda: self._nodes, lambda: self._running.copy().values())

    def choose(self, task: Task, preferred: str, nodes: Sequence[str]) -> str:
        """Return the node for a job: the preferred one, unless it is avoided or the job has just failed there."""
        self._nodes = nodes
        avoided, failed = self._health.avoided(), self._failed.pop(task.number, "")
        if preferred in (*avoided, failed):
            busy = list(self._running.values())
            preferred = min(nodes, key=lambda node: (node in avoided, node == failed, busy.count(node)))
        self._running[task.slot] = preferred
        return preferred

    def finished(self, slot: int, number: int, outcome: Outcome) -> None:
        """Record the outcome of a job."""
        node = self._running.pop(slot, "")
        if not (outcome.code or outcome.signal):
            self._health.succeeded(node)
        elif node:
            self._health.failed(node, f"signal {outcome.signal}" if outcome.signal else f"exit code {outcome.code}")
            self._failed[number] = node

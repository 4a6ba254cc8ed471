"""Handles memory pressure: the node stops taking new work, and then kills a task before the kernel's OOM killer acts.

The kernel might kill the node or the driver, and would give no reason. The node therefore acts first, at two
thresholds. Above STEADY_AT, the node starts no more workers and accepts no remote work. Above KILL_AT, it kills one
task at a time. Retryable tasks are considered first. Among those, the node prefers tasks that use more memory than they
requested or, failing that, tasks of the job that uses the most memory. It kills the newest such task, because that
loses the least work. Only a process's private memory (anonymous pages) is counted, not arrays in the object store.

Idle workers are stopped first. Above STEADY_AT, the node asks them to exit. Above KILL_AT, it kills the largest
remaining idle worker instead of a task, if that frees more memory.

Source: Ray's memory monitor, which kills the newest retriable task of the largest group.
"""

from collections.abc import Callable

from zmesh._base.dataclass import dataclass
from zmesh._core.records import Executing
from zmesh._core.scheduling.workers import Worker
from zmesh._wire.ids import PeerID
from zmesh._wire.messages import KILL_OOM, UNIT

STEADY_AT = 0.8  # no new work is accepted once this fraction of the host's memory is in use
KILL_AT = 0.92
KILL_PAUSE_S = 1.0  # minimum time between kills, so that the freed memory is measured before the next kill
IDLE_BYTES_MIN = 64 << 20  # an idle worker that uses less memory than this is not worth stopping
ROWS_MAX = 10  # maximum number of tasks listed in an OutOfMemoryError


@dataclass(slots=True)
class Usage:
    """The memory use of a running task, in bytes. `requested` is its memory= option, or 0."""

    worker: PeerID
    pid: int
    job: PeerID
    function: str
    nbytes: int
    requested: int
    start_s: float
    retryable: bool


# A function that takes a worker's pid and the index of its shared-memory status record. It returns (bytes of private
# memory, name of the running function, whether the task is retryable).
Inspect = Callable[[int, int], tuple[int, str, bool]]


class MemoryMonitor:
    """Tracks the memory pressure of one node.

    Args:
        steady_at: The fraction of memory in use above which the node accepts no new work.
        kill_at: The fraction of memory in use above which the node kills tasks.

    Attributes:
        used: The fraction of memory in use at the last sample.
        files: Describes a shortage of file descriptors, which also stops new work; "" if there is none.
    """

    def __init__(self, steady_at: float = STEADY_AT, kill_at: float = KILL_AT) -> None:
        self.steady_at = steady_at
        self.kill_at = kill_at
        self.used = 0.0
        self.files = ""
        self._killed_s = -KILL_PAUSE_S

    @property
    def shortage(self) -> str:
        """A description of the memory or file descriptor shortage that blocks new work; "" if there is none."""
        return f"memory is low: {self.used:.0%} of it is in use" if self.used >= self.steady_at else self.files

    def limit_files(self, why: str) -> str:
        """Record a shortage of file descriptors, and return the previous reason. An empty `why` ends the shortage."""
        before, self.files = self.files, why
        return before

    def sample(self, used: float) -> bool:
        """Record the fraction of memory in use. Return whether a shortage has begun or ended."""
        before, self.used = self.shortage, used
        return bool(before) != bool(self.shortage)

    def victim(
        self,
        workers: list[Worker],
        executing: Callable[[int], Executing | None],
        inspect: Inspect,
        now: float,
    ) -> PeerID | None:
        """Return the worker to kill now, if any, and store the reason in its record.

        Args:
            workers: The node's workers.
            executing: Returns the task that is running in a slot, or None.
        """
        if self.used < self.kill_at or now - self._killed_s < KILL_PAUSE_S:
            return None
        running: dict[PeerID, Worker] = {}
        usages = []
        largest_idle: Worker | None = None
        idle_bytes = IDLE_BYTES_MIN
        for worker in workers:
            box = executing(worker.slot)
            # A worker that owns detached actors forms a job of its own. Never kill it, because its actors would die
            # too.
            is_own_job = worker.job == worker.peer
            if box is not None and not worker.reason and worker.allocation is not None and not is_own_job:
                nbytes, function, retryable = inspect(worker.pid, worker.slot)
                requested = worker.allocation.shape.get("memory", 0) // UNIT
                usages.append(
                    Usage(worker.peer, worker.pid, box.job, function, nbytes, requested, box.start_s, retryable)
                )
                running[worker.peer] = worker
            elif box is None and worker.pid and worker.epoch and not worker.reason and not is_own_job:
                nbytes, _, _ = inspect(worker.pid, worker.slot)
                if nbytes > idle_bytes:
                    largest_idle, idle_bytes = worker, nbytes
        chosen = self.choose(usages) if usages else None
        if largest_idle is not None and (chosen is None or idle_bytes > chosen.nbytes):
            worker = largest_idle
            self._killed_s, worker.reason = now, KILL_OOM
            worker.detail = f"was killed by its node because it held {idle_bytes / 1e6:,.0f} MB without running a task"
            return worker.peer
        if chosen is None:
            return None
        self._killed_s = now
        worker = running[chosen.worker]
        worker.reason, worker.detail = KILL_OOM, self.describe(chosen, usages)
        return chosen.worker

    @staticmethod
    def choose(usages: list[Usage]) -> Usage:
        """Return the task to kill. A task that is not retryable is chosen only if there is no other."""
        by_job: dict[PeerID, int] = {}
        for usage in usages:
            by_job[usage.job] = by_job.get(usage.job, 0) + usage.nbytes
        candidates = [usage for usage in usages if usage.retryable] or usages
        over_request = [usage for usage in candidates if 0 < usage.requested < usage.nbytes]
        largest = max((usage.job for usage in candidates), key=lambda job: by_job[job])
        return max(
            over_request or [usage for usage in candidates if usage.job == largest], key=lambda usage: usage.start_s
        )

    def describe(self, victim: Usage, usages: list[Usage]) -> str:
        """Return the message of an OutOfMemoryError, with a table of the running tasks' memory use."""
        lines = [
            f"was killed by its node because {self.used:.0%} of memory was in use (the limit is {self.kill_at:.0%}):",
            f"{'pid':>10} {'memory, MB':>12} {'memory=, MB':>12}  function",
        ]
        rows = sorted(usages, key=lambda usage: -usage.nbytes)
        for usage in [victim, *(row for row in rows if row is not victim)][:ROWS_MAX]:
            requested = f"{usage.requested / 1e6:,.0f}" if usage.requested else "-"
            mark = "  <- this one" if usage is victim else ""
            lines.append(f"{usage.pid:>10} {usage.nbytes / 1e6:>12,.0f} {requested:>12}  {usage.function}{mark}")
        if len(usages) > ROWS_MAX:
            lines.append(f"and {len(usages) - ROWS_MAX} others")
        return "\n".join([*lines, "Set memory= so that fewer tasks run at once, or use less memory"])

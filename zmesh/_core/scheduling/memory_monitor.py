"""Handles memory pressure: the node stops taking new work, and then kills a task before the kernel's OOM killer.

The kernel may kill the node or the user's program, and gives no reason. Above one share of the memory the node starts
no worker and takes no work of other nodes. Above a second share it kills one task at a time: the newest that may be
retried, first of those that use more than they asked for, then of the program that uses most. The newest has lost
least. Only memory that a process has alone is counted (anonymous pages), not arrays in the store.

Workers without a task go first. Above the first share the node asks them to exit. Above the second it kills one that is
still there, if that frees more than killing the chosen task.

Source: Ray's memory monitor kills retriable tasks of the largest group first, the newest of them.
"""

from collections.abc import Callable
from typing import Any

from zmesh._base.dataclass import dataclass
from zmesh._wire.ids import PeerID
from zmesh._wire.messages import UNIT

STEADY_AT = 0.8  # of the memory
KILL_AT = 0.92
KILL_PAUSE_S = 1.0  # the memory of a killed task must be seen to be free before another is killed
IDLE_BYTES_MIN = 64 << 20  # a worker without a task is not worth stopping for less
ROWS_MAX = 10  # in the table of an error


@dataclass(slots=True)
class Usage:
    """One worker that runs a task. Bytes; `asked` is its memory= option, 0 without one."""

    worker: PeerID
    pid: int
    job: PeerID
    function: str
    nbytes: int
    asked: int
    start_s: float
    retryable: bool


class MemoryMonitor:
    """The memory of one node.

    Args:
        steady_at, kill_at: shares of the memory above which it takes no new work, and above which it kills.

    Attributes:
        used: share of the memory in use, as of the last sample.
        files: why the node should not open more files, or "": then it takes no new work either.
    """

    def __init__(self, steady_at: float = STEADY_AT, kill_at: float = KILL_AT) -> None:
        self.steady_at = steady_at
        self.kill_at = kill_at
        self.used = 0.0
        self.files = ""
        self._killed_s = -KILL_PAUSE_S

    @property
    def short(self) -> str:
        """Why the node takes no new work, or ""."""
        return f"memory is low: {self.used:.0%} of it is in use" if self.used >= self.steady_at else self.files

    def limit_files(self, why: str) -> str:
        """Take no new work, for this reason, or "" if it is over; returns the reason before."""
        before, self.files = self.files, why
        return before

    def sample(self, used: float) -> bool:
        """Take in how much is in use; returns whether `short` is another than before."""
        before, self.used = self.short, used
        return bool(before) != bool(self.short)

    def victim(
        self,
        workers: list[Any],
        executing: Callable[[int], Any],
        told: Callable[[int, int], tuple[int, str, bool]],
        now: float,
    ) -> PeerID | None:
        """Return the worker to kill now, if one has to go; it is marked with the reason.

        Args:
            workers: of the matchmaking.
            executing: what runs in a slot.
            told: (bytes only it has, function, whether that may be retried) of (pid, slot).
        """
        if self.used < self.kill_at or now - self._killed_s < KILL_PAUSE_S:
            return None
        found: dict[PeerID, Any] = {}
        usages = []
        idle: list[tuple[int, Any]] = []  # (bytes, worker)
        for worker in workers:
            box = executing(worker.slot)
            outlives = worker.job == worker.peer  # and takes others along
            if box is not None and not worker.reason and worker.booking is not None and not outlives:
                nbytes, function, retryable = told(worker.pid, worker.slot)
                asked = worker.booking.shape.get("memory", 0) // UNIT
                usages.append(Usage(worker.peer, worker.pid, box.job, function, nbytes, asked, box.start_s, retryable))
                found[worker.peer] = worker
            elif box is None and worker.pid and worker.epoch and not worker.reason and not outlives:
                idle.append((told(worker.pid, worker.slot)[0], worker))
        chosen = self.choose(usages) if usages else None
        idle_bytes, worker = max(idle, key=lambda pair: pair[0], default=(0, None))
        if worker is not None and idle_bytes > max(IDLE_BYTES_MIN, chosen.nbytes if chosen else 0):
            self._killed_s, worker.reason = now, "oom"
            worker.detail = f"was killed by its node because it held {idle_bytes / 1e6:,.0f} MB without running a task"
            peer: PeerID = worker.peer
            return peer
        if chosen is None:
            return None
        self._killed_s = now
        worker = found[chosen.worker]
        worker.reason, worker.detail = "oom", self.describe(chosen, usages)
        return chosen.worker

    @staticmethod
    def choose(usages: list[Usage]) -> Usage:
        """Return the task to be killed. One that may not be retried goes last."""
        by_job: dict[PeerID, int] = {}
        for usage in usages:
            by_job[usage.job] = by_job.get(usage.job, 0) + usage.nbytes
        may_go = [usage for usage in usages if usage.retryable] or usages
        over = [usage for usage in may_go if 0 < usage.asked < usage.nbytes]
        largest = max((usage.job for usage in may_go), key=lambda job: by_job[job])
        return max(over or [usage for usage in may_go if usage.job == largest], key=lambda usage: usage.start_s)

    def describe(self, victim: Usage, usages: list[Usage]) -> str:
        """Return the text of an OutOfMemoryError: what each task used when the victim was chosen."""
        lines = [
            f"was killed by its node because {self.used:.0%} of memory was in use (the limit is {self.kill_at:.0%}):",
            f"{'pid':>10} {'memory, MB':>12} {'memory=, MB':>12}  function",
        ]
        rows = sorted(usages, key=lambda usage: -usage.nbytes)
        for usage in [victim, *(row for row in rows if row is not victim)][:ROWS_MAX]:
            asked = f"{usage.asked / 1e6:,.0f}" if usage.asked else "-"
            mark = "  <- this one" if usage is victim else ""
            lines.append(f"{usage.pid:>10} {usage.nbytes / 1e6:>12,.0f} {asked:>12}  {usage.function}{mark}")
        if len(usages) > ROWS_MAX:
            lines.append(f"and {len(usages) - ROWS_MAX} others")
        return "\n".join([*lines, "Set memory= so that fewer tasks run at once, or use less memory"])

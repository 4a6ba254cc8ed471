"""A running trial as its own process sees it.

A report is appended to a queue, which takes about a microsecond, unless the trial must wait for a decision or
for the controller to receive a checkpoint.
"""

import os
import threading
import time
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from queue import SimpleQueue
from typing import Any, NamedTuple

from zmesh._base.log import warn
from zmesh._runs.checkpoints import Checkpoint, folder_name
from zmesh._runs.metrics import MISSING, PLAIN, keys, lookup, plain
from zmesh._runs.settings import CheckpointConfig
from zmesh.exceptions import ArgumentError, StoreFullError
from zmesh.tune._execution.host_folder import Changes, Versions
from zmesh.tune.reporting import TrialStopped

# The states that a trial's thread signals to its slot; see `Slot.advance`.
REPORTED, PAUSED, IDLE, RETIRED = "reported", "paused", "idle", "retired"
UNSTOPPABLE = "unstoppable"  # the trial keeps catching TrialStopped

# A stopped trial may still call `report`, for example in a `finally` block. After this many calls, it is assumed to
# ignore TrialStopped, and its process is retired.
MAX_REPORTS_AFTER_STOP = 10
MAX_REPORTS_WITHOUT_METRIC = 100  # a trial that awaits a misspelled stop metric may never end, so warn by then

# A report: (iteration, timestamp, elapsed seconds, metrics, checkpoint). It is a plain tuple because that is cheap to
# send, and pickled results store it. Use the functions below to read its fields.
Row = tuple[int, float, float, dict[str, Any], Checkpoint | None]


def iteration_of(row: Row) -> int:
    """Return the training iteration of a report."""
    return row[0]


def timestamp_of(row: Row) -> float:
    """Return the Unix time of a report."""
    return row[1]


def identity_of(row: Row) -> tuple[int, float]:
    """Return (iteration, timestamp), which identifies a report even if its trial has repeated the iteration."""
    return row[:2]


def elapsed_of(row: Row) -> float:
    """Return the seconds for which the trial had run when it made a report."""
    _, _, elapsed, _, _ = row
    return elapsed


def metrics_of(row: Row) -> dict[str, Any]:
    """Return the metrics of a report."""
    _, _, _, metrics, _ = row
    return metrics


def checkpoint_of(row: Row) -> Checkpoint | None:
    """Return the checkpoint of a report, if it has one."""
    _, _, _, _, checkpoint = row
    return checkpoint


def with_checkpoint(row: Row, checkpoint: Checkpoint | None) -> Row:
    """Return a copy of a report with another checkpoint, or with none."""
    return (*row[:4], checkpoint)


class TrialRequest(NamedTuple):
    """A trial as the controller sends it to a slot.

    Attributes:
        trial_id, name, config: See `Trial`.
        directory: The trial directory. It is kept only if the trial asks for its path or writes files to it.
        until: The iteration at which the trial waits for a decision, or inf if it never waits.
        iteration, seconds: The progress already made, if the trial resumes from a checkpoint.
        checkpoint: The checkpoint to resume from.
        files: Those in its directory, if it has run before and the slot's host does not see that.
    """

    trial_id: str
    name: str
    config: dict[str, Any]
    directory: str
    until: float = inf
    iteration: int = 0
    seconds: float = 0.0
    checkpoint: Checkpoint | None = None
    files: Changes | None = None


@dataclass(slots=True)
class TrialSession:
    """The state of a running trial, shared by the trial's threads and its slot.

    Attributes:
        request: What the trial was started with.
        stop: {metric: value at which the trial stops}.
        deadline: The end of the time budget, by time.time().
        signals: Wakes the slot's thread.
        replicas: The number of hosts that hold a copy of each checkpoint.
        lend_dir: The directory for lent checkpoints if all their readers are on this host, otherwise "".
        checkpoint_config: Which checkpoints the experiment retains.
        runs_in_directory: Whether the trial, and the ranks of a trainer inside it, run in its directory.
        sends_files: Whether the files there go to the driver.
        sent_files: Those that the driver has.
        decisions: From the controller: the iteration up to which the trial may continue, or None to stop it.
        rows: Reports that have not been sent to the controller.
        last: The latest report.
        iteration: The number of reports, including those before the checkpoint that the trial resumed from.
        until: The iteration at which the trial next waits for a decision.
        started_at: When the trial would have started if it had run without interruption, by time.time().
        checkpoint: The latest checkpoint.
        spare: The path to which the trial directory is renamed if it stays empty, or "" to keep the directory.
        is_waiting: Whether the trial is waiting for a decision.
        stopped: Whether the trial has been asked to stop.
        lock: Serializes `report`, which any of the trial's threads may call.
        is_done: Whether the trial has met its own stopping condition, such as a `stop` limit, and will not resume.
        has_asked: Whether the trial has called `get_checkpoint`.
        reports_after_stop: The number of reports since the trial was asked to stop.
    """

    request: TrialRequest
    stop: dict[str, float]
    deadline: float
    signals: "SimpleQueue[str]"
    replicas: int = 1
    lend_dir: str = ""
    checkpoint_config: CheckpointConfig = field(default_factory=CheckpointConfig)
    runs_in_directory: bool = False
    sends_files: bool = True
    sent_files: Versions = field(default_factory=dict)
    decisions: "SimpleQueue[float | None]" = field(default_factory=SimpleQueue)
    rows: "deque[Row]" = field(default_factory=deque)
    last: Row | None = None
    iteration: int = 0
    until: float = inf
    started_at: float = 0.0
    checkpoint: Checkpoint | None = None
    spare: str = ""
    is_waiting: bool = False
    stopped: bool = False
    is_done: bool = False
    has_asked: bool = False
    reports_after_stop: int = 0
    absent_metrics: set[str] | None = None  # those of `stop` that no report has had; None before the first
    lock: threading.Lock = field(default_factory=threading.Lock)

    def __post_init__(self) -> None:
        self.iteration, self.until = self.request.iteration, self.request.until
        self.started_at = time.time() - self.request.seconds
        self.checkpoint = self.request.checkpoint

    def report(self, metrics: dict[str, Any], checkpoint: Checkpoint | None = None, *, last: bool = False) -> None:
        """Record a result. Block if a decision is due, or until the checkpoint would survive this process.

        Raises:
            TrialStopped: The trial must stop.
        """
        if not isinstance(metrics, Mapping):
            raise ArgumentError(f"report() requires a dict of metrics; got {metrics!r}")
        if checkpoint is not None and not isinstance(checkpoint, Checkpoint):
            raise ArgumentError(f"checkpoint must be a Checkpoint, such as Checkpoint.from_directory({checkpoint!r})")
        with self.lock:
            self._report(metrics, checkpoint, last=last)

    def _report(self, metrics: dict[str, Any], checkpoint: Checkpoint | None, *, last: bool) -> None:
        if self.stopped:  # the function has caught TrialStopped and continued
            self._count_report_after_stop()
            raise TrialStopped
        if self.last is None and self.checkpoint is not None and not self.has_asked:
            warn(
                "tune.unused_checkpoint",
                "this trial has a checkpoint to resume from, but reported without calling tune.get_checkpoint()",
            )
        if checkpoint is not None:
            self.checkpoint_config._check_score(metrics)
        self.iteration += 1
        now = time.time()
        metrics = {key: value if type(value) in PLAIN else plain(value) for key, value in metrics.items()}
        if checkpoint is not None:
            self.checkpoint = self._snapshot(checkpoint)
        saved = None if checkpoint is None else self.checkpoint
        self.last = self.iteration, now, now - self.started_at, metrics, saved
        self.rows.append(self.last)
        if last:
            return
        if metrics.get("done") or now >= self.deadline or (self.stop and self._meets_stop_condition(metrics, now)):
            self.stopped = self.is_done = True
            raise TrialStopped
        if self.iteration >= self.until or checkpoint is not None:
            self._await_decision()
        elif len(self.rows) == 1:
            self.signals.put(REPORTED)

    def _count_report_after_stop(self) -> None:
        """After too many such reports, block this thread for good."""
        self.reports_after_stop += 1
        if self.reports_after_stop == MAX_REPORTS_AFTER_STOP:
            warn(
                "tune.unstoppable_trial",
                "this trial cannot stop because it catches TrialStopped; use `except Exception` instead",
            )
            self.signals.put(UNSTOPPABLE)
            threading.Event().wait()

    def _await_decision(self) -> None:
        self.is_waiting = True
        self.signals.put(PAUSED)
        until = self.decisions.get()
        if until is None:
            self.stopped = True
            raise TrialStopped
        self.until = until

    def _snapshot(self, checkpoint: Checkpoint) -> Checkpoint:
        """Return a copy of a checkpoint that the controller can read, and that the trial can no longer modify."""
        if self.lend_dir and not checkpoint.is_shared:
            try:
                return checkpoint.lent(self.lend_dir)
            except FileNotFoundError:
                raise
            except OSError:  # the disk may be full, so try the object store
                pass
        try:
            return checkpoint.shared(self.replicas)
        except StoreFullError:  # fall back to the trial directory
            checkpoint.keep(os.path.join(self.request.directory, folder_name(self.iteration)))
            return checkpoint

    def amend(self, checkpoint: Checkpoint) -> None:
        """Queue the last report again with a checkpoint. It replaces the original."""
        if self.last is not None:
            self.rows.append(with_checkpoint(self.last, self._snapshot(checkpoint)))

    def take_rows(self) -> list[Row]:
        """Remove and return the unsent reports. Safe to call concurrently with `report`."""
        return [self.rows.popleft() for _ in range(len(self.rows))]

    def enter_directory(self, spare: str) -> None:
        """Change to the trial directory. If it does not exist, rename the empty directory `spare` to create it.

        On a busy disk, creating and removing a directory takes milliseconds, which is longer than many trials.
        """
        if not os.path.isdir(self.request.directory):
            self.spare = spare
            try:
                os.rename(spare, self.request.directory)
            except OSError:  # there is no spare directory, because the previous trial kept it
                os.makedirs(self.request.directory, exist_ok=True)
        os.chdir(self.request.directory)

    def own_directory(self) -> str:
        """Create the trial directory if necessary, mark it as permanent, and return its path."""
        self.spare = ""
        os.makedirs(self.request.directory, exist_ok=True)
        return self.request.directory

    def leave_directory(self) -> None:
        """Recycle the trial directory if it is empty and the controller has no checkpoint to write there."""
        with suppress(OSError):  # the trial has removed it
            if self.spare and self.checkpoint is None and not os.listdir(self.request.directory):
                os.rename(self.request.directory, self.spare)

    def check_stop_metrics(self) -> None:
        """Warn of stop conditions whose metric has been in none of the reports."""
        if self.absent_metrics and self.last is not None:
            metrics = metrics_of(self.last)
            for key in sorted(self.absent_metrics):
                warn(
                    "tune.missing_stop_metric",
                    f"the stop condition names {key!r}, which is in no report of a trial. The last has {keys(metrics)}",
                    key=key,
                )

    def _meets_stop_condition(self, metrics: dict[str, Any], now: float) -> bool:
        result = {"done": False, **metrics, "training_iteration": self.iteration, "time_total_s": now - self.started_at}
        if self.absent_metrics is None:
            self.absent_metrics = set(self.stop)
        for key, limit in self.stop.items():
            value = lookup(result, key, MISSING)
            if value is not MISSING:  # other reports may contain it
                self.absent_metrics.discard(key)
                if value >= limit:
                    return True
        if self.iteration - self.request.iteration == MAX_REPORTS_WITHOUT_METRIC:
            self.check_stop_metrics()
        return False

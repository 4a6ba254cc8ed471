"""A running trial as its own process sees it.

A report is appended to a queue, which takes about a microsecond, unless the trial must wait for a decision or
for the controller to receive a checkpoint.
"""

import os
import threading
import time
import warnings
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from queue import SimpleQueue
from typing import Any, NamedTuple

from zmesh._runs.checkpoints import Checkpoint, folder_name
from zmesh._runs.metrics import MISSING, PLAIN, keys, lookup, plain
from zmesh._runs.settings import CheckpointConfig
from zmesh.exceptions import ArgumentError, StoreFullError
from zmesh.tune.reporting import TrialStopped

# The states that a trial's thread signals to its slot.
REPORTED, PAUSED, IDLE, RETIRED = "reported", "paused", "idle", "spent"
UNSTOPPABLE = "deaf"  # the trial keeps catching TrialStopped

CAUGHT_MAX = 10  # reports allowed after a stop, as from `finally` blocks, before the process is retired

Row = tuple[int, float, float, dict[str, Any], Checkpoint | None]  # (iteration, timestamp, elapsed seconds, ...)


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


class TrialRequest(NamedTuple):
    """A trial as the controller sends it to a slot.

    Attributes:
        trial_id, name, config: See `Trial`.
        directory: The trial directory. It is kept only if the trial asks for its path or writes files to it.
        until: The iteration at which the trial waits for a decision, or inf if it never waits.
        iteration, seconds: The progress already made, if the trial resumes from a checkpoint.
        checkpoint: The checkpoint to resume from.
    """

    trial_id: str
    name: str
    config: dict[str, Any]
    directory: str
    until: float = inf
    iteration: int = 0
    seconds: float = 0.0
    checkpoint: Checkpoint | None = None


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
        decisions: From the controller: the iteration up to which the trial may continue, or None to stop it.
        rows: Reports that have not been sent to the controller.
        last: The latest report.
        spare: The name that the trial directory gets if it stays empty, or "" to keep the directory.
        is_waiting: Whether the trial is waiting for a decision.
        stopped: Whether the trial has been asked to stop.
        lock: Serializes `report`, which any of the trial's threads may call.
        is_done: Whether the trial has met its own stopping condition, such as a `stop` limit, and will not resume.
        has_asked: Whether the trial has called `get_checkpoint`.
        caught: The number of reports since the trial was asked to stop.
    """

    request: TrialRequest
    stop: dict[str, float]
    deadline: float
    signals: "SimpleQueue[str]"
    replicas: int = 1
    lend_dir: str = ""
    checkpoint_config: CheckpointConfig = field(default_factory=CheckpointConfig)
    decisions: "SimpleQueue[float | None]" = field(default_factory=SimpleQueue)
    rows: "deque[Row]" = field(default_factory=deque)
    last: Row | None = None
    iteration: int = 0
    until: float = inf
    begun: float = 0.0  # time.time() minus the seconds it ran before
    checkpoint: Checkpoint | None = None
    spare: str = ""
    is_waiting: bool = False
    stopped: bool = False
    is_done: bool = False
    has_asked: bool = False
    caught: int = 0
    lock: threading.Lock = field(default_factory=threading.Lock)

    def __post_init__(self) -> None:
        self.iteration, self.until = self.request.iteration, self.request.until
        self.begun = time.time() - self.request.seconds
        self.checkpoint = self.request.checkpoint

    def report(self, metrics: dict[str, Any], checkpoint: Checkpoint | None = None, *, last: bool = False) -> None:
        """Record a result. Block if a decision is due, or until the checkpoint would survive this process.

        Raises:
            TrialStopped: The trial must stop.
        """
        if not isinstance(metrics, dict):
            raise ArgumentError(f"report() requires a dict of metrics; got {metrics!r}")
        if checkpoint is not None and not isinstance(checkpoint, Checkpoint):
            raise ArgumentError(f"checkpoint must be a Checkpoint, such as Checkpoint.from_directory({checkpoint!r})")
        with self.lock:
            self._report(metrics, checkpoint, last=last)

    def _report(self, metrics: dict[str, Any], checkpoint: Checkpoint | None, *, last: bool) -> None:
        if self.stopped:  # the function has caught the exception
            self.caught += 1
            if self.caught == CAUGHT_MAX:
                warnings.warn(
                    "this trial cannot stop because it catches TrialStopped; use `except Exception` instead",
                    stacklevel=4,
                )
                self.signals.put(UNSTOPPABLE)
                threading.Event().wait()
            raise TrialStopped
        if self.last is None and self.checkpoint is not None and not self.has_asked:
            warnings.warn(
                "this trial has a checkpoint to resume from, but reported without calling tune.get_checkpoint()",
                stacklevel=4,
            )
        self.iteration += 1
        now = time.time()
        metrics = {key: value if type(value) in PLAIN else plain(value) for key, value in metrics.items()}
        if checkpoint is not None:
            self.checkpoint = self._shared(checkpoint)
            self.checkpoint_config.warn_without_score(metrics)
        saved = None if checkpoint is None else self.checkpoint
        self.last = self.iteration, now, now - self.begun, metrics, saved
        self.rows.append(self.last)
        if last:
            return
        if metrics.get("done") or now >= self.deadline or (self.stop and self._is_stopped_by(metrics, now)):
            self.stopped = self.is_done = True
            raise TrialStopped
        if self.iteration >= self.until or checkpoint is not None:
            self.is_waiting = True
            self.signals.put(PAUSED)
            until = self.decisions.get()
            if until is None:
                self.stopped = True
                raise TrialStopped
            self.until = until
        elif len(self.rows) == 1:
            self.signals.put(REPORTED)

    def _shared(self, checkpoint: Checkpoint) -> Checkpoint:
        if self.lend_dir and not checkpoint.is_shared:
            try:
                return checkpoint.lent(self.lend_dir)
            except FileNotFoundError:
                raise
            except OSError:  # the disk is full, but shared memory may have room
                pass
        try:
            return checkpoint.shared(self.replicas)
        except StoreFullError:  # shared memory has no room for it, so the disk must
            checkpoint.keep(os.path.join(self.request.directory, folder_name(self.iteration)))
            return checkpoint

    def amend(self, checkpoint: Checkpoint) -> None:
        """Queue the last report again with a checkpoint. It replaces the original."""
        if self.last is not None:
            self.rows.append((*self.last[:4], self._shared(checkpoint)))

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
            except OSError:  # there is none, as the last trial has kept it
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

    def _is_stopped_by(self, metrics: dict[str, Any], now: float) -> bool:
        known = {"done": False, **metrics, "training_iteration": self.iteration, "time_total_s": now - self.begun}
        for key, limit in self.stop.items():
            value = lookup(known, key, MISSING)
            if value is MISSING:  # it may be in others
                warnings.warn(
                    f"the stop condition {{{key!r}: {limit!r}}} names a metric that is missing from the report, which "
                    f"contains {keys(metrics)}",
                    stacklevel=5,
                )
            elif value >= limit:
                return True
        return False

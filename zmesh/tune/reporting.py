"""What the function of a trial calls: `report`, `get_checkpoint`, `get_context`; and the trial as its process sees it.

A report is appended to a queue and costs a microsecond, unless it must be decided whether the trial goes on.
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

from zmesh.exceptions import ArgumentError, ConfigError, StoreFullError
from zmesh.runs.checkpoints import Checkpoint, folder_name
from zmesh.runs.metrics import MISSING, PLAIN, keys, lookup, plain
from zmesh.runs.settings import CheckpointConfig
from zmesh.runtime_context import get_runtime_context
from zmesh.tune.execution.resources import PlacementGroupFactory
from zmesh.util.placement_group import get_current_placement_group

# What ends a stretch of work, as the thread of the function tells the thread of the slot.
REPORTED, PAUSED, IDLE, SPENT = "reported", "paused", "idle", "spent"
DEAF = "deaf"  # the trial catches TrialStopped again and again

CAUGHT_MAX = 10  # reports of a trial that is to end, until its process is; `finally` blocks and threads may make some
UNSAVED_S_MAX = 0.1  # after more work than this, `report` waits until the driver has the checkpoint

Row = tuple[int, float, float, dict[str, Any], Checkpoint | None]  # (iteration, time.time(), seconds in all, ...)


class TrialStopped(BaseException):  # `except Exception` lets it pass
    """Raised by `report` in a trial that is to end. `finally` blocks run; do not catch it."""


class Given(NamedTuple):
    """A trial as the driver hands it to a slot.

    Attributes:
        trial_id, name, config: of the trial.
        directory: its folder. It stays if the trial asks for it, or has written files.
        until: the number of the report at which it waits for a decision; inf: it never does.
        iteration, seconds: what it has behind it, if it goes on from a checkpoint.
        checkpoint: where it goes on.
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
class Running:
    """A trial in its process.

    Attributes:
        given: what it was started with.
        stop: {metric: value at which the trial ends}.
        deadline: when its time is over, by time.time().
        signals: wakes the thread of the slot.
        replicas: how many hosts have a copy of each checkpoint.
        lends: a folder for copies of checkpoints, if all that may want them are on this host; else "".
        keeps: which of its checkpoints the search keeps.
        answers: until which report the trial goes on, or None to end it.
        rows: reports that the driver has not got yet.
        last: the last report.
        spare: what its folder is renamed to if it stays empty; "": it is kept.
        waits, stopped: whether it waits for an answer, and whether it is to end.
        lock: that of `report`, as threads of the function may call it.
        taking: held while rows are taken or replaced.
        over: whether it has reached its own end, such as a limit of `stop`: then it does not go on later.
        has_asked: whether it has called `get_checkpoint`.
        caught: how often it has reported since it was to end.
    """

    given: Given
    stop: dict[str, float]
    deadline: float
    signals: "SimpleQueue[str]"
    replicas: int = 1
    lends: str = ""
    keeps: CheckpointConfig = field(default_factory=CheckpointConfig)
    answers: "SimpleQueue[float | None]" = field(default_factory=SimpleQueue)
    rows: "deque[Row]" = field(default_factory=deque)
    last: Row | None = None
    iteration: int = 0
    until: float = inf
    begun: float = 0.0  # time.time() minus the seconds it ran before
    handed_at: float = 0.0  # time.time() when it began, or the driver last answered a report with a checkpoint
    checkpoint: Checkpoint | None = None
    spare: str = ""
    waits: bool = False
    stopped: bool = False
    over: bool = False
    has_asked: bool = False
    caught: int = 0
    lock: threading.Lock = field(default_factory=threading.Lock)
    taking: threading.Lock = field(default_factory=threading.Lock)

    def __post_init__(self) -> None:
        self.iteration, self.until = self.given.iteration, self.given.until
        self.begun = time.time() - self.given.seconds
        self.handed_at = self.begun + self.given.seconds
        self.checkpoint = self.given.checkpoint

    def report(self, metrics: dict[str, Any], checkpoint: Checkpoint | None = None, *, last: bool = False) -> None:
        """Note a result; wait if a decision is due, or until a checkpoint would outlive this process.

        Raises:
            TrialStopped: the trial ends here.
        """
        if not isinstance(metrics, dict):
            raise ArgumentError(f"report() takes a dict of metrics, not {metrics!r}")
        if checkpoint is not None and not isinstance(checkpoint, Checkpoint):
            raise ArgumentError(f"checkpoint must be a Checkpoint, e.g. Checkpoint.from_directory({checkpoint!r})")
        with self.lock:
            self._report(metrics, checkpoint, last=last)

    def _report(self, metrics: dict[str, Any], checkpoint: Checkpoint | None, *, last: bool) -> None:
        if self.stopped:  # the function has caught the exception
            self.caught += 1
            if self.caught == CAUGHT_MAX:
                warnings.warn("this trial is to end, but catches TrialStopped: write `except Exception`", stacklevel=4)
                self.signals.put(DEAF)
                threading.Event().wait()
            raise TrialStopped
        if self.last is None and self.checkpoint is not None and not self.has_asked:
            warnings.warn("this trial should go on from tune.get_checkpoint(), but has begun anew", stacklevel=4)
        self.iteration += 1
        now = time.time()
        metrics = {key: value if type(value) in PLAIN else plain(value) for key, value in metrics.items()}
        if checkpoint is not None:
            self.checkpoint = self._shared(checkpoint)
            self.keeps.warn_without_score(metrics)
        saved = None if checkpoint is None else self.checkpoint
        self.last = self.iteration, now, now - self.begun, metrics, saved
        self.rows.append(self.last)
        if checkpoint is not None and self.keeps.num_to_keep is not None:
            self._let_go()
        if last:
            return
        if metrics.get("done") or now >= self.deadline or (self.stop and self._is_stopped_by(metrics, now)):
            self.stopped = self.over = True
            raise TrialStopped
        if self.iteration >= self.until or (checkpoint is not None and now - self.handed_at > UNSAVED_S_MAX):
            self.waits = True
            self.signals.put(PAUSED)
            until = self.answers.get()
            if until is None:
                self.stopped = True
                raise TrialStopped
            self.until = until
            if checkpoint is not None:
                self.handed_at = time.time()
        elif len(self.rows) == 1:
            self.signals.put(REPORTED)

    def _shared(self, checkpoint: Checkpoint) -> Checkpoint:
        if self.lends and not checkpoint.is_shared:
            try:
                return checkpoint.lent(self.lends)
            except FileNotFoundError:
                raise
            except OSError:  # the disk is full, but shared memory may have room
                pass
        try:
            return checkpoint.shared(self.replicas)
        except StoreFullError:  # shared memory has no room for it, so the disk must
            checkpoint.keep(os.path.join(self.given.directory, folder_name(self.iteration)))
            return checkpoint

    def _let_go(self) -> None:
        """Remove checkpoints that the driver has not got yet, and would not keep: their room serves the next one."""
        with self.taking:
            untold = [(place, row[3]) for place, row in enumerate(self.rows) if row[4] is not None]
            kept = {place for place, _ in self.keeps.best(untold)}
            for place, _ in untold[:-1]:
                row = self.rows[place]
                if place not in kept and row[4] is not None:
                    row[4].own()
                    self.rows[place] = (*row[:4], None)

    def amend(self, checkpoint: Checkpoint) -> None:
        """Send the last report again, with a checkpoint: it replaces the first one."""
        if self.last is not None:
            self.rows.append((*self.last[:4], self._shared(checkpoint)))

    def take_rows(self) -> list[Row]:
        """Return the reports that the driver has not got yet. It may run beside `report`."""
        with self.taking:
            return [self.rows.popleft() for _ in range(len(self.rows))]

    def enter_directory(self, spare: str) -> None:
        """Work in the folder of the trial. If there is none yet, the empty folder `spare` gets its name.

        To make and remove a folder takes milliseconds on a busy disk, more than many a trial does.
        """
        if not os.path.isdir(self.given.directory):
            self.spare = spare
            try:
                os.rename(spare, self.given.directory)
            except OSError:  # there is none, as the last trial has kept it
                os.makedirs(self.given.directory, exist_ok=True)
        os.chdir(self.given.directory)

    def own_directory(self) -> str:
        """Return the path of the folder of the trial, which is there and stays."""
        self.spare = ""
        os.makedirs(self.given.directory, exist_ok=True)
        return self.given.directory

    def leave_directory(self) -> None:
        """Leave the folder to the next trial if it is empty, and the driver has no checkpoint to write there."""
        with suppress(OSError):  # the trial has removed it
            if self.spare and self.checkpoint is None and not os.listdir(self.given.directory):
                os.rename(self.given.directory, self.spare)

    def _is_stopped_by(self, metrics: dict[str, Any], now: float) -> bool:
        known = {"done": False, **metrics, "training_iteration": self.iteration, "time_total_s": now - self.begun}
        for key, limit in self.stop.items():
            value = lookup(known, key, MISSING)
            if value is MISSING:  # it may be in others
                warnings.warn(f"stop={{{key!r}: {limit!r}}}: this report has only {keys(metrics)}", stacklevel=5)
            elif value >= limit:
                return True
        return False


current: Running | None = None  # the trial that runs in this process
thread = threading.local()  # `is_rank`: it runs the function of a training


def enter(trial: Running | None) -> None:
    """Have `report` and the others speak of this trial; None: there is none."""
    global current
    current = trial


def report(metrics: dict[str, Any], checkpoint: Checkpoint | None = None) -> None:
    """Tell the search how the trial is doing. Outside a trial it does nothing, so that a script runs by itself, too.

    Any thread of the function may call it.

    Args:
        metrics: names and numbers. Arrays and tensors of one number are taken as numbers.
        checkpoint: the state of the trial, e.g. `Checkpoint.from_directory(path)`. The directory may be changed or
            deleted as soon as `report` returns.

    Raises:
        TrialStopped: the trial ends here: `finally` blocks run, and code after this line does not.
        FileNotFoundError: the directory of the checkpoint is empty or missing.
        ConfigError: a rank of a training has called it.

    Example:
        >>> zmesh.tune.report({"loss": 0.5})
    """
    if current is not None:
        current.report(metrics, checkpoint)
    elif getattr(thread, "is_rank", False):
        raise ConfigError("this is a rank of a training: it reports by train.report(), which all ranks must call")


def amend(checkpoint: Checkpoint) -> None:
    """Add a checkpoint to the last report, also in a trial that ends."""
    if current is not None:
        current.amend(checkpoint)


def is_decision_due() -> bool:
    """Return whether the next report will be waited for by the scheduler."""
    return current is not None and current.iteration + 1 >= current.until


def get_checkpoint() -> Checkpoint | None:
    """Return the checkpoint from which this trial goes on, or None if it begins.

    Example:
        >>> zmesh.tune.get_checkpoint() is None
        True
    """
    if current is None:
        return None
    current.has_asked = True
    return current.checkpoint


class TuneContext:
    """Facts about the running trial; all are None outside a trial."""

    def get_trial_id(self) -> str | None:
        """Return its ID."""
        return None if current is None else current.given.trial_id

    def get_trial_name(self) -> str | None:
        """Return its name."""
        return None if current is None else current.given.name

    def get_experiment_name(self) -> str | None:
        """Return the name of the search."""
        return None if current is None else os.path.basename(os.path.dirname(current.given.directory))

    def get_trial_dir(self) -> str | None:
        """Return the path of its folder, which is its working directory and is kept."""
        return None if current is None else current.own_directory()

    def get_trial_resources(self) -> PlacementGroupFactory | None:
        """Return what is reserved for it, and for its tasks; None if nothing is."""
        if current is None:
            return None
        group = get_current_placement_group()
        bundles = [get_runtime_context().get_assigned_resources()] if group is None else group.bundle_specs
        return PlacementGroupFactory(bundles) if any(bundles) else None


def get_context() -> TuneContext:
    """Return the context of the running trial.

    Example:
        >>> zmesh.tune.get_context().get_trial_id() is None
        True
    """
    return TuneContext()

"""The state machine of a worker group: ranks that run one function together and all restart when one fails.

It uses no I/O, clock or threads. The controller reports events to it and reads `status` to decide what to do next.
Tests drive it directly.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, NamedTuple

from zmesh._runs.checkpoints import Checkpoint
from zmesh._runs.settings import CheckpointConfig
from zmesh.exceptions import LocalProtocolError
from zmesh.tune._execution.session import checkpoint_of, elapsed_of
from zmesh.tune._study import MAX_HOST_LOSSES
from zmesh.tune.experiment import Trial

# The names of the collective calls. Errors show them.
REPORT, BARRIER, BROADCAST = "train.report()", "collective.barrier()", "collective.broadcast_from_rank_zero()"
PREEMPTION = "train.get_preemption_info()"
# Sent like a collective call, but answered at once for one rank.
LIST_CHECKPOINTS = "train.get_all_reported_checkpoints()"

# When a rank dies, the others may report a broken connection first, so the worker group waits for the root cause. A
# node reports a dead process immediately, but other hosts detect a killed node only after 1.3 s.
ROOT_CAUSE_WAIT_S = 0.5
ROOT_CAUSE_WAIT_MULTI_HOST_S = 3.0
STALL_WARNING_S = 300.0  # warn about a rank that keeps the others waiting for longer than validating or saving takes


class RankReport(NamedTuple):
    """The argument of a rank's REPORT call."""

    metrics: dict[str, Any]
    checkpoint: Checkpoint | None
    checkpoint_name: str | None


class WorkerGroupStatus(Enum):
    """The phase of a training run."""

    PENDING = auto()  # the ranks must be started or restarted
    RUNNING = auto()
    FAILING = auto()  # a rank has failed, and the root cause is still being determined
    FINISHED = auto()
    FAILED = auto()


class FailureKind(Enum):
    """How a rank has failed."""

    EXCEPTION = auto()
    PROCESS_DIED = auto()
    HOST_LOST = auto()


class PendingCall(NamedTuple):
    """A collective call in which a rank waits for the others."""

    name: str
    argument: Any


@dataclass(frozen=True)
class WorkerGroupConfig:
    """The configuration of a worker group.

    Attributes:
        min_ranks, max_ranks: The allowed range for the number of ranks.
        max_failures: The number of restarts after a failure, or -1 for no limit.
        checkpoints: Which checkpoints to retain.
        max_losses: See `FailureConfig.max_preemption_failures`.
    """

    min_ranks: int
    max_ranks: int
    max_failures: int = 0
    checkpoints: CheckpointConfig = field(default_factory=CheckpointConfig)
    max_losses: int | None = None


class WorkerGroup:
    """The state of a training run.

    Args:
        config: The worker group's configuration.
        trial: Holds the reports and checkpoints so far.

    Attributes:
        status: The phase of the run.
        size: The current number of ranks.
        errors: {rank: exception} for the ranks that have failed since the last start.
        returned: {rank: return value} for the ranks that have finished.
        trial: The run's reports, checkpoints and failure counts.
    """

    def __init__(self, config: WorkerGroupConfig, trial: Trial) -> None:
        self.config, self.trial = config, trial
        self.status = WorkerGroupStatus.PENDING
        self.size = 0
        self.errors: dict[int, BaseException] = {}
        self.returned: dict[int, Any] = {}
        self._hosts = 1
        self._waiting: dict[int, PendingCall] = {}  # by rank
        self._report_counts: dict[int, int] = {}  # {rank: its number of calls to `train.report`}
        self._waiting_since = 0.0  # when the first rank began to wait or returned, or the first one failed
        self._has_warned = False  # whether the current stall has been reported
        self._started_at = 0.0  # when the ranks started, minus the duration of earlier attempts
        self._capacity = 0  # the number of ranks that fitted at the last check
        self._initial_checkpoint = None if trial.kept else trial.checkpoint
        self.rewind()

    def size_for(self, capacity: int) -> int:
        """Return the number of ranks to start, given the number that fit."""
        return max(self.config.min_ranks, min(self.config.max_ranks, capacity))

    def on_started(self, size: int, hosts: int, now: float) -> None:
        """Record that `size` ranks are running on `hosts` hosts."""
        assert self.status == WorkerGroupStatus.PENDING
        self.status, self.size, self._hosts, self._capacity = WorkerGroupStatus.RUNNING, size, hosts, size
        self.errors, self.returned, self._waiting, self._has_warned = {}, {}, {}, False
        self._report_counts = dict.fromkeys(range(size), 0)
        self._started_at = now - (elapsed_of(self.trial.rows[-1]) if self.trial.rows else 0.0)

    def collective_call(self, rank: int, call: str, argument: Any, now: float) -> list[Any] | None:
        """Record that a rank entered a collective call. Return all ranks' arguments once all have entered it."""
        if self.status != WorkerGroupStatus.RUNNING:
            return None  # the controller is about to kill all ranks
        self._report_counts[rank] += call == REPORT
        if not self._waiting:
            self._waiting_since, self._has_warned = now, False
        self._waiting[rank] = PendingCall(call, argument)
        if self._detect_deadlock() or len(self._waiting) < self.size:
            return None
        arguments = [self._waiting[index].argument for index in range(self.size)]
        self._waiting = {}
        return arguments

    def report(self, metrics: dict[str, Any], parts: Sequence[Checkpoint | None], now: float, timestamp: float) -> bool:
        """Record a report from all ranks.

        Args:
            metrics: The metrics of rank 0.
            parts: Each rank's checkpoint, or None.
            now, timestamp: The current time.monotonic() and time.time().

        Returns:
            Whether to restart with more ranks, which happens if they fit and this report has a checkpoint.
        """
        saved = [part for part in reversed(parts) if part is not None]  # if file names collide, the lowest rank wins
        checkpoint = Checkpoint.merged(saved) if saved else None
        iteration = self.trial.rows[-1][0] + 1 if self.trial.rows else 1
        self.trial.add((iteration, timestamp, now - self._started_at, metrics, checkpoint))
        self.trial.keep_best(self.config.checkpoints)
        if checkpoint is not None and self.size_for(self._capacity) > self.size:
            self.status = WorkerGroupStatus.PENDING
        return self.status == WorkerGroupStatus.PENDING

    def set_capacity(self, capacity: int) -> None:
        """Record the number of ranks that fit, including the running ones."""
        self._capacity = capacity

    def on_rank_returned(self, rank: int, value: Any, now: float) -> None:
        """Record that a rank's function returned."""
        if self.status != WorkerGroupStatus.RUNNING:
            return
        if not self.returned:
            self._waiting_since, self._has_warned = now, False
        self.returned[rank] = value
        if not self._detect_deadlock() and len(self.returned) == self.size:
            self.status = WorkerGroupStatus.FINISHED

    def on_rank_failed(self, rank: int, error: BaseException, kind: FailureKind, now: float) -> None:
        """Record that a rank failed."""
        if self.status == WorkerGroupStatus.RUNNING:
            self.status, self._waiting_since = WorkerGroupStatus.FAILING, now
        elif self.status != WorkerGroupStatus.FAILING:
            return
        if kind != FailureKind.EXCEPTION:  # a death is the root cause of any exceptions in the other ranks
            self.errors = {rank: error, **self.errors}
            self._restart_or_fail(is_host_lost=kind == FailureKind.HOST_LOST)
        else:
            self.errors[rank] = error
            if len(self.errors) == self.size:
                self._restart_or_fail()

    def tick(self, now: float) -> str | None:
        """Advance the timers. Return a description if ranks have been waiting for another rank for too long."""
        if self.status == WorkerGroupStatus.FAILING and now - self._waiting_since >= (
            ROOT_CAUSE_WAIT_MULTI_HOST_S if self._hosts > 1 else ROOT_CAUSE_WAIT_S
        ):
            self._restart_or_fail()
        if (
            self.status != WorkerGroupStatus.RUNNING
            or not self.missing()
            or self._has_warned
            or now - self._waiting_since < STALL_WARNING_S
        ):
            return None
        self._has_warned = True
        waited_s = now - self._waiting_since
        if self.returned:  # the others may be blocked in one of the framework's collectives
            return f"{_format_ranks(self.returned)} returned {waited_s:.0f} s ago"
        calls = ", ".join(f"rank {rank} in {self._describe_call(rank)}" for rank in self._waiting)
        return f"waited {waited_s:.0f} s for {_format_ranks(self.missing())} to join {calls}"

    def missing(self) -> list[int]:
        """Return the ranks that the others are waiting for."""
        arrived = self._waiting or self.returned
        return [rank for rank in range(self.size) if rank not in arrived] if arrived else []

    def _describe_call(self, rank: int) -> str:
        call = self._waiting[rank].name
        return f"its {_ordinal(self._report_counts[rank])} {call}" if call == REPORT else call

    def _detect_deadlock(self) -> bool:
        """Fail the worker group if its ranks are in collective calls that can never match. Return whether it failed."""
        waiting = list(self._waiting)
        if waiting and self.returned:
            mismatched, blocked = next(iter(self.returned)), waiting[0]
            reports = self._report_counts[mismatched]
            text = f"rank {mismatched} returned after {reports} reports, but rank {blocked} is waiting in "
        elif len({call for call, _ in self._waiting.values()}) > 1:
            mismatched = next(rank for rank in waiting if self._waiting[rank].name != self._waiting[waiting[0]].name)
            blocked = waiting[0]
            text = f"rank {mismatched} is waiting in {self._describe_call(mismatched)}, but rank {blocked} is in "
        else:
            return False
        error = LocalProtocolError(
            f"{text}{self._describe_call(blocked)}: all ranks must make the same calls in the same order"
        )
        self.errors = {mismatched: error, blocked: error}
        self.status = WorkerGroupStatus.FAILED  # a retry would fail in the same way
        return True

    def _restart_or_fail(self, *, is_host_lost: bool = False) -> None:
        """Restart from the latest checkpoint, or fail if no retries remain."""
        trial, max_failures = self.trial, self.config.max_failures
        if is_host_lost and self.config.max_losses is not None:
            trial.losses += 1
            if 0 <= self.config.max_losses < trial.losses:
                self.status = WorkerGroupStatus.FAILED
                return
        elif is_host_lost and trial.losses < MAX_HOST_LOSSES:
            trial.losses += 1  # the loss of a host does not count against max_failures
        else:
            trial.failures += 1
            if 0 <= max_failures < trial.failures:
                self.status = WorkerGroupStatus.FAILED
                return
        self.status = WorkerGroupStatus.PENDING
        self.rewind()

    def rewind(self) -> None:
        """Discard the reports since the latest checkpoint, because the ranks will repeat them."""
        trial = self.trial
        del trial.rows[trial.kept[-1] + 1 if trial.kept else 0 :]
        trial.checkpoint = checkpoint_of(trial.rows[-1]) if trial.rows else self._initial_checkpoint
        trial.repeats = True

    def lose_checkpoint(self) -> None:
        """Fall back to the previous checkpoint because the files of the latest one are lost."""
        trial = self.trial
        index = trial.kept.pop()
        trial.rows[index] = (*trial.rows[index][:4], None)
        self.rewind()

    def check(self) -> None:
        """Assert the invariants. Used by tests."""
        assert self.config.min_ranks <= self.config.max_ranks
        assert not self._waiting or len(self._waiting) < self.size or self.status != WorkerGroupStatus.RUNNING
        assert (self.status == WorkerGroupStatus.FAILED) <= bool(self.errors)
        assert (self.status == WorkerGroupStatus.FINISHED) <= (len(self.returned) == self.size)
        assert [row[0] for row in self.trial.rows] == list(range(1, len(self.trial.rows) + 1))


def _ordinal(number: int) -> str:
    ending = "th" if number % 100 in (11, 12, 13) else {1: "st", 2: "nd", 3: "rd"}.get(number % 10, "th")
    return f"{number}{ending}"


def _format_ranks(ranks: Iterable[int]) -> str:
    return ", ".join(f"rank {rank}" for rank in ranks)

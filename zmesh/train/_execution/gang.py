"""The state machine of a gang: ranks that run one function together and all restart when one fails.

It uses no I/O, clock or threads. The controller reports events to it and reads `status` to decide what to do next.
Tests drive it directly.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from zmesh._runs.checkpoints import Checkpoint
from zmesh._runs.settings import CheckpointConfig
from zmesh.exceptions import LocalProtocolError
from zmesh.tune._execution.session import checkpoint_of, elapsed_of
from zmesh.tune._study import MAX_HOST_LOSSES
from zmesh.tune.experiment import Trial

# PENDING: ranks must be started. BROKEN: a rank has failed and the cause is still being determined.
PENDING, RUNNING, BROKEN, FINISHED, FAILED = "PENDING", "RUNNING", "BROKEN", "FINISHED", "FAILED"

# The collective calls.
REPORT, BARRIER, BROADCAST = "train.report()", "collective.barrier()", "collective.broadcast_from_rank_zero()"
PREEMPTION = "train.get_preemption_info()"
# Sent like a collective call, but answered at once for one rank.
LIST_CHECKPOINTS = "train.get_all_reported_checkpoints()"

# How a rank has failed: its function raised, its process died, its host left.
RAISED, DIED, LEFT = "raised", "died", "left"

# When a rank dies, the others may report a broken connection first, so the gang waits for the root cause. A node
# reports a dead process immediately, but other hosts detect a killed node only after 1.3 s.
SETTLE_S = 0.5
SETTLE_HOSTS_S = 3.0
LATE_S = 10.0  # warn about a rank that keeps the others waiting for this long


@dataclass(frozen=True)
class GangConfig:
    """The configuration of a gang.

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


class Gang:
    """The state of a training run.

    Args:
        rules: The gang's configuration.
        trial: Holds the reports and checkpoints so far.

    Attributes:
        status: PENDING, RUNNING, BROKEN, FINISHED or FAILED.
        size: The current number of ranks.
        errors: {rank: exception} for the ranks that have failed since the last start.
        returned: {rank: return value} for the ranks that have finished.
        trial: The run's reports, checkpoints and failure counts.
    """

    def __init__(self, rules: GangConfig, trial: Trial) -> None:
        self.rules, self.trial = rules, trial
        self.status = PENDING
        self.size = 0
        self.errors: dict[int, BaseException] = {}
        self.returned: dict[int, Any] = {}
        self._hosts = 1
        self._waiting: dict[int, tuple[str, Any]] = {}  # {rank: (collective call, argument)}
        self._counts: dict[int, int] = {}  # {rank: how many reports of it have begun}
        self._since = 0.0  # when the first rank began to wait or returned, or the gang broke
        self._has_warned = False  # whether the current stall has been reported
        self._begun = 0.0  # when it started, minus the seconds that it ran before
        self._capacity = 0  # the number of ranks that fitted at the last check
        self._first = None if trial.kept else trial.checkpoint  # the checkpoint that the run started from
        self.rewind()

    def size_for(self, capacity: int) -> int:
        """Return the number of ranks to start, given the number that fit."""
        return max(self.rules.min_ranks, min(self.rules.max_ranks, capacity))

    def on_started(self, size: int, hosts: int, now: float) -> None:
        """Record that `size` ranks are running on `hosts` hosts."""
        assert self.status == PENDING
        self.status, self.size, self._hosts, self._capacity = RUNNING, size, hosts, size
        self.errors, self.returned, self._waiting, self._has_warned = {}, {}, {}, False
        self._counts = dict.fromkeys(range(size), 0)
        self._begun = now - (elapsed_of(self.trial.rows[-1]) if self.trial.rows else 0.0)

    def collective_call(self, rank: int, call: str, given: Any, now: float) -> list[Any] | None:
        """Record that a rank entered a collective call. Return all ranks' arguments once all have entered it."""
        if self.status != RUNNING:
            return None  # it will be ended
        self._counts[rank] += call == REPORT
        if not self._waiting:
            self._since, self._has_warned = now, False
        self._waiting[rank] = call, given
        if self._detect_deadlock() or len(self._waiting) < self.size:
            return None
        met = [self._waiting[one][1] for one in range(self.size)]
        self._waiting = {}
        return met

    def report(self, metrics: dict[str, Any], parts: Sequence[Checkpoint | None], now: float, clock: float) -> bool:
        """Record a report from all ranks.

        Args:
            metrics: The metrics of rank 0.
            parts: Each rank's checkpoint, or None.
            now, clock: The current time.monotonic() and time.time().

        Returns:
            Whether to restart with more ranks, which happens if they fit and this report has a checkpoint.
        """
        saved = [part for part in reversed(parts) if part is not None]  # if file names collide, the lowest rank wins
        checkpoint = Checkpoint.merged(saved) if saved else None
        iteration = self.trial.rows[-1][0] + 1 if self.trial.rows else 1
        self.trial.add((iteration, clock, now - self._begun, metrics, checkpoint))
        self.trial.keep_best(self.rules.checkpoints)
        if checkpoint is not None and self.size_for(self._capacity) > self.size:
            self.status = PENDING
        return self.status == PENDING

    def set_capacity(self, capacity: int) -> None:
        """Record the number of ranks that fit, including the running ones."""
        self._capacity = capacity

    def on_rank_returned(self, rank: int, value: Any, now: float) -> None:
        """Record that a rank's function returned."""
        if self.status != RUNNING:
            return
        if not self.returned:
            self._since, self._has_warned = now, False
        self.returned[rank] = value
        if not self._detect_deadlock() and len(self.returned) == self.size:
            self.status = FINISHED

    def on_rank_failed(self, rank: int, error: BaseException, how: str, now: float) -> None:
        """Record that a rank failed. `how` is RAISED, DIED or LEFT."""
        if self.status == RUNNING:
            self.status, self._since = BROKEN, now
        elif self.status != BROKEN:
            return
        if how != RAISED:  # this is the cause, and what others raised are effects
            self.errors = {rank: error, **self.errors}
            self._decide(is_lost=how == LEFT)
        else:
            self.errors[rank] = error
            if len(self.errors) == self.size:
                self._decide()

    def tick(self, now: float) -> str | None:
        """Advance the timers. Return a description if ranks have been waiting for another rank for too long."""
        if self.status == BROKEN and now - self._since >= (SETTLE_HOSTS_S if self._hosts > 1 else SETTLE_S):
            self._decide()
        if self.status != RUNNING or not self.missing() or self._has_warned or now - self._since < LATE_S:
            return None
        self._has_warned = True
        if self.returned:  # the others may be in a call of torch that needs all
            return f"{_listed(f'rank {rank}' for rank in self.returned)} returned {now - self._since:.0f} s ago"
        calls = _listed(f"rank {rank} in {self._call(rank)}" for rank in self._waiting)
        return (
            f"waited {now - self._since:.0f} s for {_listed(f'rank {rank}' for rank in self.missing())} to join {calls}"
        )

    def missing(self) -> list[int]:
        """Return the ranks that the others are waiting for."""
        there = self._waiting or self.returned
        return [rank for rank in range(self.size) if rank not in there] if there else []

    def _call(self, rank: int) -> str:
        call = self._waiting[rank][0]
        return f"its {_ordinal(self._counts[rank])} {call}" if call == REPORT else call

    def _detect_deadlock(self) -> bool:
        """Fail the gang if its ranks are in collective calls that can never match. Return whether it failed."""
        waiting = list(self._waiting)
        if waiting and self.returned:
            gone, stays = next(iter(self.returned)), waiting[0]
            text = f"rank {gone} returned after {self._counts[gone]} reports, but rank {stays} is waiting in "
        elif len({call for call, _ in self._waiting.values()}) > 1:
            gone = next(rank for rank in waiting if self._waiting[rank][0] != self._waiting[waiting[0]][0])
            stays = waiting[0]
            text = f"rank {gone} is waiting in {self._call(gone)}, but rank {stays} is in "
        else:
            return False
        error = LocalProtocolError(f"{text}{self._call(stays)}: all ranks must make the same calls in the same order")
        self.errors = {gone: error, stays: error}
        self.status = FAILED  # a retry would fail in the same way
        return True

    def _decide(self, *, is_lost: bool = False) -> None:
        """Restart from the latest checkpoint, or fail if no retries remain."""
        trial, tries = self.trial, self.rules.max_failures
        if is_lost and self.rules.max_losses is not None:
            trial.losses += 1
            if 0 <= self.rules.max_losses < trial.losses:
                self.status = FAILED
                return
        elif is_lost and trial.losses < MAX_HOST_LOSSES:
            trial.losses += 1  # a host that left is not a fault of the function
        else:
            trial.failures += 1
            if 0 <= tries < trial.failures:
                self.status = FAILED
                return
        self.status = PENDING
        self.rewind()

    def rewind(self) -> None:
        """Discard the reports since the latest checkpoint, because the ranks will repeat them."""
        trial = self.trial
        del trial.rows[trial.kept[-1] + 1 if trial.kept else 0 :]
        trial.checkpoint = checkpoint_of(trial.rows[-1]) if trial.rows else self._first
        trial.repeats = True

    def lose_checkpoint(self) -> None:
        """Fall back to the previous checkpoint because the files of the latest one are lost."""
        trial = self.trial
        at = trial.kept.pop()
        trial.rows[at] = (*trial.rows[at][:4], None)
        self.rewind()

    def check(self) -> None:
        """Assert the invariants. Used by tests."""
        assert self.rules.min_ranks <= self.rules.max_ranks
        assert not self._waiting or len(self._waiting) < self.size or self.status != RUNNING
        assert (self.status == FAILED) <= bool(self.errors)
        assert (self.status == FINISHED) <= (len(self.returned) == self.size)
        assert [row[0] for row in self.trial.rows] == list(range(1, len(self.trial.rows) + 1))


def _ordinal(number: int) -> str:
    ending = "th" if number % 100 in (11, 12, 13) else {1: "st", 2: "nd", 3: "rd"}.get(number % 10, "th")
    return f"{number}{ending}"


def _listed(texts: Any) -> str:
    return ", ".join(texts)

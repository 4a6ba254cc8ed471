"""A gang: ranks that run one function together, and start anew when one of them fails. No I/O, no clock, no threads.

The driver tells it what the ranks do, and asks `status` what to do next. A test plays it by itself.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from zmesh.exceptions import LocalProtocolError
from zmesh.runs.checkpoints import Checkpoint
from zmesh.runs.settings import CheckpointConfig
from zmesh.tune.experiment import Trial
from zmesh.tune.study import LOST_MAX

# PENDING: ranks are to be started. RUNNING: all run. BROKEN: one has failed, others may tell why. The rest are ends.
PENDING, RUNNING, BROKEN, FINISHED, FAILED = "PENDING", "RUNNING", "BROKEN", "FINISHED", "FAILED"

# What all ranks call together.
REPORT, BARRIER, BROADCAST = "train.report()", "collective.barrier()", "collective.broadcast_from_rank_zero()"

# How a rank has failed: its function raised, its process died, its host left.
RAISED, DIED, LEFT = "raised", "died", "left"

# When a rank dies, others see a broken connection, and may tell of it first. So the gang waits for the cause: a node
# tells of a dead process at once, other hosts know of a killed node after 1.3 s.
SETTLE_S = 0.5
SETTLE_HOSTS_S = 3.0
LATE_S = 10.0  # then a rank that the others wait for is mentioned


@dataclass(frozen=True)
class Rules:
    """What a gang goes by.

    Attributes:
        least, most: how many ranks there may be.
        max_failures: how often it starts anew after a failure; -1: without end.
        checkpoints: which of them are kept.
    """

    least: int
    most: int
    max_failures: int = 0
    checkpoints: CheckpointConfig = field(default_factory=CheckpointConfig)


class Gang:
    """The state of a training run.

    Args:
        rules: what it goes by.
        trial: has the reports and checkpoints so far.

    Attributes:
        status: see the top of this file.
        size: how many ranks there are.
        errors: {rank: error} of the ranks that have failed since the last start.
        returned: {rank: what its function returned}.
        trial: reports, checkpoints, and how often it has failed.
    """

    def __init__(self, rules: Rules, trial: Trial) -> None:
        self.rules, self.trial = rules, trial
        self.status = PENDING
        self.size = 0
        self.errors: dict[int, BaseException] = {}
        self.returned: dict[int, Any] = {}
        self._hosts = 1
        self._waiting: dict[int, tuple[str, Any]] = {}  # {rank: (what it calls, what it gives)}
        self._counts: dict[int, int] = {}  # {rank: how many reports of it have begun}
        self._since = 0.0  # when the first rank began to wait or returned, or the gang broke
        self._is_told = False  # whether a late rank was mentioned
        self._begun = 0.0  # when it started, minus the seconds that it ran before
        self._room = 0  # for so many ranks there was room last
        self._first = None if trial.kept else trial.checkpoint  # with which the run began
        self.rewind()

    def size_for(self, room: int) -> int:
        """Return how many ranks to start if there is room for so many."""
        return max(self.rules.least, min(self.rules.most, room))

    def started(self, size: int, hosts: int, now: float) -> None:
        """Note that all ranks run, on so many hosts."""
        assert self.status == PENDING
        self.status, self.size, self._hosts, self._room = RUNNING, size, hosts, size
        self.errors, self.returned, self._waiting, self._is_told = {}, {}, {}, False
        self._counts = dict.fromkeys(range(size), 0)
        self._begun = now - (self.trial.rows[-1][2] if self.trial.rows else 0.0)

    def meet(self, rank: int, call: str, given: Any, now: float) -> list[Any] | None:
        """Note that a rank waits for the others. Return what all have given, by rank, once all are there, else None."""
        if self.status != RUNNING:
            return None  # it will be ended
        self._counts[rank] += call == REPORT
        if not self._waiting:
            self._since, self._is_told = now, False
        self._waiting[rank] = call, given
        if self._find_mistake() or len(self._waiting) < self.size:
            return None
        met = [self._waiting[one][1] for one in range(self.size)]
        self._waiting = {}
        return met

    def report(self, metrics: dict[str, Any], parts: Sequence[Checkpoint | None], now: float, clock: float) -> bool:
        """Note a report of all ranks.

        Args:
            metrics: of rank 0.
            parts: the checkpoint of each rank, or None.
            now, clock: the time by time.monotonic() and by time.time().

        Returns:
            Whether the gang starts anew here, with more ranks: there is room, and nothing would be lost.
        """
        saved = [part for part in reversed(parts) if part is not None]  # of equal names, that of the first rank counts
        checkpoint = Checkpoint.merged(saved) if saved else None
        iteration = self.trial.rows[-1][0] + 1 if self.trial.rows else 1
        self.trial.add((iteration, clock, now - self._begun, metrics, checkpoint))
        self.trial.keep_best(self.rules.checkpoints)
        if checkpoint is not None and self.size_for(self._room) > self.size:
            self.status = PENDING
        return self.status == PENDING

    def has_room(self, room: int) -> None:
        """Note for how many ranks there is room, with those that run."""
        self._room = room

    def ended(self, rank: int, value: Any, now: float) -> None:
        """Note that the function of a rank has returned."""
        if self.status != RUNNING:
            return
        if not self.returned:
            self._since, self._is_told = now, False
        self.returned[rank] = value
        if not self._find_mistake() and len(self.returned) == self.size:
            self.status = FINISHED

    def failed(self, rank: int, error: BaseException, how: str, now: float) -> None:
        """Note that a rank has failed: RAISED, DIED or LEFT."""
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
        """Let time pass. Return a text if a rank should be mentioned for which the others wait."""
        if self.status == BROKEN and now - self._since >= (SETTLE_HOSTS_S if self._hosts > 1 else SETTLE_S):
            self._decide()
        if self.status != RUNNING or not self.missing() or self._is_told or now - self._since < LATE_S:
            return None
        self._is_told = True
        if self.returned:  # the others may be in a call of torch that needs all
            return f"{_listed(f'rank {rank}' for rank in self.returned)} returned {now - self._since:.0f} s ago"
        calls = _listed(f"rank {rank} in {self._call(rank)}" for rank in self._waiting)
        return f"{calls} since {now - self._since:.0f} s for {_listed(f'rank {rank}' for rank in self.missing())}"

    def missing(self) -> list[int]:
        """Return the ranks for which others wait."""
        there = self._waiting or self.returned
        return [rank for rank in range(self.size) if rank not in there] if there else []

    def _call(self, rank: int) -> str:
        call = self._waiting[rank][0]
        return f"its {_ordinal(self._counts[rank])} {call}" if call == REPORT else call

    def _find_mistake(self) -> bool:
        """End the gang if ranks wait that can never meet."""
        waiting = list(self._waiting)
        if waiting and self.returned:
            gone, stays = next(iter(self.returned)), waiting[0]
            text = f"rank {gone} has returned after {self._counts[gone]} reports, and rank {stays} waits in "
        elif len({call for call, _ in self._waiting.values()}) > 1:
            gone = next(rank for rank in waiting if self._waiting[rank][0] != self._waiting[waiting[0]][0])
            stays = waiting[0]
            text = f"rank {gone} waits in {self._call(gone)}, and rank {stays} in "
        else:
            return False
        error = LocalProtocolError(f"{text}{self._call(stays)}: all ranks must make the same calls in the same order")
        self.errors = {gone: error, stays: error}
        self.status = FAILED  # the next time it would be the same
        return True

    def _decide(self, *, is_lost: bool = False) -> None:
        """Start anew from the last checkpoint, or fail."""
        trial, tries = self.trial, self.rules.max_failures
        if is_lost and trial.losses < LOST_MAX:
            trial.losses += 1  # a host that left is not a fault of the function
        else:
            trial.failures += 1
            if 0 <= tries < trial.failures:
                self.status = FAILED
                return
        self.status = PENDING
        self.rewind()

    def rewind(self) -> None:
        """Forget what was reported since the last checkpoint: it will be reported again."""
        trial = self.trial
        del trial.rows[trial.kept[-1] + 1 if trial.kept else 0 :]
        trial.checkpoint = trial.rows[-1][4] if trial.rows else self._first
        trial.repeats = True

    def lose_checkpoint(self) -> None:
        """Go back to the checkpoint before the last one, whose files are lost."""
        trial = self.trial
        at = trial.kept.pop()
        trial.rows[at] = (*trial.rows[at][:4], None)
        self.rewind()

    def check(self) -> None:
        """Verify the tables."""
        assert self.rules.least <= self.rules.most
        assert not self._waiting or len(self._waiting) < self.size or self.status != RUNNING
        assert (self.status == FAILED) <= bool(self.errors)
        assert (self.status == FINISHED) <= (len(self.returned) == self.size)
        assert [row[0] for row in self.trial.rows] == list(range(1, len(self.trial.rows) + 1))


def _ordinal(number: int) -> str:
    ending = "th" if number % 100 in (11, 12, 13) else {1: "st", 2: "nd", 3: "rd"}.get(number % 10, "th")
    return f"{number}{ending}"


def _listed(texts: Any) -> str:
    return ", ".join(texts)

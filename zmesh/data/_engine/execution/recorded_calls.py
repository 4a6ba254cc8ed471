"""Keeps the outcomes of calls that were made ahead of their turn, until the step asks for the same inputs."""

from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from zmesh._api import functions as api
from zmesh.data._engine import blocks
from zmesh.data._engine.computation.group_runs import GroupRun
from zmesh.data._engine.execution.outcomes import ABANDONED, Outcome
from zmesh.exceptions import ConfigError, MeshError


class RecordedCalls:
    """A step's next calls, in order.

    Attributes:
        entries: The inputs of consecutive calls, each with their outcomes.
        has_changed_state: These calls were the first to change the function's variables, so none may be repeated.
    """

    def __init__(self, step: Any) -> None:
        self._step = step
        self.entries = deque[tuple[GroupRun, Sequence[Outcome]]]()
        self.has_changed_state = False
        self._ref: Any = None  # of an earlier task's entries, which end with these

    def append(self, run: GroupRun, outcomes: Sequence[Outcome]) -> None:
        """Record the first calls of a run."""
        if outcomes:
            self.entries.append((run.slice(0, len(outcomes)), outcomes))

    def take(self, run: GroupRun) -> list[Outcome]:
        """Remove and return the outcomes of a run's first calls.

        Those for inputs with other columns or types are abandoned, since the rows were only sliced differently. Other
        rows mean that batches have shifted, so all later outcomes are discarded too.
        """
        taken: list[Outcome] = []
        while self.entries and len(taken) < run.count:
            recorded, outcomes = self._pop(run.count - len(taken))
            actual = run.slice(len(taken), len(taken) + len(outcomes))
            if recorded.places == actual.places and self._step.is_same_input(recorded.table, actual.table):
                taken += outcomes
                continue
            self._check_repeatable()
            if recorded.places == actual.places and recorded.table.schema != actual.table.schema:
                taken += [ABANDONED] * len(outcomes)
            else:
                self.entries.clear()
        return taken

    def _check_repeatable(self) -> None:
        if self.has_changed_state:
            raise ConfigError(
                f"{self._step.name} has changed its variables in calls that ran in advance, and that would have to "
                "run again. Pass concurrency=1 to make each call once"
            )

    def _pop(self, count: int) -> tuple[GroupRun, Sequence[Outcome]]:
        """Remove and return up to this many calls of the first entry."""
        run, outcomes = self.entries.popleft()
        if count < run.count:
            self.entries.appendleft((run.slice(count, run.count), outcomes[count:]))
        return run.slice(0, count), outcomes[:count]

    def _count(self) -> int:
        return sum(run.count for run, _ in self.entries)

    def store(self) -> tuple[Any, int, bool] | None:
        """Return the arguments of `load` for the next task. None means that it must make all calls itself."""
        if not self.entries:
            return None
        if self._ref is None:
            entries = [
                (GroupRun(blocks.compact(run.table), run.places), [one.portable(self._step.name) for one in outcomes])
                for run, outcomes in self.entries
            ]
            try:
                self._ref = api.put(entries)
            except MeshError:  # the function returns something that can be converted, but not pickled
                self._check_repeatable()
                return None
        return self._ref, self._count(), self.has_changed_state

    def load(self, ref: Any, count: int, has_changed_state: bool) -> None:
        """Begin with the last `count` calls of stored entries."""
        with suppress(MeshError):  # their host has died
            self.entries, self._ref, self.has_changed_state = deque(api.get(ref)), ref, has_changed_state
            used = self._count() - count
            while used:
                used -= len(self._pop(used)[1])

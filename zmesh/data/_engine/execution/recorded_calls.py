"""Keeps the outcomes of calls that were made ahead of their turn, until the step asks for the same inputs."""

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from zmesh._api import functions as api
from zmesh._api import internal
from zmesh.data._engine.computation.group_runs import GroupRun
from zmesh.data._engine.execution.outcomes import ABANDONED, Outcome, OutOfTurnError, compacted
from zmesh.exceptions import MeshError


class RecordedCalls:
    """A step's next calls, in order.

    Args:
        may_shift: The end of a block may change the batches of this step or an earlier one.

    Attributes:
        entries: The inputs of consecutive calls, each with their outcomes.
        has_state: These calls may have changed the function's variables, so none is repeated unless that is undone.
    """

    def __init__(self, step: Any, *, may_shift: bool = False) -> None:
        self._step, self._may_shift = step, may_shift
        self.entries = deque[tuple[GroupRun, Sequence[Outcome]]]()
        self.has_state = False
        self._undo: Callable[[], bool] | None = None
        self._stateless_calls = 0  # how many of the calls precede those that `_undo` undoes
        self._ref: Any = None  # of an earlier task's entries, which end with these

    def append(self, run: GroupRun, outcomes: Sequence[Outcome]) -> None:
        """Record the first calls of a run."""
        if outcomes:
            self.entries.append((run.slice(0, len(outcomes)), outcomes))

    def begin_state(self, undo: Callable[[], bool]) -> None:
        """Note that the calls that are appended next have changed the variables. `undo` returns whether it could."""
        if not self.has_state:
            self.has_state, self._undo, self._stateless_calls = True, undo, self._count()

    def take(self, run: GroupRun) -> list[Outcome]:
        """Remove and return the outcomes of a run's first calls.

        Those for inputs with other columns or types are abandoned, since the rows were only sliced differently. Other
        rows mean that batches have shifted, so all later outcomes are discarded too.
        """
        taken: list[Outcome] = []
        while self.entries and len(taken) < run.count:
            recorded, outcomes = self._pop(run.count - len(taken))
            actual = run.slice(len(taken), len(taken) + len(outcomes))
            is_same = recorded.places == actual.places and self._step.is_same_input(recorded.table, actual.table)
            if self.has_state and (not is_same or any(outcome.is_abandoned for outcome in outcomes)):
                self._discard_state()
                self.entries.clear()
            elif is_same:
                taken += outcomes
                self._stateless_calls -= len(outcomes)
            elif recorded.places == actual.places and recorded.table.schema != actual.table.schema:
                taken += [ABANDONED] * len(outcomes)
            else:
                self.entries.clear()
        return taken

    def _discard_state(self) -> None:
        """Undo the calls that have changed the variables, which requires that none of them was used."""
        if self._undo is None or self._stateless_calls < 0 or not self._undo():
            raise OutOfTurnError
        self.has_state, self._undo = False, None
        for _ in range(len(self.entries)):
            run, outcomes = self.entries.popleft()
            self.append(run, outcomes[: max(0, self._stateless_calls)])
            self._stateless_calls -= run.count

    def _pop(self, count: int) -> tuple[GroupRun, Sequence[Outcome]]:
        """Remove and return up to this many calls of the first entry."""
        run, outcomes = self.entries.popleft()
        if count < run.count:
            self.entries.appendleft((run.slice(count, run.count), outcomes[count:]))
        return run.slice(0, count), outcomes[:count]

    def _count(self) -> int:
        return sum(run.count for run, _ in self.entries)

    def store(self) -> tuple[Any, int, bool] | None:
        """Return the arguments of `load` for the next task, with a ref for its ID. None means that it has none."""
        if self._undo is not None and self._may_shift:  # the next task could not undo anything
            self._discard_state()
        if self._ref is None and self.entries:
            name = self._step.name
            entries = [(compacted(run), [one.portable(name) for one in outcomes]) for run, outcomes in self.entries]
            try:
                self._ref = api.put(entries)
            except MeshError:  # the function returns something that can be converted, but not pickled
                if self.has_state:
                    self._discard_state()
        return None if self._ref is None else (self._ref, self._count(), self.has_state)

    def load(self, oid: bytes, count: int, has_state: bool) -> None:
        """Begin with the last `count` calls of stored entries. They are gone if a lost block is being recomputed."""
        if (ref := internal.ref_by_id(oid)) is None:
            return
        with suppress(MeshError):  # their host has died
            self.entries, self._ref, self.has_state = deque(api.get(ref)), ref, has_state
            used = self._count() - count
            while used:
                used -= len(self._pop(used)[1])

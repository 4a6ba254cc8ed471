"""Keeps the outcomes of calls that were made ahead of their turn, until the step asks for the same inputs."""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from zmesh.data._engine.aliases import Table
from zmesh.data._engine.computation.group_runs import GroupRun


class RecordedCalls:
    """A step's next calls, in order.

    Args:
        is_same_input: Returns whether the step's function would receive the same values for two tables.

    Attributes:
        entries: The inputs of consecutive calls, each with their outcomes.
    """

    def __init__(self, is_same_input: Callable[[Table, Table], bool]) -> None:
        self._is_same_input = is_same_input
        self.entries = deque[tuple[GroupRun, Sequence[Any]]]()

    def prepend(self, runs: Iterable[GroupRun], outcomes: Sequence[Any]) -> None:
        """Record the calls that come next, given one outcome for each call of the runs."""
        entries, start = [], 0
        for run in runs:
            entries.append((run, outcomes[start : start + run.count]))
            start += run.count
        self.entries.extendleft(entry for entry in reversed(entries) if entry[1])

    def take(self, run: GroupRun) -> list[Any]:
        """Remove and return the outcomes of a run's first calls. If an input differs, the later ones are discarded."""
        taken: list[Any] = []
        while self.entries and len(taken) < run.count:
            recorded, outcomes = self.entries.popleft()
            count = min(recorded.count, run.count - len(taken))
            expected, actual = recorded.slice(0, count), run.slice(len(taken), len(taken) + count)
            if expected.places != actual.places or not self._is_same_input(expected.table, actual.table):
                self.entries.clear()
                break
            taken += outcomes[:count]
            self.prepend([recorded.slice(count, recorded.count)], outcomes[count:])
        return taken

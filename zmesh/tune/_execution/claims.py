"""Notices when trials that run at the same time keep their models at one path. It uses no I/O or clock."""

from collections.abc import Iterable
from dataclasses import dataclass
from math import inf

from zmesh.tune.experiment import Trial


@dataclass(eq=False)
class Attempt:
    """The trials that a slot was given at once, and the steps of the controller between which it ran them."""

    trials: list[Trial]
    began: float
    ended: float = inf


class Claims:
    """The paths at which the ranks of trials keep their models.

    A claim covers the whole attempt, because it is unknown when the files were written.

    Attributes:
        conflict: A path that two overlapping attempts have claimed, or "".
    """

    def __init__(self) -> None:
        self.conflict = ""
        self._holders: dict[tuple[str, str], Attempt] = {}  # by (node, path)
        self._attempts: set[Attempt] = set()

    def add(self, attempt: Attempt, places: Iterable[tuple[str, str]]) -> None:
        """Record the claims of a running attempt."""
        for node, path in places:
            holder = self._holders.get((node, path), attempt)
            if holder is not attempt and holder.ended >= attempt.began:
                self.conflict = path
            self._holders[node, path] = attempt
            self._attempts.add(attempt)

    def trials_since(self, step: float) -> set[Trial]:
        """Return the trials that had a claim at this step or later."""
        return {trial for attempt in self._attempts if attempt.ended >= step for trial in attempt.trials}

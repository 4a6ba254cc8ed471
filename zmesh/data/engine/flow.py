"""Which piece of which stage starts next: from sizes, places and what is done. No clock, no refs, no processes.

A run has a line of stages. Pieces go in at the first, blocks come out of the last, in the same order. What a stage has
made waits for the next one. `run.py` asks `start` what to do, does it, and says `done`.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

FIRST_BYTES = 64 << 20  # what a task is taken to make before one of its stage has ended


class Sized(Protocol):
    """What the flow knows of a piece or block."""

    @property
    def rows(self) -> int | None:
        """Its rows, None if that is not known yet."""

    @property
    def bytes(self) -> int:
        """The room it takes in the store."""


@dataclass(slots=True, eq=False)
class Place:
    """The place of an input in the order of its stage: what was made of it goes on when all before it is through."""

    made: deque[Sized] = field(default_factory=deque)
    is_done: bool = False


@dataclass(slots=True, eq=False)
class Start:
    """A task to start: `stage` works on `items`, from row `row` on. It is the `part`-th task for them.

    Attributes:
        first: rows of the input of the stage that come before the items; None if that is not known.
    """

    stage: int
    items: list[Any]
    place: Place
    number: int
    part: int = 0
    row: int = 0
    first: int | None = None


@dataclass(slots=True)
class Stage:
    """What the flow knows of a stage.

    Attributes:
        slots: tasks that may run at once; the pool of a class changes it as it grows.
        least_rows: smaller inputs are put together until they have so many rows.
    """

    slots: int
    least_rows: int = 0
    waiting: deque[Any] = field(default_factory=deque)
    again: list[Start] = field(default_factory=list)  # pieces that were too much for one task
    running: int = 0
    places: deque[Place] = field(default_factory=deque)
    largest: int = 0  # bytes that one of its tasks has made at most
    count: int = 0  # inputs that were started
    rows: int | None = 0  # of those; None if that is not known
    is_fed: bool = False  # no further input comes


class Flow:
    """The state of a run.

    Args:
        stages: from the first to the last.
        budget_bytes: blocks that exist, and those that running tasks may make, take at most so much together.
        keeps_order: blocks come out in the order of the pieces; else each as soon as it is there.
        window: so many pieces are begun at first, twice as many after each that has ended; None: no such limit.
    """

    def __init__(
        self, stages: Sequence[Stage], budget_bytes: int, *, keeps_order: bool = True, window: int | None = None
    ) -> None:
        self.stages = stages
        self._budget, self._keeps_order, self._window = budget_bytes, keeps_order, window
        self._held = 0  # bytes of blocks that were made and not taken yet, also of those that a task works on
        self._out: deque[Any] = deque()

    @property
    def running(self) -> int:
        """Tasks that were started and are not done."""
        return sum(stage.running for stage in self.stages)

    @property
    def is_over(self) -> bool:
        """Whether all was made and taken."""
        return not self._out and all(stage.is_fed and not (stage.waiting or stage.places) for stage in self.stages)

    def wants(self) -> bool:
        """Return whether another piece should be handed in: those that wait are not enough for a task."""
        first = self.stages[0]
        return not first.is_fed and not self._is_ready(first)

    def add(self, piece: Any) -> None:
        """Hand in the next piece."""
        self.stages[0].waiting.append(piece)

    def end(self) -> None:
        """Say that there are no more pieces."""
        self.stages[0].is_fed = True
        self._pass_on()

    def start(self) -> Start | None:
        """Return the task to start now, None if none should: of those that may, the one nearest to the end.

        If nothing runs and nothing can be taken, one starts whatever the budget: so a run always goes on.
        """
        is_stuck = not self.running and not self._out
        expected = sum(stage.running * (stage.largest or FIRST_BYTES) for stage in self.stages)
        for index in reversed(range(len(self.stages))):
            stage = self.stages[index]
            if not (stage.again or self._is_ready(stage)):
                continue
            if stage.running >= self._slots(index):
                is_stuck = False  # it goes on when its first actor has started
                continue
            has_room = self._held + expected + (stage.largest or FIRST_BYTES) <= self._budget
            if is_stuck or (has_room and not self._is_ahead(index)):
                stage.running += 1
                return self._next(index)
        return None

    def done(self, start: Start, made: Sequence[Sized], rest: int | None) -> None:
        """Say what a task has made.

        Args:
            made: the blocks.
            rest: the row from which another task must go on, None if the items are done.
        """
        stage = self.stages[start.stage]
        stage.running -= 1
        size = sum(block.bytes for block in made)
        stage.largest = max(stage.largest, size)
        start.place.made.extend(made)
        self._held += size
        if rest is None:
            start.place.is_done = True
            self._held -= sum(item.bytes for item in start.items) if start.stage else 0
            if self._window is not None:
                self._window *= 2
        else:
            stage.again.append(replace(start, part=start.part + 1, row=rest))
        self._pass_on()

    def take(self) -> Any:
        """Return the next block of the run, None if it is not there yet."""
        if not self._out:
            return None
        block = self._out.popleft()
        self._held -= block.bytes
        return block

    def wanted_by(self, index: int) -> str:
        """Return what a stage of which no task runs waits for; "" if it is done."""
        stage = self.stages[index]
        if not (stage.again or self._is_ready(stage)):
            return "" if stage.is_fed and not stage.waiting else "input"
        if stage.running >= stage.slots:
            return "an actor"
        return "the reader" if self._out else "the next step" if self._is_ahead(index) else "room in the store"

    def _is_ahead(self, index: int) -> bool:
        """Return whether so many blocks of a stage wait or are being made that more would only fill the store."""
        stage = self.stages[index]
        if index == len(self.stages) - 1:
            return len(self._out) > stage.slots  # one is taken next
        following = self.stages[index + 1]
        coming = len(following.waiting) + stage.running
        return coming >= max(stage.slots, following.slots) and self._is_ready(following)

    def _slots(self, index: int) -> int:
        slots = self.stages[index].slots
        return slots if index or self._window is None else min(slots, self._window)

    def _is_ready(self, stage: Stage) -> bool:
        """Return whether enough waits for a task."""
        if not stage.waiting or stage.is_fed or not stage.least_rows:
            return bool(stage.waiting)
        rows = 0
        for item in stage.waiting:
            if item.rows is None:
                return True
            rows += item.rows
            if rows >= stage.least_rows:
                return True
        return False

    def _next(self, index: int) -> Start:
        stage = self.stages[index]
        if stage.again:  # the first in the order, as all that was made of later ones waits for it
            start = min(stage.again, key=lambda one: one.number)
            stage.again.remove(start)
            return start
        items = [stage.waiting.popleft()]
        rows = items[0].rows
        while stage.waiting and rows is not None and rows < stage.least_rows and stage.waiting[0].rows is not None:
            rows += stage.waiting[0].rows
            items.append(stage.waiting.popleft())
        place = Place()
        stage.places.append(place)
        stage.count += 1
        first = stage.rows
        stage.rows = None if first is None or rows is None else first + rows
        return Start(index, items, place, stage.count - 1, first=first)

    def _pass_on(self) -> None:
        """Move blocks whose turn it is to the next stage, or to where the caller takes them."""
        for index, stage in enumerate(self.stages):
            is_last = index == len(self.stages) - 1
            following = self._out if is_last else self.stages[index + 1].waiting
            for place in list(stage.places):
                following.extend(place.made)
                place.made.clear()
                if place.is_done:
                    stage.places.remove(place)
                elif self._keeps_order:
                    break
            if not is_last and stage.is_fed and not (stage.waiting or stage.places):
                self.stages[index + 1].is_fed = True

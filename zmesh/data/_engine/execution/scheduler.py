"""Decides which task starts next. This is a state machine without I/O, clocks or object refs.

An execution is a sequence of stages. Pieces enter the first stage and blocks leave the last, in the same order; the
output of a stage is queued for the next. `Pipeline` calls `start`, submits that task, and later calls `done`.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

from zmesh.data._engine.execution.cutoff import Leftover
from zmesh.data._engine.execution.handover import Handover, Part

INITIAL_ESTIMATE_BYTES = 64 << 20  # the assumed output size of a task until one in its stage has finished


class Sized(Protocol):
    """What the scheduler knows about a piece or block."""

    @property
    def rows(self) -> int | None:
        """The number of rows, or None if it is not known yet."""

    @property
    def bytes(self) -> int:
        """The size in the object store."""


@dataclass(slots=True, eq=False)
class OutputSlot:
    """Holds the output of one input until the outputs of all earlier inputs have been forwarded."""

    blocks: deque[Sized] = field(default_factory=deque)
    is_done: bool = False


@dataclass(slots=True, eq=False)
class Assignment:
    """A task to start: the `part`-th task of `stage` for `items`, beginning at row `row`.

    Attributes:
        first: The number of input rows of the stage before these items, or None if it is unknown.
        handover: Set if the items are a part of a piece whose own task has ended at a cutoff.
    """

    stage: int
    items: list[Any]
    slot: OutputSlot
    number: int
    part: int = 0
    row: int = 0
    first: int | None = None
    handover: tuple[Handover, Part] | None = None


@dataclass(slots=True)
class Stage:
    """The scheduling state of one chain.

    Attributes:
        slots: The maximum number of concurrent tasks. It rises as an actor pool grows.
        min_rows: Smaller inputs are combined until they have this many rows.
        workers: The number of tasks that can run at once, if slow ones may hand over rows, and otherwise 0.
        waiting: The queued inputs.
        continuations: Assignments that resume a piece whose previous task stopped at a full block or a cutoff.
        handovers: The pieces whose task ended at a cutoff, with its assignment and the row at which to resume later.
        running: The number of running tasks.
        outputs: A slot for each started input whose output has not been fully forwarded, in input order.
        largest: The size in bytes of the largest output of one task so far.
        count: The number of inputs that have been started.
        rows: The total rows of those inputs, or None if it is unknown.
        input_ended: No further input will arrive.
    """

    slots: int
    min_rows: int = 0
    workers: int = 0
    waiting: deque[Any] = field(default_factory=deque)
    continuations: list[Assignment] = field(default_factory=list)
    handovers: dict[Handover, tuple[Assignment, int | None]] = field(default_factory=dict)
    running: int = 0
    outputs: deque[OutputSlot] = field(default_factory=deque)
    largest: int = 0
    count: int = 0
    rows: int | None = 0
    input_ended: bool = False

    @property
    def may_hand_over(self) -> bool:
        """Whether a task that has just started may hand over rows. That only pays if workers may become idle."""
        return self.workers > 1 and (self.count <= self.slots or self.input_ended)

    @property
    def workers_per_piece(self) -> float:
        """The share of the workers for each unfinished piece."""
        return self.workers / sum(not slot.is_done for slot in self.outputs)


class Scheduler:
    """Schedules the tasks of one execution within a memory budget.

    Args:
        stages: The stages, from first to last.
        budget_bytes: The limit on the total size of existing blocks and the expected output of running tasks.
        keeps_order: Deliver blocks in the order of the pieces, instead of as soon as they are ready.
        window: The initial limit on concurrent pieces, which doubles whenever one finishes; None for no limit.
        looks_ahead: Pieces cost nothing to request, so request enough to know which tasks are the last ones.
        split: Takes the index of a stage and a block for it, and returns the inputs to queue instead.
    """

    def __init__(
        self,
        stages: Sequence[Stage],
        budget_bytes: int,
        *,
        keeps_order: bool = True,
        window: int | None = None,
        looks_ahead: bool = False,
        split: Callable[[int, Any], Sequence[Sized]] = lambda stage, block: [block],
    ) -> None:
        self._looks_ahead, self._split = looks_ahead, split
        self.stages = stages
        self.budget_bytes, self._keeps_order, self._window = budget_bytes, keeps_order, window
        self._buffered_bytes = 0  # blocks that are produced but not consumed, including the inputs of running tasks
        self._out: deque[Any] = deque()

    @property
    def running(self) -> int:
        """The number of running tasks in all stages."""
        return sum(stage.running for stage in self.stages)

    @property
    def is_finished(self) -> bool:
        """Whether all blocks have been produced and taken."""
        return not self._out and all(
            stage.input_ended and not (stage.waiting or stage.outputs) for stage in self.stages
        )

    def needs_input(self) -> bool:
        """Return whether the first stage needs another piece before it can start a task."""
        first = self.stages[0]
        may_be_last = self._looks_ahead and len(first.waiting) <= first.workers
        return not first.input_ended and (may_be_last or not self._is_ready(first))

    def add(self, piece: Any) -> None:
        """Add the next piece."""
        self.stages[0].waiting.append(piece)

    def end(self) -> None:
        """Signal that there are no more pieces."""
        self.stages[0].input_ended = True
        self._forward_blocks()

    def start(self) -> Assignment | None:
        """Return the next task to start, or None. Stages nearer to the end have priority.

        If no task is running and no block can be taken, one starts regardless of the budget, which prevents deadlock.
        """
        is_stuck = not self.running and not self._out
        expected = sum(stage.running * (stage.largest or INITIAL_ESTIMATE_BYTES) for stage in self.stages)
        expected += sum(handover.bytes for stage in self.stages for handover in stage.handovers)
        for index in reversed(range(len(self.stages))):
            stage = self.stages[index]
            if not (stage.continuations or self._is_ready(stage)):
                continue
            if stage.running >= self._slots(index):
                is_stuck = False  # the stage resumes once its first actor has started
                continue
            has_room = self._buffered_bytes + expected + (stage.largest or INITIAL_ESTIMATE_BYTES) <= self.budget_bytes
            if is_stuck or (has_room and not self._is_ahead(index)):
                stage.running += 1
                return self._next_assignment(index)
        return None

    def done(
        self,
        assignment: Assignment,
        blocks: Sequence[Any],
        rest: int | None,
        leftovers: Sequence[Leftover] = (),
        handover: Handover | None = None,
    ) -> list[Any]:
        """Record the output of a task, and return the output blocks of its stage that are finished with it.

        Args:
            rest: The row from which another task must resume, or None if the items are finished.
            leftovers: What the task has left, if it has ended at a cutoff.
            handover: Takes them, unless the task belongs to one already.
        """
        stage = self.stages[assignment.stage]
        stage.running -= 1
        stored = [*blocks, *(block for leftover in leftovers for block in leftover.blocks)]
        stage.largest = max(stage.largest, sum(block.bytes for block in stored))
        finished = [] if assignment.handover else [*blocks]
        if assignment.handover is not None:
            handover, part = assignment.handover
            parts = handover.done(part, blocks, leftovers, rest, stage.workers_per_piece)
            finished += self._continue(stage, handover, parts)
        elif handover is not None:
            stage.handovers[handover] = assignment, rest
            finished += self._continue(stage, handover, handover.begin(leftovers, stage.workers_per_piece))
        else:
            self._resume(assignment, assignment.part + 1, rest)
        assignment.slot.blocks.extend(finished)
        self._buffered_bytes += sum(block.bytes for block in finished)
        self._forward_blocks()
        return finished

    def _continue(self, stage: Stage, handover: Handover, parts: list[Part]) -> Sequence[Sized]:
        """Queue the next parts of a piece that was handed over, and return its finished blocks."""
        assignment, rest = stage.handovers[handover]
        stage.continuations += [
            replace(assignment, items=part.items, part=part.number, row=part.skipped_rows, handover=(handover, part))
            for part in parts
        ]
        finished = handover.take()
        if handover.is_finished:
            del stage.handovers[handover]
            self._resume(assignment, handover.next_number, rest)
        return finished

    def _resume(self, assignment: Assignment, part: int, rest: int | None) -> None:
        """Queue a task for the rest of a piece, or mark the piece as finished."""
        if rest is not None:
            self.stages[assignment.stage].continuations.append(replace(assignment, part=part, row=rest))
            return
        assignment.slot.is_done = True
        self._buffered_bytes -= sum(item.bytes for item in assignment.items) if assignment.stage else 0
        if self._window is not None:
            self._window *= 2

    def take(self) -> Any:
        """Return the next output block, or None if it is not ready."""
        if not self._out:
            return None
        block = self._out.popleft()
        self._buffered_bytes -= block.bytes
        return block

    def blocked_on(self, index: int) -> str:
        """Return what a stage without running tasks is waiting for, or "" if it has finished."""
        stage = self.stages[index]
        if not (stage.continuations or self._is_ready(stage)):
            return "" if stage.input_ended and not stage.waiting else "input"
        if stage.running >= stage.slots:
            return "an actor"
        return "the reader" if self._out else "the next step" if self._is_ahead(index) else "object store memory"

    def _is_ahead(self, index: int) -> bool:
        """Return whether further output of a stage would only fill the store, because enough is queued or running."""
        stage = self.stages[index]
        if index == len(self.stages) - 1:
            return len(self._out) > stage.slots  # allow for the block that is about to be taken
        following = self.stages[index + 1]
        incoming = len(following.waiting) + stage.running
        return incoming >= max(stage.slots, following.slots) and self._is_ready(following)

    def _slots(self, index: int) -> int:
        slots = self.stages[index].slots
        return slots if index or self._window is None else min(slots, self._window)

    def _is_ready(self, stage: Stage) -> bool:
        """Return whether a stage has enough queued input to start a task."""
        if not stage.waiting or stage.input_ended or not stage.min_rows:
            return bool(stage.waiting)
        rows = 0
        for item in stage.waiting:
            if item.rows is None:
                return True
            rows += item.rows
            if rows >= stage.min_rows:
                return True
        return False

    def _next_assignment(self, index: int) -> Assignment:
        stage = self.stages[index]
        if stage.continuations:  # earliest first, because the output of later pieces is waiting for it
            assignment = min(stage.continuations, key=_urgency)
            stage.continuations.remove(assignment)
            return assignment
        items = [stage.waiting.popleft()]
        rows = items[0].rows
        while stage.waiting and rows is not None and rows < stage.min_rows and stage.waiting[0].rows is not None:
            rows += stage.waiting[0].rows
            items.append(stage.waiting.popleft())
        slot = OutputSlot()
        stage.outputs.append(slot)
        stage.count += 1
        first = stage.rows
        stage.rows = None if first is None or rows is None else first + rows
        return Assignment(index, items, slot, stage.count - 1, first=first)

    def _forward_blocks(self) -> None:
        """Forward the blocks that are next in order to the following stage, or to the output queue."""
        for index, stage in enumerate(self.stages):
            is_last = index == len(self.stages) - 1
            following = self._out if is_last else self.stages[index + 1].waiting
            for slot in list(stage.outputs):
                for block in slot.blocks:
                    views = self._split(index + 1, block)
                    following.extend(views)
                    self._buffered_bytes += sum(view.bytes for view in views) - block.bytes  # sizes are rounded
                slot.blocks.clear()
                if slot.is_done:
                    stage.outputs.remove(slot)
                elif self._keeps_order:
                    break
            if not is_last and stage.input_ended and not (stage.waiting or stage.outputs):
                self.stages[index + 1].input_ended = True


def _urgency(assignment: Assignment) -> tuple[int, int]:
    """Order continuations by their piece, and then by their step: the later, the sooner its input leaves memory."""
    return assignment.number, 0 if assignment.handover is None else -assignment.handover[1].start

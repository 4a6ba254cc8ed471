"""Finishes a piece whose task has ended at a cutoff. Like the scheduler, this is a state machine without I/O.

The rows that have not started are cut into parts, and each part is one task. It runs the chain up to the next
*barrier*: a step that needs batches or whole blocks, or the end of the chain. There the parts line up in order, and are
joined again. Batches, blocks and files are therefore those that a single task would have made, unless a block fills up.
"""

import bisect
import itertools
import math
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from zmesh.data._engine.base.aliases import Table
from zmesh.data._engine.base.task_context import FileStart
from zmesh.data._engine.computation.group_runs import GroupRun, group_runs
from zmesh.data._engine.execution.cutoff import Leftover
from zmesh.data._engine.operators.steps import Step, barriers_of
from zmesh.data._engine.tables.pieces import SLACK, Block, Piece, split_blocks
from zmesh.data._engine.tables.schemas import concat_tables

CUTOFF_S = 0.05  # how long the first task of a piece calls a slow function
PART_MIN_S = 0.1  # a shorter part would not be worth its task
PARTS_PER_WORKER = 8  # more parts balance the load better, but cost more tasks
PART_MAX_S, SHORT_PARTS_MAX = 0.25, 128  # longer parts are cut further, because the slow rows may all be in a few


@dataclass(slots=True, eq=False)
class Part:
    """Rows for one task, which runs the steps from `start` up to `stop`.

    Attributes:
        first_row: The number of rows of the piece that the first of those steps has had before these.
        cutoff_s: See `TaskContext`.
        number: Numbers the parts of a piece in the order of their creation, as `TaskContext.part`.
        skipped_rows: The rows of `items` that earlier tasks have processed.
        output: None until the task has finished.
    """

    start: int
    stop: int
    items: list[Block] | list[Piece] = field(default_factory=list[Block])
    first_row: int = 0
    cutoff_s: float = CUTOFF_S
    number: int = 0
    skipped_rows: int = 0
    output: Sequence[Block] | None = None


@dataclass(slots=True)
class _Barrier:
    """The input of a barrier in row order: the blocks that are ready, and then the output of `parts`."""

    ready: deque[Block] = field(default_factory=deque)
    parts: list[Part] = field(default_factory=list)
    next_row: int = 0
    call_s: float = 0.0


class Handover:
    """The remaining work on one piece.

    Args:
        files: Where the piece's files begin, for error messages.
        first_number: The number of the first part.
    """

    def __init__(self, steps: Sequence[Step], files: Sequence[FileStart], block_bytes: int, first_number: int) -> None:
        self._steps, self._files, self._block_bytes = steps, files, block_bytes
        self.next_number = first_number
        self._joined = len(steps) + 1  # the index of a last barrier, which holds the finished blocks
        self._barriers = {index: _Barrier() for index in (*barriers_of(steps), len(steps), self._joined)}

    @property
    def is_finished(self) -> bool:
        """Whether all output has been taken."""
        return not any(barrier.ready or barrier.parts for barrier in self._barriers.values())

    @property
    def bytes(self) -> int:
        """The size of the blocks that wait at barriers."""
        size = 0
        for barrier in self._barriers.values():
            size += sum(block.bytes for block in barrier.ready)
            size += sum(block.bytes for part in barrier.parts for block in part.output or ())
        return size

    def begin(self, leftovers: Sequence[Leftover], workers: float) -> list[Part]:
        """Return the parts to run, given what the piece's own task has left, and its share of the workers."""
        parts = []
        for leftover in reversed(leftovers):  # earlier rows have reached later steps
            if (barrier := self._barriers.get(leftover.step)) is not None:
                barrier.ready += leftover.blocks
                barrier.next_row, barrier.call_s = leftover.first_row, leftover.call_s
            else:
                parts += self._append(self._cut(leftover, workers))
        return parts + self._advance(workers)

    def done(
        self, part: Part, output: Sequence[Block], leftovers: Sequence[Leftover], rest: int | None, workers: float
    ) -> list[Part]:
        """Record the result of a part, and return the further parts to run."""
        parts = [new for leftover in reversed(leftovers) for new in self._cut(leftover, workers)]
        for leftover in leftovers:
            if leftover.call_s and leftover.step in self._barriers:
                self._barriers[leftover.step].call_s = leftover.call_s
        if rest is not None:
            parts.append(replace(part, skipped_rows=rest, number=self._new_number()))
        part.output, part.items = output, []
        queue = self._barriers[part.stop].parts
        position = queue.index(part) + 1
        queue[position:position] = parts
        return parts + self._advance(workers)

    def take(self) -> list[Block]:
        """Return the finished blocks that are next in order."""
        ready = self._barriers[self._joined].ready
        return [ready.popleft() for _ in range(len(ready))]

    def files_of(self, part: Part) -> Sequence[FileStart]:
        """Return where the files of a part's rows begin."""
        starts = [file.piece_row for file in self._files]
        end_row = part.first_row + sum(item.rows or 0 for item in part.items)
        first = max(0, bisect.bisect_right(starts, part.first_row) - 1)
        return self._files[first : bisect.bisect_left(starts, end_row)]

    def _advance(self, workers: float) -> list[Part]:
        """Return the parts for the rows that can pass their barrier."""
        parts = []
        is_complete = True  # no further rows will reach the barrier
        for index, barrier in self._barriers.items():
            while barrier.parts and (output := barrier.parts[0].output) is not None:
                barrier.ready += output
                del barrier.parts[0]
            is_complete = is_complete and not barrier.parts
            while index != self._joined and (inputs := self._release(index, is_complete)):
                leftover = Leftover(index, inputs, barrier.next_row, barrier.call_s)
                barrier.next_row += sum(block.rows for block in inputs)
                if index == len(self._steps) and (len(inputs) == 1 or self._steps[-1].whole):
                    self._append([Part(index, self._joined, output=inputs)])  # there is nothing to join
                else:
                    parts += self._append(self._cut(leftover, workers))
        return parts

    def _release(self, index: int, is_complete: bool) -> list[Block]:
        """Remove and return the next blocks that may pass a barrier: whole batches, or enough for a block."""
        ready = self._barriers[index].ready
        batch_rows = self._rows_per_call(index)
        if batch_rows and not is_complete:
            rows = sum(block.rows for block in ready)
            if rows < batch_rows:
                return []
            inputs, waiting = split_blocks(ready, [rows - rows % batch_rows, rows % batch_rows])
            ready.clear()
            ready += waiting
            return inputs
        ends = list(itertools.accumulate(block.bytes for block in ready))
        if not batch_rows and ends and ends[-1] > SLACK * self._block_bytes:
            count = max(1, bisect.bisect_right(ends, self._block_bytes))
        else:
            count = len(ready) if is_complete else 0
        return [ready.popleft() for _ in range(count)]

    def _rows_per_call(self, index: int) -> int:
        return self._steps[index].rows_per_call if index < len(self._steps) else 0

    def _cut(self, leftover: Leftover, workers: float) -> list[Part]:
        """Return the parts for the input of one step. There are several only if that step is known to be slow."""
        if not leftover.blocks:
            return []
        start, first_row = leftover.step, leftover.first_row
        stop = min(index for index in self._barriers if index > start)
        rows = sum(block.rows for block in leftover.blocks)
        if not (leftover.group_rows or (leftover.call_s and rows)):
            return [Part(start, stop, [*leftover.blocks], first_row, CUTOFF_S, self._new_number())]
        places: Sequence[int]  # the first row of each call
        if leftover.group_rows:
            places = [*itertools.accumulate(leftover.group_rows[:-1], initial=0)]
        else:
            places = range(0, rows, self._rows_per_call(start))
        seconds = len(places) * leftover.call_s
        wanted = max(PARTS_PER_WORKER * workers, min(seconds / PART_MAX_S, SHORT_PARTS_MAX))
        count = max(1, min(len(places), math.ceil(wanted), int(seconds / PART_MIN_S)))
        firsts = [len(places) * number // count for number in range(count)]
        edges = [*(places[first] for first in firsts), rows]
        views = split_blocks(leftover.blocks, [end - begin for begin, end in itertools.pairwise(edges)])
        cutoff_s = max(CUTOFF_S, 2 * seconds / count)  # a part that takes twice its estimate is cut again
        parts = []
        for first, end, inputs in zip(firsts, [*firsts[1:], len(places)], views, strict=True):
            part = Part(start, stop, inputs, first_row + places[first], cutoff_s, self._new_number())
            if leftover.group_rows:
                group_rows = leftover.group_rows[first:end]
                size = sum(block.bytes for block in inputs)
                part.items = [Piece(partial(_as_groups, group_rows), tuple(inputs), sum(group_rows), size)]
            parts.append(part)
        return parts

    def _append(self, parts: list[Part]) -> list[Part]:
        for part in parts:
            self._barriers[part.stop].parts.append(part)
        return parts

    def _new_number(self) -> int:
        self.next_number += 1
        return self.next_number - 1


def _as_groups(group_rows: Sequence[int], *tables: Table) -> Iterator[GroupRun]:
    return group_runs(concat_tables(tables), [*itertools.accumulate(group_rows, initial=0)])

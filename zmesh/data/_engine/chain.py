"""Runs a chain of fused steps in a worker: reads a piece, passes it through the steps, and returns a block.

If the steps produce more than a block, the task stops early and reports the row from which the next task resumes. Each
block is thus the result of one task, and lineage reconstruction can recompute it. The exception is the output of a
single call, which cannot be paused: if it is too large, the task splits it and stores the extra blocks itself.
"""

import bisect
import itertools
import math
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

import pyarrow as pa

from zmesh._api import cluster
from zmesh._api import functions as api
from zmesh.data._engine import allocators, blocks, kernels, missing_columns
from zmesh.data._engine.aliases import Frame, Table
from zmesh.data._engine.batch_formats import with_structs
from zmesh.data._engine.pieces import Block, LazyTable
from zmesh.data._engine.queries import Query, computed
from zmesh.data._engine.steps import (
    FILTER,
    FIRST_ROWS,
    GROWTH,
    BatchStep,
    RowStep,
    Step,
)
from zmesh.data._engine.task_context import (
    ColumnReports,
    TaskContext,
    collect_diagnostics,
    column_reports,
    last_file,
)
from zmesh.data._types import (
    SkippedRecord,
)

SLICE_ROWS_MAX = 1 << 20  # rows
SMALL_TABLE_BYTES = 1 << 20  # for smaller tables, the fixed cost of a built-in step outweighs that of the rows


@dataclass(frozen=True)  # as above
class TaskResult:
    """Metadata about the output of a task: its second, small return value.

    Attributes:
        blocks: The blocks in order. The one without a ref is the task's first return value.
        rest: The row of the piece from which another task must resume, or None if the piece is finished.
        seconds: The duration of the task.
        skipped, warnings, divisions, columns, fallbacks: See `Diagnostics`.
    """

    blocks: Sequence[Block]
    rest: int | None
    seconds: float
    skipped: Sequence[tuple[int | None, SkippedRecord]] = ()
    warnings: Sequence[tuple[str, str]] = ()
    divisions: Sequence[tuple[int, str, bool]] = ()
    columns: ColumnReports = field(default_factory=dict)
    fallbacks: Sequence[tuple[str, str]] = ()


class _ChainInput:
    """Feeds the input to a chain in growing slices until the chain has produced a full block.

    Attributes:
        output_bytes: The size of what the chain has buffered or produced so far.
        rest: The row from which another task must resume, or None if all input was consumed.
    """

    def __init__(
        self, tables: Iterable[Table | Frame], steps: Sequence[Step], task: TaskContext, rows_max: int | None
    ) -> None:
        self._tables, self._start, self._enough, self._most = tables, task.start, task.block_bytes, task.max_bytes
        self._full = math.inf if task.is_single_task else task.block_bytes
        self._first = FIRST_ROWS if rows_max is None else min(FIRST_ROWS, rows_max)
        first = steps[0] if steps else None
        size = first.size if isinstance(first, BatchStep) else 1
        self._unit = size or 1
        calls = any(step.is_udf for step in steps)
        self._may_stop = calls or task.reads
        self._may_cut = calls and bool(size) and not (first is not None and first.gathers)
        self.output_bytes = 0
        self.rest: int | None = None

    def __iter__(self) -> Iterator[Any]:
        before = self._start  # rows that earlier tasks have done
        given = 0
        share = max(self._first, self._unit)
        for table in computed(self._tables) if self._may_cut else self._tables:
            if before and before >= len(table):
                before -= len(table)
                continue
            if (self._may_stop or isinstance(table, LazyTable | Query)) and self.output_bytes >= self._full:
                self.rest = self._start + given
                return
            rest = table.load() if isinstance(table, LazyTable) else table
            rest, before = rest.slice(before) if before else rest, 0
            if not self._may_cut:
                given += len(rest)
                yield rest
                continue
            while len(rest):
                if self.output_bytes >= self._full:
                    self.rest = self._start + given
                    return
                share = self._next(share, given)
                yield rest.slice(0, share)
                given += min(share, len(rest))
                rest = rest.slice(share)

    def gathered(self, tables: Iterable[Table | Frame]) -> Iterator[Any]:
        """Yield all rows as one table, and note its bytes. If that would be too large, yield tables of a block each."""
        held: deque[tuple[Any, int, str]] = deque()  # (table, its bytes, its file)
        total = size = 0
        for table in computed(tables):
            for part, part_bytes in self._cut(table):
                held.append((part, part_bytes, last_file()))
                total, size = total + part_bytes, size + part_bytes
                self.output_bytes = max(self.output_bytes, total)
                while size > self._most and len(held) > 1:
                    ends = list(itertools.accumulate(one[1] for one in held))
                    count = max(1, bisect.bisect_right(ends, self._enough))
                    size -= ends[count - 1]
                    yield _pop_concatenated(held, count)
        table = part = None  # the steps that follow need the room
        yield _pop_concatenated(held, len(held))

    def _cut(self, table: Table | Frame) -> Iterator[tuple[Any, int]]:
        """Yield a table and its bytes, or parts of it if it is too large. A row is not cut."""
        size = allocators.size_of(table) if hasattr(table, "column_names") else table.estimated_size()
        if size > self._most:
            table = kernels.as_table(table)
            size = allocators.size_of(table) - allocators.size_of(table.slice(0, 0))  # each part has all categories
        if size <= self._most or len(table) < 2:
            yield table, size
            return
        rows = max(1, len(table) * self._enough // size)
        for start in range(0, len(table), rows):
            yield from self._cut(table.slice(start, rows))

    def _next(self, share: int, given: int) -> int:
        """Return the number of rows to give out next: as many as make a block, if they are like those before."""
        if not given:
            return share
        fitting = (
            int((self._enough - self.output_bytes % self._enough) * given / self.output_bytes)
            if self.output_bytes
            else share * GROWTH
        )
        share = max(min(share * GROWTH, fitting, SLICE_ROWS_MAX), 1)
        return -(-share // self._unit) * self._unit


def _pop_concatenated(held: deque[tuple[Any, int, str]], count: int) -> Any:
    """Take the first tables out, and return them as one."""
    some = [held.popleft() for _ in range(count)]
    return kernels.concat([table for table, _, _ in some], [file for _, _, file in some])


def run_chain(
    steps: Sequence[Step],
    tables: Iterable[Table | Frame],
    task: TaskContext,
    rows_max: int | None,
    *,
    keeps: bool = False,
) -> Any:
    """Run steps over tables, and return the last block and a `TaskResult`. Earlier blocks are stored.

    Args:
        rows_max: Stop after this many rows.
        keeps: Store the last block too, and return None in its place.
    """
    began = time.perf_counter()
    source = _ChainInput(tables, steps, task, rows_max)
    made: list[Block] = []
    last = None
    with collect_diagnostics() as notes:
        try:
            for table in _apply_steps(source, steps, task, rows_max):
                if last is not None:
                    made.append(_store_replicated(last))
                last = blocks.compact(with_structs(table) if task.is_earlier_release else table)
        except Exception as error:
            for name in missing_columns.unseen(notes.columns):
                with suppress(AttributeError):  # it may be a frozen dataclass
                    error.add_note(f"zmesh.data: these rows have no column {name!r}, so it was read as null")
            raise
    assert last is not None
    made.append(_store_replicated(last) if keeps else Block(None, len(last), allocators.size_of(last), last.schema))
    seconds = time.perf_counter() - began
    return None if keeps else last, TaskResult(
        made,
        source.rest,
        seconds,
        notes.skipped,
        notes.warnings,
        [*notes.divisions],
        notes.columns,
        [*notes.fallbacks.items()],
    )


def _apply_steps(source: _ChainInput, steps: Sequence[Step], task: TaskContext, rows_max: int | None) -> Iterator[Any]:
    """Return the blocks that a chain makes: one at least."""
    stream: Iterable[Any] = source
    for number, (before, step) in enumerate(zip([None, *steps], steps, strict=False)):
        # A key that only some rows of a function have is a column of their block, but not of each share.
        is_uneven = isinstance(before, RowStep) and before.kind != FILTER and not step.is_udf and rows_max is None
        if before is None and task.has_batches:
            stream = (batch for table in source for batch in source.gathered([table]))
        elif step.gathers or is_uneven:
            stream = source.gathered(stream)
        elif before is None and rows_max is None and not any(one.is_udf for one in steps):
            stream = coalesce_tables(stream, min(SMALL_TABLE_BYTES, task.block_bytes))
        if step.groups:
            stream = _coalesce_queries(stream, task.block_bytes)
        if step.fills:
            stream = missing_columns.fill(computed(stream), step, number)
        stream = step.run(stream, task)
        task = replace(task, is_shifted=True) if step.shifts and step is not steps[-1] else task
    stream = map(kernels.as_table, computed(stream))
    if steps and steps[-1].whole:
        return stream
    return source.gathered(stream if rows_max is None else _limit(stream, rows_max, source))


def coalesce_tables(tables: Iterable[Table | Frame], enough: int) -> Iterator[Table | Frame]:
    """Concatenate consecutive small tables with the same schema, such as those of small files."""
    held: list[Table | Frame] = []
    size = 0
    for table in tables:
        own = table.get_total_buffer_size() if isinstance(table, pa.Table) else table.estimated_size()
        if held and (size + own >= enough or type(table) is not type(held[0]) or table.schema != held[0].schema):
            yield _merged(held)
            size = 0
        if own >= enough:
            yield table
        else:
            held.append(table)
            size += own
    if held:
        yield _merged(held)


def _coalesce_queries(tables: Iterable[Any], enough: int) -> Iterator[Any]:
    """Concatenate consecutive queries, such as those of several files. Tables would all be in memory at once."""
    runs = itertools.groupby(tables, lambda table: isinstance(table, Query))
    return itertools.chain.from_iterable(coalesce_tables(run, enough) if is_query else run for is_query, run in runs)


def _merged(tables: list[Table | Frame]) -> Table | Frame:
    """Return the tables of a list as one with few chunks, and empty the list."""
    count = len(tables)
    table = Query.concat([*tables]) if count > 1 and isinstance(tables[0], Query) else kernels.concat(tables)
    tables.clear()
    if count <= blocks.CHUNKS_MAX or isinstance(table, Query):
        return table
    return blocks.compact(table) if isinstance(table, pa.Table) else table.rechunk()


def _limit(tables: Iterable[Table | Frame], rows: int, source: _ChainInput) -> Iterator[Any]:
    """Yield at most `rows` rows. If that limit is reached, no other task has to resume the piece."""
    for table in tables:
        yield table.slice(0, rows) if len(table) > rows else table
        rows = max(0, rows - len(table))
        if not rows and not missing_columns.unseen(column_reports()):
            source.rest = None
            return


def count_live_hosts() -> int:
    """Return the number of hosts that are alive."""
    return sum(node["Alive"] for node in cluster.nodes())


def _store_replicated(table: Table | Frame) -> Block:
    """Store a block that lineage cannot recompute, on two hosts if there are several."""
    copies = min(2, count_live_hosts())
    return Block(
        api.put(table, replicas=copies), len(table), allocators.size_of(table), table.schema, is_replicated=copies > 1
    )

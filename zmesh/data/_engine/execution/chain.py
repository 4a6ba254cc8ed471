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
from typing import Any, NamedTuple

import pyarrow as pa

from zmesh._api import cluster
from zmesh._api import functions as api
from zmesh._api.failing_hosts import report_caught
from zmesh.data._engine.base import allocators
from zmesh.data._engine.base.aliases import Frame, SkippedRecord, Table
from zmesh.data._engine.base.task_context import (
    ColumnReports,
    TaskContext,
    collect_diagnostics,
    column_reports,
    last_file,
)
from zmesh.data._engine.computation import kernels
from zmesh.data._engine.computation.queries import Query, computed
from zmesh.data._engine.execution import missing_columns
from zmesh.data._engine.execution.read_ahead import barriers, fenced
from zmesh.data._engine.execution.rehearsal import Rehearsal
from zmesh.data._engine.execution.shared_calls import store_recorded
from zmesh.data._engine.operators.steps import (
    FILTER,
    FIRST_ROWS,
    GROWTH,
    BatchStep,
    RowStep,
    Step,
)
from zmesh.data._engine.tables import blocks
from zmesh.data._engine.tables.pieces import Block, LazyTable

SLICE_ROWS_MAX = 1 << 20  # the maximum number of rows that are fed to a user function's chain at a time
SMALL_TABLE_BYTES = 1 << 20  # for smaller tables, the fixed cost of a built-in step outweighs that of the rows


@dataclass(frozen=True)  # no slots, because they slow down pickling
class TaskResult:
    """Metadata about the output of a task: its second, small return value.

    Attributes:
        blocks: The blocks in order. The one without a ref is the task's first return value.
        rest: The row of the piece from which another task must resume, or None if the piece is finished.
        seconds: The duration of the task.
        skipped, warnings, divisions, columns, fallbacks: See `Diagnostics`.
        recorded: `TaskContext.recorded` for the task that resumes the piece, with refs in place of IDs.
    """

    blocks: Sequence[Block]
    rest: int | None
    seconds: float
    skipped: Sequence[tuple[int | None, SkippedRecord]] = ()
    warnings: Sequence[tuple[str, str]] = ()
    divisions: Sequence[tuple[int, str, bool]] = ()
    columns: ColumnReports = field(default_factory=dict)
    fallbacks: Sequence[tuple[str, str]] = ()
    recorded: dict[int, tuple[Any, int, bool]] | None = None


class _BufferedTable(NamedTuple):
    """A table that is waiting to be concatenated, with its size and the file that it came from."""

    table: Any
    bytes: int
    file: str


class _ChainInput:
    """Feeds the input to a chain in growing slices until the chain has produced a full block.

    Attributes:
        output_bytes: The size of what the chain has buffered or produced so far.
        rest: The row from which another task must resume, or None if all input was consumed.
        unfenced_steps: The first steps, as far as they process each table at once. They can be rehearsed.
    """

    def __init__(
        self, tables: Iterable[Table | Frame], steps: Sequence[Step], task: TaskContext, rows_max: int | None
    ) -> None:
        self._tables, self._start, self._block_bytes, self._max_bytes = (
            tables,
            task.start,
            task.block_bytes,
            task.max_bytes,
        )
        self._stop_at_bytes = math.inf if task.is_single_task else task.block_bytes
        self._first_slice_rows = FIRST_ROWS if rows_max is None else min(FIRST_ROWS, rows_max)
        first_step = steps[0] if steps else None
        batch_size = first_step.size if isinstance(first_step, BatchStep) else 1
        self._batch_rows = batch_size or 1
        has_udf = any(step.is_udf for step in steps)
        self._may_stop = has_udf or task.reads
        self._may_slice = has_udf and bool(batch_size) and not (first_step is not None and first_step.gathers)
        # Where a block ends must not depend on which batches a helper has computed; see shared_calls.py.
        has_helpers = any(step.shares_batches for step in steps)
        self._size_of = allocators.copied_size_of if has_helpers else allocators.size_of
        self._task = task
        self.unfenced_steps: list[Step] = []
        self.output_bytes = 0
        self.rest: int | None = None

    def __iter__(self) -> Iterator[Any]:
        skip_rows = self._start  # earlier tasks have already processed these
        fed_rows = 0
        slice_rows = max(self._first_slice_rows, self._batch_rows)
        tables = Rehearsal(computed(self._tables) if self._may_slice else self._tables, self.unfenced_steps, self._task)
        for table in tables:
            if skip_rows and skip_rows >= len(table):
                skip_rows -= len(table)
                continue
            yield from barriers()
            if (self._may_stop or isinstance(table, LazyTable | Query)) and self.output_bytes >= self._stop_at_bytes:
                self.rest = self._start + fed_rows
                return
            remaining = table.load() if isinstance(table, LazyTable) else table
            remaining, skip_rows = remaining.slice(skip_rows) if skip_rows else remaining, 0
            if fed_rows:
                # A table that takes several slices has enough calls of its own.
                table_rows_max = self._whole_batches(slice_rows * GROWTH) if self._may_slice else math.inf
                fitting = self._free_bytes * fed_rows / (self.output_bytes + 1)
                remaining = tables.rehearse(remaining, fitting, table_rows_max)
            if not self._may_slice:
                fed_rows += len(remaining)
                yield remaining
                continue
            while len(remaining):
                yield from barriers()
                if self.output_bytes >= self._stop_at_bytes:
                    self.rest = self._start + fed_rows
                    return
                slice_rows = self._next_slice_rows(slice_rows, fed_rows)
                yield remaining.slice(0, slice_rows)
                fed_rows += min(slice_rows, len(remaining))
                remaining = remaining.slice(slice_rows)
            if not tables.has_partial_batch:  # otherwise the end of the piece would add a call
                yield from barriers()  # the source may reuse this table's arrays for the next

    def gathered(self, tables: Iterable[Table | Frame]) -> Iterator[Any]:
        """Yield all rows as one table, or as block-sized tables if that would be too large. Update `output_bytes`."""
        buffered: deque[_BufferedTable] = deque()
        total_bytes = buffered_bytes = 0
        for table in computed(tables):
            for part, part_bytes in self._split_if_large(table):
                buffered.append(_BufferedTable(part, part_bytes, last_file()))
                total_bytes, buffered_bytes = total_bytes + part_bytes, buffered_bytes + part_bytes
                self.output_bytes = max(self.output_bytes, total_bytes)
                while buffered_bytes > self._max_bytes and len(buffered) > 1:
                    ends = list(itertools.accumulate(entry.bytes for entry in buffered))
                    count = max(1, bisect.bisect_right(ends, self._block_bytes))
                    buffered_bytes -= ends[count - 1]
                    yield _pop_concatenated(buffered, count)
        table = part = None  # release the memory before the next steps run
        yield _pop_concatenated(buffered, len(buffered))

    def _split_if_large(self, table: Table | Frame) -> Iterator[tuple[Any, int]]:
        """Yield (table, size in bytes), or several such slices if it is too large. A single row is never split."""
        size = self._size_of(table) if hasattr(table, "column_names") else table.estimated_size()
        if size > self._max_bytes:
            table = kernels.as_table(table)
            size = self._size_of(table) - self._size_of(table.slice(0, 0))  # exclude the dictionaries
        if size <= self._max_bytes or len(table) < 2:
            yield table, size
            return
        rows = max(1, len(table) * self._block_bytes // size)
        for start in range(0, len(table), rows):
            yield from self._split_if_large(table.slice(start, rows))

    @property
    def _free_bytes(self) -> int:
        return self._block_bytes - self.output_bytes % self._block_bytes

    def _next_slice_rows(self, slice_rows: int, fed_rows: int) -> int:
        """Return the size of the next input slice: enough to fill the block, judging by the output so far."""
        if not fed_rows:
            return slice_rows
        fitting = int(self._free_bytes * fed_rows / self.output_bytes) if self.output_bytes else slice_rows * GROWTH
        return self._whole_batches(min(slice_rows * GROWTH, fitting))

    def _whole_batches(self, rows: int) -> int:
        return -(-max(min(rows, SLICE_ROWS_MAX), 1) // self._batch_rows) * self._batch_rows


def _pop_concatenated(buffered: deque[_BufferedTable], count: int) -> Any:
    """Remove the first `count` tables from the buffer, and return their concatenation."""
    entries = [buffered.popleft() for _ in range(count)]
    return kernels.concat([entry.table for entry in entries], [entry.file for entry in entries])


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
    started_at = time.perf_counter()
    source = _ChainInput(tables, steps, task, rows_max)
    outputs: list[Block] = []
    last = None
    with collect_diagnostics() as diagnostics:
        try:
            for table in _apply_steps(source, steps, task, rows_max):
                if last is not None:
                    outputs.append(_store_replicated(last))
                last = blocks.compact(table)
        except Exception as error:
            for name in missing_columns.unseen(diagnostics.columns):
                with suppress(AttributeError):  # it may be a frozen dataclass
                    error.add_note(f"zmesh.data: these rows have no column {name!r}, so it was read as null")
            raise
    assert last is not None
    if diagnostics.skipped and not (outputs or len(last)):
        report_caught("all rows of a block were skipped because of errors")
    outputs.append(_store_replicated(last) if keeps else Block(None, len(last), allocators.size_of(last), last.schema))
    seconds = time.perf_counter() - started_at
    return None if keeps else last, TaskResult(
        outputs,
        source.rest,
        seconds,
        diagnostics.skipped,
        diagnostics.warnings,
        [*diagnostics.divisions],
        diagnostics.columns,
        [*diagnostics.fallbacks.items()],
        None if source.rest is None else store_recorded(steps),
    )


def _apply_steps(source: _ChainInput, steps: Sequence[Step], task: TaskContext, rows_max: int | None) -> Iterator[Any]:
    """Connect the steps, and return an iterator over the output tables. There is always at least one."""
    stream: Iterable[Any] = source
    for number, (previous, step) in enumerate(zip([None, *steps], steps, strict=False)):
        # If a row function returns a key for only some rows, a slice of its output may lack that column. A built-in
        # step that follows therefore receives the whole block.
        is_uneven = isinstance(previous, RowStep) and previous.kind != FILTER and not step.is_udf and rows_max is None
        if previous is None and task.has_batches:
            stream = (batch for table in source for batch in source.gathered([table]))
        elif step.gathers or is_uneven:
            stream = source.gathered(stream)
        elif previous is None and rows_max is None and not any(other.is_udf for other in steps):
            stream = coalesce_tables(stream, min(SMALL_TABLE_BYTES, task.block_bytes))
        if step.groups:
            stream = _coalesce_queries(stream, task.block_bytes)
        if step.fills:
            stream = missing_columns.fill(computed(stream), step, number)
        stream = step.run(stream, task)
        if step.gathers or is_uneven or task.has_batches or (step.is_udf and not step.may_share_calls):
            stream = fenced(stream)  # these would not pass on a barrier
        elif len(source.unfenced_steps) == number:
            source.unfenced_steps.append(step)
        task = replace(task, is_shifted=True) if step.shifts and step is not steps[-1] else task
    stream = map(kernels.as_table, computed(stream))
    if steps and steps[-1].whole:
        return stream
    return source.gathered(stream if rows_max is None else _limit(stream, rows_max, source))


def coalesce_tables(tables: Iterable[Table | Frame], target_bytes: int) -> Iterator[Table | Frame]:
    """Concatenate consecutive small tables with the same schema, such as those of small files."""
    buffered: list[Table | Frame] = []
    size = 0
    for table in tables:
        table_bytes = table.get_total_buffer_size() if isinstance(table, pa.Table) else table.estimated_size()
        if buffered and (
            size + table_bytes >= target_bytes
            or type(table) is not type(buffered[0])
            or table.schema != buffered[0].schema
        ):
            yield _drain_concatenated(buffered)
            size = 0
        if table_bytes >= target_bytes:
            yield table
        else:
            buffered.append(table)
            size += table_bytes
    if buffered:
        yield _drain_concatenated(buffered)


def _coalesce_queries(tables: Iterable[Any], target_bytes: int) -> Iterator[Any]:
    """Concatenate consecutive queries, such as those of several files. Tables pass through, to save memory."""
    runs = itertools.groupby(tables, lambda table: isinstance(table, Query))
    return itertools.chain.from_iterable(
        coalesce_tables(run, target_bytes) if is_query else run for is_query, run in runs
    )


def _drain_concatenated(tables: list[Table | Frame]) -> Table | Frame:
    """Concatenate the tables into one with few chunks, and clear the list."""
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

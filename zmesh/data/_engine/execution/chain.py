"""Runs a chain of fused steps in a worker: reads a piece, passes it through the steps, and returns a block.

If the steps produce more than a block, the task stops early and reports the row from which the next task resumes. Each
block is thus the result of one task, and lineage reconstruction can recompute it. The exception is the output of a
single call, which cannot be paused: if it is too large, the task splits it and stores the extra blocks itself. So
does a task that ends at a cutoff, whose position depends on timing.
"""

import bisect
import itertools
import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

import pyarrow as pa

from zmesh._api import cluster
from zmesh._api import functions as api
from zmesh._api.failing_hosts import report_caught
from zmesh._base.urls import redacted_errors
from zmesh.data._engine.base import allocators
from zmesh.data._engine.base.aliases import Frame, SkippedRecord, Table
from zmesh.data._engine.base.task_context import (
    ColumnReports,
    FileStart,
    TaskContext,
    collect_diagnostics,
    column_reports,
    last_file,
)
from zmesh.data._engine.computation import kernels
from zmesh.data._engine.computation.queries import Query, computed
from zmesh.data._engine.execution import missing_columns
from zmesh.data._engine.execution.cutoff import Cutoff, Gate, Leftover
from zmesh.data._engine.operators.steps import (
    FIRST_ROWS,
    GROWTH,
    BatchStep,
    Step,
    UdfStep,
    gathers_after,
)
from zmesh.data._engine.tables import blocks
from zmesh.data._engine.tables.pieces import Block, LazyTable
from zmesh.exceptions import SchemaError

SLICE_ROWS_MAX = 1 << 20  # the maximum number of rows that are fed to a user function's chain at a time
SMALL_TABLE_BYTES = 1 << 20  # for smaller tables, the fixed cost of a built-in step outweighs that of the rows


@dataclass(frozen=True)  # no slots, because they slow down pickling
class TaskResult:
    """Metadata about the output of a task: its second, small return value.

    Attributes:
        blocks: The blocks in order. The one without a ref is the task's first return value.
        rest: The row of the piece from which another task must resume, or None if the piece is finished.
        seconds: The duration of the task.
        skipped, divisions, columns, fallbacks: See `Diagnostics`.
        leftovers: What the task has left for each step, in their order, if it has ended at a cutoff.
        files: Where the files of those rows begin.
    """

    blocks: Sequence[Block]
    rest: int | None
    seconds: float
    skipped: Sequence[tuple[int | None, SkippedRecord]] = ()
    divisions: Sequence[tuple[int, str, bool]] = ()
    columns: ColumnReports = field(default_factory=dict)
    fallbacks: Sequence[tuple[str, str]] = ()
    leftovers: Sequence[Leftover] = ()
    files: Sequence[FileStart] = ()


def check_divisions(seen: dict[tuple[int, str], bool], result: TaskResult) -> None:
    """Add the divisions of a task to those of its pipeline; see `record_division`.

    Raises:
        SchemaError: A division has dropped remainders in one block and kept them in another.
    """
    for step, expression, is_truncated in result.divisions:
        if seen.setdefault((step, expression), is_truncated) != is_truncated:
            raise SchemaError(
                f"{expression} divides integers in some blocks, which drops the remainder, and floats in "
                'others; use cast("float64") on the column before dividing, or // to round down everywhere'
            )


class _BufferedTable(NamedTuple):
    """A table that is waiting to be concatenated, with its size and the file that it came from."""

    table: Any
    bytes: int
    file: str


def _redacted(tables: Iterable[Table | Frame]) -> Iterator[Table | Frame]:
    """A reader's errors name its file, whose URL may have credentials."""
    with redacted_errors():
        yield from tables


class _ChainInput:
    """Feeds the input to a chain in growing slices until the chain has produced a full block.

    Attributes:
        output_bytes: The size of what the chain has buffered or produced so far.
        rest: The row from which another task must resume, or None if all input was consumed.
        cutoff: None if the task may not hand over rows.
    """

    def __init__(
        self, tables: Iterable[Table | Frame], steps: Sequence[Step], task: TaskContext, rows_max: int | None
    ) -> None:
        self._tables, self._start, self._block_bytes, self._max_bytes = (
            _redacted(tables),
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
        self._has_batches = task.has_batches
        self.cutoff: Cutoff | None = None
        self.output_bytes = 0
        self.rest: int | None = None

    def __iter__(self) -> Iterator[Any]:
        skip_rows = self._start  # earlier tasks have already processed these
        fed_rows = 0
        slice_rows = max(self._first_slice_rows, self._batch_rows)
        for table in computed(self._tables) if self._may_slice else self._tables:
            if skip_rows and skip_rows >= len(table):
                skip_rows -= len(table)
                continue
            if (self._may_stop or isinstance(table, LazyTable | Query)) and self._is_full:
                self.rest = self._start + fed_rows
                return
            remaining = table.load() if isinstance(table, LazyTable) else table
            remaining, skip_rows = remaining.slice(skip_rows) if skip_rows else remaining, 0
            if not self._may_slice:
                fed_rows += len(remaining)
                yield remaining
                continue
            while len(remaining):
                if self._is_full:
                    self.rest = self._start + fed_rows
                    return
                slice_rows = self._next_slice_rows(slice_rows, fed_rows)
                yield remaining.slice(0, slice_rows)
                fed_rows += min(slice_rows, len(remaining))
                remaining = remaining.slice(slice_rows)

    @property
    def _is_full(self) -> bool:
        if self.cutoff is None or not self.cutoff.is_reached:
            return self.output_bytes >= self._stop_at_bytes
        # Tables that are a batch each must not be handed over, because they would be joined.
        return self._has_batches or self.output_bytes + self.cutoff.kept_bytes >= self._stop_at_bytes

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
        size = allocators.size_of(table) if hasattr(table, "column_names") else table.estimated_size()
        if size > self._max_bytes:
            table = kernels.as_table(table)
            size = allocators.size_of(table) - allocators.size_of(table.slice(0, 0))  # exclude the dictionaries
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
    store: Callable[[Table], Block] | None = None,
) -> Any:
    """Run steps over tables, and return the last block and a `TaskResult`. Earlier blocks are stored.

    Args:
        rows_max: Stop after this many rows.
        keeps: Store the last block too, and return None in its place.
        store: Stores a block. By default it is put into the object store.
    """
    started_at = time.perf_counter()
    indices = range(len(steps)) if task.steps is None else task.steps
    source = _ChainInput(tables, steps[indices.start : indices.stop], task, rows_max)
    store = store or partial(_store_replicated, has_one_host=task.has_one_host)
    if task.cutoff_s is not None:
        source.cutoff = Cutoff(task.cutoff_s, task.block_bytes, store, lambda: source.output_bytes)
    gates: list[Gate] = []
    outputs: list[Block] = []
    last = None
    with collect_diagnostics() as diagnostics:
        diagnostics.files += task.files
        try:
            for table in _apply_steps(source, steps, indices, task, rows_max, gates):
                if last is not None:
                    outputs.append(store(last))
                last = blocks.compact(table)
        except Exception as error:
            missing_columns.add_notes(error, diagnostics.columns)
            raise
        finally:
            cutoff, source.cutoff = source.cutoff, None  # a cycle would keep the input alive
    leftovers = [gate.leftover() for gate in gates] if cutoff is not None and cutoff.is_reached else []
    if diagnostics.skipped and not (outputs or leftovers or (last is not None and len(last))):
        report_caught("all rows of a block were skipped because of errors")
    if last is not None and (keeps or leftovers):
        outputs.append(store(last))
        last = None
    elif last is not None:
        outputs.append(Block(None, len(last), allocators.size_of(last), last.schema))
    seconds = time.perf_counter() - started_at
    return last, TaskResult(
        outputs,
        source.rest,
        seconds,
        diagnostics.skipped,
        [*diagnostics.divisions],
        diagnostics.columns,
        [*diagnostics.fallbacks.items()],
        leftovers,
        diagnostics.files if leftovers else (),
    )


def _apply_steps(
    source: _ChainInput,
    steps: Sequence[Step],
    indices: range,
    task: TaskContext,
    rows_max: int | None,
    gates: list[Gate],
) -> Iterator[Any]:
    """Connect the steps with these indices, add their gates to `gates`, and return the output tables.

    There is at least one table, unless the task ends at a cutoff.
    """
    stream: Iterable[Any] = source
    cutoff = source.cutoff
    if task.steps is not None:
        is_shifted = any(step.shifts for step in steps[: indices.start])
        task = replace(task, start=task.first_row + task.start, is_shifted=is_shifted)
    for number in range(len(steps))[indices.start : indices.stop]:
        step, previous = steps[number], steps[number - 1] if number else None
        takes_blocks = step.gathers or (gathers_after(previous, step) and rows_max is None)
        if previous is None:
            stream = _input_of_first_step(
                source, steps, task, takes_blocks=takes_blocks, is_limited=rows_max is not None
            )
        elif takes_blocks:
            stream = source.gathered(stream)
        if cutoff is not None and (takes_blocks or step.is_udf):
            gates.append(Gate(cutoff, number, task.start, takes_groups=step.is_divisible and not step.rows_per_call))
            step, stream = _behind_gate(gates[-1], step, stream)
        if step.groups:
            stream = _coalesce_queries(stream, task.block_bytes)
        if step.fills:
            stream = missing_columns.fill(computed(stream), step, number)
        stream = step.run(stream, task)
        if step.shifts and number < len(steps) - 1:
            task = replace(task, is_shifted=True)
    stream = map(kernels.as_table, computed(stream))
    if not (len(steps) - 1 in indices and steps[-1].whole):
        stream = source.gathered(stream if rows_max is None else _limit(stream, rows_max, source))
    if cutoff is not None and task.steps is None:
        gates.append(Gate(cutoff, len(steps), 0))
        stream = gates[-1].tables(stream)
    return iter(stream)


def _input_of_first_step(
    source: _ChainInput, steps: Sequence[Step], task: TaskContext, *, takes_blocks: bool, is_limited: bool
) -> Iterable[Any]:
    if task.has_batches:
        return (batch for table in source for batch in source.gathered([table]))
    if takes_blocks:
        return source.gathered(source)
    if is_limited or any(step.is_udf for step in steps):
        return source
    return coalesce_tables(source, min(SMALL_TABLE_BYTES, task.block_bytes))


def _behind_gate(gate: Gate, step: Step, stream: Iterable[Any]) -> tuple[Step, Iterable[Any]]:
    """Return a step and its input, one of which passes through the gate."""
    if isinstance(step, UdfStep) and step.is_divisible:
        return replace(step, gate=gate), stream
    return step, gate.tables(computed(stream))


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


def _store_replicated(table: Table | Frame, *, has_one_host: bool) -> Block:
    """Store a block that lineage cannot recompute, on two hosts if there are several."""
    # While a task waits for the list of hosts, its CPU is free, and the node may start another worker for it.
    copies = 1 if has_one_host else min(2, count_live_hosts())
    return Block(
        api.put(table, replicas=copies), len(table), allocators.size_of(table), table.schema, is_replicated=copies > 1
    )

"""Steps: the per-block operations of a plan. A step takes tables and yields tables, and may call a user function."""

import functools
import inspect
import itertools
import threading
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh.data._engine.base.aliases import Frame, Table
from zmesh.data._engine.base.allocators import size_of
from zmesh.data._engine.base.lazy_modules import asyncio
from zmesh.data._engine.base.task_context import (
    TaskContext,
    last_file,
    locate_row,
    record_fallback,
    record_skipped,
)
from zmesh.data._engine.computation import kernels
from zmesh.data._engine.computation.group_runs import ROWS_MAX, GroupRun, concatenate, layout_of
from zmesh.data._engine.computation.queries import Query, computed
from zmesh.data._engine.conversion import arrow_numpy
from zmesh.data._engine.conversion.passthrough import BatchInput, RowInput
from zmesh.data._engine.execution.cutoff import Gate
from zmesh.data._engine.tables import blocks
from zmesh.data._engine.tables.schemas import rebatch

_local = threading.local()
FIRST_ROWS = 16  # rows that a user function gets before the size of its output is known
GROWTH = 8  # the maximum ratio of one input slice to the previous one
BUFFERED_ROWS_MAX = 1 << 15  # output rows that are buffered as dicts before they become a table
QUERY_ROWS_MIN = 10_000  # a smaller frame is processed in less time than a query takes to plan
ASYNC_MAX = 16  # the maximum number of concurrent calls of an `async def` function


@dataclass(frozen=True)
class Step:
    """A built-in step that maps each table to another.

    Attributes:
        name: The name in `explain`, `stats` and error messages.
        function: Takes a table and the `TaskContext`, and returns a table.
        whole: The step needs all rows of a block in one table.
        keeps_rows: The step does not change the number of rows.
        takes_frames: The step also accepts polars frames.
        reduces: The step reduces each table to a few numbers.
        divides: Columns used in divisions, whose results depend on whether they hold integers.
        converts_objects: The step converts strings or other non-numeric Python values to Arrow.
        fills: Columns that the step reads, and that are null in the tables that lack them.
        verifies: It is not yet known whether any table has the columns in `fills`; see `missing_columns`.
        extend: Adds the step to a lazy query; see `Query.then`.
        computes: The step evaluates expressions. Outside a query, Arrow does that.
        groups: The step combines rows with equal keys, so one large input gives less output than several small ones.
    """

    name: str
    function: Callable[..., Any]
    whole: bool = False
    keeps_rows: bool = False
    takes_frames: bool = False
    reduces: bool = False
    divides: tuple[str, ...] = ()
    converts_objects: bool = False
    fills: tuple[str, ...] = ()
    verifies: bool = False
    extend: Callable[[Query], Any] | None = None
    computes: bool = False
    groups: bool = False

    def run(self, tables: Iterable[Any], task: TaskContext) -> Iterator[Any]:
        """Yield the output for tables, frames or queries, as a query if possible."""

        def apply(inputs: Iterable[Table | Frame]) -> Iterator[Table | Frame]:
            return self.apply(inputs if self.takes_frames else map(kernels.as_table, inputs), task)

        if self.extend is None:
            if self.is_udf:
                record_fallback(self.name, "it calls a Python function")
            yield from apply(computed(tables))
            return
        for table in tables:
            # Converting a table would copy its strings.
            if isinstance(table, pa.Table) or (len(table) < QUERY_ROWS_MIN and not isinstance(table, Query)):
                if len(table) >= QUERY_ROWS_MIN and self.computes:
                    record_fallback(self.name, "its input is an Arrow table")
                yield from apply([table])
            else:
                query = table if isinstance(table, Query) else Query.of(table)
                query = replace(query, whole_bytes=task.max_bytes // 2)
                yield from query.then(self.name, self.extend, apply, keeps_rows=self.keeps_rows)

    def apply(self, tables: Iterable[Table | Frame], task: TaskContext) -> Iterator[Table | Frame]:
        """Yield the output tables."""
        for share, table in enumerate(tables):
            task = replace(task, share=share) if share and self.whole else task
            # A function that received no rows leaves the columns unknown, so a missing column is not an error.
            yield table if table.shape == (0, 0) else self.function(table, task)

    def instantiate(self) -> "Step":
        """Return the step ready to run, with an instance in place of a user's class."""
        return self

    @property
    def is_udf(self) -> bool:
        """Whether the step calls a user function, whose output may be much larger than its input."""
        return False

    @property
    def is_divisible(self) -> bool:
        """Whether it calls a user function for each row, batch or group in turn, so that it can stop in between."""
        return False

    @property
    def rows_per_call(self) -> int:
        """The size of the input of each call of a divisible step, or 0 if it varies."""
        return 0

    @property
    def makes_columns(self) -> bool:
        """Whether a user function decides which columns there are."""
        return self.is_udf

    @property
    def gathers(self) -> bool:
        """Whether the input tables are concatenated into blocks first."""
        return self.whole

    @property
    def shifts(self) -> bool:
        """Whether the step may change the index of a row."""
        return not self.keeps_rows


@dataclass(frozen=True)
class UdfStep(Step):
    """A step that calls a user-defined function.

    Attributes:
        args, kwargs: Additional arguments of the function.
        constructor_args, constructor_kwargs: Arguments of the constructor, if `function` is a class.
        skips: Drop the rows or batches for which the function raises an exception.
        keeps_blocks: The program has chosen the blocks of the input, so that one task must process each.
        gate: Set within a task that may hand over rows.
    """

    args: tuple[Any, ...] = ()
    kwargs: Mapping[str, Any] = field(default_factory=dict)
    constructor_args: tuple[Any, ...] = ()
    constructor_kwargs: Mapping[str, Any] = field(default_factory=dict)
    skips: bool = False
    keeps_blocks: bool = False
    gate: Gate | None = None

    def instantiate(self) -> "UdfStep":
        """Return the step with an instance in place of the function, if that is a class."""
        if not is_callable_class(self.function):
            return self
        return replace(self, function=self.function(*self.constructor_args, **self.constructor_kwargs))

    @property
    def is_udf(self) -> bool:
        """See `Step`."""
        return True

    @functools.cached_property
    def _is_async(self) -> bool:
        """Whether the function is `async def`, or an object whose `__call__` is."""
        return any(
            inspect.iscoroutinefunction(candidate) or inspect.isasyncgenfunction(candidate)
            for candidate in (self.function, type(self.function).__call__)
        )

    @property
    def is_divisible(self) -> bool:
        """See `Step`."""
        return not (self._is_async or self.gathers)

    def _admitted(self, run: GroupRun) -> Iterable[int]:
        """Return the indices of the calls to make for a run."""
        return range(run.count) if self.gate is None else self.gate.calls(run)

    def invocations(self, items: Iterable[Any]) -> Iterator[tuple[Any, Callable[[], Any]]]:
        """Yield each item with a callable that returns the function's result for it."""
        if not self._is_async:
            for item in items:
                yield item, partial(self.function, item, *self.args, **self.kwargs)
            return
        loop = _event_loop()
        running: deque[tuple[Any, Any]] = deque()
        try:
            for item in items:
                running.append((item, loop.create_task(_resolve(self.function(item, *self.args, **self.kwargs)))))
                if len(running) == ASYNC_MAX:
                    item, task = running.popleft()
                    yield item, partial(loop.run_until_complete, task)
            while running:
                item, task = running.popleft()
                yield item, partial(loop.run_until_complete, task)
        finally:
            for _, task in running:
                task.cancel()

    def fail(self, error: Exception, task: TaskContext, row: int, item: Any = None) -> None:
        """Re-raise an exception of the function with a note about its location, or record the row as skipped."""
        file, number = locate_row(row, task)
        if self.skips:
            is_located = bool(file) and number is not None
            record_skipped(file, number, error, row, None if item is None or is_located else blocks.short_repr(item))
            return
        text = f"zmesh.data: {self.name} raised this exception"
        if number is not None:
            location = f"row {number:,} of {file or 'its input'} (counted from 0)"
            text += f" in the batch starting at {location}" if item is None else f" at {location}"
        elif file:
            text += f" in {file}"
        if item is not None:
            text += f": {blocks.short_repr(item)}"
        if "read-only" in str(error):
            text += "; the batch is read-only: copy it" + (", or pass zero_copy_batch=False" if item is None else "")
        if isinstance(error, StopIteration):  # a generator would replace it with a RuntimeError without the note
            error = RuntimeError("the function raised StopIteration").with_traceback(error.__traceback__)
        object.__setattr__(error, "__notes__", [*getattr(error, "__notes__", ()), text])  # it may be a frozen dataclass
        raise error


@dataclass(frozen=True)
class BatchStep(UdfStep):
    """`map_batches` and `map_groups`: the function takes a batch, and returns or yields batches.

    Attributes:
        size: The number of rows in a batch. None means a block, and PER_TABLE each input table, such as a group.
        batch_format: One of `BATCH_FORMATS`.
        writable: The function may modify the batch.
    """

    size: int | None = None
    batch_format: str | None = "default"
    writable: bool = False

    @property
    def gathers(self) -> bool:
        """See `Step`."""
        return self.size is None

    @property
    def rows_per_call(self) -> int:
        """See `Step`."""
        return (self.size or 0) if self.is_divisible else 0

    @property
    def _converts_runs(self) -> bool:
        is_plain = self.batch_format in ("default", "numpy") and not (self._is_async or self.skips)
        return is_plain and self.size == blocks.PER_TABLE

    def run(self, tables: Iterable[Any], task: TaskContext) -> Iterator[Any]:
        """See `Step`. The tables of `map_groups` are runs of groups."""
        if self.size != blocks.PER_TABLE:
            return super().run(tables, task)
        record_fallback(self.name, "it calls a Python function")
        runs = filter(len, tables)
        if self._converts_runs:
            return self._apply_to_runs(runs, task)
        return self._apply_to_batches(self._groups(runs), task)

    def _groups(self, runs: Iterable[GroupRun]) -> Iterator[Table]:
        for run in runs:
            groups = run.tables() if run.count > 1 else [run.table]
            for index in self._admitted(run):
                yield groups[index]

    def _apply_to_runs(self, runs: Iterable[GroupRun], task: TaskContext) -> Iterator[Table]:
        """Yield the results for groups. A run is converted at once for as long as all results can be concatenated."""
        is_regular = None  # the first group decides
        for run in runs:
            indices = iter(self._admitted(run))
            if is_regular and run.converts_at_once:
                is_regular = yield from self._apply_to_run(run, indices, task)
            groups: list[Table] = []
            for index in indices:
                groups = groups or run.tables()
                source = BatchInput(groups[index], "numpy", writable=self.writable)
                original = dict(source.batch)  # the function may add and remove columns
                try:
                    result = self.function(source.batch, *self.args, **self.kwargs)
                    is_regular = is_regular is not False and layout_of(result, original) is not None
                    yield from self._tables(source, result)
                except Exception as error:
                    self.fail(error, task, task.start + run.places[index])
            task = replace(task, start=task.start + len(run))

    def _apply_to_run(self, run: GroupRun, indices: Iterator[int], task: TaskContext) -> Generator[Table, None, bool]:
        """Yield results until one cannot be concatenated, and return whether all could be."""
        source = BatchInput(run.table, "numpy", writable=self.writable)
        arrays, buffered, buffered_layout, rows = source.batch.items(), list[Any](), None, 0
        start = 0
        try:
            for index in indices:
                start, end = run.places[index], run.places[index + 1]
                batch = {name: values[start:end] for name, values in arrays}
                result = self.function(dict(batch), *self.args, **self.kwargs)  # a copy, as it may be modified
                layout = layout_of(result, batch)
                if buffered and (layout != buffered_layout or rows >= ROWS_MAX):
                    yield source.to_table(concatenate(buffered), self.name)
                    buffered, rows = [], 0
                if layout is None:
                    group = run.table.slice(start, end - start)
                    single = BatchInput(group, "numpy", writable=self.writable)
                    single.add_aliases(batch)
                    yield from self._tables(single, result)
                    return False
                buffered.append({name: values.copy() for name, values in result.items()})  # the function may reuse them
                buffered_layout, rows = layout, rows + len(next(iter(result.values())))
            if buffered:
                yield source.to_table(concatenate(buffered), self.name)
        except Exception as error:
            self.fail(error, task, task.start + start)
        return True

    def _tables(self, source: BatchInput, result: Any) -> Iterator[Table]:
        for batch in result if hasattr(result, "__next__") else (result,):
            yield source.to_table(batch, self.name)

    def apply(self, tables: Iterable[Table], task: TaskContext) -> Iterator[Table]:
        """Yield the tables that the function returns."""
        batches = filter(len, rebatch(tables, self.size or blocks.PER_TABLE, origin=last_file))
        if self.gate is None:
            return self._apply_to_batches(batches, task)
        return self._apply_to_batches(self._groups(map(GroupRun.of_one, batches)), task)

    def _apply_to_batches(self, tables: Iterable[Table], task: TaskContext) -> Iterator[Table]:
        inputs: deque[BatchInput] = deque()

        def batches() -> Iterator[Any]:
            for table in tables:
                inputs.append(self._input(table))
                yield inputs[-1].batch

        row = task.start
        for _, call in self.invocations(batches()):
            try:
                yield from self._tables(inputs[0], call())
            except Exception as error:
                self.fail(error, task, row)
            row += len(inputs.popleft().table)

    def _input(self, table: Table) -> BatchInput:
        owner = type(getattr(self.function, "__self__", None))
        return BatchInput(
            table,
            self.batch_format,
            writable=self.writable,
            packs_tensors=vars(owner).get("_takes_packed_tensors", False),  # a user's subclass does not inherit it
        )


def is_callable_class(function: Any) -> bool:
    """Return whether this is a class with callable instances. Others, such as `dict`, are used as functions."""
    return inspect.isclass(function) and any("__call__" in vars(base) for base in function.__mro__)


def _event_loop() -> Any:
    """Return this thread's event loop. It is reused, because a function's open connections are bound to it."""
    if not hasattr(_local, "loop"):
        _local.loop = asyncio.new_event_loop()
    return _local.loop


async def _resolve(result: Any) -> Any:
    """Return what a coroutine returns, or an iterator over what an async generator yields."""
    return iter([item async for item in result]) if hasattr(result, "__aiter__") else await result


MAP, FLAT_MAP, FILTER = "map", "flat_map", "filter"


@dataclass(frozen=True)
class RowStep(UdfStep):
    """`map`, `flat_map` and `filter`: the function takes one row at a time."""

    kind: str = MAP

    @property
    def makes_columns(self) -> bool:
        """See `Step`."""
        return self.kind != FILTER

    @property
    def shifts(self) -> bool:
        """See `Step`."""
        return self.kind != MAP or self.skips

    @property
    def rows_per_call(self) -> int:
        """See `Step`."""
        return int(self.is_divisible)

    def apply(self, tables: Iterable[Table], task: TaskContext) -> Iterator[Table]:
        """Yield one table for each input table, or several if the output is large."""
        row = task.start
        for table in tables:
            source = RowInput(table)
            outputs = self._outputs(source, table, task, row)
            row += len(table)
            if self.kind == FILTER:
                kept = np.fromiter(map(bool, outputs), bool)
                called = table if len(kept) == len(table) else table.slice(0, len(kept))
                yield called if kept.all() else called.filter(arrow_numpy.array(kept))
            else:
                yield from self._tables(source, outputs, task.block_bytes / GROWTH)  # as dicts, rows are much larger

    def _tables(self, source: RowInput, rows: Iterator[Any], target_bytes: float) -> Iterator[Table]:
        """Yield rows as tables of about `target_bytes`. Row sizes are sampled at growing intervals."""
        buffered: list[Any] = []
        size, count = 0.0, FIRST_ROWS
        while True:
            before = len(buffered)
            buffered += itertools.islice(rows, count)
            if len(buffered) < before + count:
                break
            row_bytes = size_of(source.to_table(buffered[-1:], self.name)) + 1
            size += row_bytes * count
            if size >= target_bytes or len(buffered) >= BUFFERED_ROWS_MAX:
                yield source.to_table(buffered, self.name)
                buffered, size = [], 0.0
            count = max(1, min(GROWTH * count, int(target_bytes / row_bytes), BUFFERED_ROWS_MAX))
        if buffered:
            yield source.to_table(buffered, self.name)

    def _outputs(self, source: RowInput, table: Table, task: TaskContext, first: int) -> Iterator[Any]:
        """Yield the function's output rows for a table or, for a filter, whether each row is kept."""
        indices = range(len(table)) if self.gate is None else self.gate.calls(GroupRun(table, range(len(table) + 1)))
        function, rows = self._row_function(source.rows)
        is_filter, is_flat = self.kind == FILTER, self.kind == FLAT_MAP
        for index, item in zip(indices, rows, strict=False):
            try:
                if is_filter:
                    yield function(item)
                elif is_flat:
                    yield from map(_copied, _checked_rows(function(item)))
                else:
                    output = function(item)
                    yield output.copy() if type(output) is dict else _copied(output)
            except Exception as error:
                self.fail(error, task, first + index, item)
                if is_filter:
                    yield False

    def _row_function(self, rows: Iterator[Any]) -> tuple[Callable[[Any], Any], Iterator[Any]]:
        """Return a function that gives the result for the row that was taken last, and the rows to take."""
        if self._is_async:
            results: deque[Callable[[], Any]] = deque()

            def started() -> Iterator[Any]:
                for item, call in self.invocations(rows):
                    results.append(call)
                    yield item

            return lambda item: results.popleft()(), started()
        if self.args or self.kwargs:
            return lambda item: self.function(item, *self.args, **self.kwargs), rows
        return self.function, rows


def gathers_after(previous: Step | None, step: Step) -> bool:
    """Return whether a built-in step needs the whole block, because slices of a row function's output may lack keys."""
    return isinstance(previous, RowStep) and previous.kind != FILTER and not step.is_udf


def barriers_of(steps: Sequence[Step]) -> list[int]:
    """Return the indices of the steps whose input must not be cut at arbitrary rows: they take batches or blocks."""
    barriers = []
    for index, step in enumerate(steps):
        previous = steps[index - 1] if index else None
        takes_blocks = step.gathers or gathers_after(previous, step) or (step.is_udf and not step.is_divisible)
        if takes_blocks or (isinstance(step, BatchStep) and step.rows_per_call):
            barriers.append(index)
    return barriers


def _checked_rows(rows: Any) -> Any:
    """Return the result of a `flat_map` function. Reject a dict, whose keys would be mistaken for rows."""
    if isinstance(rows, Mapping) and rows:
        raise TypeError("the function of flat_map must return a list of rows, but returned a dict; use [row], or map")
    return rows


def _copied(row: Any) -> Any:
    """Return a copy of a row, because the function may reuse its dict for the next row."""
    if type(row) is dict:
        return row.copy()
    return dict(row) if isinstance(row, Mapping) else row

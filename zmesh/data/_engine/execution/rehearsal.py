"""Makes the calls of a slow function for the next small tables at once, so that helpers get enough of them.

A chain gets its next table only when the output of the previous one is known, because that decides where its block
ends. With one call for each table, as with small files, only one CPU would work. So the task first passes the next
tables through the steps on the side, and records the outcome of each call. The chain then runs as usual, and uses a
recorded outcome where its input is the same. Its output thus cannot depend on the rehearsal.

If the block ends among those tables after all, the task that resumes the piece gets the unused outcomes. It discards
those of batches that now begin at other rows.
"""

import itertools
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any

import pyarrow as pa

from zmesh._api import functions as api
from zmesh.data._engine import kernels
from zmesh.data._engine.allocators import size_of
from zmesh.data._engine.computation.group_runs import GroupRun
from zmesh.data._engine.execution import missing_columns
from zmesh.data._engine.execution.shared_calls import Outcome, Sharer, sharer_of
from zmesh.data._engine.pieces import LazyTable
from zmesh.data._engine.queries import computed
from zmesh.data._engine.task_context import DiagnosticsQueue, TaskContext, collect_diagnostics
from zmesh.exceptions import MeshError

RECORDING_S = 50e-6  # roughly what it costs to record a call of an earlier step, and to use its outcome twice


class Rehearsal:
    """Yields the tables of a piece, and rehearses the next ones on request.

    Args:
        steps: The first steps of the chain, each of which passes on its output as soon as it has it.
    """

    def __init__(self, tables: Iterable[Any], steps: Sequence[Any], task: TaskContext) -> None:
        self._tables, self._steps, self._task = iter(tables), steps, task
        self._sharers = _sharers_of(steps)
        self._peeked = deque[Any]()  # the last may be None for the end, or the exception that reading has raised
        self._diagnostics = DiagnosticsQueue()
        self._rehearsed_rows = 0  # all calls for this many rows have been made

    def __iter__(self) -> Iterator[Any]:
        while True:
            self._diagnostics.release()
            table = self._peeked.popleft() if self._peeked else next(self._tables, None)
            if isinstance(table, Exception):
                raise table
            if table is None:
                return
            yield table

    def rehearse(self, table: Any, fed_rows: int, rows_max: float, table_rows_max: float) -> None:
        """Rehearse the current table and the next ones, if a step is slow and has no recorded calls left.

        Args:
            fed_rows: The rows before the table. No step has pending calls for them.
            rows_max, table_rows_max: Limits on the rows of all rehearsed tables, and of each.
        """
        slow = [number for number, sharer in self._sharers.items() if sharer.wants_input]
        if not slow or fed_rows < self._rehearsed_rows or self._sharers[slow[-1]].recorded.entries:
            return
        sharers = [sharer for number, sharer in self._sharers.items() if number <= slow[-1]]
        fast_calls = sum(sharer.calls_seen for sharer in sharers if not sharer.wants_input)
        if sum(sharer.seconds_seen for sharer in sharers if sharer.wants_input) < RECORDING_S * fast_calls:
            return
        # The input so far, times these factors, gives enough calls or fills the memory for their outcomes.
        enough = max(self._sharers[number].window_calls / self._sharers[number].calls_seen for number in slow)
        fitting = self._task.block_bytes / max(1.0, *(sharer.bytes_seen for sharer in sharers))
        tables, is_last = self._next_tables(table, min(rows_max, fed_rows * fitting), table_rows_max, fed_rows * enough)
        if len(tables) > 1 and self._run(tables, self._steps[: slow[-1] + 1], is_last=is_last):
            self._rehearsed_rows = fed_rows + sum(map(len, tables))

    def _next_tables(
        self, first: Any, rows_max: float, table_rows_max: float, rows_wanted: float
    ) -> tuple[list[Any], bool]:
        """Return the tables to rehearse, and whether the piece ends with them."""
        tables, rows, nbytes = list[Any](), 0, 0
        for table in itertools.chain([first], self._upcoming()):
            if table is None or isinstance(table, Exception | LazyTable):
                break
            rows += len(table)
            if len(table) > table_rows_max or rows > rows_max:
                break
            tables.append(table)
            nbytes += _size_of_input(table)
            if rows >= rows_wanted or nbytes >= self._task.block_bytes:
                break
        return tables, table is None

    def _upcoming(self) -> Iterator[Any]:
        for index in itertools.count():
            if index == len(self._peeked):
                with self._diagnostics.postponing():
                    try:
                        self._peeked.append(next(self._tables, None))
                    except Exception as error:
                        self._peeked.append(error)
            yield self._peeked[index]

    def _run(self, tables: list[Any], steps: Sequence[Any], *, is_last: bool) -> bool:
        """Pass the tables through one step after another, and return whether all calls were made."""
        is_complete = True
        for number, step in enumerate(steps):
            stream = missing_columns.fill(computed(tables), step, number) if step.fills else tables
            if (sharer := self._sharers.get(number)) is None:
                tables, has_ended = _until_error(computed(step.run(stream, self._task)))
                is_complete &= has_ended
                continue
            inputs = (table if isinstance(table, GroupRun) else kernels.as_table(table) for table in stream)
            runs, has_ended = _until_error(step.runs(inputs, [*sharer.partial_batch], is_last=is_last and is_complete))
            finished = _finished(runs, sharer.call_ahead(runs), skips=step.skips)
            is_complete &= has_ended and len(finished) == len(runs)
            if step is not steps[-1]:
                tables, has_ended = _until_error(step.results(finished, self._task))
                is_complete &= has_ended
        return is_complete


def _size_of_input(table: Any) -> int:
    table = table.table if isinstance(table, GroupRun) else table
    return size_of(table) if isinstance(table, pa.Table) else int(table.estimated_size())


def _until_error(items: Iterable[Any]) -> tuple[list[Any], bool]:
    """Return the items before any error, and whether there was none. The chain reports it when it gets there."""
    computed_items: list[Any] = []
    with collect_diagnostics(), suppress(Exception):
        computed_items.extend(items)
        return computed_items, True
    return computed_items, False


def _finished(
    runs: list[GroupRun], outcomes: list[Outcome], *, skips: bool
) -> list[tuple[GroupRun, Iterator[Outcome]]]:
    """Return the first runs with their outcomes, as far as all of these can be replayed twice."""
    usable = itertools.takewhile(
        lambda outcome: not (outcome.remainder or outcome.is_abandoned) and (skips or outcome.error is None), outcomes
    )
    pairs = ((run, [*itertools.islice(usable, run.count)]) for run in runs)
    return [(run, iter(own)) for run, own in itertools.takewhile(lambda pair: len(pair[1]) == pair[0].count, pairs)]


def _sharers_of(steps: Sequence[Any]) -> dict[int, Sharer]:
    return {number: sharer for number, step in enumerate(steps) if (sharer := sharer_of(step))}


def store_unused(steps: Sequence[Any]) -> Any:
    """Return a ref to the recorded calls that the steps have not used, or None if there are none."""
    unused = {number: sharer.portable_records() for number, sharer in _sharers_of(steps).items()}
    with suppress(MeshError):  # the next task then repeats the calls
        return api.put(unused) if any(unused.values()) else None
    return None


def load_unused(steps: Sequence[Any], ref: Any) -> None:
    """Give the steps the calls that `store_unused` has stored in the previous task."""
    with suppress(MeshError):  # such as after the loss of its host
        unused = api.get(ref)
        for number, sharer in _sharers_of(steps).items():
            sharer.recorded.entries.extend(unused.get(number, ()))

"""Makes the calls of a slow function for the next small tables at once, so that helpers get enough of them.

A chain gets its next table only when the output of the previous one is known, because that decides where its block
ends. With one call for each table, as with small files, only one CPU would work. So the task first passes the next
tables through the steps on the side, and records the outcome of each call. The chain then runs as usual, and uses a
recorded outcome where its input is the same. Its output thus cannot depend on the rehearsal.

If the block ends among those tables after all, the task that resumes the piece gets the unused outcomes. Calls that
were the first to change a function's variables are undone instead, if batches may shift.
"""

import itertools
import math
import pickle
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from time import perf_counter
from typing import Any

import pyarrow as pa

from zmesh.data._engine.base.allocators import size_of
from zmesh.data._engine.base.task_context import DiagnosticsQueue, TaskContext, collect_diagnostics, record_warning
from zmesh.data._engine.computation import kernels
from zmesh.data._engine.computation.group_runs import GroupRun
from zmesh.data._engine.computation.queries import computed
from zmesh.data._engine.execution import missing_columns
from zmesh.data._engine.execution.outcomes import Outcome
from zmesh.data._engine.execution.read_ahead import Window
from zmesh.data._engine.execution.recorded_calls import RecordedCalls
from zmesh.data._engine.execution.shared_calls import CALL_MIN_S, Sharer, sharers_of
from zmesh.data._engine.tables.pieces import LazyTable

# Tables are rehearsed if they would fit into the block with this many times the usual output. The margin is wider if
# the end of a block can cut a batch, because all later batches would then have been computed in vain.
MARGIN, BATCH_MARGIN = 2, 8
# A rehearsal is futile unless the slow calls take this many times as long as the work that it repeats.
# The pause after each futile one doubles, up to this many times its duration.
SLOW_RATIO_MIN, BACKOFF_MAX = 4, 32


class _EndError(Exception):
    """Ends the input of a rehearsed step. Unlike the end of the piece, it leaves a partial batch waiting."""


class _Recorder:
    """Makes and records the calls of one step during one rehearsal.

    Attributes:
        calls: The number of calls whose input the step has received.
        error: An error of the sharer. The chain would not get it again, unlike one of a step.
    """

    def __init__(self, step: Any, sharer: Sharer, task: TaskContext, *, may_shift: bool) -> None:
        self.sharer, self._step, self._task = sharer, step, task
        self._earlier, sharer.recorded = sharer.recorded, RecordedCalls(step, may_shift=may_shift)
        self._calls_max = math.inf if sharer.wants_input else 0  # in one window
        self._first_state = self._state()
        self._undo = sharer.memory.state.prepare_undo(with_generators=False)
        self.calls, self._nbytes = 0, 0.0
        self.error: Exception | None = None

    def runs_with_outcomes(self, tables: Iterable[Any]) -> Iterator[tuple[GroupRun, Iterator[Outcome]]]:
        """Make the calls for the tables. A fast step takes one at a time, so it alternates with others as usual."""
        inputs = (table if isinstance(table, GroupRun) else kernels.as_table(table) for table in tables)
        runs = map(self._counted, self._step.runs(inputs, [*self.sharer.partial_batch]))
        for first in runs:
            window = Window(first, runs, self._calls_max, self._task.block_bytes, lambda run: run)
            for run, own in zip(window, self._record(window.runs), strict=True):
                if len(own) < run.count or not all(map(self._can_replay, own)):
                    raise _EndError
                yield run, iter(own)
            has_become_slow = self.sharer.wants_input and not self._calls_max
            if self._is_full() or self.sharer.recorded.has_state or has_become_slow:
                raise _EndError

    def _counted(self, run: GroupRun) -> GroupRun:
        self.calls += run.count
        return run

    def _record(self, runs: list[GroupRun]) -> list[list[Outcome]]:
        """Make the calls, and return the outcomes for each run."""
        outcomes, recorded = self._outcomes(runs), []
        for run in runs:
            local_calls = self.sharer.local_calls
            recorded.append([*itertools.islice(outcomes, run.count)])
            if self.sharer.local_calls > local_calls and self.sharer.memory.is_watched and self._has_gained_state():
                self.sharer.recorded.begin_state(lambda: self._undo() and not self._has_gained_state())
            self.sharer.recorded.append(run, recorded[-1])
        next(outcomes, None)  # it ends the sample
        return recorded

    def _outcomes(self, runs: list[GroupRun]) -> Iterator[Outcome]:
        try:
            earlier = [outcome for run in runs for outcome in self._earlier.take(run)]
            self._nbytes += sum(outcome.memory_bytes for outcome in earlier)
            yield from earlier
            if all(map(self._can_replay, earlier)):
                for outcome in self.sharer.call_ahead(runs, len(earlier), self._is_full):
                    self._nbytes += outcome.memory_bytes if self._can_replay(outcome) else math.inf
                    yield outcome
        except Exception as error:
            self.error = error

    def _can_replay(self, outcome: Outcome) -> bool:
        """Return whether the chain can still use an outcome after this has."""
        return not (outcome.remainder or outcome.is_abandoned) and (self._step.skips or outcome.error is None)

    def _state(self) -> tuple[bool, bool]:
        return self.sharer.memory.state.has_changed(quickly=True), self.sharer.memory.has_drawn()

    def _has_gained_state(self) -> bool:
        return any(now and not before for now, before in zip(self._state(), self._first_state, strict=True))

    def _is_full(self) -> bool:
        return self._nbytes >= self._task.block_bytes

    def end(self) -> None:
        """Keep the earlier records that were not reached. A step with too little input must ask again."""
        self.sharer.recorded.entries += self._earlier.entries
        if self.sharer.memory.is_watched and not self._calls_max:  # a slow step sees only the draws of others
            self.sharer.recorded.has_state |= any(self._first_state)
        self.sharer.wants_input &= self.calls > 1


class Rehearsal:
    """Yields the tables of a piece, and rehearses the next ones on request.

    Args:
        steps: The first steps of the chain, each of which passes on its output as soon as it has it.
    """

    def __init__(self, tables: Iterable[Any], steps: Sequence[Any], task: TaskContext) -> None:
        self._tables, self._steps, self._task, self._sharers = iter(tables), steps, task, sharers_of(steps)
        self._peeked = deque[Any]()  # the last may be None for the end, or the exception that reading has raised
        self._diagnostics = DiagnosticsQueue()
        self._reading_s = self._paused_until_s = 0.0
        self._backoff = 1

    def __iter__(self) -> Iterator[Any]:
        while True:
            self._diagnostics.release()
            table = self._peeked.popleft() if self._peeked else next(self._tables, None)
            if isinstance(table, Exception):
                raise table
            if table is None:
                return
            yield table

    @property
    def has_partial_batch(self) -> bool:
        """Whether a step has rows that wait for a batch to fill."""
        return any(sharer.partial_batch for sharer in self._sharers.values())

    def rehearse(self, table: Any, fitting_rows: float, table_rows_max: float) -> Any:
        """Rehearse the current table and the next ones if a slow step has no recorded calls left. Return the table.

        Args:
            fitting_rows: How many further rows would fill the block, judging by the output so far.
            table_rows_max: A larger table is not rehearsed.
        """
        slow = [number for number, sharer in self._sharers.items() if sharer.wants_input]
        if not slow or self._sharers[slow[-1]].recorded.entries or perf_counter() < self._paused_until_s:
            return table
        steps = self._steps[: slow[-1] + 1]
        rows_max = fitting_rows / (BATCH_MARGIN if any(map(self._may_cut, steps)) else MARGIN)
        if len(table) > min(table_rows_max, rows_max) or not self._is_safe(steps):
            return table
        table = self._kept(table)
        recorders = {
            number: _Recorder(steps[number], sharer, self._task, may_shift=any(map(self._may_cut, steps[: number + 1])))
            for number, sharer in sharers_of(steps).items()
        }
        up_to_first_slow = [recorder for number, recorder in recorders.items() if number <= slow[0]]
        stream = self._feed(table, up_to_first_slow, rows_max, table_rows_max)
        for number, step in enumerate(steps):
            stream = missing_columns.fill(stream, step, number) if step.fills else stream
            if number not in recorders:
                stream = computed(step.run(stream, self._task))
                continue
            stream = recorders[number].runs_with_outcomes(stream)
            stream = stream if number == slow[-1] else step.results(stream, self._task)
        with collect_diagnostics() as diagnostics, suppress(Exception):  # the chain reports all that in its turn
            deque(stream, 0)
        for warning in diagnostics.warnings:
            record_warning(*warning)
        for recorder in recorders.values():
            recorder.end()
            if recorder.error is not None:
                raise recorder.error
        recorders[slow[-1]].sharer.check_order()
        return table

    def _may_cut(self, step: Any) -> bool:
        """Return whether the end of a block can cut a batch of a step."""
        return not self._task.is_single_task and (getattr(step, "size", None) or 0) > 1

    def _is_safe(self, steps: Sequence[Any]) -> bool:
        """Return whether no call with state can be repeated. Only the first function's rows never change."""
        return not any(
            (position or self._may_cut(steps[number])) and not sharer.wants_input and sharer.may_have_state()
            for position, (number, sharer) in enumerate(sharers_of(steps).items())
        )

    def _feed(self, first: Any, recorders: list[_Recorder], rows_max: float, table_rows_max: float) -> Iterator[Any]:
        """Yield tables until the first slow step has enough calls, or finding them takes too long."""
        *earlier, slow = recorders
        calls_max, rows, nbytes = slow.sharer.window_calls, 0, 0
        began_s = perf_counter() - self._reading_s
        for table in itertools.chain([first], self._upcoming()):
            if table is None:
                return
            if isinstance(table, Exception | LazyTable) or len(table) > min(table_rows_max, rows_max - rows):
                break
            yield table
            if slow.sharer.recorded.entries:  # its window was full, and it has made those calls
                break
            rows, nbytes = rows + len(table), nbytes + _size_of_input(table)
            seconds = perf_counter() - self._reading_s - began_s
            seconds -= sum(one.calls * one.sharer.call_s for one in earlier if one.sharer.call_s >= CALL_MIN_S)
            if SLOW_RATIO_MIN * seconds > (slow.calls + 1) * slow.sharer.call_s:
                self._paused_until_s = perf_counter() + self._backoff * seconds
                self._backoff = min(2 * self._backoff, BACKOFF_MAX)
                raise _EndError
            if slow.calls >= calls_max or nbytes >= self._task.block_bytes:
                break
        self._backoff = 1
        raise _EndError

    def _upcoming(self) -> Iterator[Any]:
        for index in itertools.count():
            if index == len(self._peeked):
                began_s = perf_counter()
                with self._diagnostics.postponing():
                    try:
                        self._peeked.append(self._kept(next(self._tables, None)))
                    except Exception as error:
                        self._peeked.append(error)
                self._reading_s += perf_counter() - began_s
            yield self._peeked[index]

    def _kept(self, table: Any) -> Any:
        """Copy a source's table, since it may reuse its arrays. Unlike other copies, a pickle has the same size."""
        is_compact = isinstance(table, pa.Table) and table.get_total_buffer_size() <= 2 * size_of(table) + 4096
        return pickle.loads(pickle.dumps(table, protocol=4)) if is_compact and self._task.reads else table


def _size_of_input(table: Any) -> int:
    table = table.table if isinstance(table, GroupRun) else table
    return size_of(table) if isinstance(table, pa.Table) else int(table.estimated_size())

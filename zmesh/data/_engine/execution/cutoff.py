"""Ends a task early if its function is slow, so that other tasks can process the rows that have not started.

A `Gate` stands before each user function, and before each step that needs whole blocks. Once the calls of one function
have taken long enough, all gates close and keep the rows that reach them. `handover.py` continues from there.
"""

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from time import perf_counter
from typing import Any

import pyarrow as pa

from zmesh.data._engine.base.aliases import Table
from zmesh.data._engine.base.allocators import size_of
from zmesh.data._engine.computation import kernels
from zmesh.data._engine.computation.group_runs import GroupRun
from zmesh.data._engine.tables import blocks
from zmesh.data._engine.tables.pieces import Block

# A call is worth moving if it takes longer than this, plus the time for its input and output at this rate.
CALL_MIN_S, BYTES_PER_S = 20e-6, 10e6


@dataclass(frozen=True)
class Leftover:
    """The rows that a task has not passed to one step of its chain.

    Attributes:
        step: The index of the step. The number of steps stands for the output of the chain.
        first_row: The number of rows of the piece that the step has had before these.
        call_s: The duration of one call, if this is the step that was slow, and otherwise 0.
        group_rows: The number of rows in each group, if the step takes groups.
    """

    step: int
    blocks: Sequence[Block]
    first_row: int
    call_s: float = 0.0
    group_rows: Sequence[int] = ()


@dataclass
class Cutoff:
    """What the gates of one task share.

    Attributes:
        after_s: The time that the calls of one function may take.
        store: Puts a table into the object store.
        output_bytes: Returns the size of what the chain has produced so far.
        kept_bytes: The size of all rows that the gates have kept.
    """

    after_s: float
    block_bytes: int
    store: Callable[[Table], Block]
    output_bytes: Callable[[], int]
    is_reached: bool = False
    kept_bytes: int = 0


class Gate:
    """Passes rows to one step until the cutoff, and keeps the later ones."""

    def __init__(self, cutoff: Cutoff, step: int, first_row: int, *, takes_groups: bool = False) -> None:
        self._cutoff, self._step, self._takes_groups = cutoff, step, takes_groups
        self._next_row = first_row
        self._calls = 0
        self._recent_calls, self._recent_s = 0, 0.0
        self._call_s = self._last_s = 0.0
        self._tables: list[Table] = []
        self._tables_bytes = 0
        self._blocks: list[Block] = []
        self._group_rows: list[int] = []

    def tables(self, tables: Iterable[Any]) -> Iterator[Any]:
        """Yield the tables that arrive before the cutoff."""
        for table in tables:
            if self._cutoff.is_reached:
                self._keep(kernels.as_table(table))
            else:
                self._next_row += len(table)
                yield table

    def calls(self, run: GroupRun) -> Iterator[int]:
        """Yield the index of each call to make. The time until the next request counts as its duration."""
        cutoff = self._cutoff
        counted = 0  # the calls of this run that `_recent_calls` includes
        counted_until_s = began_s = now_s = perf_counter()
        deadline_s = now_s + cutoff.after_s - self._recent_s
        for index in range(run.count):  # this loop is a large part of the time of a cheap function
            if now_s >= deadline_s and not cutoff.is_reached:
                self._count(index - counted, now_s - counted_until_s, now_s - began_s)
                self._judge(size_of(run.table) / run.count)
                counted, counted_until_s = index, perf_counter()
                now_s, deadline_s = counted_until_s, counted_until_s + cutoff.after_s
            if cutoff.is_reached:
                self._next_row += run.places[index]
                self._keep(run.table.slice(run.places[index]))
                if self._takes_groups:
                    self._group_rows += [end - start for start, end in itertools.pairwise(run.places[index:])]
                return
            yield index
            began_s, now_s = now_s, perf_counter()
        self._count(run.count - counted, now_s - counted_until_s, now_s - began_s)
        self._next_row += len(run)

    def _count(self, calls: int, seconds: float, last_s: float) -> None:
        if calls:
            self._recent_calls += calls
            self._recent_s += seconds
            self._last_s = last_s

    def leftover(self) -> Leftover:
        """Store the rows that were kept, and describe them."""
        self._store()
        return Leftover(self._step, self._blocks, self._next_row, self._call_s, self._group_rows)

    def _judge(self, input_bytes: float) -> None:
        """Close all gates if the recent calls were slow, and otherwise measure again."""
        calls = max(1, self._recent_calls)
        self._calls += calls
        moved_bytes = input_bytes + self._cutoff.output_bytes() / self._calls
        if self._recent_s / calls >= CALL_MIN_S + moved_bytes / BYTES_PER_S:
            self._call_s = max(self._recent_s / calls, self._last_s)  # the slow rows may just have begun
            self._cutoff.is_reached = True
        self._recent_calls, self._recent_s = 0, 0.0

    def _keep(self, table: Table) -> None:
        if not len(table):
            return
        has_other_schema = bool(self._tables) and not table.schema.equals(self._tables[0].schema, check_metadata=True)
        if has_other_schema or self._tables_bytes >= self._cutoff.block_bytes:
            self._store()
        size = size_of(table)
        self._tables.append(table)
        self._tables_bytes += size
        self._cutoff.kept_bytes += size

    def _store(self) -> None:
        if self._tables:
            table = pa.concat_tables(self._tables) if self._tables[0].num_columns else kernels.concat(self._tables)
            self._blocks.append(self._cutoff.store(blocks.compact(table)))
        self._tables, self._tables_bytes = [], 0

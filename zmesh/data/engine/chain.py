"""What a worker does with a piece of a dataset: it reads it, passes it through a chain of steps and returns a block.

A step takes tables and yields tables. A chain whose functions make more than a block of it stops early and says where:
the next task goes on there. So a block is the result of one task, which the mesh can make again. Only what a single
call makes cannot wait for the next task: if it is too much, it is cut, and the task stores the blocks as they come.
"""

import bisect
import functools
import inspect
import itertools
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from zmesh import api, cluster
from zmesh.data.engine import blocks, kernels
from zmesh.data.engine.imports import memory, without_pandas
from zmesh.data.engine.imports.later import asyncio
from zmesh.data.engine.pieces import Block, Later

FIRST_ROWS = 16  # so many rows go through user functions before it is known how much they make of them
GROWTH = 8  # the next share of the input is at most so many times the last
SHARE_MAX = 1 << 20  # rows
MADE_ROWS_MAX = 1 << 15  # so many dicts of a function are held at most before they become a table
ASYNC_MAX = 16  # calls of an `async def` function that run at once
TOLD_MAX = 1000  # files and rows that a task leaves out: more are not listed
WARNINGS_MAX = 5  # of one topic, for each source
TEXT_MAX = 500  # characters of their errors

_here = threading.local()


@dataclass(frozen=True)  # with slots it takes longer to pickle
class Task:
    """Which task this is.

    Attributes:
        number: of the piece, in the order of the dataset.
        part: how many tasks have worked on the piece before.
        start: so many rows of the piece were done by those.
        where: the file or whatever else the piece is, for errors.
        reads: the piece comes from a source, and may become several blocks.
        is_shifted: earlier steps have left out or added rows, so that the number of a row is not that in the file.
        first: rows of the input of the chain that come before the piece; None if that is not known.
        is_once, has_batches: see Piece.
        block_bytes: with so many the block is complete, and another task does the rest.
        most_bytes: what is larger than this is cut to `block_bytes`.
        share: of a step that wants all rows at once: how often it was called before, as they were too many.
    """

    number: int = 0
    part: int = 0
    start: int = 0
    where: str = ""
    reads: bool = False
    is_shifted: bool = False
    first: int | None = None
    is_once: bool = False
    has_batches: bool = False
    block_bytes: int = 1
    most_bytes: int = 1
    share: int = 0


@dataclass(frozen=True)  # as above
class Made:
    """What a task has made: its second result, a small one.

    Attributes:
        blocks: in their order. The one without a ref is the first result.
        rest: the row of the piece from which another task must go on; None if it is done.
        seconds: that the task took.
        left_out, warnings, divisions: see `Notes`.
    """

    blocks: Sequence[Block]
    rest: int | None
    seconds: float
    left_out: Sequence[tuple[int | None, dict[str, Any]]] = ()
    warnings: Sequence[tuple[str, str]] = ()
    divisions: Sequence[tuple[int, str, bool]] = ()


@dataclass(frozen=True)
class Step:
    """A step of a chain.

    Attributes:
        name: for `explain`, `stats` and errors.
        function: what it calls, with a table and the Task; it returns a table.
        whole: it gets all rows of a block in one table.
        keeps_rows: it gives as many rows as it gets.
        takes_frames: it takes what `kernels` return, too.
        reduces: it gives a few numbers for each table.
        divides: columns in its divisions, whose results depend on whether these hold integers.
    """

    name: str
    function: Callable[..., Any]
    whole: bool = False
    keeps_rows: bool = False
    takes_frames: bool = False
    reduces: bool = False
    divides: tuple[str, ...] = ()

    def apply(self, tables: Iterable[Any], task: Task) -> Iterator[Any]:
        """Yield what the step makes of the tables."""
        for share, table in enumerate(tables):
            task = replace(task, share=share) if share and self.whole else task
            # Of a function that got no rows the columns are not known, so none is missing.
            yield table if table.shape == (0, 0) else self.function(table, task)

    def ready(self) -> "Step":
        """Return the step as the worker needs it: with an instance of the user's class."""
        return self

    @property
    def is_users(self) -> bool:
        """Whether it calls a function of the user, which may make much of little."""
        return False

    @property
    def gathers(self) -> bool:
        """Whether its tables are put together to blocks before it gets them."""
        return self.whole

    @property
    def shifts(self) -> bool:
        """Whether a row may have another number after it than before."""
        return not self.keeps_rows


@dataclass(frozen=True)
class Call(Step):
    """A step that calls a function of the user.

    Attributes:
        args, kwargs: further arguments of the function.
        made_with, made_with_names: arguments of `__init__`, if `function` is a class.
        skips: rows or batches for which it raises an error are left out.
    """

    args: tuple[Any, ...] = ()
    kwargs: Mapping[str, Any] = field(default_factory=dict)
    made_with: tuple[Any, ...] = ()
    made_with_names: Mapping[str, Any] = field(default_factory=dict)
    skips: bool = False

    def ready(self) -> "Call":
        """Make the instance, if the function is a class."""
        if not is_class(self.function):
            return self
        return replace(self, function=self.function(*self.made_with, **self.made_with_names))

    @property
    def is_users(self) -> bool:
        """See above."""
        return True

    @functools.cached_property
    def _is_async(self) -> bool:
        """Whether the function is `async def`, or an object whose `__call__` is."""
        return any(
            inspect.iscoroutinefunction(one) or inspect.isasyncgenfunction(one)
            for one in (self.function, type(self.function).__call__)
        )

    def begun(self, items: Iterable[Any]) -> Iterator[tuple[Any, Callable[[], Any]]]:
        """Yield each item, and a function that returns what the function of the user gives for it."""
        if not self._is_async:
            for item in items:
                yield item, partial(self.function, item, *self.args, **self.kwargs)
            return
        loop = _loop()
        running: deque[tuple[Any, Any]] = deque()
        try:
            for item in items:
                running.append((item, loop.create_task(_given(self.function(item, *self.args, **self.kwargs)))))
                if len(running) == ASYNC_MAX:
                    item, task = running.popleft()
                    yield item, partial(loop.run_until_complete, task)
            while running:
                item, task = running.popleft()
                yield item, partial(loop.run_until_complete, task)
        finally:
            for _, task in running:
                task.cancel()

    def fail(self, error: Exception, task: Task, row: int, item: Any = None) -> None:
        """Raise an error of the function with a note that says where it happened, or leave the row out."""
        file, number = _place_of(row, task)
        if self.skips:
            is_found = bool(file) and number is not None
            leave_out(file, number, error, row, None if item is None or is_found else blocks.shown(item))
            return
        text = f"zmesh.data: {self.name} raised this"
        if number is not None:
            place = f"row {number:,} of {file or 'its input'} (counted from 0)"
            text += f" in the batch from {place}" if item is None else f" at {place}"
        elif file:
            text += f" in {file}"
        if item is not None:
            text += f": {blocks.shown(item)}"
        if "read-only" in str(error):
            text += "; the batch is read-only: copy it" + (", or say zero_copy_batch=False" if item is None else "")
        if isinstance(error, StopIteration):  # a generator would raise another error in its place, without the note
            error = RuntimeError("the function raised StopIteration").with_traceback(error.__traceback__)
        object.__setattr__(error, "__notes__", [*getattr(error, "__notes__", ()), text])  # it may be a frozen dataclass
        raise error


@dataclass(frozen=True)
class Batches(Call):
    """`map_batches`: the function gets batches, and returns or yields others.

    Attributes:
        size: rows of a batch; None: a block; blocks.EACH: a table of the piece, as a group is.
        batch_format: see blocks.FORMATS.
        writable: the function may change the batch.
    """

    size: int | None = None
    batch_format: str | None = "default"
    writable: bool = False

    @property
    def gathers(self) -> bool:
        """See above."""
        return self.size is None

    def apply(self, tables: Iterable[Any], task: Task) -> Iterator[Any]:
        """Yield the tables that the function returns."""
        lengths: deque[int] = deque()

        def batches() -> Iterator[Any]:
            for table in blocks.in_sizes(tables, self.size or blocks.EACH, where=last_file):
                if len(table):
                    lengths.append(len(table))
                    yield blocks.to_batch(table, self.batch_format, writable=self.writable)

        row = task.start
        for _, call in self.begun(batches()):
            try:
                made = call()
                for one in made if hasattr(made, "__next__") else (made,):
                    yield blocks.from_batch(one, self.name)
            except Exception as error:
                self.fail(error, task, row)
            row += lengths.popleft()


def is_class(function: Any) -> bool:
    """Return whether it is a class whose instances are functions. One like `dict` is a function itself."""
    return inspect.isclass(function) and any("__call__" in vars(base) for base in function.__mro__)


def _loop() -> Any:
    """Return the event loop of this thread: what a function keeps open, as connections, belongs to one."""
    if not hasattr(_here, "loop"):
        _here.loop = asyncio.new_event_loop()
    return _here.loop


async def _given(made: Any) -> Any:
    """Return what a coroutine returns, or an iterator over what an async generator yields."""
    return iter([one async for one in made]) if hasattr(made, "__aiter__") else await made


MAP, FLAT_MAP, FILTER = "map", "flat_map", "filter"


@dataclass(frozen=True)
class Rows(Call):
    """`map`, `flat_map` and `filter`: the function gets one row after the other."""

    kind: str = MAP

    @property
    def shifts(self) -> bool:
        """See above."""
        return self.kind != MAP or self.skips

    def apply(self, tables: Iterable[Any], task: Task) -> Iterator[Any]:
        """Yield a table for each table, or several if the function makes much of it."""
        row = task.start
        for table in tables:
            made = self._made(table, task, row)
            row += len(table)
            if self.kind == FILTER:
                kept = [bool(one) for one in made]
                yield table if all(kept) else table.filter(without_pandas.array(kept))
            else:
                yield from self._tables(made, task.block_bytes / GROWTH)  # as dicts, rows take many times the room

    def _tables(self, rows: Iterator[Any], enough: float) -> Iterator[Any]:
        """Yield rows as tables of about `enough` bytes. How large they are is asked of ever fewer of them."""
        held: list[Any] = []
        size, count = 0.0, FIRST_ROWS
        while True:
            before = len(held)
            held += itertools.islice(rows, count)
            if len(held) < before + count:
                break
            each = blocks.from_rows(held[-1:], self.name).nbytes + 1
            size += each * count
            if size >= enough or len(held) >= MADE_ROWS_MAX:
                yield blocks.from_rows(held, self.name)
                held, size = [], 0.0
            count = max(1, min(GROWTH * count, int(enough / each), MADE_ROWS_MAX))
        if held:
            yield blocks.from_rows(held, self.name)

    def _made(self, table: Any, task: Task, first: int) -> Iterator[Any]:
        """Yield the rows that the function makes of a table; of a filter, whether each is kept."""
        for row, (item, call) in enumerate(self.begun(blocks.to_rows(table)), first):
            try:
                if self.kind == FLAT_MAP:
                    yield from map(_copied, call())
                else:
                    yield _copied(call())
            except Exception as error:
                self.fail(error, task, row, item)
                if self.kind == FILTER:
                    yield False


def _copied(row: Any) -> Any:
    """Return a copy of a row, as the function may change its dict for the next one."""
    return row.copy() if type(row) is dict else row


class _Source:
    """The input of a chain, given out in shares until enough was made of it.

    Attributes:
        made: bytes that the chain holds or has made so far.
        rest: where another task must go on; None if all was given out.
    """

    def __init__(self, tables: Iterable[Any], steps: Sequence[Step], task: Task, rows_max: int | None) -> None:
        self._tables, self._start, self._enough, self._most = tables, task.start, task.block_bytes, task.most_bytes
        self._full = math.inf if task.is_once else task.block_bytes
        self._first = FIRST_ROWS if rows_max is None else min(FIRST_ROWS, rows_max)
        first = steps[0] if steps else None
        size = first.size if isinstance(first, Batches) else 1
        self._unit = size or 1
        calls = any(step.is_users for step in steps)
        self._may_stop = calls or task.reads
        self._may_cut = calls and bool(size) and not (first is not None and first.gathers)
        self.made = 0
        self.rest: int | None = None

    def __iter__(self) -> Iterator[Any]:
        before = self._start  # rows that earlier tasks have done
        given = 0
        share = max(self._first, self._unit)
        for table in self._tables:
            if before and before >= len(table):
                before -= len(table)
                continue
            if (self._may_stop or isinstance(table, Later)) and self.made >= self._full:
                self.rest = self._start + given
                return
            rest = table.make() if isinstance(table, Later) else table
            rest, before = rest.slice(before) if before else rest, 0
            if not self._may_cut:
                given += len(rest)
                yield rest
                continue
            while len(rest):
                if self.made >= self._full:
                    self.rest = self._start + given
                    return
                share = self._next(share, given)
                yield rest.slice(0, share)
                given += min(share, len(rest))
                rest = rest.slice(share)

    def gathered(self, tables: Iterable[Any]) -> Iterator[Any]:
        """Yield all rows as one table, and note its bytes. If that would be too large, yield tables of a block each."""
        held: deque[tuple[Any, int, str]] = deque()  # (table, its bytes, its file)
        total = size = 0
        for table in tables:
            for part, part_bytes in self._cut(table):
                held.append((part, part_bytes, last_file()))
                total, size = total + part_bytes, size + part_bytes
                self.made = max(self.made, total)
                while size > self._most and len(held) > 1:
                    ends = list(itertools.accumulate(one[1] for one in held))
                    count = max(1, bisect.bisect_right(ends, self._enough))
                    size -= ends[count - 1]
                    yield _united(held, count)
        table = part = None  # the steps that follow need the room
        yield _united(held, len(held))

    def _cut(self, table: Any) -> Iterator[tuple[Any, int]]:
        """Yield a table and its bytes, or parts of it if it is too large. A row is not cut."""
        size = memory.size_of(table) if hasattr(table, "column_names") else table.estimated_size()
        if size > self._most:
            table = kernels.as_table(table)
            size = table.nbytes - table.slice(0, 0).nbytes  # each part has all words of a column of categories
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
        fitting = int((self._enough - self.made % self._enough) * given / self.made) if self.made else share * GROWTH
        share = max(min(share * GROWTH, fitting, SHARE_MAX), 1)
        return -(-share // self._unit) * self._unit


def _united(held: deque[tuple[Any, int, str]], count: int) -> Any:
    """Take the first tables out, and return them as one."""
    some = [held.popleft() for _ in range(count)]
    return kernels.unite([table for table, _, _ in some], [file for _, _, file in some])


def work(steps: Sequence[Step], tables: Iterable[Any], task: Task, rows_max: int | None, *, keeps: bool = False) -> Any:
    """Return the last block that a chain makes of tables, and its Made. Others are stored.

    Args:
        rows_max: more rows are not needed.
        keeps: the last one is stored, too, and None is returned for it.
    """
    began = time.perf_counter()
    source = _Source(tables, steps, task, rows_max)
    made: list[Block] = []
    last = None
    with noting() as notes:
        for table in _blocks(source, steps, task, rows_max):
            if last is not None:
                made.append(_kept(last))
            last = blocks.compact(table)
    assert last is not None
    made.append(_kept(last) if keeps else Block(None, len(last), memory.size_of(last), last.schema))
    seconds = time.perf_counter() - began
    return None if keeps else last, Made(made, source.rest, seconds, notes.left_out, notes.warnings, [*notes.divisions])


def _blocks(source: _Source, steps: Sequence[Step], task: Task, rows_max: int | None) -> Iterator[Any]:
    """Return the blocks that a chain makes: one at least."""
    stream: Iterable[Any] = source
    for before, step in zip([None, *steps], steps, strict=False):
        # A key that only some rows of a function have is a column of their block, but not of each share.
        is_uneven = isinstance(before, Rows) and before.kind != FILTER and not step.is_users and rows_max is None
        if before is None and task.has_batches:
            stream = (batch for table in source for batch in source.gathered([table]))
        elif step.gathers or is_uneven:
            stream = source.gathered(stream)
        stream = step.apply(stream if step.takes_frames else map(kernels.as_table, stream), task)
        task = replace(task, is_shifted=True) if step.shifts and step is not steps[-1] else task
    stream = map(kernels.as_table, stream)
    if steps and steps[-1].whole:  # two tables that are sorted would not be so as one
        return stream
    return source.gathered(stream if rows_max is None else _first(stream, rows_max, source))


def _first(tables: Iterable[Any], rows: int, source: _Source) -> Iterator[Any]:
    """Yield so many rows at most. If there are as many, no other task has to go on."""
    for table in tables:
        yield table.slice(0, rows) if len(table) > rows else table
        rows -= len(table)
        if rows <= 0:
            source.rest = None
            return


def hosts() -> int:
    """Return the number of hosts that live."""
    return sum(node["Alive"] for node in cluster.nodes())


def _kept(table: Any) -> Block:
    """Store a block that the mesh cannot make again: on two hosts, if there are several."""
    copies = min(2, hosts())
    return Block(api.put(table, replicas=copies), len(table), memory.size_of(table), table.schema, is_kept=copies > 1)


# Where rows come from, and what is left out


@dataclass
class Notes:
    """What this thread notes while it makes a block.

    Attributes:
        left_out: (row of the piece, its error) each; see `noting`.
        warnings: (topic, message) each.
        divisions: see `note_division`.
        files: (row of the piece with which it begins, path, number of that row in the file) each.
        rows: that were read.
    """

    left_out: list[tuple[int | None, dict[str, Any]]] = field(default_factory=list)
    warnings: list[tuple[str, str]] = field(default_factory=list)
    divisions: set[tuple[int, str, bool]] = field(default_factory=set)
    files: list[tuple[int, str, int | None]] = field(default_factory=list)
    rows: int = 0


@contextmanager
def noting() -> Iterator[Notes]:
    """Collect what this thread leaves out, as `on_error="skip"` asks for: {"file", "row", "text"} of each.

    Before each is the row of the piece, as several may have the same error, and their place in the file is not known.
    """
    before, _here.notes = getattr(_here, "notes", None), Notes()
    try:
        yield _here.notes
    finally:
        _here.notes = before


def leave_out(
    where: str, row: int | None, error: BaseException, row_of_piece: int | None = None, shown: str | None = None
) -> None:
    """Say that a row was left out; None: all of a file, or one of which only `shown` is known."""
    found = _here.notes.left_out
    if len(found) < TOLD_MAX:
        text = f"{type(error).__name__}: {error}"[:TEXT_MAX]
        if shown is not None:
            text += f" at {shown}"
        found.append((row_of_piece, {"file": where, "row": row, "text": text}))


def warn(topic: str, message: str) -> None:
    """Have the program log a warning about a file. It logs each message once, and only the first few of a topic."""
    found = _here.notes.warnings
    if (topic, message) not in found and sum(one == topic for one, _ in found) <= WARNINGS_MAX:
        found.append((topic, message))


def note_division(step: int, expression: str, is_truncated: bool) -> None:
    """Note that a division in a step has dropped a remainder, or else that its operands were not integers."""
    _here.notes.divisions.add((step, expression, is_truncated))


def of_file(path: str, first: int | None, tables: Iterable[Any]) -> Iterator[Any]:
    """Yield the tables of a file, and note which rows of the piece they are.

    Args:
        first: the number of their first row in the file; None: that is not known.
    """
    notes = _here.notes
    notes.files.append((notes.rows, path, first))
    for table in tables:
        yield table
        notes.rows += len(table)


def last_file() -> str:
    """Return the file that this thread read last: the table that has just come ends with rows of it. "": none."""
    return _here.notes.files[-1][1] if _here.notes.files else ""


def _place_of(row: int, task: Task) -> tuple[str, int | None]:
    """Return the file, or whatever else, from which a row of the piece is, and its number there if that is known.

    For "" the number is that in the input of the chain.
    """
    if task.is_shifted:
        return task.where, None
    if not task.where:
        return "", None if task.first is None else task.first + row
    for begin, path, first in reversed(_here.notes.files):
        if begin <= row:
            return path, None if first is None else first + row - begin
    return task.where, row


def skips(on_error: str) -> bool:
    """Return whether errors are skipped.

    Raises:
        ValueError: `on_error` is neither "raise" nor "skip".
    """
    if on_error not in ("raise", "skip"):
        raise ValueError(f"on_error must be 'raise' or 'skip', not {on_error!r}")
    return on_error == "skip"

"""Runs a plan: does what `flow.py` says, with tasks and actors."""

import functools
import itertools
import math
import os
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import CancelledError
from dataclasses import dataclass, replace
from typing import Any

from zmesh import api, cluster
from zmesh.actor import kill
from zmesh.data.columns import same
from zmesh.data.context import DataContext
from zmesh.data.engine import blocks
from zmesh.data.engine import chain as chains
from zmesh.data.engine.flow import Flow, Stage, Start
from zmesh.data.engine.formats.survey import Survey, results_of
from zmesh.data.engine.imports import memory
from zmesh.data.engine.pieces import SLACK, Block, Piece, Sizes, as_they_are, needs_of, parts_of, tables_of
from zmesh.data.engine.report import LIVE_S, Report, Warnings
from zmesh.data.plan import Chain, Exchange, Held, Limit, Node, Read, Resources, Union, fuse, task_cpus
from zmesh.exceptions import (
    ActorError,
    MeshError,
    RemoteTraceback,
    SchemaError,
    StoreFullError,
    TaskError,
    WorkerDiedError,
)
from zmesh.remote_function import remote
from zmesh.runtime_context import get_runtime_context

# Each host imports these once, for all workers; see `_needed`.
FOR_FUNCTIONS = ("zmesh.data.engine.imports.ahead",)
FOR_KERNELS = (*FOR_FUNCTIONS, "polars", "pyarrow.compute", "pyarrow.parquet")
NEEDED = (*FOR_KERNELS, "pandas", "pyarrow.pandas_compat")
POLARS_THREADS = "POLARS_MAX_THREADS"
AHEAD = 2  # tasks for each CPU, and calls for each actor: one runs, one waits with its input
RETRIES = 3  # of a call whose actor died, as of a task: there may be a batch at which each actor dies
PIECE_BYTES = 8 << 20  # in memory: a task needs several times as much, and a dozen blocks are under way
REDUCED_PIECE_BYTES = 32 << 20  # if a task needs several times a batch only, and keeps next to nothing of it
LARGE_PIECE_BYTES = 64 << 20  # for what becomes files, or is cut into parts: of both there should be few
PART_BYTES = 64 << 20  # in a large store: polars needs several times as much to sort or join it
STORE_SHARE = 0.25  # of the stores of the mesh: what one run may use for blocks


class Settings:
    """What holds for all parts of a run.

    Attributes:
        cpus: of the mesh, or as many as the run may use.
        ahead: tasks for each of these; where there are more CPUs, one that should wait would run.
        budget_bytes: for blocks that exist at once.
        block_bytes: of a block at most, about.
        part_bytes: what is larger is cut before it is sorted, grouped or joined.
        is_followed: what takes the blocks works on them while others are made.
        errors_left: so many tasks may still raise an error, and their blocks are left out; below 0: any number.
        has_cut: it was said that blocks are smaller than the program has asked for.
        report: what the parts of the run did.
        task_cpus: the most that a task asks for, of the plan and of what follows it.
        modules: that the workers of its tasks should have from their start, as far as the plan was looked at.

    Args:
        readers: so many tasks or actors share the rows out; 0: they are for this process. Readers may hold all CPUs, as
            the ranks of a training do. Then the tasks book none.
        left: set by another thread when nobody wants the rows any longer.
    """

    def __init__(self, report: Report | None = None, *, readers: int = 0, left: threading.Event | None = None) -> None:
        self._left = left
        self.readers, self.is_followed = readers, readers > 0 or left is not None
        context = DataContext.get_current()
        there = _resources(get_runtime_context().get_job_id(), int(time.monotonic()))
        limits = context.execution_options.resource_limits
        self.cpus = max(1, int(min(there.get("CPU", 1), limits.cpu or math.inf)))
        self.ahead = AHEAD if self.cpus >= int(there.get("CPU", 1)) else 1
        store = there.get("object_store_memory") or 1 << 30  # a mesh in the process of a test has none
        self._store_bytes = store
        self.budget_bytes = int(limits.object_store_memory or STORE_SHARE * store)
        self.block_bytes = max(1, min(context.target_max_block_size or self.budget_bytes, self.budget_bytes // 2))
        self.part_bytes = max(1, min(PART_BYTES, self.budget_bytes // 2))
        self.keeps_order = context.execution_options.preserve_order
        self.has_cut = False
        self.errors_left = context.max_errored_blocks
        self.report = report or Report()
        self.report.has_line = context.enable_progress_bars and sys.stderr.isatty()
        are_booked = readers and cluster.available_resources().get("CPU", 0) < 1
        self._options: dict[str, Any] = {"num_cpus": 0} if are_booked else {}
        inherited = get_runtime_context().runtime_env.get("env_vars", {})
        is_local = api.auto_init().information.get("local")  # tasks run in this process
        self._limits_polars = not (is_local or POLARS_THREADS in os.environ or POLARS_THREADS in inherited)
        self.task_cpus = 1.0
        self.modules: tuple[str, ...] = ()

    @functools.cached_property
    def largest_bytes(self) -> int:
        """Of a block that the program has asked for, as by `repartition`: a task needs room for it several times."""
        return max(SLACK * self.block_bytes, int(STORE_SHARE * self._store_bytes / chains.hosts()))

    def options_for(self, own: dict[str, Any]) -> dict[str, Any]:
        """Return the options of a task or actor of this run that asks for `own`.

        polars gets as many threads as the task books CPUs. Its thread pool lasts as long as the process, so the limit
        is a runtime environment, whose workers the program's other tasks do not share.
        """
        options = own | self._options
        if self._limits_polars:
            environment = options.get("runtime_env") or {}
            variables = {POLARS_THREADS: str(max(1, int(own.get("num_cpus") or 1))), **environment.get("env_vars", {})}
            options["runtime_env"] = {**environment, "env_vars": variables}
        return options

    def most_bytes(self, given_bytes: int) -> int:
        """Return how large a block may be that a task makes of so many bytes: what has not grown is not cut."""
        if given_bytes <= self.block_bytes:
            return SLACK * self.block_bytes
        return min(SLACK * given_bytes, self.largest_bytes)

    def wait(self, refs: list[Any]) -> list[Any]:
        """Wait for one of the refs, LIVE_S at most, and return a list with the one that is ready, if any is.

        Raises:
            CancelledError: nobody wants the rows any longer.
        """
        ready: list[Any] = api.wait(refs, timeout=LIVE_S)[0]
        if self._left is not None and self._left.is_set():
            raise CancelledError
        return ready


@functools.lru_cache(maxsize=1)
def _resources(program: str, second: int) -> dict[str, float]:
    """Return what the mesh has. The node is asked once a second at most: that takes as long as a run of ten rows."""
    return cluster.cluster_resources()


def blocks_of(
    node: Node, settings: Settings, rows_max: int | None = None, *, may_be_few: bool = False, is_held: bool = False
) -> Iterator[Block]:
    """Run a plan, and yield its blocks in their order. Closing the iterator ends all tasks of the run.

    Args:
        rows_max: so many rows are enough; more may come.
        may_be_few: little data may come in one block, though several could be worked on at once.
        is_held: the caller keeps all blocks, and uses none before the last is there.
    """
    settings.task_cpus = max(settings.task_cpus, task_cpus(node))
    if isinstance(node, Held):
        yield from node.blocks
    elif isinstance(node, Union):
        for one in node.inputs:
            yield from blocks_of(one, settings, rows_max, is_held=is_held)
    elif isinstance(node, Limit):
        yield from _limited(node, settings)
    else:
        source, line = fuse(node, settings.cpus)
        settings.modules = max(settings.modules, _needed(source, line), key=len)
        sizes = _sizes(line, settings, may_be_few)
        if isinstance(source, Read) and rows_max is None:
            guessed = _guessed(source, line, settings, sizes, is_held or may_be_few)
            if guessed is not None:
                while guessed:
                    yield guessed.popleft()
                return
        line = _with_common_types(source, line, settings, sizes)
        pieces = pieces_of(source, settings, sizes)
        if not any(one.steps for one in line):
            for piece in pieces:  # what is a block already needs no task
                if piece.make is not as_they_are or len(piece.blocks) != 1:
                    pieces = itertools.chain([piece], pieces)
                    break
                yield piece.blocks[0]
        yield from _Run(pieces, line, settings, rows_max, source if isinstance(source, Read) else None).blocks()


def _guessed(source: Read, line: list[Chain], settings: Settings, sizes: Sizes, is_held: bool) -> deque[Block] | None:
    """Run a line with the schema of the first rows, which spares the survey. Return None if that was not enough.

    Nothing may show of a run that is given up, so the line neither writes nor calls a function of the user, and its
    blocks are held back. Unless the caller holds them anyway, they must fit into the budget.
    """
    steps = [step for chain in line for step in chain.steps]
    is_held = is_held or any(step.reduces for step in steps)
    may_write = not is_held and any(step.whole for step in steps)
    if source.guess is None or may_write or any(step.is_users for step in steps):
        return None
    pieces = source.guess(sizes)
    if pieces is None:
        return None
    if not is_held and (any(one.is_once for one in pieces) or sum(one.bytes for one in pieces) > settings.budget_bytes):
        return None
    report = settings.report
    before = [*report.counts], {**report.left_out}
    try:
        return deque(_Run(iter(pieces), line, settings, None, source, may_skip=False).blocks())
    except (TaskError, ValueError, TypeError, KeyError):  # if the error is a real one, the next run has it too
        report.counts, report.left_out = before
        return None


def _with_common_types(source: Node, line: list[Chain], settings: Settings, sizes: Sizes) -> list[Chain]:
    """Return a line that first makes floats of the integers that it divides, if other blocks are known to have floats.

    What is not known in advance is left to `_Run._check_divisions`.
    """
    first = line[0]
    divided = {name for step in first.steps for name in step.divides}
    if not divided or first.steps[0].is_users or isinstance(source, Read):
        return line
    names = [name for name in blocks.widened(_known_schemas(source, settings, sizes)) if name in divided]
    step = chains.Step("common types", functools.partial(_as_floats, names), keeps_rows=True)
    return [replace(first, steps=(step, *first.steps)), *line[1:]] if names else line


def _as_floats(names: list[str], table: Any, task: chains.Task) -> Any:
    return blocks.as_floats(table, names)


def _known_schemas(node: Node, settings: Settings, sizes: Sizes) -> list[Any]:
    """Return those schemas of the blocks of a plan that can be found without running a step."""
    if isinstance(node, Held):
        return [block.schema for block in node.blocks if block.rows]
    if isinstance(node, Union):
        return [schema for one in node.inputs for schema in _known_schemas(one, settings, sizes)]
    if isinstance(node, Read) and node.survey is not None:
        _survey(node, node.survey, settings, sizes)
        return [node.survey.schema()]
    return [node.schema()] if isinstance(node, Read) and node.schema is not None else []


def _needed(source: Node, line: list[Chain]) -> tuple[str, ...]:
    """Return the modules that the tasks of a line of chains are likely to need. A worker imports others by itself."""
    steps = [step for chain in line for step in chain.steps]
    # Rows often hold lists and dicts, for which Arrow imports pandas. So do most libraries of models.
    wants_pandas = (isinstance(one, chains.Rows) or getattr(one, "batch_format", "") == "pandas" for one in steps)
    if "pandas" in sys.modules or any(wants_pandas) or any(chain.resources.pool for chain in line):
        return NEEDED
    is_in_memory = isinstance(source, Held) or (isinstance(source, Read) and source.files is None)
    return FOR_FUNCTIONS if is_in_memory and all(step.is_users for step in steps) else FOR_KERNELS


def _sizes(line: list[Chain], settings: Settings, may_be_few: bool) -> Sizes:
    """Return how the source of a line of chains is cut."""
    steps = [step for chain in line for step in chain.steps]
    places = 1
    if any(step.is_users for step in steps) or not may_be_few:
        places = max(settings.readers, *(chain.resources.places(settings.cpus) for chain in line))
        # What follows, as a model or a loop, works on the first half of the rows while the second is made. And a
        # reader that dies is noticed by the block that waits for it.
        places *= 2 if len(line) > 1 or settings.is_followed else 1
    most = min(LARGE_PIECE_BYTES, settings.block_bytes)
    are_large = any(step.whole for step in steps) or (may_be_few and not steps)
    batch = next((chain.least_rows for chain in line if chain.least_rows), 1)
    are_seen = any(step.gathers for step in steps) or not (steps or settings.readers)
    # A function that takes batches as they come must get the same ones, whether they are counted, taken or written.
    takers = [step for step in steps if step.is_users and step.gathers]
    usual = most if are_large and not takers else min(PIECE_BYTES, most)
    batches = usual if takers and line[0].steps and takers[0] is steps[0] else 0
    if batches and len(takers) == 1 and are_large:
        batches = most
    elif batches and steps[-1].reduces and not any(step.is_users for step in steps[1:]):
        batches = min(REDUCED_PIECE_BYTES, most)
    return Sizes(settings.cpus, usual, most, batch, places, are_seen, batches)


def pieces_of(node: Node, settings: Settings, sizes: Sizes) -> Iterator[Piece]:
    """Yield what the first tasks of a line of steps work on."""
    if isinstance(node, Read):
        if node.survey is not None:
            _survey(node, node.survey, settings, sizes)
        yield from node.pieces(sizes)
    elif isinstance(node, Exchange):
        inputs = [blocks_of(one, settings, may_be_few=node.needs_rows) for one in node.inputs]
        yield from node.function(*inputs, settings)
    else:
        yield from map(Piece.of, blocks_of(node, settings))


def _survey(node: Read, survey: Survey, settings: Settings, sizes: Sizes) -> None:
    """Complete the survey of a source, unless an earlier run has."""
    line = [Chain((chains.Step(f"{node.name}: columns", same),), Resources())]
    while looks := survey.looks(sizes):
        if survey.is_small:
            with node.warnings.collecting():
                tables = [table for piece in looks for table in piece.make()]
        else:
            run = _Run(iter(looks), line, settings, None, node, may_skip=False, keeps_order=True)
            tables = [block.table() for block in run.blocks()]
        survey.hear(results_of(tables))


def _limited(node: Limit, settings: Settings) -> Iterator[Block]:
    missing = node.rows
    source = blocks_of(node.input, settings, max(1, missing))  # of no rows the columns are still wanted
    try:
        for block in source:
            yield block.view(0, min(missing, block.rows))
            missing -= block.rows
            if missing <= 0:
                return
    finally:
        source.close()  # type: ignore[attr-defined]  # it is a generator


class Server:
    """The actor that runs the steps of a class, which are made at the first call: their error is that of a call.

    Args:
        keeps: two hosts get each block, as the mesh cannot make again what an actor gave.
    """

    def __init__(self, steps: tuple[chains.Step, ...], rows_max: int | None, keeps: bool) -> None:
        self._steps, self._rows_max, self._keeps = steps, rows_max, keeps
        self._is_made = False
        self._making = threading.Lock()
        memory.begin()

    def work(self, parts: Any, task: chains.Task, *tables: Any) -> Any:
        """Return the block that the steps make of pieces, and its Made."""
        with self._making:
            if not self._is_made:
                self._steps = tuple(step.ready() for step in self._steps)
                self._is_made = True
        return chains.work(self._steps, tables_of(parts, tables), task, self._rows_max, keeps=self._keeps)


@dataclass(slots=True, eq=False)
class Work:
    """The function of the tasks of a chain. As an object of a class it is pickled faster than as a closure."""

    steps: tuple[chains.Step, ...]
    rows_max: int | None
    __preload__: tuple[str, ...]
    has_run: bool = False  # in this worker, which keeps the function for later runs

    def __call__(self, parts: Any, task: chains.Task, *tables: Any) -> Any:
        """Return the block that the steps make of pieces, and its Made."""
        if not self.has_run:
            self.has_run = True
            memory.begin()
        return chains.work(self.steps, tables_of(parts, tables), task, self.rows_max)


class _Tasks:
    """Runs a chain in tasks."""

    def __init__(self, chain: Chain, settings: Settings, rows_max: int | None) -> None:
        options = settings.options_for(dict(chain.resources.options))
        decorator = remote(**{"name": chain.name, **options, "num_returns": 2})
        self._function = decorator(Work(chain.steps, rows_max, settings.modules))
        self.slots = chain.resources.limit or settings.ahead * chain.resources.places(settings.cpus)

    def submit(self, parts: Any, task: chains.Task, refs: list[Any]) -> Any:
        """Start a task, and return the refs of its block and of its Made."""
        return self._function.remote(parts, task, *refs)

    def done(self, made: Any) -> None:
        """Hear that a task has ended."""

    def grow(self, is_short: bool) -> list[Any]:
        """Return refs that are ready when there are more slots."""
        return []

    def end(self) -> None:
        """Let go of what it has."""


_booked: "weakref.WeakKeyDictionary[_Actors, float]" = weakref.WeakKeyDictionary()  # CPUs, of all runs of this process
_booking = threading.RLock()  # a run that is dropped ends wherever garbage is collected


class _Actors:
    """Runs a chain in actors, each with few calls at once. There are more of them when blocks wait."""

    def __init__(self, chain: Chain, settings: Settings, rows_max: int | None) -> None:
        assert chain.resources.pool is not None
        self._least, self._most = chain.resources.pool[0], chain.resources.places(settings.cpus)
        options = dict(chain.resources.options)
        self._ahead = chain.resources.ahead or max(AHEAD, options.get("max_concurrency", 1))
        cpus = options.pop("num_cpus", None)
        with _booking:  # else they might leave too few to the tasks that feed them
            if cpus and sum(_booked.values()) + self._most * cpus + settings.task_cpus <= settings.cpus:
                options["num_cpus"], _booked[self] = cpus, self._most * cpus
        options = {"max_restarts": -1, "max_task_retries": RETRIES} | settings.options_for(options)
        made: Any = remote(type(chain.name, (Server,), {"__preload__": settings.modules})).options(**options)
        facts = chain.steps, rows_max, chains.hosts() > 1
        self._make: Callable[[], Any] = lambda: made.remote(*facts)
        self._starting: dict[Any, Any] = {}  # {ref that is ready when the actor is: actor}
        self._busy: dict[Any, int] = {}  # {actor: its calls}
        self._calls: dict[Any, Any] = {}  # {ref of a Made: the actor that makes it}
        self.slots = 0

    def grow(self, is_short: bool) -> list[Any]:
        """Make the actors that are missing, take in those that have started, and return refs of those that have not.

        Args:
            is_short: blocks wait, and all actors are busy.
        """
        size = len(self._busy) + len(self._starting)
        wanted = self._least if size < self._least else size + (is_short and not self._starting and size < self._most)
        for _ in range(wanted - size):
            actor = self._make()
            self._starting[actor.__zmesh_ready__.remote()] = actor
        if self._starting:
            for ref in api.wait(list(self._starting), num_returns=len(self._starting), timeout=0)[0]:
                api.get(ref)
                self._busy[self._starting.pop(ref)] = 0
                self.slots += self._ahead
        return list(self._starting)

    def submit(self, parts: Any, task: chains.Task, refs: list[Any]) -> Any:
        """Call the actor that has least to do."""
        actor = min(self._busy, key=lambda one: self._busy[one])
        self._busy[actor] += 1
        block, made = actor.work.options(num_returns=2).remote(parts, task, *refs)
        self._calls[made] = actor
        return block, made

    def done(self, made: Any) -> None:
        """Hear that a call has ended."""
        self._busy[self._calls.pop(made)] -= 1

    def end(self) -> None:
        """End the actors: at once if they still work."""
        for actor, calls in self._busy.items():
            if calls:
                kill(actor)
        self._busy.clear()
        self._starting.clear()
        with _booking:
            _booked.pop(self, None)


class _Run:
    """A line of chains at work.

    Args:
        source: Where the pieces are from, if that is a source.
        may_skip: `max_errored_blocks` applies.
        keeps_order: Blocks come in order, whatever the settings say.
    """

    def __init__(
        self,
        pieces: Iterator[Piece],
        line: list[Chain],
        settings: Settings,
        rows_max: int | None,
        source: Read | None,
        *,
        may_skip: bool = True,
        keeps_order: bool = False,
    ) -> None:
        self._pieces, self._settings, self._source = pieces, settings, source.name if source else ""
        self._warnings, self._may_skip = source.warnings if source else Warnings(), may_skip
        caps = [None] * (len(line) - 1) + [rows_max]  # only what the last chain makes counts
        self._workers = [
            (_Actors if chain.resources.pool else _Tasks)(chain, settings, cap)
            for chain, cap in zip(line, caps, strict=True)
        ]
        self._flow = Flow(
            [Stage(worker.slots, chain.least_rows) for worker, chain in zip(self._workers, line, strict=True)],
            settings.budget_bytes,
            keeps_order=keeps_order or settings.keeps_order,
            window=None if rows_max is None else 1,
        )
        self._is_short = rows_max is not None  # what is there may be all that is wanted
        self._calls: dict[Any, tuple[Any, Start]] = {}  # {ref of a Made: (ref of its block, what was started)}
        self._divisions: dict[tuple[int, str], bool] = {}  # see chain.note_division
        self._counts = settings.report.add([chain.name for chain in line])

    def blocks(self) -> Iterator[Block]:
        """Yield the blocks."""
        patience_s = LIVE_S  # an error is raised when the tasks beside it have ended, as they may write files
        ready: list[Any] = []
        try:
            while not self._flow.is_over:
                waits = self._grow()
                self._hear(ready)
                ready = []
                block = self._flow.take() if self._is_short else None
                if block is None:
                    self._submit()
                    block = self._flow.take()
                if block is not None:
                    self._settings.report.hide()
                    yield block
                elif self._calls or waits:
                    ready = self._settings.wait([*self._calls, *waits])
                    self._tell()
        except GeneratorExit:
            patience_s = 0
            raise
        finally:
            self._end(patience_s)

    def _tell(self) -> None:
        """Tell the report who works and who waits."""
        for index, (count, stage) in enumerate(zip(self._counts, self._flow.stages, strict=True)):
            count.running, count.waiting = stage.running, len(stage.waiting) + len(stage.again)
            count.wants = "" if stage.running else self._flow.wanted_by(index)
        self._settings.report.show()

    def _grow(self) -> list[Any]:
        waits = []
        for worker, stage in zip(self._workers, self._flow.stages, strict=True):
            waits += worker.grow(bool(stage.waiting) and stage.running >= stage.slots)
            stage.slots = worker.slots
        return waits

    def _submit(self) -> None:
        """Start what the flow says, and hand it pieces as long as it wants more."""
        flow = self._flow
        while True:
            while flow.wants():
                piece = next(self._pieces, None)
                if piece is None:
                    flow.end()
                else:
                    flow.add(piece)
            start = flow.start()
            if start is None:
                return
            items = [Piece.of(one) if isinstance(one, Block) else one for one in start.items]
            parts, refs = parts_of(items)
            task = chains.Task(
                start.number, start.part, start.row, items[0].where, not refs, first=start.first,
                is_once=items[0].is_once, has_batches=items[0].has_batches, block_bytes=self._settings.block_bytes,
                most_bytes=self._settings.most_bytes(sum(item.bytes for item in items)),
            )  # fmt: skip
            block, made = self._workers[start.stage].submit(parts, task, refs)
            self._calls[made] = block, start

    def _hear(self, ready: list[Any]) -> None:
        """Tell the flow which tasks have ended. Of `ready` that is known."""
        calls = list(self._calls)
        if calls and calls != ready:
            calls = api.wait(calls, num_returns=len(calls), timeout=0)[0]
        for ref in calls:
            block, start = self._calls[ref]
            try:
                made: chains.Made = api.get(ref)
            except Exception as error:
                # An exception whose class cannot be subclassed is no TaskError.
                of_function = not isinstance(error, MeshError) and isinstance(error.__cause__, RemoteTraceback)
                if not (of_function or isinstance(error, TaskError)):
                    if isinstance(error, ActorError | StoreFullError | WorkerDiedError):
                        name, where = self._counts[start.stage].name, self._file_of(start)
                        error.add_note(f"zmesh.data: it ran {name}{where and f' for {where}'}")
                    raise
                if self._settings.errors_left == 0 or not self._may_skip:
                    raise
                self._settings.errors_left -= 1
                told = {"file": self._file_of(start), "row": None, "text": str(error)}
                nothing = blocks.unite([])
                made = chains.Made([Block(api.put(nothing), 0, 0, nothing.schema)], None, 0.0, [(None, told)])
            del self._calls[ref]
            self._workers[start.stage].done(ref)
            self._counts[start.stage].add(made)
            self._check_divisions(made)
            for topic, message in made.warnings:
                self._warnings.log(topic, message)
            for row, one in made.left_out:
                self._settings.report.left_out[id(self), start.stage, start.number, row, *one.values()] = one
            used = [part for item in start.items for part in ((item,) if isinstance(item, Block) else item.blocks)]
            places = {one.where for one in used} or {start.items[0].where or self._source}
            needs, where = needs_of(used), places.pop() if len(places) == 1 else ""
            found = [replace(one, ref=one.ref or block, needs=needs, where=where) for one in made.blocks]
            self._flow.done(start, found, made.rest)

    def _check_divisions(self, made: chains.Made) -> None:
        """Raise a SchemaError if a division has dropped remainders in one block and kept them in another."""
        for step, expression, is_truncated in made.divisions:
            if self._divisions.setdefault((step, expression), is_truncated) != is_truncated:
                raise SchemaError(
                    f"{expression} divides integers in some blocks, which drops the remainder, and fractions in "
                    'others: write cast("float64") on the column before dividing, or // to round down everywhere'
                )

    def _file_of(self, start: Start) -> str:
        """Return the file or whatever else a task worked on; "" if no more is known than the name of the source."""
        where: str = start.items[0].where
        return "" if where == self._source else where

    def _end(self, patience_s: float) -> None:
        """End what still runs: the caller needs no more, or a task has failed. Wait for that so long at most."""
        close = getattr(self._pieces, "close", None)
        if close is not None:
            close()
        calls, self._calls = list(self._calls), {}
        for ref in calls:
            api.cancel(ref)
        for worker in self._workers:
            worker.end()
        if calls:
            for ref in api.wait(calls, num_returns=len(calls), timeout=patience_s)[0]:
                try:
                    api.get(ref)  # else the session would print errors that nobody reads
                except Exception:  # of the user's function, most likely
                    continue

"""Drives the `Scheduler`: submits the tasks that it assigns, and reports their results back to it."""

from collections import deque
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from zmesh._api import functions as api
from zmesh._api import internal
from zmesh.data._engine import release_changes
from zmesh.data._engine.chain import TaskResult
from zmesh.data._engine.missing_columns import ColumnTracker
from zmesh.data._engine.optimizer import Chain
from zmesh.data._engine.pieces import (
    Block,
    Piece,
    lineage_refs_of,
    pack_pieces,
    pass_through,
)
from zmesh.data._engine.plan import Read
from zmesh.data._engine.report import REFRESH_INTERVAL_S, SourceWarnings
from zmesh.data._engine.scheduler import Assignment, Scheduler, Stage
from zmesh.data._engine.schemas import concat_tables
from zmesh.data._engine.settings import (
    TASKS_IN_FLIGHT,
    RunSettings,
)
from zmesh.data._engine.task_context import TaskContext
from zmesh.data._engine.workers import (
    ActorPool,
    TaskPool,
)
from zmesh.data._types import (
    SkippedRecord,
)
from zmesh.exceptions import (
    ActorError,
    MeshError,
    RemoteTraceback,
    SchemaError,
    StoreFullError,
    TaskError,
    WorkerDiedError,
)


class Pipeline:
    """One streaming execution of consecutive chains.

    Args:
        source: The source operator of the pieces, if they come from one.
        may_skip: `max_errored_blocks` applies.
        keeps_order: Yield blocks in order, whatever the settings say.
    """

    def __init__(
        self,
        pieces: Iterator[Piece],
        line: list[Chain],
        settings: RunSettings,
        rows_max: int | None,
        source: Read | None,
        *,
        may_skip: bool = True,
        keeps_order: bool = False,
    ) -> None:
        self._line, self._columns = line, [ColumnTracker() for _ in line]
        self._arrived = [0] * len(line)  # blocks of several batches, for each stage
        self._pieces, self._settings, self._source = pieces, settings, source.name if source else ""
        self._warnings, self._may_skip = source.warnings if source else SourceWarnings(), may_skip
        caps = [None] * (len(line) - 1) + [rows_max]  # only what the last chain makes counts
        self._workers = [
            (ActorPool if chain.resources.pool else TaskPool)(chain, settings, cap)
            for chain, cap in zip(line, caps, strict=True)
        ]
        self._scheduler = Scheduler(
            [Stage(worker.slots, chain.min_rows) for worker, chain in zip(self._workers, line, strict=True)],
            settings.budget_bytes,
            keeps_order=keeps_order or settings.keeps_order,
            window=None if rows_max is None else 1,
        )
        self._done = 0  # the finished tasks of the first stage
        self._is_paused = False  # the consumer has not asked for the next block, so more hosts would get no task
        self._is_short = rows_max is not None  # what is there may be all that is wanted
        self._calls: dict[
            Any, tuple[Any, Assignment]
        ] = {}  # {ref of a TaskResult: (ref of its block, what was started)}
        self._divisions: dict[tuple[int, str], bool] = {}  # see record_division
        self._stats = settings.report.add([chain.name for chain in line])

    def blocks(self) -> Iterator[Block]:
        """Yield the blocks."""
        timeout_s = (
            REFRESH_INTERVAL_S  # an error is raised when the tasks beside it have ended, as they may write files
        )
        ready: list[Any] = []
        held: deque[Block] = deque()
        if self._settings.pool_cpus:
            internal.watch_backlog(self._backlogs)
        try:
            while not self._scheduler.is_finished:
                waits = self._grow()
                self._collect_results(ready)
                ready = []
                block = self._scheduler.take() if self._is_short else None
                if block is None:
                    self._submit()
                    block = self._scheduler.take()
                if block is not None:
                    self._settings.report.hide()
                    held.append(block)
                    while held and not any(one.is_waiting for one in self._columns):
                        self._is_paused = True
                        yield held.popleft()
                        self._is_paused = False
                elif self._calls or waits:
                    ready = self._settings.wait([*self._calls, *waits])
                    self._update_stats()
            for tracker in self._columns:
                tracker.check(self._settings.has_unknown_columns)
            yield from held
        except GeneratorExit:
            timeout_s = 0
            raise
        finally:
            self._end(timeout_s)

    def _backlogs(self) -> list[internal.Backlog]:
        """Return the pieces that wait only for the memory budget, which more hosts would raise."""
        if self._is_paused:
            return []
        stage, options = self._scheduler.stages[0], dict(self._line[0].resources.options)
        is_plain = self._line[0].resources.pool is None and options.keys() <= {"num_cpus"}
        if not (
            is_plain and stage.waiting and stage.running < stage.slots and self._settings.has_all_cpus(stage.running)
        ):
            return []
        # The source was asked for at least one piece for each CPU that pools may add.
        unread = 0 if stage.input_ended else max(0, self._settings.pool_cpus - self._done - stage.running)
        needs = {"CPU": options.get("num_cpus", 1)}
        return [internal.Backlog(needs, max(len(stage.waiting), unread), self._done, has_more=not stage.input_ended)]

    def _update_stats(self) -> None:
        """Update the statistics with the running and queued work of each stage."""
        for index, (count, stage) in enumerate(zip(self._stats, self._scheduler.stages, strict=True)):
            count.running, count.waiting = stage.running, len(stage.waiting) + len(stage.continuations)
            count.blocked_on = "" if stage.running else self._scheduler.blocked_on(index)
        self._settings.report.show()

    def _grow(self) -> list[Any]:
        self._settings.follow_mesh()
        self._scheduler.budget_bytes = self._settings.budget_bytes
        waits = []
        for worker, stage in zip(self._workers, self._scheduler.stages, strict=True):
            waits += worker.grow(bool(stage.waiting) and stage.running >= stage.slots)
            stage.slots = worker.slots
        return waits

    def _submit(self) -> None:
        """Submit the tasks that the scheduler assigns, and feed it pieces while it needs input."""
        scheduler = self._scheduler
        while True:
            while scheduler.needs_input():
                piece = next(self._pieces, None)
                if piece is None:
                    scheduler.end()
                elif piece.load is pass_through and len(piece.blocks) == 1 and self._line[0].resources.pool:
                    for block in self._spread(0, piece.blocks[0]):
                        scheduler.add(Piece.of(block))
                else:
                    scheduler.add(piece)
            start = scheduler.start()
            if start is None:
                return
            items = [Piece.of(one) if isinstance(one, Block) else one for one in start.items]
            parts, refs = pack_pieces(items)
            task = TaskContext(
                start.number,
                start.part,
                start.row,
                items[0].origin,
                not refs,
                first=start.first,
                is_earlier_release=False,
                is_single_task=items[0].is_single_task,
                has_batches=items[0].has_batches,
                block_bytes=self._settings.block_bytes,
                max_bytes=self._settings.max_bytes(sum(item.bytes for item in items)),
            )
            block, result = self._workers[start.stage].submit(parts, task, refs)
            self._calls[result] = block, start

    def _collect_results(self, ready: list[Any]) -> None:
        """Report finished tasks to the scheduler. Those in `ready` are known to have finished."""
        calls = list(self._calls)
        if calls and calls != ready:
            calls = api.wait(calls, num_returns=len(calls), timeout=0)[0]
        for ref in calls:
            block, start = self._calls[ref]
            try:
                result: TaskResult = api.get(ref)
            except Exception as error:
                # An exception whose class cannot be subclassed is no TaskError.
                of_function = not isinstance(error, MeshError) and isinstance(error.__cause__, RemoteTraceback)
                if not (of_function or isinstance(error, TaskError)):
                    if isinstance(error, ActorError | StoreFullError | WorkerDiedError):
                        name, origin = self._stats[start.stage].name, self._file_of(start)
                        error.add_note(f"zmesh.data: while running {name}{origin and f' for {origin}'}")
                    raise
                if self._settings.errors_left == 0 or not self._may_skip:
                    raise
                self._settings.errors_left -= 1
                entry: SkippedRecord = {"file": self._file_of(start), "row": None, "text": str(error)}
                nothing = concat_tables([])
                result = TaskResult([Block(api.put(nothing), 0, 0, nothing.schema)], None, 0.0, [(None, entry)])
            del self._calls[ref]
            self._done += not start.stage
            self._workers[start.stage].done(ref)
            self._stats[start.stage].add(result)
            self._check_divisions(result)
            self._columns[start.stage].add(result.columns)
            for topic, message in result.warnings:
                if topic == release_changes.TOPIC:
                    release_changes.log(message)
                else:
                    self._warnings.log(topic, message)
            for row, one in result.skipped:
                self._settings.report.skipped[id(self), start.stage, start.number, row, *one.values()] = one
            used = [part for item in start.items for part in ((item,) if isinstance(item, Block) else item.blocks)]
            origins = {one.origin for one in used} or {start.items[0].origin or self._source}
            lineage_refs, origin = lineage_refs_of(used), origins.pop() if len(origins) == 1 else ""
            found = [
                replace(one, ref=one.ref or block, lineage_refs=lineage_refs, origin=origin) for one in result.blocks
            ]
            self._scheduler.done(
                start, [part for one in found for part in self._spread(start.stage + 1, one)], result.rest
            )

    def _spread(self, stage: int, block: Block) -> list[Block]:
        """Split the first blocks for an actor pool between batches, because there may be fewer blocks than actors."""
        chain = self._line[stage] if stage < len(self._line) else None
        if chain is None or chain.resources.pool is None or chain.steps[0].gathers or not block.rows:
            return [block]
        actors = chain.resources.parallelism(self._settings.cpus)
        self._arrived[stage] += block.rows > chain.min_rows
        parts = -(-TASKS_IN_FLIGHT * actors // max(1, self._arrived[stage])) if actors > 1 else 1
        return block.split(parts, chain.min_rows or 1)

    def _check_divisions(self, result: TaskResult) -> None:
        """Raise a SchemaError if a division has dropped remainders in one block and kept them in another."""
        for step, expression, is_truncated in result.divisions:
            if self._divisions.setdefault((step, expression), is_truncated) != is_truncated:
                raise SchemaError(
                    f"{expression} divides integers in some blocks, which drops the remainder, and floats in "
                    'others; use cast("float64") on the column before dividing, or // to round down everywhere'
                )

    def _file_of(self, start: Assignment) -> str:
        """Return the file or whatever else a task worked on; "" if no more is known than the name of the source."""
        origin: str = start.items[0].origin
        return "" if origin == self._source else origin

    def _end(self, timeout_s: float) -> None:
        """Cancel the remaining tasks, after a failure or an early stop, and wait up to `timeout_s` for them."""
        close = getattr(self._pieces, "close", None)
        if close is not None:
            close()
        calls, self._calls = list(self._calls), {}
        for ref in calls:
            api.cancel(ref)
        for worker in self._workers:
            worker.end()
        if calls:
            for ref in api.wait(calls, num_returns=len(calls), timeout=timeout_s)[0]:
                try:
                    api.get(ref)  # else the session would print errors that nobody reads
                except Exception:  # of the user's function, most likely
                    continue

"""Drives the `Scheduler`: submits the tasks that it assigns, and reports their results back to it."""

from collections import deque
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from zmesh._api import functions as api
from zmesh._api import internal
from zmesh.data._engine.base.aliases import SkippedRecord
from zmesh.data._engine.base.task_context import TaskContext
from zmesh.data._engine.execution.chain import TaskResult, check_divisions
from zmesh.data._engine.execution.handover import CUTOFF_S, Handover
from zmesh.data._engine.execution.missing_columns import ColumnTracker
from zmesh.data._engine.execution.report import REFRESH_INTERVAL_S, OperatorStats
from zmesh.data._engine.execution.scheduler import Assignment, Scheduler, Stage
from zmesh.data._engine.execution.settings import (
    TASKS_IN_FLIGHT,
    RunSettings,
)
from zmesh.data._engine.execution.workers import (
    ActorPool,
    TaskPool,
)
from zmesh.data._engine.optimizer import Chain
from zmesh.data._engine.plan import Read
from zmesh.data._engine.tables.pieces import (
    Block,
    Piece,
    lineage_refs_of,
    pack_pieces,
    pass_through,
)
from zmesh.data._engine.tables.schemas import concat_tables
from zmesh.exceptions import (
    ActorError,
    MeshError,
    RemoteTraceback,
    StoreFullError,
    TaskError,
    WorkerDiedError,
)


def _handover_workers(chain: Chain, settings: RunSettings) -> int:
    """Return `Stage.workers`."""
    if chain.keeps_blocks or not any(step.is_divisible for step in chain.steps) or not settings.may_hand_over:
        return 0
    return chain.resources.parallelism(settings.cpus if chain.resources.pool else settings.task_cpus_max())


class _ActorSplitter:
    """Splits the first blocks for an actor pool at batch boundaries, in case there are fewer blocks than actors."""

    def __init__(self, chains: list[Chain], cpus: int) -> None:
        self._chains, self._cpus = chains, cpus
        self._large_blocks_seen = [0] * len(chains)  # per stage, the input blocks with more than one batch

    def split(self, stage: int, block: Block) -> list[Block]:
        """Return the inputs of a stage for one block."""
        chain = self._chains[stage] if stage < len(self._chains) else None
        if chain is None or chain.resources.pool is None:
            return [block]
        if chain.steps[0].gathers or chain.keeps_blocks or not block.rows:
            return [block]
        actors = chain.resources.parallelism(self._cpus)
        self._large_blocks_seen[stage] += block.rows > chain.min_rows
        parts = -(-TASKS_IN_FLIGHT * actors // max(1, self._large_blocks_seen[stage])) if actors > 1 else 1
        return block.split(parts, chain.min_rows or 1)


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
        chains: list[Chain],
        settings: RunSettings,
        rows_max: int | None,
        source: Read | None,
        *,
        may_skip: bool = True,
        keeps_order: bool = False,
    ) -> None:
        self._chains, self._columns = chains, [ColumnTracker() for _ in chains]
        self._pieces, self._settings, self._source_name = pieces, settings, source.name if source else ""
        self._may_skip = may_skip
        row_limits = [None] * (len(chains) - 1) + [rows_max]  # the limit applies only to the output of the last chain
        self._workers = [
            (ActorPool if chain.resources.pool else TaskPool)(chain, settings, row_limit)
            for chain, row_limit in zip(chains, row_limits, strict=True)
        ]
        stages = [
            Stage(worker.slots, chain.min_rows, _handover_workers(chain, settings) if row_limit is None else 0)
            for worker, chain, row_limit in zip(self._workers, chains, row_limits, strict=True)
        ]
        self._splitter = _ActorSplitter(chains, settings.cpus)
        self._scheduler = Scheduler(
            stages,
            settings.budget_bytes,
            keeps_order=keeps_order or settings.keeps_order,
            window=None if rows_max is None else 1,
            looks_ahead=source is not None and stages[0].workers > 1,
            split=self._splitter.split,
        )
        self._finished_source_tasks = 0
        self._is_paused = False  # the consumer is not asking for blocks, so more hosts would not help
        self._has_row_limit = rows_max is not None  # a finished block may suffice, so yield it before submitting more
        self._calls: dict[Any, tuple[Any, Assignment]] = {}  # {ref of a TaskResult: (ref of its block, assignment)}
        self._divisions: dict[tuple[int, str], bool] = {}  # see record_division
        self._stats = [OperatorStats.of_chain(chains[0].name, self._source_name)]
        self._stats += [OperatorStats(chain.name) for chain in chains[1:]]
        self._is_in_report = False

    def blocks(self) -> Iterator[Block]:
        """Run the pipeline, and yield its output blocks. Closing the iterator cancels the remaining tasks."""
        # Before an error is raised, wait briefly for the other tasks to end, because they may still write files.
        timeout_s = REFRESH_INTERVAL_S
        ready: list[Any] = []
        withheld: deque[Block] = deque()
        if self._settings.pool_cpus:
            internal.watch_backlog(self._backlogs)
        try:
            pools = [worker for worker in self._workers if isinstance(worker, ActorPool)]
            if self._source_name and pools and pools[0] is not self._workers[0]:
                # Starting actors hold CPUs. One suffices to begin the imports, and the source is read meanwhile.
                pools[0].add_actor()
                self._submit()
            while not self._scheduler.is_finished:
                startup_refs = self._grow()
                self._collect_results(ready)
                ready = []
                block = self._scheduler.take() if self._has_row_limit else None
                if block is None:
                    self._submit()
                    block = self._scheduler.take()
                if block is not None:
                    self._settings.report.hide()
                    withheld.append(block)
                    while withheld and not any(tracker.is_waiting for tracker in self._columns):
                        self._is_paused = True
                        yield withheld.popleft()
                        self._is_paused = False
                elif self._calls or startup_refs:
                    ready = self._settings.wait([*self._calls, *startup_refs])
                    self._update_stats()
            for tracker in self._columns:
                tracker.check(self._settings.join_columns)
            yield from withheld
        except GeneratorExit:
            timeout_s = 0
            raise
        finally:
            self._end(timeout_s)

    def _backlogs(self) -> list[internal.Backlog]:
        """Report to autoscaling pools the pieces that are blocked only by the memory budget, which more hosts raise."""
        if self._is_paused:
            return []
        stage, options = self._scheduler.stages[0], dict(self._chains[0].resources.options)
        is_plain = self._chains[0].resources.pool is None and options.keys() <= {"num_cpus"}
        if not (
            is_plain and stage.waiting and stage.running < stage.slots and self._settings.has_all_cpus(stage.running)
        ):
            return []
        # The source was asked for at least one piece for each CPU that pools may add.
        unread = (
            0 if stage.input_ended else max(0, self._settings.pool_cpus - self._finished_source_tasks - stage.running)
        )
        needs = {"CPU": options.get("num_cpus", 1)}
        return [
            internal.Backlog(
                needs, max(len(stage.waiting), unread), self._finished_source_tasks, has_more=not stage.input_ended
            )
        ]

    def _update_stats(self) -> None:
        """Update the statistics with the running and queued work of each stage."""
        for index, (stats, stage) in enumerate(zip(self._stats, self._scheduler.stages, strict=True)):
            stats.running, stats.waiting = stage.running, len(stage.waiting) + len(stage.continuations)
            stats.blocked_on = "" if stage.running else self._scheduler.blocked_on(index)
        self._settings.report.show()

    def _grow(self) -> list[Any]:
        """Adapt the budget and the slots to the mesh, and return the readiness refs of actors that are starting."""
        self._settings.follow_mesh()
        self._scheduler.budget_bytes = self._settings.budget_bytes
        startup_refs = []
        for worker, stage in zip(self._workers, self._scheduler.stages, strict=True):
            startup_refs += worker.grow(bool(stage.waiting or stage.continuations) and stage.running >= stage.slots)
            stage.slots = worker.slots
        return startup_refs

    def _submit(self) -> None:
        """Submit the tasks that the scheduler assigns, and feed it pieces while it needs input."""
        scheduler = self._scheduler
        while True:
            while scheduler.needs_input():
                piece = next(self._pieces, None)
                if not self._is_in_report:  # the first piece has started the upstream operators, which are listed first
                    self._is_in_report = True
                    self._settings.report.add(*self._stats)
                if piece is None:
                    scheduler.end()
                elif piece.load is pass_through and len(piece.blocks) == 1 and self._chains[0].resources.pool:
                    for block in self._splitter.split(0, piece.blocks[0]):
                        scheduler.add(Piece.of(block))
                else:
                    scheduler.add(piece)
            assignment = scheduler.start()
            if assignment is None:
                return
            items = [Piece.of(item) if isinstance(item, Block) else item for item in assignment.items]
            parts, refs = pack_pieces(items)
            task = self._context_of(assignment, items, reads=not refs)
            block, result = self._workers[assignment.stage].submit(parts, task, refs)
            self._calls[result] = block, assignment

    def _context_of(self, assignment: Assignment, items: list[Piece], *, reads: bool) -> TaskContext:
        stage = self._scheduler.stages[assignment.stage]
        task = TaskContext(
            assignment.number,
            assignment.part,
            assignment.row,
            items[0].origin,
            reads,
            first=assignment.first,
            is_single_task=items[0].is_single_task,
            has_batches=items[0].has_batches,
            block_bytes=self._settings.block_bytes,
            max_bytes=self._settings.max_bytes(sum(item.bytes for item in items)),
            cutoff_s=CUTOFF_S if stage.may_hand_over else None,
            has_one_host=self._settings.has_one_host,
        )
        if assignment.handover is None:
            return task
        handover, part = assignment.handover
        piece = stage.handovers[handover][0].items[0]
        return replace(
            task,
            origin=piece.origin if isinstance(piece, Piece) else "",
            cutoff_s=part.cutoff_s,
            steps=range(part.start, part.stop),
            first_row=part.first_row,
            files=handover.files_of(part),
        )

    def _collect_results(self, ready: list[Any]) -> None:
        """Report finished tasks to the scheduler. Those in `ready` are known to have finished."""
        calls = list(self._calls)
        if calls and calls != ready:
            calls = api.wait(calls, num_returns=len(calls), timeout=0)[0]
        for ref in calls:
            block_ref, assignment = self._calls[ref]
            result = self._result_of(ref, assignment)
            del self._calls[ref]
            self._finished_source_tasks += not (assignment.stage or assignment.handover)
            self._workers[assignment.stage].done(ref, result)
            check_divisions(self._divisions, result)
            self._columns[assignment.stage].add(result.columns)
            for row, record in result.skipped:
                key = id(self), assignment.stage, assignment.number, row, *record.values()
                self._settings.report.skipped[key] = record
            self._pass_on(assignment, result, block_ref)

    def _result_of(self, ref: Any, assignment: Assignment) -> TaskResult:
        """Return the result of a finished task. It has no rows if user code has failed and that may be skipped."""
        try:
            result: TaskResult = api.get(ref)
        except Exception as error:
            # If the class of a user's exception cannot be subclassed, it arrives without being a TaskError.
            is_user_error = not isinstance(error, MeshError) and isinstance(error.__cause__, RemoteTraceback)
            if not (is_user_error or isinstance(error, TaskError)):
                if isinstance(error, ActorError | StoreFullError | WorkerDiedError):
                    name, origin = self._chains[assignment.stage].name, self._file_of(assignment)
                    error.add_note(f"zmesh.data: while running {name}{origin and f' for {origin}'}")
                raise
            if self._settings.errors_left == 0 or not self._may_skip:
                raise
            self._settings.errors_left -= 1
            entry: SkippedRecord = {"file": self._file_of(assignment), "row": None, "text": str(error)}
            empty = concat_tables([])
            return TaskResult([Block(api.put(empty), 0, 0, empty.schema)], None, 0.0, [(None, entry)])
        return result

    def _pass_on(self, assignment: Assignment, result: TaskResult, block_ref: Any) -> None:
        """Give the scheduler a task's blocks, with their lineage and origin. `block_ref` holds the last one."""
        inputs = [part for item in assignment.items for part in ((item,) if isinstance(item, Block) else item.blocks)]
        origins = {block.origin for block in inputs} or {assignment.items[0].origin or self._source_name}
        lineage_refs, origin = lineage_refs_of(inputs), origins.pop() if len(origins) == 1 else ""
        outputs = [
            replace(output, ref=output.ref or block_ref, lineage_refs=lineage_refs, origin=origin)
            for output in result.blocks
        ]
        leftovers = [
            replace(leftover, blocks=[replace(block, origin=origin) for block in leftover.blocks])
            for leftover in result.leftovers
        ]
        handover = None
        if leftovers and assignment.handover is None:
            steps = self._chains[assignment.stage].steps
            handover = Handover(steps, result.files, self._settings.block_bytes, assignment.part + 1)
        finished = self._scheduler.done(assignment, outputs, result.rest, leftovers, handover)
        self._stats[assignment.stage].add(result, finished)

    def _file_of(self, assignment: Assignment) -> str:
        """Return the file or other origin of a task's input, or "" if only the name of the source is known."""
        origin: str = assignment.items[0].origin
        return "" if origin == self._source_name else origin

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
                    api.get(ref)  # otherwise the session would report the error as unhandled
                except Exception:  # usually a cancellation, or an error of the user's function
                    continue

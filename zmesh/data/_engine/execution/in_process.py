"""Runs a small plan in the calling process, which needs no task and no node.

A plan qualifies if it runs no user code, has no task options, and reads little from memory or from mounted files. It
has no side effects then, so it is simply tried. If it outgrows the limits or raises an exception, the attempt is
discarded and the mesh runs the plan, and reports the error in its usual form.
"""

import functools
import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NoReturn

from zmesh import _system
from zmesh._api import functions as api
from zmesh.data._engine.base.task_context import TaskContext
from zmesh.data._engine.execution.chain import check_divisions, run_chain
from zmesh.data._engine.execution.missing_columns import ColumnTracker
from zmesh.data._engine.execution.report import OperatorStats, RunStats
from zmesh.data._engine.execution.settings import RunSettings, checked_limits
from zmesh.data._engine.formats.paths import LOCAL_BYTES_MAX
from zmesh.data._engine.operators import exchange
from zmesh.data._engine.operators.options import Resources
from zmesh.data._engine.optimizer import Chain
from zmesh.data._engine.optimizer.shared_plans import has_udf_expression
from zmesh.data._engine.plan import Apply, Exchange, Materialized, Node, Read, walk
from zmesh.data._engine.tables.pieces import Block, Piece
from zmesh.data.context import DataContext, RandomSeedConfig
from zmesh.runtime_context import get_runtime_context

MEMORY_BYTES_MAX = 32 << 20  # the limit on the input and on the output of each chain
_POLARS_THREAD = "polars-0"

_importing_pid = os.getpid()


class TooLargeError(Exception):
    """A plan needs more memory than the calling process should use, or needs tasks."""


class ProcessSettings(RunSettings):
    """The settings of an execution in the calling process. Nothing here starts or asks a node."""

    is_in_process = True

    def __init__(self, report: RunStats) -> None:
        context = DataContext.get_current()
        store_bytes = checked_limits(context).object_store_memory
        limits = MEMORY_BYTES_MAX, context.target_max_block_size, store_bytes and store_bytes // 2
        self.block_bytes = self.part_bytes = self.budget_bytes = int(min(filter(None, limits)))
        self.largest_bytes = self.block_bytes
        self.cpus, self.task_cpus = 1, 1.0
        self.readers, self.is_followed, self.keeps_order, self.errors_left = 0, False, True, 0
        self.join_columns = set()
        self.report = report

    def options_for(self, requested: dict[str, Any], *, has_libraries: bool = False) -> dict[str, Any]:
        """Refuse to prepare a task."""
        raise TooLargeError


def qualifies(root: Node) -> bool:
    """Return whether a plan should be tried in this process."""
    if os.environ.get("ZMESH_DATA_ON_MESH", "") not in ("", "0"):
        return False
    size = 0
    for node in walk(root):
        if isinstance(node, Materialized) or not _is_built_in(node):
            return False
        if isinstance(node, Read):
            source_bytes = node.local_bytes and node.local_bytes()
            if source_bytes is None:
                return False
            size += source_bytes
    return size <= LOCAL_BYTES_MAX and not has_udf_expression(root) and _is_main_process()


def _is_built_in(node: Node) -> bool:
    """Return whether an operator has no user code, task option or side effect, and ignores the number of CPUs."""
    if isinstance(node, Apply):
        return not (node.step.is_udf or node.step.whole) and node.resources == Resources()
    if not isinstance(node, Exchange):
        return True
    function = getattr(node.function, "func", None)
    arguments: Sequence[Any] = getattr(node.function, "args", ())
    if function is exchange.aggregate:
        return all(aggregation.kind != "python" for aggregation in arguments[1])
    has_changing_seed = any(isinstance(argument, RandomSeedConfig) for argument in arguments)
    return function is not exchange.shuffle_blocks and not has_changing_seed


def _is_main_process() -> bool:
    """Return whether this is the program's own process. In a forked one, the threads of polars may be missing."""
    multiprocessing = sys.modules.get("multiprocessing")
    if os.getpid() != _importing_pid or (multiprocessing and multiprocessing.parent_process()):
        return False
    if not api.is_initialized():
        return True
    context = get_runtime_context()
    return context.get_task_id() is None and context.get_actor_id() is None


@functools.cache
def guard_forks() -> None:
    """Have polars raise in the children that this process forks from now on. It would wait for its threads for ever."""
    threads: list[str] = []

    def note_threads() -> None:
        threads[:] = _system.thread_names()

    if _POLARS_THREAD not in _system.thread_names():  # otherwise the program has used polars itself
        os.register_at_fork(before=note_threads, after_in_child=lambda: _disable_polars(threads))


def _disable_polars(threads_of_parent: list[str]) -> None:
    if _POLARS_THREAD not in threads_of_parent:
        return

    def refuse(*_: Any, **__: Any) -> NoReturn:
        raise RuntimeError(
            "polars does not work in this forked process, because its parent has used it for a small dataset. Set "
            'ZMESH_DATA_ON_MESH=1, or use the start method "spawn" or "forkserver"'
        )

    for cls, native in ("LazyFrame", "_ldf"), ("DataFrame", "_df"), ("Series", "_s"):  # every method uses that
        setattr(getattr(sys.modules["polars"], cls), native, property(refuse, refuse))


def run_pieces(
    pieces: Iterable[Piece], chain: Chain, settings: RunSettings, rows_max: int | None, source: Read | None
) -> Iterator[Block]:
    """Do what a `Pipeline` does. The blocks hold their tables instead of refs.

    Raises:
        TooLargeError: The input or the output exceeds the budget.
    """
    pieces = list(pieces)
    if sum(piece.bytes for piece in pieces) > settings.budget_bytes:
        raise TooLargeError
    source_name = source.name if source else ""
    stats, columns = OperatorStats.of_chain(chain.name, source_name), ColumnTracker()
    settings.report.add(stats)
    divisions: dict[tuple[int, str], bool] = {}
    withheld: list[Block] = []
    for number, piece in enumerate(pieces):
        task = TaskContext(
            number,
            origin=piece.origin,
            reads=not piece.blocks,
            block_bytes=settings.block_bytes,
            max_bytes=settings.max_bytes(piece.bytes),
        )
        tables = piece.load(*[block.table() for block in piece.blocks])
        table, result = run_chain(chain.steps, tables, task, rows_max, store=_refuse)
        stats.add(result, result.blocks)
        if result.rest is not None or stats.bytes > settings.budget_bytes:
            raise TooLargeError
        check_divisions(divisions, result)
        columns.add(result.columns)
        for row, record in result.skipped:
            settings.report.skipped[id(stats), number, row, *record.values()] = record
        origins = {block.origin for block in piece.blocks} or {piece.origin or source_name}
        origin = origins.pop() if len(origins) == 1 else ""
        withheld += [Block(table, block.rows, block.bytes, block.schema, origin=origin) for block in result.blocks]
        if not columns.is_waiting:
            yield from exchange.drain(withheld)
    columns.check(settings.join_columns)
    yield from withheld


def _refuse(table: Any) -> Block:
    raise TooLargeError

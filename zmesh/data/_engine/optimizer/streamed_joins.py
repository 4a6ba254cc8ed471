"""Joins the large side of a join while it is being read, so that only the small side passes through the store.

A piece of such a join wraps a piece of the large side. It may be wrapped in turn, so one task can scan, filter, join
several times and aggregate.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from zmesh.data._engine import plan
from zmesh.data._engine.base.aliases import Frame, Table
from zmesh.data._engine.base.task_context import TaskContext
from zmesh.data._engine.computation import kernels, predicates
from zmesh.data._engine.computation.joins import Join
from zmesh.data._engine.computation.queries import Query, computed
from zmesh.data._engine.execution.chain import SMALL_TABLE_BYTES, coalesce_tables
from zmesh.data._engine.operators import exchange
from zmesh.data._engine.operators.operations import Filter
from zmesh.data._engine.operators.options import Resources
from zmesh.data._engine.operators.steps import Step
from zmesh.data._engine.optimizer.shared_plans import has_udf_expression
from zmesh.data._engine.plan import Apply, JoinNode, Node, Read
from zmesh.data._engine.tables.pieces import Block, LazyTable, Piece
from zmesh.data._engine.tables.schemas import concat_tables

SELECTIVITY = 0.3  # the fraction of rows that a condition is assumed to keep
STREAMED_ROWS_MIN = 500_000  # storing a smaller side is cheaper than indexing the other side in several tasks
PIECE_ROWS = 1_500_000  # the assumed number of rows in a piece of the large side
STORED_ROW_COST = 4  # the cost of storing and joining a row, relative to that of indexing it


def choose_side(node: JoinNode) -> int | None:
    """Return the side to stream if the other turns out to be small, or None if both must be stored."""
    rows = [_source_rows(child) for child in node.inputs]
    sizes = [
        count * _selectivity(child) if count >= STREAMED_ROWS_MIN else 0
        for child, count in zip(node.inputs, rows, strict=True)
    ]
    side = int(sizes[1] > sizes[0])
    is_allowed = node.join.how in (exchange.BROADCAST_RIGHT_TYPES, exchange.BROADCAST_LEFT_TYPES)[side]
    return side if is_allowed and sizes[side] else None


def is_worth_streaming(node: Node, small_rows: int) -> bool:
    """Return whether indexing the small side in every task costs less than storing the rows of this side.

    The former grows with the product of both sizes.
    """
    rows = _source_rows(node)
    return small_rows * rows / PIECE_ROWS <= STORED_ROW_COST * (rows * _selectivity(node) + small_rows)


def _selectivity(node: Node) -> float:
    """Estimate the fraction of its largest source that a plan keeps. A wrong estimate only costs time."""
    filters = [
        operator.operation
        for operator in plan.walk(node)
        if isinstance(operator, Apply) and isinstance(operator.operation, Filter)
    ]
    return float(SELECTIVITY ** sum(len(predicates.conjuncts(operation.condition)) for operation in filters))


def _source_rows(node: Node) -> int:
    """Return the rows of the largest source that a plan can stream with one schema, or 0 if there is none."""
    if plan.is_uneven(node) or has_udf_expression(node):  # a task that resumes a piece would repeat its calls
        return 0
    while isinstance(node, Apply):
        if node.operation is None or node.resources != Resources() or node.step.divides:
            return 0
        node = node.input
    if isinstance(node, JoinNode):
        is_filter = node.join.how.endswith(("semi", "anti"))
        return max(map(_source_rows, [node.inputs[node.join.how.startswith("right")]] if is_filter else node.inputs))
    return node.count() if isinstance(node, Read) and node.count is not None else 0


def joined_piece(piece: Piece, steps: Sequence[Step], join: Join, side: int, small: Sequence[Block]) -> Piece:
    """Return the piece that applies steps to a piece of one side, and joins the result with the other side."""
    load = partial(_load, piece.load, steps, replace(join, streamed_side=side), len(small))
    return Piece(load, (*small, *piece.blocks), None, piece.bytes, is_single_task=piece.is_single_task)


def _load(
    load: Callable[..., Iterable[Any]], steps: Sequence[Step], join: Join, small_count: int, *tables: Table
) -> Iterator[Table | Frame | LazyTable | Query]:
    small = concat_tables(tables[:small_count])
    small = kernels.as_frame(small) if kernels.fits_frame(small) else small
    stream: Iterable[Any] = coalesce_tables(
        _loaded(load(*tables[small_count:])), min(SMALL_TABLE_BYTES, join.block_bytes)
    )
    for step in steps:
        stream = step.run(stream, TaskContext())

    def apply(inputs: Iterable[Table | Frame]) -> Iterator[Table | Frame | LazyTable | Query]:
        for table in inputs:
            yield from join.run(small, table) if join.streamed_side else join.run(table, small)

    for table in coalesce_tables(stream, join.block_bytes // 2):
        if isinstance(table, Query) and (added := join.added_bytes(table, small)) is not None:
            yield from table.then(
                "join", partial(join.extend, small), lambda inputs: computed(_loaded(apply(inputs))), added
            )
        else:
            yield from apply(computed([table]))


def _loaded(tables: Iterable[Any]) -> Iterator[Any]:
    return (table.load() if isinstance(table, LazyTable) else table for table in tables)

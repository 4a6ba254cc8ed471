"""Executes a plan: fuses its steps into chains, splits the source into pieces, and runs a `Pipeline` over them."""

import functools
import itertools
import sys
from collections import deque
from collections.abc import Container, Generator, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from typing import Any

import pyarrow as pa

from zmesh._base.urls import redacted_errors
from zmesh.data._engine.base.aliases import Table
from zmesh.data._engine.base.task_context import TaskContext, collect_diagnostics
from zmesh.data._engine.execution import in_process
from zmesh.data._engine.execution.dependencies import modules_to_preload
from zmesh.data._engine.execution.pipeline import Pipeline
from zmesh.data._engine.execution.report import RunStats
from zmesh.data._engine.execution.settings import (
    RunSettings,
)
from zmesh.data._engine.formats import sent_files
from zmesh.data._engine.formats.inference import SchemaInference, scan_results
from zmesh.data._engine.operators import exchange
from zmesh.data._engine.operators.columns import identity, with_nulls
from zmesh.data._engine.operators.operations import Filter, Select
from zmesh.data._engine.operators.options import Resources
from zmesh.data._engine.operators.steps import Step
from zmesh.data._engine.optimizer import Chain, fuse, streamed_joins
from zmesh.data._engine.optimizer.pushdown import optimize, output_columns
from zmesh.data._engine.optimizer.shared_plans import has_udf_expression, optimize_shared, share_random_steps
from zmesh.data._engine.plan import (
    Apply,
    Exchange,
    JoinNode,
    Limit,
    Materialized,
    Node,
    Read,
    Union,
    inputs_of,
    known_columns,
    task_cpus,
    with_inputs,
)
from zmesh.data._engine.tables.blocks import copy as copy_table
from zmesh.data._engine.tables.pieces import (
    Block,
    Piece,
    SizeHints,
    pass_through,
)
from zmesh.data._engine.tables.schemas import as_floats, promoted_columns, unify_schemas
from zmesh.exceptions import (
    SchemaError,
    TaskError,
)

# The default in-memory size of a piece. A task needs several times as much, and about a dozen blocks are in flight.
PIECE_BYTES = 8 << 20
# The size for tasks that process one batch at a time and reduce it to a small result, so that they need little memory.
REDUCED_PIECE_BYTES = 32 << 20
# The size of pieces that become output files or are partitioned. Larger pieces mean fewer files and fewer parts.
LARGE_PIECE_BYTES = 64 << 20


def execute(
    node: Node, settings: RunSettings, rows_max: int | None = None, *, retains_blocks: bool = False
) -> Iterator[Block]:
    """Optimize and execute a plan; see `_execute`."""
    node = share_random_steps(node, functools.partial(execute, settings=settings, retains_blocks=True))
    node = optimize_shared(node, functools.partial(_materialize_small, settings)) or optimize(node)
    yield from _execute(node, settings, rows_max, retains_blocks=retains_blocks)


def execute_in_process(node: Node, report: RunStats, rows_max: int | None = None) -> list[Block] | None:
    """Execute a small plan in this process, or return None if it needs the mesh. The blocks have no refs."""
    if not in_process.qualifies(node):
        return None
    in_process.guard_forks()
    settings = in_process.ProcessSettings(report)
    try:
        with sent_files.reading_in_place():
            blocks = list(execute(node, settings, rows_max))
        if sum(block.bytes for block in blocks) > settings.budget_bytes:
            raise in_process.TooLargeError
        # A library such as torch may write to a read-only array, which must not change the source for later runs.
        blocks = [replace(block, ref=copy_table(block.ref, block.bytes)) for block in blocks]
    except Exception:  # unless the plan was too large, the error recurs on the mesh
        report.operators, report.skipped = [], {}
        return None
    report.is_in_process = True
    return blocks


def finish_in_process(node: Node, inputs: list[Block], report: RunStats) -> Iterator[Block]:
    """Apply the last step of a plan to the result of `execute_in_process` for its input. It may have side effects."""
    assert isinstance(node, Apply)
    chain = Chain((node.step,), Resources())
    settings = in_process.ProcessSettings(report)
    settings.budget_bytes = settings.block_bytes = sys.maxsize  # it is too late to leave the plan to the mesh
    try:
        yield from in_process.run_pieces(map(Piece.of, inputs), chain, settings, None, None)
    finally:
        report.end()


def _run_chains(
    pieces: Iterator[Piece], chains: list[Chain], settings: RunSettings, rows_max: int | None, source: Read | None
) -> Iterator[Block]:
    if settings.is_in_process:
        (chain,) = chains  # only task options separate chains
        return in_process.run_pieces(pieces, chain, settings, rows_max, source)
    return Pipeline(pieces, chains, settings, rows_max, source).blocks()


def _materialize_small(settings: RunSettings, node: Node) -> Materialized | None:
    """Return the result of a plan, or None as soon as it exceeds one partition."""
    blocks, size, skipped = [], 0, {**settings.report.skipped}
    if settings.errors_left:  # a second attempt would count the errors again
        return None
    with closing(_execute(optimize(node), settings, allow_few_blocks=True)) as source:
        for block in source:
            blocks.append(block)
            size += block.bytes
            if size > settings.part_bytes:
                settings.report.skipped = skipped
                return None
    return Materialized(tuple(blocks))


def _execute(
    node: Node,
    settings: RunSettings,
    rows_max: int | None = None,
    *,
    allow_few_blocks: bool = False,
    retains_blocks: bool = False,
) -> Generator[Block]:
    """Execute a plan and yield its blocks in order. Closing the iterator cancels all of its tasks.

    Args:
        rows_max: The number of rows that the caller needs. More may be yielded.
        allow_few_blocks: A small input may be one block, even though several could be processed in parallel.
        retains_blocks: The caller keeps all blocks, and uses none before the last has arrived.
    """
    settings.task_cpus = max(settings.task_cpus, task_cpus(node))
    if isinstance(node, Materialized):
        yield from node.blocks
    elif isinstance(node, Union):
        yield from _execute_union(node, settings, rows_max, retains_blocks)
    elif isinstance(node, Limit):
        yield from _execute_limit(node, settings)
    else:
        yield from _execute_fused(node, settings, rows_max, allow_few_blocks, retains_blocks)


def _execute_fused(
    node: Node, settings: RunSettings, rows_max: int | None, allow_few_blocks: bool, retains_blocks: bool
) -> Generator[Block]:
    """Execute a source and the steps that follow it, as chains."""
    source, chains = fuse(node, settings.cpus)
    _choose_modules(source, chains, settings)
    sizes = _size_hints(chains, settings, allow_few_blocks)
    if isinstance(source, Read) and source.guess is not None and rows_max is None and not has_udf_expression(node):
        speculated = _run_speculatively(source, chains, settings, sizes, retains_blocks or allow_few_blocks)
        if speculated is not None:
            while speculated:
                yield speculated.popleft()
            return
    chains = _with_common_types(source, chains, settings, sizes)
    pieces = _source_pieces(source, settings, sizes)
    if isinstance(source, Read) and chains[0].resources.pool is not None:
        actors = chains[0].resources.parallelism(settings.cpus)
        first_pieces = list(itertools.islice(pieces, actors))
        pieces = itertools.chain(first_pieces, pieces)
        if len(first_pieces) < actors and not chains[0].steps[0].gathers:  # too few pieces for the actors
            chains = [Chain((), Resources()), *chains]  # read in tasks first, because blocks can be split
    if not any(chain.steps for chain in chains):
        for piece in pieces:  # a piece that is already a block needs no task
            if piece.load is not pass_through or len(piece.blocks) != 1:
                pieces = itertools.chain([piece], pieces)
                break
            yield piece.blocks[0]
    yield from _run_chains(pieces, chains, settings, rows_max, source if isinstance(source, Read) else None)


def _choose_modules(source: Node, chains: list[Chain], settings: RunSettings) -> None:
    if not settings.is_in_process:
        settings.modules = max(settings.modules, modules_to_preload(source, chains), key=len)


def _run_speculatively(
    source: Read, chains: list[Chain], settings: RunSettings, sizes: SizeHints, retains_blocks: bool
) -> deque[Block] | None:
    """Run chains with the schema of the first rows, to avoid the inference pass. Return None if that fails.

    An abandoned run must have no visible effect, so the chains may neither write nor call a user function, and their
    blocks are held back. Unless the caller retains them anyway, they must fit into the memory budget.
    """
    steps = [step for chain in chains for step in chain.steps]
    retains_blocks = retains_blocks or any(step.reduces for step in steps)
    may_write = not retains_blocks and any(step.whole for step in steps)
    if source.guess is None or settings.is_in_process or may_write or any(step.is_udf for step in steps):
        return None
    pieces = source.guess(sizes)
    if pieces is None:
        return None
    if not retains_blocks and (
        any(piece.is_single_task for piece in pieces) or sum(piece.bytes for piece in pieces) > settings.budget_bytes
    ):
        return None
    report = settings.report
    snapshot = [*report.operators], {**report.skipped}
    try:
        return deque(Pipeline(iter(pieces), chains, settings, None, source, may_skip=False).blocks())
    except TaskError, ValueError, TypeError, KeyError:  # a genuine error recurs in the run after inference
        report.operators, report.skipped = snapshot
        return None


def _with_common_types(source: Node, chains: list[Chain], settings: RunSettings, sizes: SizeHints) -> list[Chain]:
    """Prepend a step that casts integer columns to floats if they are divided, and other blocks have floats there.

    Conflicts that cannot be known in advance are detected by `Pipeline._check_divisions`.
    """
    first = chains[0]
    divided = {name for step in first.steps for name in step.divides}
    if not divided or first.steps[0].is_udf or isinstance(source, Read):
        return chains
    names = [name for name in promoted_columns(_known_schemas(source, settings, sizes)) if name in divided]
    step = Step("common types", functools.partial(_as_floats, names), keeps_rows=True)
    return [replace(first, steps=(step, *first.steps)), *chains[1:]] if names else chains


def _as_floats(names: list[str], table: Table, task: TaskContext) -> Any:
    return as_floats(table, names)


@redacted_errors()
def _known_schemas(node: Node, settings: RunSettings, sizes: SizeHints) -> list[Any]:
    """Return the block schemas of a plan that are known without running a step."""
    if isinstance(node, Materialized):
        return [block.schema for block in node.blocks if block.rows]
    if isinstance(node, Union):
        return [schema for child in node.inputs for schema in _known_schemas(child, settings, sizes)]
    if isinstance(node, Apply) and isinstance(node.operation, Filter | Select):
        return _known_schemas(node.input, settings, sizes)
    if isinstance(node, Read) and node.inference is not None:
        _infer_schema(node, node.inference, settings, sizes)
        return [node.inference.schema()]
    return [node.schema()] if isinstance(node, Read) and node.schema is not None else []


def _size_hints(chains: list[Chain], settings: RunSettings, allow_few_blocks: bool) -> SizeHints:
    """Return how the source of these chains should be split into pieces."""
    steps = [step for chain in chains for step in chain.steps]
    is_relational = allow_few_blocks and not any(step.is_udf for step in steps)
    max_bytes = min(LARGE_PIECE_BYTES, settings.block_bytes)
    target_bytes, batches_bytes = _piece_bytes(chains, is_relational)
    pool_sizes = [chain.resources.pool[0] for chain in chains if chain.resources.pool and chain.steps[0].gathers]
    return SizeHints(
        cpus=settings.cpus,
        target_bytes=min(target_bytes, max_bytes),
        max_bytes=max_bytes,
        batch=next((chain.min_rows for chain in chains if chain.min_rows), 1),
        min_pieces=1 if is_relational else _min_pieces(chains, settings),
        sees_blocks=any(step.gathers for step in steps) or not (steps or settings.readers),
        batches_bytes=min(batches_bytes, max_bytes),
        actors=max(pool_sizes, default=1),
        min_bytes=min(PIECE_BYTES, max_bytes) if is_relational else 0,
    )


def _min_pieces(chains: list[Chain], settings: RunSettings) -> int:
    """Return how many pieces keep all workers and readers busy."""
    has_udf = any(step.is_udf for chain in chains for step in chain.steps)
    cpus = settings.task_cpus_max() if has_udf else settings.cpus
    counts = [chain.resources.parallelism(settings.cpus if chain.resources.pool else cpus) for chain in chains]
    count = max(settings.readers, *counts)
    # With twice as many pieces, a downstream stage or consumer can process the first half of the rows while the
    # second is computed. It also leaves a block queued for each reader, which reveals if that reader dies.
    return 2 * count if len(chains) > 1 or settings.is_followed else count


def _piece_bytes(chains: list[Chain], is_relational: bool) -> tuple[int, int]:
    """Return `target_bytes` and `batches_bytes` of SizeHints, before the limit on the size of a block."""
    steps = [step for chain in chains for step in chain.steps]
    prefers_large = any(step.whole for step in steps)
    if is_relational:
        if prefers_large or not steps or any(step.groups for step in steps):
            return LARGE_PIECE_BYTES, 0
        return REDUCED_PIECE_BYTES, 0
    # A function without a batch size must get the same batches whether the dataset is counted, taken or written.
    if any(step.is_udf and step.gathers for step in steps):
        return PIECE_BYTES, _batches_bytes(steps, prefers_large) if chains[0].steps else 0
    return LARGE_PIECE_BYTES if prefers_large else PIECE_BYTES, 0


def _batches_bytes(steps: Sequence[Step], prefers_large: bool) -> int:
    first, *others = steps
    if not (first.is_udf and first.gathers):
        return 0
    if prefers_large and not any(step.is_udf and step.gathers for step in others):
        return LARGE_PIECE_BYTES
    if steps[-1].reduces and not any(step.is_udf for step in others):
        return REDUCED_PIECE_BYTES
    return PIECE_BYTES


def _source_pieces(node: Node, settings: RunSettings, sizes: SizeHints) -> Iterator[Piece]:
    """Yield the input pieces for the first chain above a source."""
    if isinstance(node, Read):
        with redacted_errors():
            if node.inference is not None:
                _infer_schema(node, node.inference, settings, sizes)
            yield from node.pieces(sizes)
    elif isinstance(node, JoinNode):
        yield from _join_pieces(node, settings)
    elif isinstance(node, Exchange):
        inputs = [_execute(child, settings, allow_few_blocks=node.needs_rows) for child in node.inputs]
        yield from node.function(*inputs, settings)
    else:
        yield from map(Piece.of, _execute(node, settings))


def _join_pieces(node: JoinNode, settings: RunSettings) -> Iterator[Piece]:
    """Yield the pieces of a join. If one side is small, the tasks that read the other join it without storing it."""
    inputs: list[Iterable[Block]] = [_execute(child, settings, allow_few_blocks=True) for child in node.inputs]
    settings.join_columns.update(name for child in node.inputs for name in known_columns(child) or ())
    joining = replace(node.join, block_bytes=settings.block_bytes)
    side = streamed_joins.choose_side(node)
    if side is not None:
        small = exchange.collect_checked(inputs[1 - side], settings, joining.keys[1 - side])
        fits = small and len(small[0].schema) and sum(block.bytes for block in small) <= settings.part_bytes
        if fits and streamed_joins.is_worth_streaming(node.inputs[side], sum(block.rows for block in small)):
            source, chains = fuse(node.inputs[side], settings.cpus)
            _choose_modules(source, chains, settings)
            for piece in _source_pieces(source, settings, _size_hints(chains, settings, True)):
                yield streamed_joins.joined_piece(piece, chains[0].steps, joining, side, small)
            return
        inputs[1 - side] = exchange.drain(small)
    yield from exchange.join(joining, node.partitions, inputs[0], inputs[1], settings)


def _infer_schema(node: Read, inference: SchemaInference, settings: RunSettings, sizes: SizeHints) -> None:
    """Complete the schema inference of a source, unless an earlier execution has."""
    chains = [Chain((Step(f"{node.name}: columns", identity),), Resources())]
    inference.refresh()
    if inference.is_complete:
        return
    version = inference.version()
    while scans := inference.pending_scans(sizes):
        if inference.is_small or settings.is_in_process:
            with collect_diagnostics():
                tables = [table for piece in scans for table in piece.load()]
        else:
            pipeline = Pipeline(iter(scans), chains, settings, None, node, may_skip=False, keeps_order=True)
            tables = [block.table() for block in pipeline.blocks()]
        inference.add_results(scan_results(tables))
    inference.remember(version)


def _execute_union(node: Union, settings: RunSettings, rows_max: int | None, retains_blocks: bool) -> Iterator[Block]:
    """Yield the blocks of each input, with nulls for the columns that the others are known to have."""
    types: dict[str, pa.DataType] = {}
    for child in node.inputs:
        types |= _expected_types(child, types, settings)
    for child in node.inputs:
        chains = [Chain((Step("union", functools.partial(with_nulls, {**types}), keeps_rows=True),), Resources())]
        lacks_columns = functools.partial(_lacks_columns, {*types})
        with closing(_execute(child, settings, rows_max, retains_blocks=retains_blocks)) as source:
            for is_lacking, run in itertools.groupby(source, lacks_columns):
                for block in _run_chains(map(Piece.of, run), chains, settings, None, None) if is_lacking else run:
                    types |= {field.name: field.type for field in block.schema if block.rows}
                    yield block


def _lacks_columns(names: set[str], block: Block) -> bool:
    return bool(block.rows) and not names <= {*block.schema.names}


def _expected_types(node: Node, known: Container[str], settings: RunSettings) -> dict[str, pa.DataType]:
    """Return the columns beyond `known` that a plan has, if no step must run to find them. Unknown types are null."""
    sizes = _size_hints([Chain((), Resources())], settings, False)

    def with_names(operator: Node) -> Node:
        if isinstance(operator, Read) and operator.inference is not None and not output_columns(operator):
            from_paths = (name for file in operator.inference.found for name in file.extra)
            return replace(
                operator, names=[*dict.fromkeys([*_known_schemas(operator, settings, sizes)[0].names, *from_paths])]
            )
        return with_inputs(operator, [*map(with_names, inputs_of(operator))])

    types = {}
    with suppress(RecursionError, SchemaError):  # the run itself reports conflicting types, if they matter
        types = {name: pa.null() for name in output_columns(with_names(node)) or () if name not in known}
        schema = unify_schemas(_known_schemas(node, settings, sizes) if types else [])
        types |= {field.name: field.type for field in schema if field.name in types}
    return types


def _execute_limit(node: Limit, settings: RunSettings) -> Iterator[Block]:
    remaining = node.rows
    with closing(_execute(node.input, settings, max(1, remaining))) as source:  # limit(0) still needs the schema
        for block in source:
            yield block.view(0, min(remaining, block.rows))
            remaining -= block.rows
            if remaining <= 0:
                return

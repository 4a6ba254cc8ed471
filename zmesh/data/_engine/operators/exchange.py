"""Operators that need rows or row counts of other blocks: sort, shuffle, sample, group, join, zip and repartition.

Each function takes the blocks of its inputs and yields pieces. A large input is first partitioned, in one task for each
block; a piece then consists of all parts with the same partition number. A small input is not partitioned.

Stored datasets name the functions that their plans hold, so renaming one needs a row in `zmesh._moved`.

Source: shuffles as a library over futures, Luan et al., Exoshuffle, SIGCOMM 2023.
"""

import itertools
import random
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh._api import functions as api
from zmesh._api import internal
from zmesh.data._engine.base import allocators
from zmesh.data._engine.base.aliases import Seed, Table
from zmesh.data._engine.computation import joins, kernels
from zmesh.data._engine.computation.group_runs import GroupRun, group_runs
from zmesh.data._engine.computation.grouping import (
    aggregate_groups,
    check_orders,
    merge_groups,
    partial_keys,
    sort_by_key,
)
from zmesh.data._engine.computation.sorting import KeyRows, Order
from zmesh.data._engine.conversion import arrow_numpy
from zmesh.data._engine.execution import missing_columns
from zmesh.data._engine.execution.report import OperatorStats
from zmesh.data._engine.execution.settings import RunSettings
from zmesh.data._engine.operators.columns import distinct_rows
from zmesh.data._engine.tables import blocks
from zmesh.data._engine.tables.pieces import SLACK, Block, Piece, Span, lineage_refs_of, pass_through, split_blocks
from zmesh.data._engine.tables.schemas import concat_tables, conform, unify_blocks
from zmesh.data.context import RandomSeedConfig
from zmesh.exceptions import ConfigError
from zmesh.remote_function import remote

SAMPLES = 400  # the number of keys that a sort samples from a block of average size
# The minimum average size of a part. Smaller objects would be kept inline in the driver instead of in the store.
PART_BYTES_MIN = 128 << 10
MERGED_ROWS_MIN = 100_000  # the minimum number of partial aggregates for each task that merges them

Blocks = Iterable[Block]


def _partition_count(total_bytes: int, settings: RunSettings, requested: int | None = None) -> int:
    """Return the number of partitions for this many bytes: `requested`, if the object store can hold them."""
    needed = 1 if total_bytes <= settings.part_bytes else max(settings.cpus, -(-total_bytes // settings.part_bytes))
    if requested is None:
        return needed
    largest = min(total_bytes, SLACK * total_bytes // requested)  # partitions vary in size
    return requested if largest <= settings.max_bytes(largest) else max(requested, needed)


def _check_fits_store(size: int, settings: RunSettings) -> None:
    """Raise a ConfigError if the store cannot hold a block of the size that the user has requested."""
    if size > settings.max_bytes(size):
        raise ConfigError(
            f"the dataset would have a block of {size:,} bytes, but the limit is {settings.largest_bytes:,}; ask for "
            "more or smaller blocks, or increase object_store_memory"
        )


def _collect(source: Blocks) -> list[Block]:
    """Run an input. Return at least one block, omitting empty ones unless they contribute a column."""
    all_blocks = list(source)
    names = {name for block in all_blocks if block.rows for name in block.schema.names}
    kept = []
    for block in all_blocks:
        if block.rows or not names.issuperset(block.schema.names):
            kept.append(block)
            names.update(() if block.rows else block.schema.names)
    return kept or all_blocks[:1]


def collect_checked(source: Blocks, settings: RunSettings, needed: Sequence[str] = ()) -> list[Block]:
    """Run an input, and return its non-empty blocks, or one empty block. Tasks `widen` each to the common schema.

    Raises:
        KeyError: No block has one of the `needed` columns.
        SchemaError: A column has incompatible types.
    """
    all_blocks = _collect(source)
    non_empty = [block for block in all_blocks if block.rows] or all_blocks[:1]
    schema = unify_blocks([block.schema for block in non_empty], [block.origin for block in non_empty])
    extra_types = {field.name: field.type for block in all_blocks if not block.rows for field in block.schema}
    if len(schema) or any(block.rows for block in non_empty):
        missing_columns.require([*dict.fromkeys([*schema.names, *extra_types])], needed, settings.join_columns)
        extra_types |= {name: pa.null() for name in needed if name not in extra_types}
    for name, kind in extra_types.items():
        schema = schema if name in schema.names else schema.append(pa.field(name, kind))
    return [
        replace(block, schema=schema, is_narrow=block.is_narrow or not block.schema.equals(schema))
        for block in non_empty
    ]


def _piece(load: Callable[..., Iterable[Any]], inputs: Sequence[Block]) -> Piece:
    return Piece(load, tuple(inputs), None, sum(block.bytes for block in inputs))


def _total_bytes(inputs: Iterable[Block]) -> int:
    return sum(block.bytes for block in inputs)


def _partition(
    inputs: list[Block], cut: Callable[[Any, int], list[Any]], parts: int, settings: RunSettings, name: str
) -> Any:
    """Partition all blocks in tasks, and return an iterator over the parts of each partition.

    A task takes several blocks if their parts are small. Blocks are released as soon as they are partitioned.

    Args:
        cut: Takes a table and the number of its block, and returns `parts` tables.
    """

    def work(numbers: list[int], spans: list[Span], *tables: Table) -> list[Any]:
        split_tables = [
            cut(span.read(table), number) for number, span, table in zip(numbers, spans, tables, strict=True)
        ]
        outputs = [blocks.compact(concat_tables(pieces)) for pieces in zip(*split_tables, strict=True)]
        return [*outputs, [(len(part), allocators.size_of(part)) for part in outputs]]

    task = remote(num_returns=parts + 1, name=name, **settings.options_for({}))(work)
    partitions: list[list[Block]] = [[] for _ in range(parts)]
    stats = OperatorStats(name)
    settings.report.add(stats)
    task_bytes_min, remaining_bytes = parts * PART_BYTES_MIN, _total_bytes(inputs)
    waiting = deque(enumerate(inputs))
    inputs.clear()
    # {ref of the part sizes: (refs of the parts, schema, lineage refs)}, in order of submission
    running: dict[Any, tuple[Any, Any, Any]] = {}
    while waiting or running:
        while waiting and len(running) < 2 * settings.cpus:
            batch = [waiting.popleft()]
            while (
                waiting
                and min(taken := _total_bytes(block for _, block in batch), remaining_bytes - taken) < task_bytes_min
            ):
                batch.append(waiting.popleft())
            batch_blocks = [block for _, block in batch]
            remaining_bytes -= _total_bytes(batch_blocks)
            spans = [block.span for block in batch_blocks]
            *part_refs, sizes = internal.submit_unchanged(
                task, [number for number, _ in batch], spans, *[block.ref for block in batch_blocks]
            )
            running[sizes] = part_refs, batch_blocks[0].schema, lineage_refs_of(batch_blocks)
            del batch, batch_blocks
        ref = next(iter(running))
        stats.running, stats.waiting = len(running), len(waiting)
        while not settings.wait([ref]):
            settings.report.show()
        sizes = api.get(ref)
        stats.tasks += 1
        part_refs, schema, lineage_refs = running.pop(ref)
        for partition, part, (rows, size) in zip(partitions, part_refs, sizes, strict=True):
            if rows:
                partition.append(Block(part, rows, size, schema, lineage_refs=lineage_refs))
    stats.running = 0
    stats.parts = [sum(block.rows for block in partition) for partition in partitions]
    stats.rows, stats.bytes = sum(stats.parts), sum(map(_total_bytes, partitions))
    return drain(partitions)


def drain(items: list[Any]) -> Iterator[Any]:
    """Empty the list and yield its items, without retaining a reference to those already yielded."""
    waiting = deque(items)
    items.clear()
    while waiting:
        yield waiting.popleft()


# Order


def sort(order: Order, boundaries: Sequence[Any] | None, source: Blocks, settings: RunSettings) -> Iterator[Piece]:
    """Partition by ranges of the keys, and sort each partition."""
    inputs = collect_checked(source, settings, order.keys)
    load, total = partial(_sorted, order), _total_bytes(inputs)
    user_boundaries = [boundary if isinstance(boundary, tuple) else (boundary,) for boundary in boundaries or ()]
    if boundaries is not None:
        _check_fits_store(total // (len(user_boundaries) + 1), settings)
    parts = _partition_count(total, settings) if boundaries is None else 1
    first_rows = [0, *itertools.accumulate(block.rows for block in inputs)]
    if parts + len(user_boundaries) == 1 or not first_rows[-1]:
        yield _piece(load, inputs)
        return
    sampled = None
    if parts > 1:
        decorator = remote(name="sort: sample", **settings.options_for({}))
        sample_task = decorator(_sample_block)
        refs = [
            sample_task.remote(
                order, first, -(-SAMPLES * len(inputs) * block.bytes // total) or 1, block.span, block.ref
            )
            for first, block in zip(first_rows, inputs, strict=False)
        ]
        sampled = api.get(decorator(_find_boundaries).remote(order, api.get(refs), parts))

    def cut(table: Table, number: int) -> list[Table]:
        return order.partition(sampled, user_boundaries, table, first_rows[number])

    for partition in _partition(inputs, cut, parts + len(user_boundaries), settings, "sort: cut"):
        yield _piece(load, partition)


def _sample_block(order: Order, first: int, count: int, span: Span, table: Table) -> KeyRows:
    return order.sample(span.read(table), first, count)


def _find_boundaries(order: Order, samples: Sequence[KeyRows], parts: int) -> KeyRows:
    return order.boundaries(samples, parts)


def _sorted(order: Order, *tables: Table) -> Iterator[Table]:
    yield order.sort(concat_tables(tables))


def shuffle(seed: Seed, requested_parts: int | None, source: Blocks, settings: RunSettings) -> Iterator[Piece]:
    """Shuffle all rows. The same seed and blocks give the same order."""
    inputs = collect_checked(source, settings)
    seed = _resolve_seed(seed)
    if requested_parts is not None:
        _check_fits_store(_total_bytes(inputs) // requested_parts, settings)
    parts = requested_parts or _partition_count(_total_bytes(inputs), settings)
    if parts == 1:
        yield _piece(partial(_permuted, (seed,)), inputs)
        return
    for number, partition in enumerate(
        _partition(inputs, partial(_partition_randomly, seed, parts), parts, settings, "shuffle: cut")
    ):
        yield _piece(partial(_permuted, (seed, number)), partition)


def _resolve_seed(seed: Seed) -> int:
    """Return the seed of this run."""
    value = seed.next() if isinstance(seed, RandomSeedConfig) else seed
    return random.randrange(1 << 32) if value is None else value


def _partition_randomly(seed: int, parts: int, table: Table, number: int) -> list[Table]:
    rng = np.random.default_rng((seed, number, 1))
    return kernels.partition_by_index(table, rng.integers(0, parts, len(table)), parts)


def _permuted(seed: tuple[int, ...], *tables: Table) -> Iterator[Table]:
    table = concat_tables(tables)
    yield table.take(arrow_numpy.array(np.random.default_rng(seed).permutation(len(table))))


def shuffle_blocks(seed: Seed, source: Blocks, settings: RunSettings) -> Iterator[Piece]:
    """Shuffle the order of the blocks, but not their rows."""
    inputs = list(source)
    random.Random(_resolve_seed(seed)).shuffle(inputs)
    yield from map(Piece.of, inputs)


def sample(fraction: float, seed: Seed, source: Blocks, settings: RunSettings) -> Iterator[Piece]:
    """Sample a fraction of the rows. The choice depends on the seed and the row index, not on block boundaries."""
    seed, first = _resolve_seed(seed), 0
    for block in source:
        yield _piece(partial(_sample_rows, fraction, seed, first), [block])
        first += block.rows


def _sample_rows(fraction: float, seed: int, first: int, table: Table) -> Iterator[Table]:
    bits = np.random.PCG64(seed)
    bits.advance(first)  # each row takes one draw
    yield table.filter(arrow_numpy.array(np.random.Generator(bits).random(len(table)) < fraction))


# Sizes


def repartition(count: int | None, rows_each: int | None, source: Blocks, settings: RunSettings) -> Iterator[Piece]:
    """Return `count` blocks of about the same number of rows, or blocks of `rows_each` rows. Rows keep their order."""
    inputs = collect_checked(source, settings)
    rows = sum(block.rows for block in inputs)
    if count is not None:
        sizes = _even_sizes(rows, count)
    else:
        assert rows_each is not None
        sizes = [min(rows_each, rows - start) for start in range(0, rows, rows_each)] or [0]
    for part in split_blocks(inputs, sizes):
        yield _merged_piece(_concatenate, part or [block.view(0, 0) for block in inputs[:1]], settings)


def repartition_by(
    keys: Sequence[str], count: int | None, sorts: bool, source: Blocks, settings: RunSettings
) -> Iterator[Piece]:
    """Return blocks in which rows with equal keys are together."""
    load = partial(_sorted, Order(keys, [False] * len(keys))) if sorts else _concatenate
    missing = count or 0
    inputs = list(source)
    if count is not None:
        _check_fits_store(min(_total_bytes(inputs), SLACK * _total_bytes(inputs) // count), settings)
    for piece in hash_partition(keys, count, load, drain(inputs), settings):
        yield _merged_piece(load, list(piece.blocks), settings)
        missing -= 1
    yield from [Piece(pass_through)] * missing  # empty partitions


def coalesce(rows: int, source: Blocks, settings: RunSettings) -> Iterator[Piece]:
    """Merge consecutive blocks until each has at least `rows` rows. The remainder joins the last block."""
    completed: list[Block] = []
    current: list[Block] = []
    for block in source:
        current.append(block)
        if sum(member.rows for member in current) >= rows:
            if completed:
                yield _merged_piece(_concatenate, collect_checked(completed, settings), settings)
            completed, current = current, []
    yield _merged_piece(_concatenate, collect_checked([*completed, *current], settings), settings)


def _merged_piece(load: Callable[..., Iterable[Any]], inputs: list[Block], settings: RunSettings) -> Piece:
    """Return a piece that merges the blocks into one."""
    _check_fits_store(_total_bytes(inputs), settings)
    # A single block that is passed through needs no task.
    load = pass_through if load is _concatenate and len(inputs) == 1 and not inputs[0].is_narrow else load
    return _piece(load, inputs)


def _concatenate(*tables: Table) -> Iterator[Table]:
    """Yield the rows as a single table, because a task may end its block between two tables."""
    yield concat_tables(tables)


def _even_sizes(rows: int, count: int) -> list[int]:
    """Return the row counts of `count` parts of nearly equal size."""
    return [rows * (part + 1) // count - rows * part // count for part in range(count)]


def hash_partition(
    keys: Sequence[str],
    requested_parts: int | None,
    load: Callable[..., Iterable[Any]],
    source: Blocks,
    settings: RunSettings,
    reads: Sequence[str] = (),
) -> Iterator[Piece]:
    """Partition by the hash of the keys, and pass each partition to `load`, which also uses the columns `reads`."""
    inputs = collect_checked(source, settings, [*keys, *reads])
    parts = (
        _partition_count(_total_bytes(inputs), settings, requested_parts)
        if keys and any(block.rows for block in inputs)
        else 1
    )
    if parts == 1:
        yield _piece(load, inputs)
        return
    for partition in _partition(inputs, partial(_partition_by_hash, keys, parts), parts, settings, "group: cut"):
        if partition:
            yield _piece(load, partition)


def _partition_by_hash(keys: Sequence[str], parts: int, table: Table, number: int) -> list[Table]:
    return kernels.partition_by_hash(table, [kernels.column(table, name) for name in keys], parts)


def groups(
    keys: Sequence[str], requested_parts: int | None, actors: int, source: Blocks, settings: RunSettings
) -> Iterator[Piece]:
    """Return pieces that yield runs of groups. If there are fewer partitions than `actors`, each is subdivided."""
    partitions = hash_partition(keys, requested_parts, pass_through, source, settings)
    first_partitions = list(itertools.islice(partitions, actors))
    shares = 1 if len(first_partitions) == actors else actors
    for piece in itertools.chain(drain(first_partitions), partitions):
        yield from (replace(piece, load=partial(_split_groups, keys, share, shares)) for share in range(shares))


def _split_groups(keys: Sequence[str], share: int, shares: int, *tables: Table) -> Iterator[GroupRun]:
    table, offsets = sort_by_key(concat_tables(tables), keys)
    count = len(offsets) - 1
    yield from group_runs(table, offsets[count * share // shares : count * (share + 1) // shares + 1])


def distinct(source: Blocks, settings: RunSettings) -> Iterator[Piece]:
    """Keep one of each set of equal rows."""
    inputs = collect_checked(source, settings)
    return hash_partition(inputs[0].schema.names if inputs else (), None, _distinct, drain(inputs), settings)


def _distinct(*tables: Table) -> Iterator[Table]:
    yield distinct_rows(concat_tables(tables))


def aggregate(
    keys: Sequence[str], aggregates: Sequence[Any], requested_parts: int | None, source: Blocks, settings: RunSettings
) -> Iterator[Piece]:
    """Compute the results of all groups: from partial aggregates if all are mergeable, and otherwise from the rows."""
    if all(aggregation.is_mergeable for aggregation in aggregates):
        inputs = list(source)
        check_orders([block.schema for block in inputs if block.rows], aggregates)
        is_one_partition = (
            keys and requested_parts is None and settings.keeps_order and _total_bytes(inputs) <= settings.part_bytes
        )
        shares = min(settings.cpus, sum(block.rows for block in inputs) // MERGED_ROWS_MIN) if is_one_partition else 1
        # The groups of many partitions are not sorted as a whole, so sorting each would be wasted.
        merge = partial(
            _merged, keys, aggregates, sorts=requested_parts is not None or _total_bytes(inputs) <= settings.part_bytes
        )
        pieces = hash_partition(partial_keys(keys), requested_parts, merge, drain(inputs), settings)
        return _by_key_range(next(pieces), partial_keys(keys)[0], shares) if shares > 1 else pieces
    reads = [aggregation.on for aggregation in aggregates if aggregation.on is not None]
    return hash_partition(keys, requested_parts, partial(_aggregated, keys, aggregates), source, settings, reads)


def _by_key_range(piece: Piece, key: str, shares: int) -> Iterator[Piece]:
    """Divide the work on one partition by ranges of an integer key. Unlike hashing, this keeps the groups sorted."""
    if pa.types.is_integer(piece.blocks[0].schema.field(key).type):
        yield from (replace(piece, load=partial(_key_range, piece.load, key, share, shares)) for share in range(shares))
    else:
        yield piece


def _key_range(load: Callable[..., Iterable[Any]], key: str, share: int, shares: int, *tables: Table) -> Iterable[Any]:
    columns = [kernels.key_frame(table, [key]).to_series() for table in tables]
    lowest, highest = min(keys.min() or 0 for keys in columns), max(keys.max() or 0 for keys in columns)
    start, end = (lowest + (highest - lowest) * number // shares for number in (share, share + 1))
    is_last = share == shares - 1
    masks = ((keys >= start).fill_null(True) if is_last else (keys >= start) & (keys < end) for keys in columns)
    return load(*(table.filter(mask.to_arrow()) for table, mask in zip(tables, masks, strict=True)))


def _merged(keys: Sequence[str], aggregates: Sequence[Any], *tables: Table, sorts: bool = True) -> Iterator[Any]:
    table = concat_tables(tables)
    check_orders([part.schema for part in (table, *tables) if len(part)], aggregates)
    yield merge_groups(table, keys, aggregates, sorts=sorts)


def _aggregated(keys: Sequence[str], aggregates: Sequence[Any], *tables: Table) -> Iterator[Table]:
    yield aggregate_groups(concat_tables(tables), keys, aggregates)


# Two inputs

JOIN_TYPES = (
    "inner",
    "left_outer",
    "right_outer",
    "full_outer",
    "left_semi",
    "right_semi",
    "left_anti",
    "right_anti",
)
# The joins that can run on each block of the left side separately, given the whole right side, and vice versa.
BROADCAST_RIGHT_TYPES = ("inner", "left_outer", "left_semi", "left_anti")
BROADCAST_LEFT_TYPES = ("inner", "right_outer", "right_semi", "right_anti")


def join(
    joining: joins.Join,
    requested_parts: int | None,
    left: Blocks,
    right: Blocks,
    settings: RunSettings,
) -> Iterator[Piece]:
    """Join two inputs: by broadcasting one side if it is small, and otherwise by hash partitioning both."""
    left_blocks, right_blocks = (
        collect_checked(left, settings, joining.on),
        collect_checked(right, settings, joining.right_on),
    )
    pieces = _broadcast_join(joining, left_blocks, right_blocks, settings.part_bytes, settings)
    if pieces:
        yield from drain(pieces)
        return
    parts = max(
        _partition_count(_total_bytes(left_blocks) + _total_bytes(right_blocks), settings), requested_parts or 1
    )
    empty = left_blocks[0].view(0, 0), right_blocks[0].view(0, 0)  # stand-ins that provide the columns
    key_types = [
        joins.key_type(
            left_key, left_blocks[0].schema.field(left_key).type, right_blocks[0].schema.field(right_key).type
        )
        for left_key, right_key in zip(*joining.keys, strict=True)
    ]
    left_partitions, right_partitions = (
        _partition(side, partial(_partition_side, keys, key_types, parts), parts, settings, "join: cut")
        for side, keys in zip((left_blocks, right_blocks), joining.keys, strict=True)
    )
    for left_part, right_part in zip(left_partitions, right_partitions, strict=True):
        left_part, right_part = left_part or [empty[0]], right_part or [empty[1]]
        pieces = _broadcast_join(joining, left_part, right_part, SLACK * settings.part_bytes, settings)
        yield from pieces or _skewed_join(joining, left_part, right_part, settings)


def _partition_side(
    keys: Sequence[str], kinds: Sequence[pa.DataType], parts: int, table: Table, number: int
) -> list[Table]:
    columns = [joins.key_column(table, name, kind) for name, kind in zip(keys, kinds, strict=True)]
    return kernels.partition_by_hash(table, columns, parts)


def _broadcast_join(
    joining: joins.Join, left: list[Block], right: list[Block], max_bytes: int, settings: RunSettings
) -> list[Piece]:
    """Return the pieces of a join that broadcasts a side of at most `max_bytes`, or [] if neither side qualifies."""
    if _total_bytes(left) + _total_bytes(right) <= max_bytes:
        return [_join_piece(joining.run, left, right)]
    if _total_bytes(right) <= max_bytes and (
        joining.how in BROADCAST_RIGHT_TYPES or not any(block.rows for block in right)
    ):
        return [_join_piece(joining.run, group, right) for group in _group_blocks(left, settings)]
    if _total_bytes(left) <= max_bytes and (
        joining.how in BROADCAST_LEFT_TYPES or not any(block.rows for block in left)
    ):
        return [_join_piece(joining.run, left, group) for group in _group_blocks(right, settings)]
    return []


def _skewed_join(joining: joins.Join, left: list[Block], right: list[Block], settings: RunSettings) -> Iterator[Piece]:
    """Join a partition that one frequent key has made too large, by joining every pair of parts.

    Unmatched rows are found from the distinct keys of the other side, which are few.
    """

    def keys_of(inputs: list[Block], keys: Sequence[str]) -> list[Block]:
        def cut(table: Table, number: int) -> list[Table]:
            return [joins.distinct(table, keys)]

        return [*next(_partition([*inputs], cut, 1, settings, "join: keys"))]

    left_groups, right_groups = list(_group_blocks(left, settings)), list(_group_blocks(right, settings))
    side, _, kind = joining.how.partition("_")
    if kind in ("", "outer"):
        pairs = partial(joining.run, only_pairs=True)
        yield from (
            _join_piece(pairs, left_group, right_group) for left_group in left_groups for right_group in right_groups
        )
    if side in ("left", "full"):
        keys = keys_of(right, joining.right_on)
        yield from (
            _join_piece(partial(_unmatched_rows, joining, "left", right[0].schema), group, keys)
            for group in left_groups
        )
    if side in ("right", "full"):
        keys = keys_of(left, joining.on)
        yield from (
            _join_piece(partial(_unmatched_rows, joining, "right", left[0].schema), keys, group)
            for group in right_groups
        )


def _unmatched_rows(joining: joins.Join, side: str, columns: Any, left: Any, right: Any) -> Iterator[Any]:
    """Yield the output for the rows of one side, except matched pairs. The other side holds only its keys.

    Args:
        columns: The full schema of the other side, from which an outer join takes its null columns.
    """
    if not joining.how.endswith("outer"):
        yield from joining.run(left, right)
        return
    (unmatched,) = map(kernels.as_table, replace(joining, how=f"{side}_anti", outputs=()).run(left, right))
    empty = conform(pa.table({}), columns)
    yield from joining.run(unmatched, empty) if side == "left" else joining.run(empty, unmatched)


def _group_blocks(inputs: list[Block], settings: RunSettings) -> Iterator[list[Block]]:
    """Group the blocks into few lists, equally many per CPU. A join reads its small side once for each list."""
    total = max(1, _total_bytes(inputs))
    count = settings.cpus * -(-total // (settings.cpus * settings.block_bytes))
    by_range: dict[int, list[Block]] = {}  # {index of the byte range that contains a block's midpoint: blocks}
    offset = 0
    for block in inputs:
        by_range.setdefault((offset + block.bytes // 2) * count // total, []).append(block)
        offset += block.bytes
    yield from by_range.values()


def _join_piece(join_tables: Callable[[Any, Any], Iterator[Any]], left: list[Block], right: list[Block]) -> Piece:
    """Return a piece that applies `join_tables` to the tables of both sides."""
    return _piece(partial(_joined, join_tables, len(left)), [*left, *right])


def _joined(join_tables: Callable[[Any, Any], Iterator[Any]], left_count: int, *tables: Table) -> Iterator[Any]:
    left, right = concat_tables(tables[:left_count]), concat_tables(tables[left_count:])
    if left.num_columns or right.num_columns:
        yield from join_tables(left, right)


def zip_columns(first: Blocks, *others_and_settings: Any) -> Iterator[Piece]:
    """Put the columns of the inputs side by side.

    Raises:
        ValueError: The inputs have different numbers of rows.
    """
    *others, settings = others_and_settings
    settings.keeps_order = True  # this takes effect because the inputs have not started yet
    inputs = [_collect(source) for source in (first, *others)]
    counts = [sum(block.rows for block in side) for side in inputs]
    if len(set(counts)) > 1:
        raise ValueError(f"zip requires datasets with the same number of rows; got {' and '.join(map(str, counts))}")
    for aligned in zip(*(split_blocks(side, [block.rows for block in inputs[0]]) for side in inputs), strict=True):
        rows, size = sum(block.rows for block in aligned[0]), sum(map(_total_bytes, aligned))
        count = (
            1 if size <= settings.max_bytes(_total_bytes(aligned[0])) else min(rows, -(-size // settings.block_bytes))
        )
        for part in zip(*(split_blocks(side, _even_sizes(rows, count)) for side in aligned), strict=True):
            yield _piece(partial(_zip_tables, tuple(map(len, part))), [block for side in part for block in side])


def _zip_tables(lengths: tuple[int, ...], *tables: Table) -> Iterator[Table]:
    remaining = iter(tables)
    sides = [concat_tables([next(remaining) for _ in range(length)]) for length in lengths]
    names = blocks.deduplicate_names([name for side in sides for name in side.column_names])
    yield pa.table([column for side in sides for column in side.columns], names=names)

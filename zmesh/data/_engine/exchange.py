"""Operators that need rows or row counts of other blocks: sort, shuffle, sample, group, join, zip and repartition.

Each function takes the blocks of its inputs and yields pieces. A large input is first partitioned, in one task for each
block; a piece then consists of all parts with the same partition number. A small input is not partitioned.

Source: shuffles as a library over futures, Luan et al., Exoshuffle, SIGCOMM 2023.
"""

import itertools
import logging
import random
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh._api import functions as api
from zmesh.data._engine import allocators, arrow_numpy, blocks, earlier_tasks, joins, kernels, missing_columns
from zmesh.data._engine.aliases import Table
from zmesh.data._engine.columns import distinct_rows
from zmesh.data._engine.group_runs import GroupRun, group_runs
from zmesh.data._engine.grouping import aggregate_groups, check_orders, merge_groups, partial_keys, sort_by_key
from zmesh.data._engine.pieces import SLACK, Block, Piece, Span, lineage_refs_of, pass_through, split_blocks
from zmesh.data._engine.schemas import concat_tables, conform, unify_blocks
from zmesh.data._engine.settings import RunSettings
from zmesh.data._engine.sorting import KeyRows, Order
from zmesh.data._types import (
    Seed,
)
from zmesh.data.context import RandomSeedConfig
from zmesh.remote_function import remote

SAMPLES = 400  # keys of a block of the usual size that are looked at before a sort
PART_BYTES_MIN = (
    128 << 10
)  # of a part, on average: smaller ones would lie in the memory of the program, not in the store
MERGED_ROWS_MIN = 100_000  # partial aggregates that are worth a further task

Blocks = Iterable[Block]

_log = logging.getLogger("zmesh.data")


def _partition_count(total_bytes: int, settings: RunSettings, wanted: int | None = None) -> int:
    """Return the number of partitions for this many bytes: `wanted`, if the object store can hold them."""
    needed = 1 if total_bytes <= settings.part_bytes else max(settings.cpus, -(-total_bytes // settings.part_bytes))
    if wanted is None:
        return needed
    largest = min(total_bytes, SLACK * total_bytes // wanted)  # they are not equal
    return wanted if _fits_store(largest, settings) else max(wanted, needed)


def _fits_store(size: int, settings: RunSettings) -> bool:
    """Return whether there may be a block of a size that the program has asked for. If not, say so once in a run."""
    if size <= settings.max_bytes(size):
        return True
    if not settings.warned_of_size:
        settings.warned_of_size = True
        _log.warning(
            "a block of %s bytes is too large for the object store, so there are more blocks than requested; "
            "increase object_store_memory",
            f"{size:,}",
        )
    return False


def _collect(source: Blocks) -> list[Block]:
    """Run an input, and return the blocks that have rows, or that show a column that these lack; at least one."""
    found = list(source)
    names = {name for block in found if block.rows for name in block.schema.names}
    kept = []
    for block in found:
        if block.rows or not names.issuperset(block.schema.names):
            kept.append(block)
            names.update(() if block.rows else block.schema.names)
    return kept or found[:1]


def collect_checked(source: Blocks, settings: RunSettings, needed: Sequence[str] = ()) -> list[Block]:
    """Run an input, and return its blocks with rows, or one. Each has the schema of all, to which tasks `widen` it.

    Raises:
        KeyError: No block has one of the `needed` columns.
        SchemaError: A column has types that do not fit together.
    """
    found = _collect(source)
    filled = [block for block in found if block.rows] or found[:1]
    schema = unify_blocks([block.schema for block in filled], [block.origin for block in filled])
    others = {field.name: field.type for block in found if not block.rows for field in block.schema}
    if len(schema) or any(block.rows for block in filled):
        missing_columns.require([*dict.fromkeys([*schema.names, *others])], needed, settings.has_unknown_columns)
        others |= {name: pa.null() for name in needed if name not in others}
    for name, kind in others.items():
        schema = schema if name in schema.names else schema.append(pa.field(name, kind))
    return [
        replace(block, schema=schema, is_narrow=block.is_narrow or not block.schema.equals(schema)) for block in filled
    ]


def _piece(make: Callable[..., Iterable[Any]], found: Sequence[Block]) -> Piece:
    return Piece(make, tuple(found), None, sum(block.bytes for block in found))


def _size(found: Iterable[Block]) -> int:
    return sum(block.bytes for block in found)


def _partition(
    found: list[Block], cut: Callable[[Any, int], list[Any]], parts: int, settings: RunSettings, name: str
) -> Any:
    """Partition all blocks in tasks, and return an iterator over the parts of each partition.

    A task takes several blocks if their parts are small. Blocks are released as soon as they are partitioned.

    Args:
        cut: Takes a table and the number of its block, and returns `parts` tables.
    """

    def work(numbers: list[int], spans: list[Span], *tables: Table) -> list[Any]:
        cuts = [cut(span.read(table), number) for number, span, table in zip(numbers, spans, tables, strict=True)]
        made = [blocks.compact(concat_tables(column)) for column in zip(*cuts, strict=True)]
        return [*made, [(len(one), allocators.size_of(one)) for one in made]]

    task = remote(num_returns=parts + 1, name=name, **settings.options_for({}))(work)
    columns: list[list[Block]] = [[] for _ in range(parts)]
    (count,) = settings.report.add([name])
    each, left = parts * PART_BYTES_MIN, _size(found)
    waiting = deque(enumerate(found))
    found.clear()
    running: dict[Any, tuple[Any, Any, Any]] = {}  # {ref of the sizes: (refs of the parts, schema, needs)}, in order
    while waiting or running:
        while waiting and len(running) < 2 * settings.cpus:
            some = [waiting.popleft()]
            while waiting and min(taken := _size(block for _, block in some), left - taken) < each:
                some.append(waiting.popleft())
            given = [block for _, block in some]
            left -= _size(given)
            spans = [block.span for block in given]
            *made, sizes = settings.placed(task).remote(
                [number for number, _ in some], spans, *[block.ref for block in given]
            )
            running[sizes] = made, given[0].schema, lineage_refs_of(given)
            del some, given
        ref = next(iter(running))
        count.running, count.waiting = len(running), len(waiting)
        while not settings.wait([ref]):
            settings.report.show()
        sizes = api.get(ref)
        count.tasks += 1
        made, schema, needs = running.pop(ref)
        for column, part, (rows, size) in zip(columns, made, sizes, strict=True):
            if rows:
                column.append(Block(part, rows, size, schema, lineage_refs=needs))
    count.running = 0
    count.parts = [sum(block.rows for block in column) for column in columns]
    count.rows, count.bytes = sum(count.parts), sum(map(_size, columns))
    return drain(columns)


def drain(items: list[Any]) -> Iterator[Any]:
    """Yield the items, and keep none."""
    waiting = deque(items)
    items.clear()
    while waiting:
        yield waiting.popleft()


# Order


def sort(order: Order, boundaries: Sequence[Any] | None, source: Blocks, settings: RunSettings) -> Iterator[Piece]:
    """Partition by ranges of the keys, and sort each partition."""
    found = collect_checked(source, settings, order.keys)
    make, total = partial(_sorted, order), _size(found)
    given = [one if isinstance(one, tuple) else (one,) for one in boundaries or ()]
    is_sampled = boundaries is None or not _fits_store(total // (len(given) + 1), settings)
    parts = _partition_count(total, settings) if is_sampled else 1
    firsts = [0, *itertools.accumulate(block.rows for block in found)]
    if parts + len(given) == 1 or not firsts[-1]:
        yield _piece(make, found)
        return
    sampled = None
    if parts > 1:
        task = remote(name="sort: sample", **settings.options_for({}))
        look = task(_sample_block)
        refs = [
            settings.placed(look).remote(
                order, first, -(-SAMPLES * len(found) * block.bytes // total) or 1, block.span, block.ref
            )
            for first, block in zip(firsts, found, strict=False)
        ]
        sampled = api.get(settings.placed(task(_find_boundaries)).remote(order, api.get(refs), parts))

    def cut(table: Table, number: int) -> list[Table]:
        return order.partition(sampled, given, table, firsts[number])

    for column in _partition(found, cut, parts + len(given), settings, "sort: cut"):
        yield _piece(make, column)


def _sample_block(order: Order, first: int, count: int, span: Span, table: Table) -> KeyRows:
    return order.sample(span.read(table), first, count)


def _find_boundaries(order: Order, samples: Sequence[KeyRows], parts: int) -> KeyRows:
    return order.boundaries(samples, parts)


def _sorted(order: Order, *tables: Table) -> Iterator[Table]:
    yield order.sort(concat_tables(tables))


def shuffle(seed: Seed, wanted: int | None, source: Blocks, settings: RunSettings) -> Iterator[Piece]:
    """Shuffle all rows. The same seed and blocks give the same order."""
    found = collect_checked(source, settings)
    seed = _resolve_seed(seed)
    parts = _partition_count(_size(found), settings, wanted)
    if parts == 1:
        yield _piece(partial(_permuted, (seed,)), found)
        return
    for number, column in enumerate(
        _partition(found, partial(_partition_randomly, seed, parts), parts, settings, "shuffle: cut")
    ):
        yield _piece(partial(_permuted, (seed, number)), column)


def _resolve_seed(seed: Seed) -> int:
    """Return the seed of this run."""
    found = seed.next() if isinstance(seed, RandomSeedConfig) else seed
    return random.randrange(1 << 32) if found is None else found


def _partition_randomly(seed: int, parts: int, table: Table, number: int) -> list[Table]:
    rng = np.random.default_rng((seed, number, 1))
    return kernels.partition_by_index(table, rng.integers(0, parts, len(table)), parts)


def _permuted(seed: tuple[int, ...], *tables: Table) -> Iterator[Table]:
    table = concat_tables(tables)
    yield table.take(arrow_numpy.array(np.random.default_rng(seed).permutation(len(table))))


def shuffle_blocks(seed: Seed, source: Blocks, settings: RunSettings) -> Iterator[Piece]:
    """Put the blocks into another order."""
    found = list(source)
    random.Random(_resolve_seed(seed)).shuffle(found)
    yield from map(Piece.of, found)


def sample(fraction: float, seed: Seed, source: Blocks, settings: RunSettings) -> Iterator[Piece]:
    """Draw a share of the rows, block by block. Only the seed and the number of a row decide, not where blocks end."""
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
    found = collect_checked(source, settings)
    rows = sum(block.rows for block in found)
    if count is not None:
        sizes = _evenly(rows, count)
    else:
        assert rows_each is not None
        sizes = [min(rows_each, rows - start) for start in range(0, rows, rows_each)] or [0]
    for part in split_blocks(found, sizes):
        yield from _merged_pieces(_concatenate, part or [one.view(0, 0) for one in found[:1]], settings)


def repartition_by(
    keys: Sequence[str], count: int | None, sorts: bool, source: Blocks, settings: RunSettings
) -> Iterator[Piece]:
    """Return blocks in which rows with equal keys are together."""
    make = partial(_sorted, Order(keys, [False] * len(keys))) if sorts else _concatenate
    missing = count or 0
    for piece in hash_partition(keys, count, make, source, settings):
        yield from _merged_pieces(make, list(piece.blocks), settings)
        missing -= 1
    yield from [Piece(pass_through)] * missing  # partitions without rows


def coalesce(rows: int, source: Blocks, settings: RunSettings) -> Iterator[Piece]:
    """Merge consecutive blocks until each has at least `rows` rows. The remainder joins the last block."""
    full: list[Block] = []
    some: list[Block] = []
    for block in source:
        some.append(block)
        if sum(one.rows for one in some) >= rows:
            yield from _merged_pieces(_concatenate, collect_checked(full, settings), settings) if full else ()
            full, some = some, []
    yield from _merged_pieces(_concatenate, collect_checked([*full, *some], settings), settings)


def _merged_pieces(make: Callable[..., Iterable[Any]], found: list[Block], settings: RunSettings) -> list[Piece]:
    """Return the piece of blocks that shall become one; several if the store has no room for that."""
    make = (
        pass_through if make is _concatenate and len(found) == 1 and not found[0].is_narrow else make
    )  # which needs no task
    return [
        _piece(make, some)
        for some in ([found] if _fits_store(_size(found), settings) else _group_blocks(found, settings))
    ]


def _concatenate(*tables: Table) -> Iterator[Table]:
    """Yield one table: between two a task might stop."""
    yield concat_tables(tables)


def _evenly(rows: int, count: int) -> list[int]:
    """Return the rows of each of `count` parts."""
    return [rows * (part + 1) // count - rows * part // count for part in range(count)]


def hash_partition(
    keys: Sequence[str],
    wanted: int | None,
    make: Callable[..., Iterable[Any]],
    source: Blocks,
    settings: RunSettings,
    reads: Sequence[str] = (),
) -> Iterator[Piece]:
    """Partition by the hash of the keys, and pass the tables of each partition to `make`, which also needs `reads`."""
    found = collect_checked(source, settings, [*keys, *reads])
    parts = _partition_count(_size(found), settings, wanted) if keys and any(block.rows for block in found) else 1
    if parts == 1:
        yield _piece(make, found)
        return
    for column in _partition(found, partial(_partition_by_hash, keys, parts), parts, settings, "group: cut"):
        if column:
            yield _piece(make, column)


def _partition_by_hash(keys: Sequence[str], parts: int, table: Table, number: int) -> list[Table]:
    return kernels.partition_by_hash(table, [kernels.column(table, name) for name in keys], parts)


def groups(
    keys: Sequence[str], wanted: int | None, actors: int, source: Blocks, settings: RunSettings
) -> Iterator[Piece]:
    """Return pieces that yield runs of groups. Partitions are shared if there are fewer than `actors`."""
    partitions = hash_partition(keys, wanted, pass_through, source, settings)
    first = list(itertools.islice(partitions, actors))
    shares = 1 if len(first) == actors else actors
    for piece in itertools.chain(drain(first), partitions):
        yield from (replace(piece, load=partial(_split_groups, keys, share, shares)) for share in range(shares))


def _split_groups(keys: Sequence[str], share: int, shares: int, *tables: Table) -> Iterator[GroupRun]:
    table, places = sort_by_key(concat_tables(tables), keys)
    count = len(places) - 1
    yield from group_runs(table, places[count * share // shares : count * (share + 1) // shares + 1])


def distinct(source: Blocks, settings: RunSettings) -> Iterator[Piece]:
    """Keep one of each set of equal rows."""
    found = collect_checked(source, settings)
    return hash_partition(found[0].schema.names if found else (), None, _distinct, drain(found), settings)


def _distinct(*tables: Table) -> Iterator[Table]:
    yield distinct_rows(concat_tables(tables))


def aggregate(
    keys: Sequence[str], aggregates: Sequence[Any], wanted: int | None, source: Blocks, settings: RunSettings
) -> Iterator[Piece]:
    """Compute the results of all groups: from partial aggregates if all are mergeable, and otherwise from the rows."""
    if all(one.is_mergeable for one in aggregates):
        found = list(source)
        check_orders([block.schema for block in found if block.rows], aggregates)
        is_one_partition = keys and wanted is None and settings.keeps_order and _size(found) <= settings.part_bytes
        shares = min(settings.cpus, sum(block.rows for block in found) // MERGED_ROWS_MIN) if is_one_partition else 1
        # The groups of many partitions are not sorted as a whole, so sorting each would be wasted.
        merge = partial(_merged, keys, aggregates, sorts=wanted is not None or _size(found) <= settings.part_bytes)
        pieces = hash_partition(partial_keys(keys), wanted, merge, drain(found), settings)
        return _by_key_range(next(pieces), partial_keys(keys)[0], shares) if shares > 1 else pieces
    reads = [one.on for one in aggregates if one.on is not None]
    return hash_partition(keys, wanted, partial(_aggregated, keys, aggregates), source, settings, reads)


def _by_key_range(piece: Piece, key: str, shares: int) -> Iterator[Piece]:
    """Divide the work on one partition by ranges of an integer key. Unlike hashing, this keeps the groups sorted."""
    if pa.types.is_integer(piece.blocks[0].schema.field(key).type):
        yield from (replace(piece, load=partial(_key_range, piece.load, key, share, shares)) for share in range(shares))
    else:
        yield piece


def _key_range(load: Callable[..., Iterable[Any]], key: str, share: int, shares: int, *tables: Table) -> Iterable[Any]:
    columns = [kernels.key_frame(table, [key]).to_series() for table in tables]
    least, most = min(keys.min() or 0 for keys in columns), max(keys.max() or 0 for keys in columns)
    start, end = (least + (most - least) * number // shares for number in (share, share + 1))
    is_last = share == shares - 1
    masks = ((keys >= start).fill_null(True) if is_last else (keys >= start) & (keys < end) for keys in columns)
    return load(*(table.filter(mask.to_arrow()) for table, mask in zip(tables, masks, strict=True)))


def _merged(keys: Sequence[str], aggregates: Sequence[Any], *tables: Table, sorts: bool = True) -> Iterator[Any]:
    table = concat_tables(tables)
    check_orders([one.schema for one in (table, *tables) if len(one)], aggregates)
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
BROADCAST_RIGHT_TYPES = (
    "inner",
    "left_outer",
    "left_semi",
    "left_anti",
)  # each block of the left side needs all of the right
BROADCAST_LEFT_TYPES = ("inner", "right_outer", "right_semi", "right_anti")


def join(
    joining: joins.Join,
    wanted: int | None,
    left: Blocks,
    right: Blocks,
    settings: RunSettings,
) -> Iterator[Piece]:
    """Join two inputs: by broadcasting one side if it is small, and otherwise by hash partitioning both."""
    ones, others = collect_checked(left, settings, joining.on), collect_checked(right, settings, joining.right_on)
    if not all(side and len(side[0].schema) for side in (ones, others)):
        settings.has_unknown_columns = True
    found = _broadcast_join(joining, ones, others, settings.part_bytes, settings)
    if found:
        yield from drain(found)
        return
    parts = max(_partition_count(_size(ones) + _size(others), settings), wanted or 1)
    empty = ones[0].view(0, 0), others[0].view(0, 0)  # a part without rows of one side needs its columns
    kinds = [
        joins.key_type(here, ones[0].schema.field(here).type, others[0].schema.field(there).type)
        for here, there in zip(*joining.keys, strict=True)
    ]
    of_left, of_right = (
        _partition(side, partial(_partition_side, keys, kinds, parts), parts, settings, "join: cut")
        for side, keys in zip((ones, others), joining.keys, strict=True)
    )
    for here, there in zip(of_left, of_right, strict=True):
        here, there = here or [empty[0]], there or [empty[1]]
        found = _broadcast_join(joining, here, there, SLACK * settings.part_bytes, settings)
        yield from found or _skewed_join(joining, here, there, settings)


def _partition_side(
    keys: Sequence[str], kinds: Sequence[pa.DataType], parts: int, table: Table, number: int
) -> list[Table]:
    columns = [joins.key_column(table, name, kind) for name, kind in zip(keys, kinds, strict=True)]
    return kernels.partition_by_hash(table, columns, parts)


def _broadcast_join(
    joining: joins.Join, ones: list[Block], others: list[Block], most: int, settings: RunSettings
) -> list[Piece]:
    """Return the pieces of a join of which one side has `most` bytes at most; none if it is not that simple."""
    if _size(ones) + _size(others) <= most:
        return [_pair(joining.run, ones, others)]
    if _size(others) <= most and (joining.how in BROADCAST_RIGHT_TYPES or not any(one.rows for one in others)):
        return [_pair(joining.run, some, others) for some in _group_blocks(ones, settings)]
    if _size(ones) <= most and (joining.how in BROADCAST_LEFT_TYPES or not any(one.rows for one in ones)):
        return [_pair(joining.run, ones, some) for some in _group_blocks(others, settings)]
    return []


def _skewed_join(joining: joins.Join, ones: list[Block], others: list[Block], settings: RunSettings) -> Iterator[Piece]:
    """Join a partition that one frequent key has made too large, by joining every pair of parts.

    Unmatched rows are found from the distinct keys of the other side, which are few.
    """

    def keys_of(found: list[Block], keys: Sequence[str]) -> list[Block]:
        def cut(table: Table, number: int) -> list[Table]:
            return [joins.distinct(table, keys)]

        return [*next(_partition([*found], cut, 1, settings, "join: keys"))]

    lefts, rights = list(_group_blocks(ones, settings)), list(_group_blocks(others, settings))
    side, _, kind = joining.how.partition("_")
    if kind in ("", "outer"):
        pairs = partial(joining.run, only_pairs=True)
        yield from (_pair(pairs, some, more) for some in lefts for more in rights)
    if side in ("left", "full"):
        keys = keys_of(others, joining.right_on)
        yield from (_pair(partial(_unmatched_rows, joining, "left", others[0].schema), some, keys) for some in lefts)
    if side in ("right", "full"):
        keys = keys_of(ones, joining.on)
        yield from (_pair(partial(_unmatched_rows, joining, "right", ones[0].schema), keys, some) for some in rights)


def _unmatched_rows(joining: joins.Join, side: str, columns: Any, left: Any, right: Any) -> Iterator[Any]:
    """Yield what a join makes of the rows of one side, but for pairs. The other has only keys, of all its `columns`."""
    if not joining.how.endswith("outer"):
        yield from joining.run(left, right)
        return
    (rest,) = map(kernels.as_table, replace(joining, how=f"{side}_anti", outputs=()).run(left, right))
    nothing = conform(pa.table({}), columns)
    yield from joining.run(rest, nothing) if side == "left" else joining.run(nothing, rest)


def _group_blocks(found: list[Block], settings: RunSettings) -> Iterator[list[Block]]:
    """Yield the blocks in few lists, as many for each CPU: for each, the small side of a join is read once."""
    total = max(1, _size(found))
    count = settings.cpus * -(-total // (settings.cpus * settings.block_bytes))
    lists: dict[int, list[Block]] = {}  # {number of the share in which the middle of a block lies: blocks}
    before = 0
    for block in found:
        lists.setdefault((before + block.bytes // 2) * count // total, []).append(block)
        before += block.bytes
    yield from lists.values()


def _pair(make: Callable[[Any, Any], Iterator[Any]], ones: list[Block], others: list[Block]) -> Piece:
    """Return the piece that `make` makes of the tables of two sides."""
    return _piece(partial(_joined, make, len(ones)), [*ones, *others])


def _joined(make: Callable[[Any, Any], Iterator[Any]], left: int, *tables: Table) -> Iterator[Any]:
    one, other = concat_tables(tables[:left]), concat_tables(tables[left:])
    if one.num_columns or other.num_columns:
        yield from make(one, other)


def zip_columns(first: Blocks, *others_and_settings: Any) -> Iterator[Piece]:
    """Put the columns of the inputs side by side.

    Raises:
        ValueError: The inputs have different numbers of rows.
    """
    *others, settings = others_and_settings
    settings.keeps_order = True  # the inputs have not begun yet
    found = [_collect(one) for one in (first, *others)]
    counts = [sum(block.rows for block in one) for one in found]
    if len(set(counts)) > 1:
        raise ValueError(f"zip requires datasets with the same number of rows; got {' and '.join(map(str, counts))}")
    for row in zip(*(split_blocks(one, [block.rows for block in found[0]]) for one in found), strict=True):
        rows, size = sum(block.rows for block in row[0]), sum(map(_size, row))
        count = 1 if size <= settings.max_bytes(_size(row[0])) else min(rows, -(-size // settings.block_bytes))
        for part in zip(*(split_blocks(side, _evenly(rows, count)) for side in row), strict=True):
            yield _piece(partial(_zip_tables, tuple(map(len, part))), [block for side in part for block in side])


def _zip_tables(lengths: tuple[int, ...], *tables: Table) -> Iterator[Table]:
    rest = iter(tables)
    sides = [concat_tables([next(rest) for _ in range(length)]) for length in lengths]
    names = blocks.deduplicate_names([name for side in sides for name in side.column_names])
    yield pa.table([column for side in sides for column in side.columns], names=names)


# The names in tasks of release 0.2.0.
_sample_keys, _partition_by_range = earlier_tasks.sample_keys, earlier_tasks.partition_by_range
_merge_sorted, split_groups = earlier_tasks.merge_sorted, earlier_tasks.split_groups
finish_aggregates = earlier_tasks.finish_aggregates

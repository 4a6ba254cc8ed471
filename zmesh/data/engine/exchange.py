"""What needs rows of other blocks, or their number: sort, shuffle, sample, group, join, zip, repartition.

Each function gets the blocks of its inputs, and returns pieces. Large inputs are cut into parts first, in one task for
each block; then a piece is the parts with one number. What fits into one part is not cut.

Source: shuffles as a library over futures, Luan et al., Exoshuffle, SIGCOMM 2023.
"""

import functools
import logging
import random
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh import api
from zmesh.data.context import RandomSeedConfig
from zmesh.data.engine import blocks as tables_
from zmesh.data.engine import joins, kernels
from zmesh.data.engine.imports import without_pandas
from zmesh.data.engine.pieces import SLACK, Block, Piece, as_they_are, needs_of, views
from zmesh.remote_function import remote

SAMPLES = 100  # keys of a block of the usual size that are looked at before a sort
GOLDEN = 0.618  # its multiples, without the whole part, are spread evenly. Source: Knuth, TAOCP 3, 6.4, theorem S
LEAST_BYTES = 128 << 10  # of a part, on average: smaller ones would lie in the memory of the program, not in the store

Blocks = Iterable[Block]
Seed = int | RandomSeedConfig | None

_log = logging.getLogger("zmesh.data")


def parts_for(total_bytes: int, settings: Any, wanted: int | None = None) -> int:
    """Return into how many parts to cut so many bytes: as many as are wanted, if the store has room for such."""
    needed = 1 if total_bytes <= settings.part_bytes else max(settings.cpus, -(-total_bytes // settings.part_bytes))
    if wanted is None:
        return needed
    largest = min(total_bytes, SLACK * total_bytes // wanted)  # they are not equal
    return wanted if _fits(largest, settings) else max(wanted, needed)


def _fits(size: int, settings: Any) -> bool:
    """Return whether there may be a block of a size that the program has asked for. If not, say so once in a run."""
    if size <= settings.most_bytes(size):
        return True
    if not settings.has_cut:
        settings.has_cut = True
        _log.warning(
            "a block of %s bytes is too large for the store, so there are more blocks than were asked for: "
            "raise object_store_memory",
            f"{size:,}",
        )
    return False


def _held(source: Blocks) -> list[Block]:
    """Run an input, and return its blocks: those with rows, or one."""
    found = list(source)
    return [block for block in found if block.rows] or found[:1]


def _fitting(source: Blocks) -> list[Block]:
    """Return `_held` for blocks that tasks will put together, which would not know where each is from.

    Raises:
        SchemaError: a column has types that do not fit together.
    """
    found = _held(source)
    tables_.union([block.schema for block in found], [block.where for block in found])
    return found


def _piece(make: Callable[..., Iterable[Any]], found: Sequence[Block]) -> Piece:
    return Piece(make, tuple(found), None, sum(block.bytes for block in found))


def _size(found: Iterable[Block]) -> int:
    return sum(block.bytes for block in found)


def _cut(found: list[Block], cut: Callable[[Any, int], list[Any]], parts: int, settings: Any, name: str) -> Any:
    """Cut all blocks in tasks, and return an iterator over the lists of parts with the same number.

    A task gets several blocks if their parts are small. Blocks are let go of as soon as they are cut.

    Args:
        cut: called with a table and the number of its block, returns `parts` tables.
    """

    def work(numbers: list[int], spans: list[tuple[int, int]], *tables: Any) -> list[Any]:
        cuts = [cut(table.slice(*span), number) for number, span, table in zip(numbers, spans, tables, strict=True)]
        made = [tables_.compact(tables_.unite(column)) for column in zip(*cuts, strict=True)]
        return [*made, [(len(one), one.nbytes) for one in made]]

    task = remote(num_returns=parts + 1, name=name, **settings.options_for({}))(work)
    columns: list[list[Block]] = [[] for _ in range(parts)]
    (count,) = settings.report.add([name])
    each, left = parts * LEAST_BYTES, _size(found)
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
            spans = [(block.start, block.rows) for block in given]
            *made, sizes = task.remote([number for number, _ in some], spans, *[block.ref for block in given])
            running[sizes] = made, tables_.union([block.schema for block in given]), needs_of(given)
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
                column.append(Block(part, rows, size, schema, needs=needs))
    count.running = 0
    count.parts = [sum(block.rows for block in column) for column in columns]
    count.rows, count.bytes = sum(count.parts), sum(map(_size, columns))
    return _given_out(columns)


def _given_out(items: list[Any]) -> Iterator[Any]:
    """Yield the items, and keep none."""
    waiting = deque(items)
    items.clear()
    while waiting:
        yield waiting.popleft()


# Order


def sort(
    keys: Sequence[str], descending: Sequence[bool], boundaries: Sequence[Any] | None, source: Blocks, settings: Any
) -> Iterator[Piece]:
    """Sort by keys. The blocks are sorted already, each by itself."""
    found = _fitting(source)
    make = partial(in_order, keys, descending)
    total = _size(found)
    at = [border if isinstance(border, tuple) else (border,) for border in boundaries or ()]
    if boundaries is None or not _fits(total // (len(at) + 1), settings):
        parts = parts_for(total, settings)
        if parts == 1:
            yield _piece(make if len(found) > 1 else as_they_are, found)
            return
        look = remote(name="sort: sample", **settings.options_for({}))(_some_keys)
        counts = [-(-SAMPLES * len(found) * block.bytes // total) or 1 for block in found]
        refs = [look.remote(keys, n, counts[n], block.start, block.rows, block.ref) for n, block in enumerate(found)]
        at += kernels.borders([key for keys_ in api.get(refs) for key in keys_], parts, descending)
    at.sort(key=len, reverse=descending[0])  # see `cut_at` for a border of the program that is equal to others
    at.sort(key=functools.cmp_to_key(partial(kernels.compare, descending=descending)))
    cut = partial(_cut_at, keys, descending, at)
    for column in _cut(found, cut, len(at) + 1, settings, "sort: cut"):
        yield _piece(make, column)


def _some_keys(keys: Sequence[str], number: int, count: int, start: int, rows: int, table: Any) -> list[Any]:
    """Return keys of a block. Of blocks that are alike each gives others, or there would be SAMPLES borders at most."""
    return kernels.sample(table.slice(start, rows), keys, number, count, number * GOLDEN % 1)


def _cut_at(keys: Sequence[str], descending: Sequence[bool], at: Sequence[Any], table: Any, number: int) -> list[Any]:
    return kernels.cut_at(table, keys, descending, at, number)


def in_order(keys: Sequence[str], descending: Sequence[bool], *tables: Any) -> Iterator[Any]:
    """Yield the rows of all tables, sorted."""
    yield kernels.sort(tables_.unite(tables), keys, descending)


def shuffle(seed: Seed, wanted: int | None, source: Blocks, settings: Any) -> Iterator[Piece]:
    """Put all rows into another order, the same for the same seed and blocks."""
    found = _fitting(source)
    seed = _number(seed)
    parts = parts_for(_size(found), settings, wanted)
    if parts == 1:
        yield _piece(partial(_permuted, (seed,)), found)
        return
    for number, column in enumerate(_cut(found, partial(_dealt, seed, parts), parts, settings, "shuffle: cut")):
        yield _piece(partial(_permuted, (seed, number)), column)


def _number(seed: Seed) -> int:
    """Return the seed of this run."""
    found = seed.next() if isinstance(seed, RandomSeedConfig) else seed
    return random.randrange(1 << 32) if found is None else found


def _dealt(seed: int, parts: int, table: Any, number: int) -> list[Any]:
    rng = np.random.default_rng((seed, number, 1))
    return kernels.cut_by_place(table, rng.integers(0, parts, len(table)), parts)


def _permuted(seed: tuple[int, ...], *tables: Any) -> Iterator[Any]:
    table = tables_.unite(tables)
    yield table.take(without_pandas.array(np.random.default_rng(seed).permutation(len(table))))


def shuffle_blocks(seed: Seed, source: Blocks, settings: Any) -> Iterator[Piece]:
    """Put the blocks into another order."""
    found = list(source)
    random.Random(_number(seed)).shuffle(found)
    yield from map(Piece.of, found)


def sample(fraction: float, seed: Seed, source: Blocks, settings: Any) -> Iterator[Piece]:
    """Draw a share of the rows, block by block. Only the seed and the number of a row decide, not where blocks end."""
    seed, first = _number(seed), 0
    for block in source:
        yield _piece(partial(_drawn, fraction, seed, first), [block])
        first += block.rows


def _drawn(fraction: float, seed: int, first: int, table: Any) -> Iterator[Any]:
    bits = np.random.PCG64(seed)
    bits.advance(first)  # each row takes one draw
    yield table.filter(without_pandas.array(np.random.Generator(bits).random(len(table)) < fraction))


# Sizes


def repartition(count: int | None, rows_each: int | None, source: Blocks, settings: Any) -> Iterator[Piece]:
    """Return `count` blocks of about the same number of rows, or blocks of `rows_each` rows. Rows keep their order."""
    found = _fitting(source)
    rows = sum(block.rows for block in found)
    if count is not None:
        sizes = _evenly(rows, count)
    else:
        assert rows_each is not None
        sizes = [min(rows_each, rows - start) for start in range(0, rows, rows_each)] or [0]
    for part in views(found, sizes):
        yield from _as_one(_united, part or [one.view(0, 0) for one in found[:1]], settings)


def repartition_by(
    keys: Sequence[str], count: int | None, sorts: bool, source: Blocks, settings: Any
) -> Iterator[Piece]:
    """Return blocks in which rows with equal keys are together."""
    make = partial(in_order, keys, [False] * len(keys)) if sorts else _united
    missing = count or 0
    for piece in by_hash(keys, count, make, source, settings):
        yield from _as_one(make, list(piece.blocks), settings)
        missing -= 1
    yield from [Piece(as_they_are)] * missing  # partitions without rows


def at_least(rows: int, source: Blocks, settings: Any) -> Iterator[Piece]:
    """Put blocks together until they have so many rows. What is left over goes to the last."""
    full: list[Block] = []
    some: list[Block] = []
    for block in source:
        some.append(block)
        if sum(one.rows for one in some) >= rows:
            yield from _as_one(_united, _fitting(full), settings) if full else ()
            full, some = some, []
    yield from _as_one(_united, _fitting([*full, *some]), settings)


def _as_one(make: Callable[..., Iterable[Any]], found: list[Block], settings: Any) -> list[Piece]:
    """Return the piece of blocks that shall become one; several if the store has no room for that."""
    make = as_they_are if make is _united and len(found) == 1 else make  # which needs no task
    return [_piece(make, some) for some in ([found] if _fits(_size(found), settings) else _together(found, settings))]


def _united(*tables: Any) -> Iterator[Any]:
    """Yield one table: between two a task might stop."""
    yield tables_.unite(tables)


def _evenly(rows: int, count: int) -> list[int]:
    """Return the rows of each of `count` parts."""
    return [rows * (part + 1) // count - rows * part // count for part in range(count)]


def by_hash(
    keys: Sequence[str], wanted: int | None, make: Callable[..., Iterable[Any]], source: Blocks, settings: Any
) -> Iterator[Piece]:
    """Bring rows with equal keys together, and pass them to `make`."""
    found = _fitting(source)
    parts = parts_for(_size(found), settings, wanted) if keys else 1
    if parts == 1:
        yield _piece(make, found)
        return
    for column in _cut(found, partial(_hashed, keys, parts), parts, settings, "group: cut"):
        if column:
            yield _piece(make, column)


def _hashed(keys: Sequence[str], parts: int, table: Any, number: int) -> list[Any]:
    return kernels.cut_by_hash(table, keys, parts)


def in_groups(keys: Sequence[str], *tables: Any) -> Iterator[Any]:
    """Yield a table for each group."""
    yield from kernels.groups(tables_.unite(tables), keys)


def aggregated(keys: Sequence[str], aggregates: Sequence[Any], is_partial: bool, *tables: Any) -> Iterator[Any]:
    """Yield the results of all groups, from what their blocks tell or from all rows."""
    yield (kernels.merged if is_partial else kernels.whole)(tables_.unite(tables), keys, aggregates)


# Two inputs

KINDS = (
    "inner", "left_outer", "right_outer", "full_outer", "left_semi", "right_semi", "left_anti", "right_anti",
)  # fmt: skip
BESIDE_LEFT = ("inner", "left_outer", "left_semi", "left_anti")  # each block of the left side needs all of the right
BESIDE_RIGHT = ("inner", "right_outer", "right_semi", "right_anti")


def join(
    how: str,
    on: Sequence[str],
    right_on: Sequence[str],
    suffixes: tuple[str | None, str | None],
    wanted: int | None,
    left: Blocks,
    right: Blocks,
    settings: Any,
) -> Iterator[Piece]:
    """Join two inputs. If one is small, the blocks of the other are joined with all of it, and nothing is cut."""
    ones, others = _fitting(left), _fitting(right)
    joining = joins.Join(how, on, right_on, suffixes, settings.block_bytes)
    found = _uncut(joining, ones, others, settings.part_bytes, settings)
    if found:
        yield from _given_out(found)
        return
    parts = max(parts_for(_size(ones) + _size(others), settings), wanted or 1)
    empty = ones[0].view(0, 0), others[0].view(0, 0)  # a part without rows of one side needs its columns
    of_left = _cut(ones, partial(_hashed, on, parts), parts, settings, "join: cut")
    of_right = _cut(others, partial(_hashed, right_on, parts), parts, settings, "join: cut")
    for here, there in zip(of_left, of_right, strict=True):
        here, there = here or [empty[0]], there or [empty[1]]
        found = _uncut(joining, here, there, SLACK * settings.part_bytes, settings)
        yield from found or _crowded(joining, here, there, settings)


def _uncut(joining: joins.Join, ones: list[Block], others: list[Block], most: int, settings: Any) -> list[Piece]:
    """Return the pieces of a join of which one side has `most` bytes at most; none if it is not that simple."""
    if _size(ones) + _size(others) <= most:
        return [_pair(joining.of, ones, others)]
    if _size(others) <= most and (joining.how in BESIDE_LEFT or not any(one.rows for one in others)):
        return [_pair(joining.of, some, others) for some in _together(ones, settings)]
    if _size(ones) <= most and (joining.how in BESIDE_RIGHT or not any(one.rows for one in ones)):
        return [_pair(joining.of, ones, some) for some in _together(others, settings)]
    return []


def _crowded(joining: joins.Join, ones: list[Block], others: list[Block], settings: Any) -> Iterator[Piece]:
    """Join a partition that is too large, as very many rows share a key: each part of one side with each of the other.

    Which rows have no partner is told by the unlike keys of the other side, which are few.
    """

    def keys_of(found: list[Block], keys: Sequence[str]) -> list[Block]:
        return [*next(_cut([*found], lambda table, _: [joins.distinct(table, keys)], 1, settings, "join: keys"))]

    lefts, rights = list(_together(ones, settings)), list(_together(others, settings))
    side, _, kind = joining.how.partition("_")
    if kind in ("", "outer"):
        pairs = partial(joining.of, only_pairs=True)
        yield from (_pair(pairs, some, more) for some in lefts for more in rights)
    if side in ("left", "full"):
        keys = keys_of(others, joining.right_on)
        yield from (_pair(partial(_alone, joining, "left", others[0].schema), some, keys) for some in lefts)
    if side in ("right", "full"):
        keys = keys_of(ones, joining.on)
        yield from (_pair(partial(_alone, joining, "right", ones[0].schema), keys, some) for some in rights)


def _alone(joining: joins.Join, side: str, columns: Any, left: Any, right: Any) -> Iterator[Any]:
    """Yield what a join makes of the rows of one side, but for pairs. The other has only keys, of all its `columns`."""
    if not joining.how.endswith("outer"):
        yield from joining.of(left, right)
        return
    (rest,) = map(kernels.as_table, replace(joining, how=f"{side}_anti").of(left, right))
    nothing = tables_.conform(pa.table({}), columns)
    yield from joining.of(rest, nothing) if side == "left" else joining.of(nothing, rest)


def _together(found: list[Block], settings: Any) -> Iterator[list[Block]]:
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


def _joined(make: Callable[[Any, Any], Iterator[Any]], left: int, *tables: Any) -> Iterator[Any]:
    one, other = tables_.unite(tables[:left]), tables_.unite(tables[left:])
    if one.num_columns or other.num_columns:
        yield from make(one, other)


def beside(first: Blocks, *others_and_settings: Any) -> Iterator[Piece]:
    """Put the columns of inputs side by side.

    Raises:
        ValueError: they have unlike numbers of rows.
    """
    *others, settings = others_and_settings
    settings.keeps_order = True  # the inputs have not begun yet
    found = [_held(one) for one in (first, *others)]
    counts = [sum(block.rows for block in one) for one in found]
    if len(set(counts)) > 1:
        raise ValueError(f"zip needs datasets with equally many rows, not {' and '.join(map(str, counts))}")
    for row in zip(*(views(one, [block.rows for block in found[0]]) for one in found), strict=True):
        rows, size = sum(block.rows for block in row[0]), sum(map(_size, row))
        count = 1 if size <= settings.most_bytes(_size(row[0])) else min(rows, -(-size // settings.block_bytes))
        for part in zip(*(views(side, _evenly(rows, count)) for side in row), strict=True):
            yield _piece(partial(_beside, tuple(map(len, part))), [block for side in part for block in side])


def _beside(lengths: tuple[int, ...], *tables: Any) -> Iterator[Any]:
    rest = iter(tables)
    sides = [tables_.unite([next(rest) for _ in range(length)]) for length in lengths]
    names = tables_.unlike([name for side in sides for name in side.column_names])
    yield pa.table([column for side in sides for column in side.columns], names=names)

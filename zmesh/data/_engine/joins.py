"""Joins two tables, with polars or through a dense index on integer keys. A large result is produced in parts."""

import functools
import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh.data._engine import blocks
from zmesh.data._engine.aliases import Frame, Table
from zmesh.data._engine.kernels import as_frame, as_table, columns_with_nan, foreign_types
from zmesh.data._engine.lazy_modules import pl
from zmesh.data._engine.pieces import SLACK, LazyTable
from zmesh.data._engine.schemas import cast_column, common_type
from zmesh.exceptions import SchemaError

POLARS_JOIN_TYPES = {
    "inner": "inner",
    "left_outer": "left",
    "right_outer": "right",
    "full_outer": "full",
    "left_semi": "semi",
    "left_anti": "anti",
    "right_semi": "semi",
    "right_anti": "anti",
}
STREAMED_ROWS = 1 << 18  # of the result of a join, at once: fewer take longer to aggregate
SPREAD_MAX = 8  # numbers between the least and the greatest id, for each row: the array has a place for each


def _plain_type(kind: Any) -> Any:
    kind = kind.value_type if pa.types.is_dictionary(kind) else kind
    return blocks.CANONICAL_TYPES.get(kind, kind)


def _cast(table: Table, name: str, kind: Any) -> Table:
    if table[name].type == kind:
        return table
    try:
        return table.set_column(table.column_names.index(name), name, cast_column(table[name], kind))
    except pa.ArrowInvalid as error:
        raise SchemaError(
            f"the join key {name!r} is {table[name].type} on one side, and does not fit the common type {kind}: "
            f"{error}; cast both keys to one type, such as pyarrow.decimal128(38, 0)"
        ) from None


def _without_nan(frame: Frame, names: Sequence[str]) -> Frame:
    """Return a frame with null for NaN in some columns."""
    found = columns_with_nan(frame.select(list({*names})))
    return frame.with_columns(pl.col(found).fill_nan(None)) if found else frame


def distinct(table: Table, keys: Sequence[str]) -> Table:
    """Return the columns of the keys, with a row for each key."""
    blocks.check_columns(table, keys)
    table = table.select(list(dict.fromkeys(keys)))
    return as_table(as_frame(table).unique(maintain_order=True), foreign_types(table))


@dataclass(frozen=True)
class DenseIndex:
    """An index on a frame whose keys are unique integers in a narrow range.

    An array maps each key to its row. The hash table of polars would take ten times as much memory, in every task that
    joins with the frame. Source: the perfect hash join of DuckDB.

    Attributes:
        others: The non-key columns. Each is one chunk, or polars would rechunk it for every lookup.
        least: The smallest key.
        rows: An int32 array with the row of each key from the smallest to the largest, or -1 if there is none.
    """

    others: Any
    least: int
    rows: Any

    @classmethod
    def of(cls, frame: Frame, key: str) -> "DenseIndex | None":
        """Build the index of a frame, or return None if its keys are unsuitable."""
        keys = frame[key]
        if keys.dtype not in (pl.Int32, pl.Int64) or keys.null_count() or not 0 < len(keys) < 2**31:
            return None
        least, most = keys.min(), keys.max()
        if most - least >= SPREAD_MAX * len(keys):
            return None
        rows = np.full(most - least + 1, -1, "int32")
        rows[np.subtract(keys.to_numpy(), least, dtype="int64")] = np.arange(len(keys), dtype="int32")
        if np.count_nonzero(rows >= 0) < len(keys):
            return None
        return cls(frame.drop(key).rechunk(), least, rows)

    def joined(self, left: Any, key: str, *, is_outer: bool) -> Frame:
        """Return the rows of a frame with the columns of their partners. `is_outer`: also those that have none."""
        keys = left[key]
        ids = keys.fill_null(self.least).to_numpy().astype("int64", copy=False)
        is_near = (ids >= self.least) & (ids <= self.least + len(self.rows) - 1) & keys.is_not_null().to_numpy()
        found = np.where(is_near, self.rows.take(ids - self.least, mode="clip"), -1)
        places = pl.Series(found).cast(pl.UInt32, strict=False)  # null for -1
        if places.null_count() and not is_outer:
            left, places = left.filter(places.is_not_null()), places.drop_nulls()
        return left.hstack([one.gather(places) for one in self.others.get_columns()])


@dataclass(frozen=True)
class Join:
    """An equi-join of two tables. Null and NaN match nothing.

    Attributes:
        how: A key of `POLARS_JOIN_TYPES`.
        suffixes: Appended to the non-key columns that both sides have.
        block_bytes: A result much larger than this is produced in parts.
    """

    how: str
    on: Sequence[str]
    right_on: Sequence[str]
    suffixes: tuple[str | None, str | None]
    block_bytes: int

    def run(self, left: Table, right: Table, *, only_pairs: bool = False) -> Iterator[Table | Frame | LazyTable]:
        """Yield the joined rows.

        Args:
            only_pairs: Omit unmatched rows even in an outer join, because other tables may match them.

        Raises:
            ValueError: Both sides have a non-key column of the same name, and there is no suffix.
            SchemaError: The keys have incompatible types.
        """
        left, right = blocks.with_keys(left, self.on), blocks.with_keys(right, self.right_on)
        blocks.check_columns(left, self.on)
        blocks.check_columns(right, self.right_on)
        for here, there in zip(self.on, self.right_on, strict=True):
            types = _plain_type(left[here].type), _plain_type(right[there].type)
            kind = common_type(here, *types, ("the left side of the join", "the right"))
            left, right = _cast(left, here, kind), _cast(right, there, kind)
        one, other = _without_nan(as_frame(left), self.on), _without_nan(as_frame(right), self.right_on)
        how = POLARS_JOIN_TYPES[self.how]
        if how in ("semi", "anti"):
            if self.how.startswith("right_"):
                yield as_table(_joined(other, one, self.right_on, self.on, how), foreign_types(right))
            else:
                yield _typed(_joined(one, other, self.on, self.right_on, how), foreign_types(left))
            return
        gone = {*self.right_on} & {*self.on} if how == "right" else self.right_on  # a right join keeps the right keys
        equal = [name for name in left.column_names if name in right.column_names and name not in gone]
        if equal and self.suffixes == (None, None):
            raise ValueError(
                f"both sides of the join have the columns {', '.join(equal)}; pass left_suffix= or right_suffix="
            )
        one = one.rename({name: f"{name}{self.suffixes[0] or ''}" for name in equal if name not in self.on})
        other = other.rename({name: f"{name}{self.suffixes[1] or ''}" for name in equal if name not in self.right_on})
        kinds = foreign_types(left.rename_columns(one.columns), right.rename_columns(other.columns))
        if only_pairs:
            one = _joined(one, other, self.on, self.right_on, "semi")
            other = _joined(other, one, self.right_on, self.on, "semi")
        has_twice = {*one.columns} & {*other.columns} - {*self.right_on}  # polars gives these names a suffix
        is_plain = how in ("inner", "left") and len(self.on) == 1 and not has_twice
        ids = DenseIndex.of(other, self.right_on[0]) if is_plain else None
        if not self._is_small(one, other, has_ids=ids is not None):
            yield from self._in_parts(one, other, kinds)
        elif ids is None:
            for some in _streamed(_lazy_join(one, other, self.on, self.right_on, how)):
                yield _typed(some, kinds)
        else:
            for some in one.iter_slices(STREAMED_ROWS) if len(one) else [one]:
                yield _typed(ids.joined(some, self.on[0], is_outer=how == "left"), kinds)

    def _is_small(self, one: Frame, other: Frame, *, has_ids: bool) -> bool:
        """Return whether the result is sure to be small, as far as that takes much less time than to make it."""
        widths = [_widest(side) for side in (one, other)]
        most = SLACK * self.block_bytes
        if (len(one) + 1) * (1 if has_ids else len(other) + 1) * sum(widths) <= most:
            return True
        keys = one.select(list({*self.on})) if len(one) < len(other) else other.select(list({*self.right_on}))
        rows = len(one) + len(other) if POLARS_JOIN_TYPES[self.how] != "inner" else max(len(one), len(other))
        return bool(rows * sum(widths) <= most and keys.n_unique() == len(keys))

    def _in_parts(self, one: Frame, other: Frame, kinds: dict[str, Any]) -> Iterator[LazyTable]:
        """Yield the result for some rows of the left side after the other, and then what only the right side has."""
        how, names = POLARS_JOIN_TYPES[self.how], [str(number) for number in range(len(self.on))]

        def keys(side: Any, own: Sequence[str]) -> Any:
            return side.select(pl.col(key).alias(name) for key, name in zip(own, names, strict=True))

        def made(some: Any, others: Any, is_paired: bool) -> Any:
            if is_paired and how in ("right", "full"):
                others = _joined(others, some, self.right_on, self.on, "semi")
            return as_table(_joined(some, others, self.on, self.right_on, how), kinds)

        own, others = _widths(one), _widths(other)
        totals = keys(other, self.right_on).with_columns(size=others).group_by(names).agg(pl.len(), pl.sum("size"))
        found = _joined(keys(one, self.on), totals, names, names, "left")
        rows = found["len"].fill_null(int(how in ("left", "full"))).cast(pl.Int64)
        sizes = rows * own + found["size"].fill_null(rows * (others.min() or 0))
        del totals, found
        for start, count in self._spans(sizes):
            yield LazyTable(
                rows.slice(start, count).sum(), functools.partial(made, one.slice(start, count), other, True)
            )
        if how in ("right", "full"):
            alone = _joined(other, one, self.right_on, self.on, "anti")
            for start, count in self._spans(_widths(alone) + (own.min() or 0)):
                yield LazyTable(count, functools.partial(made, one.clear(), alone.slice(start, count), False))

    def _spans(self, sizes: Any) -> Iterator[tuple[int, int]]:
        """Yield (first row, rows) of parts with half a block each, from the bytes of all rows; one at least."""
        shares = sizes.cum_sum().to_numpy() // max(1, self.block_bytes // 2)
        for start, end in itertools.pairwise([0, *(np.flatnonzero(np.diff(shares)) + 1).tolist(), len(sizes)]):
            yield start, end - start


def _joined(one: Frame, other: Frame, on: Sequence[str], right_on: Sequence[str], how: str) -> Frame:
    return _lazy_join(one, other, on, right_on, how).collect()  # lazy, it takes half the time of DataFrame.join


def _lazy_join(one: Frame, other: Frame, on: Sequence[str], right_on: Sequence[str], how: str) -> Any:
    """Return the lazy join of two frames. Its rows have one order each time, as several tasks may share them out."""
    is_filter = how in ("semi", "anti")
    facts = {"maintain_order": "left"} if is_filter else {"coalesce": True, "maintain_order": "left_right"}
    return one.lazy().join(other.lazy(), left_on=list(on), right_on=list(right_on), how=how, **facts)


def _streamed(query: Any) -> Iterator[Any]:
    """Yield the rows of a lazy frame in parts, one at least: steps that keep little of them never hold them all."""
    some = None
    for some in query.collect_batches(chunk_size=STREAMED_ROWS) if hasattr(query, "collect_batches") else ():
        yield some
    if some is None:  # no rows, or a version of polars as `read_parquet` describes
        yield query.collect()


def _typed(frame: Frame, kinds: dict[str, Any]) -> Table | Frame:
    """Return a frame as it is, or as a table if it has types that polars does not keep."""
    return as_table(frame, kinds) if kinds else frame


def _lengths(frame: Frame) -> tuple[int, list[Any]]:
    """Return the bytes that each row has, with lists as they are on average, and those of its texts and bytes."""
    texts = [one for one in frame.get_columns() if one.dtype in (pl.String, pl.Binary)]
    usual = frame.drop([one.name for one in texts]).estimated_size() // max(1, len(frame)) + 4 * len(texts) + 1
    return usual, [one.str.len_bytes() if one.dtype == pl.String else one.bin.size() for one in texts]


def _widths(frame: Frame) -> Any:
    """Return the bytes of each row, about."""
    usual, lengths = _lengths(frame)
    return sum((one.fill_null(0) for one in lengths), pl.repeat(usual, len(frame), dtype=pl.Int64, eager=True))


def _widest(frame: Frame) -> int:
    """Return the bytes that no row exceeds, about."""
    usual, lengths = _lengths(frame)
    return usual + sum(one.max() or 0 for one in lengths)

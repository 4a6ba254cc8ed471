"""Joins two tables with polars. A large result is produced in parts."""

import functools
import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from zmesh.data._engine.base import allocators
from zmesh.data._engine.base.aliases import Column, Frame, Table
from zmesh.data._engine.base.lazy_modules import pl
from zmesh.data._engine.computation import kernels
from zmesh.data._engine.computation.kernels import as_frame, as_table, columns_with_nan
from zmesh.data._engine.computation.queries import Query, UnsupportedError
from zmesh.data._engine.conversion import arrow_numpy, polars_types
from zmesh.data._engine.tables import blocks
from zmesh.data._engine.tables.pieces import SLACK, LazyTable
from zmesh.data._engine.tables.schemas import cast_column, common_type, concat_tables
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
STREAMED_ROWS = 1 << 18  # rows per batch of a join's result; smaller batches are slower to aggregate
PREFILTER_RATIO = 8  # a side that is this much smaller than the other is not worth filtering by its keys
BITMAP_SPREAD_MAX = 64  # the maximum key range per row for which to use a bitmap, at one byte per value


def key_type(name: str, left: pa.DataType, right: pa.DataType) -> pa.DataType:
    """Return the type in which the keys of both sides are compared."""
    kinds = (kind.value_type if pa.types.is_dictionary(kind) and not kind.ordered else kind for kind in (left, right))
    left, right = (blocks.canonical_type(blocks.arrow_type(kind)) for kind in kinds)
    return common_type(name, left, right, ("the left side of the join", "the right"))


def key_column(table: Table | Frame, name: str, kind: pa.DataType) -> Column:
    """Return a key column, cast to its `key_type`."""
    column = kernels.column(table, name)
    try:
        return column if column.type == kind else cast_column(column, kind)
    except pa.ArrowInvalid as error:
        raise SchemaError(
            f"the join key {name!r} is {column.type} on one side, and does not fit the common type {kind}: "
            f"{error}; cast both keys to one type, such as pyarrow.decimal128(38, 0)"
        ) from None


def distinct(table: Table, keys: Sequence[str]) -> Table:
    """Return the distinct rows of the key columns."""
    return kernels.distinct(table.select(list(dict.fromkeys(keys))), keys)


class Output(NamedTuple):
    """A column of the result of a join: its name, and the side (0 or 1) and column that it comes from."""

    name: str
    side: int
    source: str


class _Operands:
    """Converts both sides to frames with positional column names, and converts the joined frame back.

    A column whose type polars does not support is replaced by row indexes, which `result` resolves afterwards.

    Attributes:
        keys: The names of the keys in both frames.
        hidden_bytes: The average size of a row's values that are not in the frames.
    """

    def __init__(self, join: "Join", sides: Sequence[Table | Frame]) -> None:
        self.keys, self.hidden_bytes = [f"key{number}" for number in range(len(join.on))], 0
        self._decoders: dict[str, Callable[[Column], Column]] = {}
        self._sources: dict[str, str] = {}  # {name in the result: name in the frames}
        series: tuple[list[Any], list[Any]] = [], []
        for key, *names in zip(self.keys, *join.keys, strict=True):
            for side_series, values in zip(series, self._key_series(key, sides, names), strict=True):
                side_series.append(values)
        for number, (name, side, source) in enumerate(join.outputs or join.layout(*map(blocks.column_names, sides))):
            if source in join.keys[side]:
                self._sources[name] = self.keys[join.keys[side].index(source)]
            else:
                self._sources[name] = f"value{number}"
                series[side].append(self._value_series(f"value{number}", sides[side], source))
        self.frames = [pl.DataFrame(side_series) for side_series in series]

    def _key_series(self, key: str, sides: Sequence[Table | Frame], names: Sequence[str]) -> Iterator[Any]:
        pairs = list(zip(sides, names, strict=True))
        if not any(isinstance(table, pa.Table) for table in sides):
            series = [table[name].alias(key) for table, name in pairs]
            if series[0].dtype == series[1].dtype and not series[0].dtype.is_float():
                yield from series
                return
        kind = key_type(names[0], *(kernels.column(table.slice(0, 0), name).type for table, name in pairs))
        tables = [pa.table({key: key_column(table, name, kind)}) for table, name in pairs]
        if not polars_types.is_native(kind):
            both = concat_tables(tables)  # this unifies the dictionaries of categories
            self._decoders[key] = functools.partial(polars_types.decode, original=both[0])
            tables = [both.slice(0, len(tables[0])), both.slice(len(tables[0]))]
        for frame in map(as_frame, tables):
            yield frame[key].fill_nan(None) if columns_with_nan(frame) else frame[key]

    def _value_series(self, name: str, table: Table | Frame, source: str) -> Any:
        if source not in blocks.column_names(table):  # other blocks have it
            return pl.repeat(None, len(table), eager=True).alias(name)
        if not isinstance(table, pa.Table):
            return table[source].alias(name)
        values = kernels.without_unordered_categories(pa.table({name: table[source]}))
        if kernels.fits_frame(values):
            return as_frame(values).to_series()
        self._decoders[name] = blocks.single_chunk(values[0]).take
        self.hidden_bytes += allocators.size_of(values) // max(1, len(values))
        return pl.int_range(len(table), dtype=pl.UInt32, eager=True).alias(name)

    @property
    def is_native(self) -> bool:
        """Whether polars supports all column names and types of the result."""
        return not self._decoders and all(map(polars_types.is_plain_name, self._sources))

    def renamed(self, joined: Any) -> Any:
        """Return `result` for a lazy frame, if `is_native`."""
        return joined.select([pl.col(source).alias(name) for name, source in self._sources.items()])

    def result(self, frame: Frame) -> Table | Frame:
        """Restore the original column names and types of joined rows."""
        if self.is_native:
            return pl.DataFrame([frame[source].alias(name) for name, source in self._sources.items()])
        table = as_table(frame)
        columns = dict(zip(table.column_names, table.columns, strict=True))
        columns |= {name: decode(columns[name]) for name, decode in self._decoders.items()}
        return pa.table({name: columns[source] for name, source in self._sources.items()})


@dataclass(frozen=True)
class Join:
    """An equi-join of two tables. Null and NaN match nothing.

    Attributes:
        how: A key of `POLARS_JOIN_TYPES`.
        suffixes: Appended to the non-key columns that both sides have.
        block_bytes: A result much larger than this is produced in parts.
        outputs: The columns of the result, if the optimizer has chosen them from the `layout`.
        streamed_side: The side that is streamed, if any. The result then has the order of that side.
    """

    how: str
    on: Sequence[str]
    right_on: Sequence[str]
    suffixes: tuple[str | None, str | None]
    block_bytes: int = 0
    outputs: Sequence[Output] = ()
    streamed_side: int | None = None

    @property
    def keys(self) -> tuple[Sequence[str], Sequence[str]]:
        """The keys of each side."""
        return self.on, self.right_on

    def layout(self, left: Sequence[str], right: Sequence[str]) -> list[Output]:
        """Return the columns of the result, given those of both sides. Only a right join keeps the right keys.

        Raises:
            ValueError: Both sides have a non-key column of the same name, and there is no suffix.
        """
        main_side = int(self.how.startswith("right_"))
        if self.how.endswith(("semi", "anti")):
            return [Output(name, main_side, name) for name in (left, right)[main_side]]
        merged_keys = {*self.right_on} & {*self.on} if main_side else self.right_on
        shared = [name for name in left if name in right and name not in merged_keys]
        if shared and self.suffixes == (None, None):
            raise ValueError(
                f"both sides of the join have the columns {', '.join(shared)}; pass left_suffix= or right_suffix="
            )
        outputs: dict[str, Output] = {}
        for side, names in enumerate((left, right)):
            for source in names:
                is_key = source in self.keys[side]
                if is_key and side != main_side:
                    continue
                name = source + (self.suffixes[side] or "") if source in shared and not is_key else source
                name += "_right" if name in outputs and outputs[name].side != side else ""
                if name in outputs:
                    raise ValueError(f"two columns of the join would be named {name!r}; pass other suffixes")
                outputs[name] = Output(name, side, source)
        return list(outputs.values())

    def run(
        self, left: Table | Frame, right: Table | Frame, *, only_pairs: bool = False
    ) -> Iterator[Table | Frame | LazyTable | Query]:
        """Yield the joined rows.

        Args:
            only_pairs: Omit unmatched rows even in an outer join, because other tables may match them.

        Raises:
            ValueError: Both sides have a non-key column of the same name, and there is no suffix.
            SchemaError: The keys have incompatible types.
        """
        operands = _Operands(self, (blocks.with_keys(left, self.on), blocks.with_keys(right, self.right_on)))
        (probe, build), keys, how = operands.frames, operands.keys, POLARS_JOIN_TYPES[self.how]
        # `probe` is the left input of the polars join, so it determines the order of the rows.
        if self.streamed_side and how in ("inner", "right"):
            probe, build, how = build, probe, how.replace("right", "left")
        if how in ("semi", "anti"):
            probe, build = (build, probe) if self.how.startswith("right_") else (probe, build)
            has_match = _is_among(probe[keys[0]], build[keys[0]]) if len(keys) == 1 else None
            yield operands.result(
                _joined(probe, build, keys, how)
                if has_match is None
                else _rows_where(probe, has_match if how == "semi" else ~has_match)
            )
            return
        if only_pairs:
            probe = _joined(probe, build, keys, "semi")
            build = _joined(build, probe, keys, "semi")
        if how == "inner":
            probe = _prefiltered(probe, build, keys)
        if how in ("inner", "left") and len(build) * PREFILTER_RATIO > len(probe):
            build = _prefiltered(build, probe, keys)
        width = _max_row_size(probe) + _max_row_size(build) + operands.hidden_bytes
        rows = self._rows_bound(probe, build, keys, SLACK * self.block_bytes / width)
        if rows is None:
            yield from self._in_parts(probe, build, how, operands)
            return
        joined = _lazy_join(probe, build, keys, how)

        def batches() -> Iterator[Table | Frame]:
            return map(operands.result, _streamed(joined))

        if how in ("inner", "left") and operands.is_native:
            yield Query(operands.renamed(joined), batches, rows, rows * width)
        else:
            yield from batches()

    def added_bytes(self, query: Query, small: Table | Frame) -> int | None:
        """Return an upper bound on the bytes that the join adds to a query, or None if the result may be large."""
        if isinstance(small, pa.Table):
            return None
        if self.how.endswith(("semi", "anti")):
            return 0
        added, keys = query.rows * _max_row_size(small), kernels.key_frame(small, self.keys[not self.streamed_side])
        return added if query.bytes + added <= SLACK * self.block_bytes and keys.n_unique() == len(keys) else None

    def extend(self, small: Frame, query: Query) -> Any:
        """Add the join to a query of the streamed side."""
        order = slice(None, None, -1 if self.streamed_side else 1)
        sides, keys = (query.empty, small)[order], [f"key{number}" for number in range(len(self.on))]
        outputs = self.outputs or self.layout(*(side.columns for side in sides))
        left_types, right_types = ([*map(side.schema.get, names)] for side, names in zip(sides, self.keys, strict=True))
        if left_types != right_types or _needs_conversion(sides, left_types, outputs):
            raise UnsupportedError  # `_Operands` converts these
        inputs = [dict(zip(keys, names, strict=True)) for names in self.keys]
        results = []
        for number, (name, side, source) in enumerate(outputs):
            alias = keys[self.keys[side].index(source)] if source in self.keys[side] else f"value{number}"
            inputs[side][alias] = source
            results.append(pl.col(alias).alias(name))
        streamed, small_rows = (
            rows.select(**columns) for rows, columns in zip((query.lazy, small.lazy()), inputs[order], strict=True)
        )
        how = POLARS_JOIN_TYPES[self.how].replace("right", "left")
        return streamed.join(small_rows, on=keys, how=how, maintain_order="left").select(results)

    def _rows_bound(self, left: Frame, right: Frame, keys: Sequence[str], rows_max: float) -> int | None:
        """Return a cheap upper bound on the rows of the result, or None if there is none within `rows_max`."""
        rows = (len(left) + 1) * (len(right) + 1)
        if rows <= rows_max:
            return rows
        sides = (side.select(keys) for side in sorted((right, left), key=len))
        rows = len(left) + len(right) if POLARS_JOIN_TYPES[self.how] != "inner" else max(len(left), len(right))
        return rows if rows <= rows_max and any(side.n_unique() == len(side) for side in sides) else None

    def _in_parts(self, left: Frame, right: Frame, how: str, operands: _Operands) -> Iterator[LazyTable]:
        """Yield the result for consecutive slices of the left side, followed by the unmatched rows of the right."""
        keys = operands.keys

        def join_part(left_rows: Any, right_rows: Any, is_paired: bool) -> Any:
            if is_paired and how in ("right", "full"):
                right_rows = _joined(right_rows, left_rows, keys, "semi")
            return as_table(operands.result(_joined(left_rows, right_rows, keys, how)))

        left_widths, right_widths = _row_sizes(left) + operands.hidden_bytes, _row_sizes(right)
        totals = right.select(keys).with_columns(size=right_widths).group_by(keys).agg(pl.len(), pl.sum("size"))
        matches = _joined(left.select(keys), totals, keys, "left")
        rows = matches["len"].fill_null(int(how in ("left", "full"))).cast(pl.Int64)
        sizes = rows * left_widths + matches["size"].fill_null(rows * (right_widths.min() or 0))
        del totals, matches
        for start, count in self._spans(sizes):
            yield LazyTable(
                rows.slice(start, count).sum(), functools.partial(join_part, left.slice(start, count), right, True)
            )
        if how in ("right", "full"):
            unmatched = _joined(right, left, keys, "anti")
            for start, count in self._spans(_row_sizes(unmatched) + (left_widths.min() or operands.hidden_bytes)):
                yield LazyTable(count, functools.partial(join_part, left.clear(), unmatched.slice(start, count), False))

    def _spans(self, sizes: Any) -> Iterator[tuple[int, int]]:
        """Given the size of each row, yield (start, row count) for at least one part of about half a block each."""
        shares = sizes.cum_sum().to_numpy() // max(1, self.block_bytes // 2)
        for start, end in itertools.pairwise([0, *(np.flatnonzero(np.diff(shares)) + 1).tolist(), len(sizes)]):
            yield start, end - start


def _is_among(keys: Any, others: Any) -> Any:
    """Return a mask of the keys that occur in `others`, or None unless they are integers in a narrow range."""
    if (
        keys.dtype not in (pl.Int32, pl.Int64)
        or keys.null_count()
        or others.null_count()
        or not (len(keys) and len(others))
    ):
        return None
    # The first and last entries of the bitmap stand for all values outside the range that both sides share.
    lowest, highest = max(keys.min(), others.min()) - 1, min(keys.max(), others.max()) + 1
    if not 0 < highest - lowest <= BITMAP_SPREAD_MAX * (len(keys) + len(others)) or max(-lowest, highest) >= 2**62:
        return None

    def positions(chunk: Any) -> Any:
        return np.subtract(chunk.to_numpy(), lowest, dtype="int64")  # an overflowed difference is also out of range

    bitmap = np.zeros(highest - lowest + 1, bool)
    for chunk in others.get_chunks():
        bitmap.put(positions(chunk), True, mode="clip")
    bitmap[[0, -1]] = False
    return np.concatenate([bitmap.take(positions(chunk), mode="clip") for chunk in keys.get_chunks()])


def _prefiltered(frame: Frame, other: Frame, keys: Sequence[str]) -> Frame:
    """Drop rows that cannot match, if a bitmap can tell and at least half go. Fewer rows then need hashing."""
    has_match = _is_among(frame[keys[0]], other[keys[0]])
    return frame if has_match is None or 2 * np.count_nonzero(has_match) > len(frame) else _rows_where(frame, has_match)


def _rows_where(frame: Frame, is_wanted: Any) -> Frame:
    return kernels.filter_rows(frame, arrow_numpy.array(is_wanted))


def _joined(left: Frame, right: Frame, keys: Sequence[str], how: str) -> Frame:
    return _lazy_join(left, right, keys, how).collect()  # twice as fast as DataFrame.join


def _needs_conversion(sides: Sequence[Frame], key_types: Sequence[Any], outputs: Sequence[Output]) -> bool:
    """Return whether polars cannot join two frames as they are."""
    if any(kind is None or kind == pl.Null or kind.is_float() or kind.is_nested() for kind in key_types):
        return True
    return not all(
        polars_types.is_plain_name(output.name) and output.source in sides[output.side] for output in outputs
    )


def _lazy_join(left: Frame, right: Frame, keys: Sequence[str], how: str) -> Any:
    """Return the lazy join of two frames. Its order is deterministic, because another task may resume within it."""
    is_filter = how in ("semi", "anti")
    options = {"maintain_order": "left"} if is_filter else {"coalesce": True, "maintain_order": "left_right"}
    return left.lazy().join(right.lazy(), on=list(keys), how=how, **options)


def _streamed(query: Any) -> Iterator[Any]:
    """Yield a lazy frame in one or more batches, so that a reducing step never holds all of its rows."""
    batch = None
    for batch in query.collect_batches(chunk_size=STREAMED_ROWS):
        yield batch
    if batch is None:  # there are no rows
        yield query.collect()


def _row_size_terms(frame: Frame) -> tuple[int, list[Any]]:
    """Return the base size of a row, with lists at their average size, and the lengths of each string column."""
    strings = [column for column in frame.get_columns() if column.dtype in (pl.String, pl.Binary)]
    fixed = sum(column.estimated_size() for column in frame.get_columns() if column.dtype not in (pl.String, pl.Binary))
    base_bytes = fixed // max(1, len(frame)) + 4 * len(strings) + 1
    return base_bytes, [
        column.str.len_bytes() if column.dtype == pl.String else column.bin.size() for column in strings
    ]


def _row_sizes(frame: Frame) -> Any:
    """Return the approximate size of each row in bytes."""
    base_bytes, lengths = _row_size_terms(frame)
    return sum(
        (length.fill_null(0) for length in lengths), pl.repeat(base_bytes, len(frame), dtype=pl.Int64, eager=True)
    )


def _max_row_size(frame: Frame) -> int:
    """Return an approximate upper bound on the size of a row in bytes."""
    base_bytes, lengths = _row_size_terms(frame)
    return base_bytes + sum(length.max() or 0 for length in lengths)

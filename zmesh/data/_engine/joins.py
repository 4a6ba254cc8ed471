"""Joins two tables with polars. A large result is produced in parts."""

import functools
import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from zmesh.data._engine import allocators, arrow_numpy, blocks, kernels, polars_types
from zmesh.data._engine.aliases import Column, Frame, Table
from zmesh.data._engine.kernels import as_frame, as_table, columns_with_nan
from zmesh.data._engine.lazy_modules import pl
from zmesh.data._engine.pieces import SLACK, LazyTable
from zmesh.data._engine.queries import Query, UnsupportedError
from zmesh.data._engine.schemas import cast_column, common_type, concat_tables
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
PREFILTER_RATIO = 8  # a side that is this much smaller than the other is not worth filtering by its keys
BITMAP_SPREAD_MAX = 64  # integers between the least and the greatest key, for each row; each takes one byte


def key_type(name: str, left: pa.DataType, right: pa.DataType) -> pa.DataType:
    """Return the type in which the keys of both sides are compared."""
    kinds = (kind.value_type if pa.types.is_dictionary(kind) and not kind.ordered else kind for kind in (left, right))
    left, right = (blocks.canonical_type(blocks.arrow_type(kind)) for kind in kinds)
    return common_type(name, left, right, ("the left side of the join", "the right"))


def key_column(table: Table | Frame, name: str, kind: pa.DataType) -> Column:
    """Return a key in its `key_type`."""
    column = kernels.column(table, name)
    try:
        return column if column.type == kind else cast_column(column, kind)
    except pa.ArrowInvalid as error:
        raise SchemaError(
            f"the join key {name!r} is {column.type} on one side, and does not fit the common type {kind}: "
            f"{error}; cast both keys to one type, such as pyarrow.decimal128(38, 0)"
        ) from None


def distinct(table: Table, keys: Sequence[str]) -> Table:
    """Return the columns of the keys, with a row for each key."""
    return kernels.distinct(table.select(list(dict.fromkeys(keys))), keys)


class Output(NamedTuple):
    """A column of the result of a join: its name, and the side (0 or 1) and column that it comes from."""

    name: str
    side: int
    source: str


class _Operands:
    """Both sides as frames whose columns are named by position, and the way back from their join to the result.

    In place of a column whose type polars lacks, a frame has the numbers of its rows.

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
            for own, values in zip(series, self._key_series(key, sides, names), strict=True):
                own.append(values)
        for number, (name, side, source) in enumerate(join.outputs or join.layout(*map(blocks.column_names, sides))):
            if source in join.keys[side]:
                self._sources[name] = self.keys[join.keys[side].index(source)]
            else:
                self._sources[name] = f"value{number}"
                series[side].append(self._value_series(f"value{number}", sides[side], source))
        self.frames = [pl.DataFrame(own) for own in series]

    def _key_series(self, key: str, sides: Sequence[Table | Frame], names: Sequence[str]) -> Iterator[Any]:
        pairs = list(zip(sides, names, strict=True))
        if not any(isinstance(table, pa.Table) for table in sides):
            series = [table[name].alias(key) for table, name in pairs]
            if series[0].dtype == series[1].dtype and not (series[0].dtype.is_float() or series[0].dtype == pl.Struct):
                yield from series
                return
        kind = key_type(names[0], *(kernels.column(table.slice(0, 0), name).type for table, name in pairs))
        tables = [pa.table({key: key_column(table, name, kind)}) for table, name in pairs]
        if pa.types.is_struct(kind):  # polars 1.34 matches null structs, so each key becomes its first row number
            both = concat_tables(tables)
            self._decoders[key] = blocks.single_chunk(both[0]).take
            self.hidden_bytes += allocators.size_of(both) // max(1, len(both))
            frame = as_frame(both).with_row_index("row").with_columns(valid=pl.col(key).is_not_null())
            rows = frame.select(pl.when("valid").then(pl.first("row").over(key, "valid")).alias(key))[key]
            yield from (rows[: len(tables[0])], rows[len(tables[0]) :])
            return
        if not polars_types.is_native(kind):
            both = concat_tables(tables)  # categories get one dictionary
            self._decoders[key] = functools.partial(polars_types.decode, original=both[0])
            tables = [both.slice(0, len(tables[0])), both.slice(len(tables[0]))]
        for frame in map(as_frame, tables):
            yield frame[key].fill_nan(None) if columns_with_nan(frame) else frame[key]

    def _value_series(self, name: str, table: Table | Frame, source: str) -> Any:
        if source not in blocks.column_names(table):  # other blocks have it
            return pl.repeat(None, len(table), eager=True).alias(name)
        if not isinstance(table, pa.Table):
            if table[source].dtype != pl.Struct:
                return table[source].alias(name)
            table = as_table(table[source].to_frame())
        values = kernels.without_unordered_categories(pa.table({name: table[source]}))
        if kernels.fits_frame(values) and not pa.types.is_struct(values[0].type):  # polars 1.34 damages null structs
            return as_frame(values).to_series()
        self._decoders[name] = blocks.single_chunk(values[0]).take
        self.hidden_bytes += allocators.size_of(values) // max(1, len(values))
        return pl.int_range(len(table), dtype=pl.UInt32, eager=True).alias(name)

    @property
    def is_native(self) -> bool:
        """Whether polars has all names and types of the result."""
        return not self._decoders and all(map(polars_types.is_plain_name, self._sources))

    def renamed(self, joined: Any) -> Any:
        """Return `result` for a lazy frame, if `is_native`."""
        return joined.select([pl.col(source).alias(name) for name, source in self._sources.items()])

    def result(self, frame: Frame) -> Table | Frame:
        """Return joined rows with their own names and types."""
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
        main = int(self.how.startswith("right_"))
        if self.how.endswith(("semi", "anti")):
            return [Output(name, main, name) for name in (left, right)[main]]
        merged = {*self.right_on} & {*self.on} if main else self.right_on
        shared = [name for name in left if name in right and name not in merged]
        if shared and self.suffixes == (None, None):
            raise ValueError(
                f"both sides of the join have the columns {', '.join(shared)}; pass left_suffix= or right_suffix="
            )
        outputs: dict[str, Output] = {}
        for side, names in enumerate((left, right)):
            for source in names:
                is_key = source in self.keys[side]
                if is_key and side != main:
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
        (one, other), keys, how = operands.frames, operands.keys, POLARS_JOIN_TYPES[self.how]
        if self.streamed_side and how in ("inner", "right"):
            one, other, how = other, one, how.replace("right", "left")
        if how in ("semi", "anti"):
            one, other = (other, one) if self.how.startswith("right_") else (one, other)
            found = _is_among(one[keys[0]], other[keys[0]]) if len(keys) == 1 else None
            yield operands.result(
                _joined(one, other, keys, how)
                if found is None
                else _rows_where(one, found if how == "semi" else ~found)
            )
            return
        if only_pairs:
            one = _joined(one, other, keys, "semi")
            other = _joined(other, one, keys, "semi")
        if how == "inner":
            one = _prefiltered(one, other, keys)
        if how in ("inner", "left") and len(other) * PREFILTER_RATIO > len(one):
            other = _prefiltered(other, one, keys)
        width = _widest(one) + _widest(other) + operands.hidden_bytes
        rows = self._rows_bound(one, other, keys, SLACK * self.block_bytes / width)
        if rows is None:
            yield from self._in_parts(one, other, how, operands)
            return
        joined = _lazy_join(one, other, keys, how)

        def batches() -> Iterator[Table | Frame]:
            return map(operands.result, _streamed(joined))

        if how in ("inner", "left") and operands.is_native:
            yield Query(operands.renamed(joined), batches, rows, rows * width)
        else:
            yield from batches()

    def added_bytes(self, query: Query, small: Table | Frame) -> int | None:
        """Return the most that joining adds to the streamed side, or None unless the result is certain to be small."""
        if isinstance(small, pa.Table):
            return None
        if self.how.endswith(("semi", "anti")):
            return 0
        added, keys = query.rows * _widest(small), kernels.key_frame(small, self.keys[not self.streamed_side])
        return added if query.bytes + added <= SLACK * self.block_bytes and keys.n_unique() == len(keys) else None

    def extend(self, small: Frame, query: Query) -> Any:
        """Add the join to a query of the streamed side."""
        order = slice(None, None, -1 if self.streamed_side else 1)
        sides, keys = (query.empty, small)[order], [f"key{number}" for number in range(len(self.on))]
        outputs = self.outputs or self.layout(*(side.columns for side in sides))
        left, right = ([*map(side.schema.get, names)] for side, names in zip(sides, self.keys, strict=True))
        if (
            left != right
            or any(kind is None or kind == pl.Null or kind.is_float() or kind.is_nested() for kind in left)
            or any(pl.Struct in side.dtypes for side in sides)
            or not all(polars_types.is_plain_name(one.name) and one.source in sides[one.side] for one in outputs)
        ):
            raise UnsupportedError  # `_Operands` converts these
        inputs = [dict(zip(keys, names, strict=True)) for names in self.keys]
        results = []
        for number, (name, side, source) in enumerate(outputs):
            own = keys[self.keys[side].index(source)] if source in self.keys[side] else f"value{number}"
            inputs[side][own] = source
            results.append(pl.col(own).alias(name))
        one, other = (rows.select(**own) for rows, own in zip((query.lazy, small.lazy()), inputs[order], strict=True))
        how = POLARS_JOIN_TYPES[self.how].replace("right", "left")
        return one.join(other, on=keys, how=how, maintain_order="left").select(results)

    def _rows_bound(self, one: Frame, other: Frame, keys: Sequence[str], most: float) -> int | None:
        """Return a number up to `most` that the rows of the result cannot exceed, if one is quick to find."""
        rows = (len(one) + 1) * (len(other) + 1)
        if rows <= most:
            return rows
        sides = (side.select(keys) for side in sorted((other, one), key=len))
        rows = len(one) + len(other) if POLARS_JOIN_TYPES[self.how] != "inner" else max(len(one), len(other))
        return rows if rows <= most and any(side.n_unique() == len(side) for side in sides) else None

    def _in_parts(self, one: Frame, other: Frame, how: str, operands: _Operands) -> Iterator[LazyTable]:
        """Yield the result for some rows of the left side after the other, and then what only the right side has."""
        keys = operands.keys

        def made(some: Any, others: Any, is_paired: bool) -> Any:
            if is_paired and how in ("right", "full"):
                others = _joined(others, some, keys, "semi")
            return as_table(operands.result(_joined(some, others, keys, how)))

        own, others = _widths(one) + operands.hidden_bytes, _widths(other)
        totals = other.select(keys).with_columns(size=others).group_by(keys).agg(pl.len(), pl.sum("size"))
        found = _joined(one.select(keys), totals, keys, "left")
        rows = found["len"].fill_null(int(how in ("left", "full"))).cast(pl.Int64)
        sizes = rows * own + found["size"].fill_null(rows * (others.min() or 0))
        del totals, found
        for start, count in self._spans(sizes):
            yield LazyTable(
                rows.slice(start, count).sum(), functools.partial(made, one.slice(start, count), other, True)
            )
        if how in ("right", "full"):
            alone = _joined(other, one, keys, "anti")
            for start, count in self._spans(_widths(alone) + (own.min() or operands.hidden_bytes)):
                yield LazyTable(count, functools.partial(made, one.clear(), alone.slice(start, count), False))

    def _spans(self, sizes: Any) -> Iterator[tuple[int, int]]:
        """Yield (first row, rows) of parts with half a block each, from the bytes of all rows; one at least."""
        shares = sizes.cum_sum().to_numpy() // max(1, self.block_bytes // 2)
        for start, end in itertools.pairwise([0, *(np.flatnonzero(np.diff(shares)) + 1).tolist(), len(sizes)]):
            yield start, end - start


def _is_among(keys: Any, others: Any) -> Any:
    """Return whether each key is among the others, by a bitmap. None unless they are integers in a narrow range."""
    if (
        keys.dtype not in (pl.Int32, pl.Int64)
        or keys.null_count()
        or others.null_count()
        or not (len(keys) and len(others))
    ):
        return None
    # The first and the last place stand for all values outside the range that both share.
    least, most = max(keys.min(), others.min()) - 1, min(keys.max(), others.max()) + 1
    if not 0 < most - least <= BITMAP_SPREAD_MAX * (len(keys) + len(others)) or max(-least, most) >= 2**62:
        return None

    def places(chunk: Any) -> Any:
        return np.subtract(chunk.to_numpy(), least, dtype="int64")  # a difference that wraps around is outside too

    bitmap = np.zeros(most - least + 1, bool)
    for chunk in others.get_chunks():
        bitmap.put(places(chunk), True, mode="clip")
    bitmap[[0, -1]] = False
    return np.concatenate([bitmap.take(places(chunk), mode="clip") for chunk in keys.get_chunks()])


def _prefiltered(frame: Frame, other: Frame, keys: Sequence[str]) -> Frame:
    """Drop rows that cannot have a partner, if that is cheap and worth a copy. Fewer then need to be hashed."""
    found = _is_among(frame[keys[0]], other[keys[0]])
    return frame if found is None or 2 * np.count_nonzero(found) > len(frame) else _rows_where(frame, found)


def _rows_where(frame: Frame, is_wanted: Any) -> Frame:
    return kernels.filter_rows(frame, arrow_numpy.array(is_wanted))


def _joined(one: Frame, other: Frame, keys: Sequence[str], how: str) -> Frame:
    return _lazy_join(one, other, keys, how).collect()  # lazy, it takes half the time of DataFrame.join


def _lazy_join(one: Frame, other: Frame, keys: Sequence[str], how: str) -> Any:
    """Return the lazy join of two frames. Its rows have one order each time, as several tasks may share them out."""
    is_filter = how in ("semi", "anti")
    facts = {"maintain_order": "left"} if is_filter else {"coalesce": True, "maintain_order": "left_right"}
    return one.lazy().join(other.lazy(), on=list(keys), how=how, **facts)


def _streamed(query: Any) -> Iterator[Any]:
    """Yield the rows of a lazy frame in parts, one at least: steps that keep little of them never hold them all."""
    some = None
    for some in query.collect_batches(chunk_size=STREAMED_ROWS) if hasattr(query, "collect_batches") else ():
        yield some
    if some is None:  # no rows, or a version of polars as `read_parquet` describes
        yield query.collect()


def _lengths(frame: Frame) -> tuple[int, list[Any]]:
    """Return the bytes that each row has, with lists as they are on average, and those of its texts and bytes."""
    texts = [one for one in frame.get_columns() if one.dtype in (pl.String, pl.Binary)]
    fixed = sum(one.estimated_size() for one in frame.get_columns() if one.dtype not in (pl.String, pl.Binary))
    usual = fixed // max(1, len(frame)) + 4 * len(texts) + 1
    return usual, [one.str.len_bytes() if one.dtype == pl.String else one.bin.size() for one in texts]


def _widths(frame: Frame) -> Any:
    """Return the bytes of each row, about."""
    usual, lengths = _lengths(frame)
    return sum((one.fill_null(0) for one in lengths), pl.repeat(usual, len(frame), dtype=pl.Int64, eager=True))


def _widest(frame: Frame) -> int:
    """Return the bytes that no row exceeds, about."""
    usual, lengths = _lengths(frame)
    return usual + sum(one.max() or 0 for one in lengths)

"""Seeded random columns of Arrow's types, for comparisons with DuckDB."""

import datetime as dt
import itertools
import uuid
from dataclasses import dataclass
from decimal import Decimal

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc

UNITS = ("s", "ms", "us", "ns")
CLOCK_CHANGE = dt.datetime(2026, 10, 25, 1, tzinfo=dt.UTC)  # in Berlin, the hours before and after are both 02:00
INSTANTS = [CLOCK_CHANGE + dt.timedelta(minutes=minutes) for minutes in (-70, -50, -30, -10, 0, 20, 40, 70)]
ODD_NAMES = ("*", "^c.*$", "", "a.b", "a b", "0.sum", "0.count", "len", "all", "0", "size", "literal", "größe", '"')


@dataclass(frozen=True, eq=False)
class Domain:
    """A few values in ascending order, as arrays of types that may be mixed in one column.

    Attributes:
        is_coded: DuckDB lacks the type or its order, so it gets the position of each value.
        in_parquet: The values survive a Parquet file.
    """

    name: str
    variants: tuple
    is_key: bool = True
    is_coded: bool = False
    in_parquet: bool = True

    @property
    def is_number(self):
        return self.name in ("integer", "unsigned", "float", "decimal", "mixed")

    @property
    def values(self):
        return self.variants[0].to_pylist()

    def for_duckdb(self, positions):
        return positions if self.is_coded else take(self.variants[0], positions)


def domain(name, values, *types, **options):
    return Domain(name, tuple(pa.array(values, kind) for kind in types), **options)


def payload(name, values, *types, **options):
    return domain(name, values, *types, is_key=False, is_coded=True, **options)


LEVELS = ["low", "medium", "high", "extreme"]
CENTS = [Decimal(text) for text in ("-7.25", "0.00", "0.10", "3.00", "879.93")]
WORDS = ["", "Z", "a", "a longer string than a view holds", "é"]
DOMAINS = [
    domain("integer", [-100, -1, 0, 1, 2, 100], pa.int64(), pa.int32(), pa.int16(), pa.int8()),
    domain("unsigned", [0, 1, 7, 255], pa.uint32(), pa.uint64(), pa.uint16(), pa.uint8()),
    domain("large", [-(2**62), 2**53, 2**53 + 1, 2**62], pa.int64()),
    domain("float", [-2.5, 0.0, 0.25, 1.0, 96.0], pa.float64(), pa.float32()),
    domain("mixed", [-3, 0, 1, 8], pa.float64(), pa.int64(), pa.int32()),
    Domain("half", (pa.array(np.array([-1, 0.5, 2], "float16")),), is_coded=True),
    domain("decimal", CENTS, pa.decimal128(15, 2), pa.decimal128(20, 4), pa.decimal256(40, 2), pa.decimal64(9, 2)),
    domain("boolean", [False, True], pa.bool_()),
    domain("string", WORDS, pa.string(), pa.large_string(), pa.string_view(), pa.dictionary(pa.int8(), pa.string())),
    domain("binary", [b"\0\0", b"a\0", b"\xff\x01"], pa.binary(), pa.large_binary(), pa.binary(2), pa.binary_view()),
    domain("date", [dt.date(1969, 12, 31), dt.date(2024, 2, 29), dt.date(2026, 1, 1)], pa.date32(), pa.date64()),
    domain("time", [dt.time(0), dt.time(9, 30), dt.time(23, 59, 59)], pa.time64("us"), pa.time32("s"), pa.time64("ns")),
    domain("naive", [instant.replace(tzinfo=None) for instant in INSTANTS], *map(pa.timestamp, UNITS)),
    domain("zoned", INSTANTS, *(pa.timestamp(unit, "Europe/Berlin") for unit in UNITS)),
    domain(
        "zones", INSTANTS, *map(pa.timestamp, UNITS, ("UTC", "+05:30", "Europe/Berlin", "Asia/Tokyo"), strict=False)
    ),
    domain("duration", [dt.timedelta(seconds=n) for n in (-5, 0, 1, 1000)], *map(pa.duration, UNITS), is_coded=True),
    domain("uuid", [uuid.UUID(int=n << 120).bytes for n in (0, 5, 200)], pa.uuid(), is_coded=True),
    Domain("ordered", (pa.array(pd.Categorical(LEVELS, LEVELS, ordered=True)),), is_coded=True),
    Domain("bins", (pa.array(pd.cut([1, 7, 50], [0, 5, 10, 100])),), is_coded=True, in_parquet=False),
    Domain("period", (pa.array(pd.period_range("2025-11", periods=4, freq="M").array),), is_coded=True),
    domain("list", [[], [1], [1, 2], [3]], pa.list_(pa.int64()), pa.large_list(pa.int16()), is_coded=True),
    domain("struct", [{"a": 1, "b": "y"}, {"a": 2, "b": "x"}], pa.struct({"a": "int8", "b": "string"}), is_coded=True),
    payload("null", [None], pa.null()),
    payload("pair", [[1.0, 2.0], [0.5, None]], pa.list_(pa.float32(), 2), in_parquet=False),
    payload("map", [[], [("a", 1)], [("b", None), ("a", 2)]], pa.map_(pa.string(), pa.int32())),
    payload("matrix", [[[1, 2], [3, 4]], [[5], None], [[None]]], pa.list_(pa.list_(pa.int32()))),
    payload("events", [[{"at": INSTANTS[3]}], [None]], pa.list_(pa.struct({"at": pa.timestamp("ms", "+05:30")}))),
    payload("huge", [Decimal(10**60), Decimal(1)], pa.decimal256(70, 0)),
    payload("interval", [(1, 2, 3), (0, 0, 0)], pa.month_day_nano_interval(), in_parquet=False),
    payload("view", [[1], [2, 3]], pa.list_view(pa.int8()), in_parquet=False),
    Domain("runs", (pc.run_end_encode(pa.array([1, 2, 5])),), is_coded=True, in_parquet=False),
    payload("tensor", [[1, 2, 3, 4], [5, 6, 7, 8]], pa.fixed_shape_tensor(pa.int32(), [2, 2]), in_parquet=False),
]
BY_NAME = {entry.name: entry for entry in DOMAINS}


def random_positions(rng, domain, rows):
    """Return the index of a value of the domain for each row. The distribution may be skewed, and include nulls."""
    if domain.name == "null":
        return pa.nulls(rows, pa.int64())
    choices = [*range(len(domain.variants[0])), None]
    weights = [rng.choice((1, 1, 1, 12)) for _ in choices[:-1]] + [rng.choice((0, 1, 4))]
    return pa.array(rng.choices(choices, weights, k=rows), pa.int64())


def take(values, positions):
    """Select by position, also from view and run-end encoded arrays, for which Arrow has no `take`."""
    if pa.types.is_run_end_encoded(values.type):
        return pc.run_end_encode(pc.run_end_decode(values).take(positions))
    if values.type in (pa.string_view(), pa.binary_view()):
        return values.cast(pa.binary()).take(positions).cast(values.type)
    return values.take(positions)


def random_slices(rng, table, cuts):
    """Split a table. Some slices may be empty."""
    ends = sorted(rng.choices(range(len(table) + 1), k=cuts))
    return [table.slice(start, end - start) for start, end in itertools.pairwise([0, *ends, len(table)])]


def normalized(value):
    """Return text that is the same for equal values, whatever their width or unit."""
    if isinstance(value, dict):
        return str({key: normalized(item) for key, item in value.items()})
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(normalized, value))}]"
    if isinstance(value, dt.datetime):
        return (value.astimezone(dt.UTC) if value.tzinfo else value).isoformat()
    if isinstance(value, dt.timedelta):
        return f"{value.total_seconds()} s"
    if isinstance(value, float | Decimal) or (type(value) is int and abs(value) < 2**53):
        return f"{round(float(value) + 1.234e-10, 8) + 0.0:.10g}"  # the offset avoids ties
    return repr(value)

"""Expressions and aggregates return the right value or raise OverflowError. DuckDB computes the expected values."""

import datetime
import math
import operator
import random
import statistics
from decimal import Decimal
from fractions import Fraction

import numpy as np
import pytest

import zmesh

pa = pytest.importorskip("pyarrow")
duckdb = pytest.importorskip("duckdb")

from zmesh.data import aggregate, expressions  # noqa: E402
from zmesh.data._engine.computation import kernels  # noqa: E402
from zmesh.data._engine.computation.grouping import aggregate_block, aggregate_groups, merge_aggregates  # noqa: E402
from zmesh.data._engine.plan.expression_parser import parse_expression  # noqa: E402
from zmesh.data._engine.tables.schemas import concat_tables  # noqa: E402
from zmesh.data.expressions import col, lit  # noqa: E402

INTEGERS = [pa.type_for_alias(f"{sign}int{bits}") for sign in ("", "u") for bits in (8, 16, 32, 64)]
FLOATS = [pa.float16(), pa.float32(), pa.float64()]
DECIMALS = [pa.decimal32(5, 2), pa.decimal128(17, 4), pa.decimal256(9, 0)]
NUMBERS = [*INTEGERS, *FLOATS, *DECIMALS]
ROWS = 16
MODULO = "(CASE WHEN a % b <> 0 AND (a % b < 0) <> (b < 0) THEN a % b + b ELSE a % b END)"  # SQL's % has the sign of a
COMPARISONS = {
    operator.lt: "a < b", operator.le: "a <= b", operator.gt: "a > b", operator.ge: "a >= b", operator.eq: "a = b",
    operator.ne: "a <> b",
}  # fmt: skip
ARITHMETIC = {operator.add: "a + b", operator.sub: "a - b", operator.mul: "a * b", operator.mod: MODULO}
DIVISIONS = (operator.truediv, operator.floordiv, operator.mod)


def stable_id(value):
    """Return a test ID that is the same in all processes."""
    return str(value.type) if isinstance(value, pa.Array | pa.ChunkedArray) else repr(value)


@pytest.fixture(scope="module")
def database():
    with duckdb.connect(config={"threads": 1, "autoinstall_known_extensions": False}) as connection:
        yield connection


def limits(kind):
    info = np.iinfo(kind.to_pandas_dtype())
    return int(info.min), int(info.max)


def column(kind, rng, count=ROWS):
    """Return random values, among them nulls and those at the edges of the type."""
    if kind in INTEGERS:
        low, high = limits(kind)
        pool = [low, high, high - 1, high // 2 + 1, 0, 1, 2, 100, max(low, -1), max(low, -7)]
        pool += [rng.randint(low, high) >> rng.randrange(kind.bit_width) for _ in range(8)]
    elif kind in FLOATS:
        pool = [
            0.0,
            0.1,
            1.0,
            -1.0,
            2.5,
            -7.0,
            100.0,
            *(rng.uniform(-1, 1) * 10 ** rng.randint(-2, 4) for _ in "1234"),
        ]
        pool += [] if kind == pa.float16() else [1e10, 1e-9, 2.0**63, 2.0**62]
        pool = np.array(pool).astype(kind.to_pandas_dtype()).tolist()
    else:
        high = 10 ** min(kind.precision, 13) - 1
        digits = [high, -high, 0, 1, 10**kind.scale, 250, *(rng.randint(-high, high) for _ in range(4))]
        pool = [Decimal(unscaled).scaleb(-kind.scale) for unscaled in digits]
    values = rng.choices([*pool, None], k=count)
    return pa.array(values, pa.float32()).cast(kind) if kind == pa.float16() else pa.array(values, kind)


def for_duckdb(table):
    """Return a table without the types that DuckDB does not read."""
    substitutes = {pa.float16(): pa.float32(), **{kind: pa.decimal128(kind.precision, kind.scale) for kind in DECIMALS}}
    return table.cast(pa.schema([field.with_type(substitutes.get(field.type, field.type)) for field in table.schema]))


def computed(expression, **columns):
    return expressions.with_columns({"r": expression}, pa.table(columns), None)["r"]


def in_sql(*kinds):
    """Return a DuckDB type that holds all operands, and the SQL of the operators that depend on it."""
    if any(kind in FLOATS for kind in kinds):
        return "DOUBLE", {operator.truediv: "a / b", operator.floordiv: f"round((a - {MODULO}) / b)"}
    if all(kind in INTEGERS for kind in kinds):
        return "HUGEINT", {operator.truediv: "a // b", operator.floordiv: f"(a - {MODULO}) // b"}
    digits = "(a * 10000)::HUGEINT", "(b * 10000)::HUGEINT", f"({MODULO} * 10000)::HUGEINT"
    return "DECIMAL(28, 4)", {
        operator.truediv: "a::DOUBLE / b::DOUBLE",
        operator.floordiv: "({0} - {2}) // {1}".format(*digits),
        operator.mul: "{} * {}".format(*digits),  # in units of 1e-8
    }


def integer_range(left, right):
    """Return the smallest and the largest result that an operator on two integer types can return."""
    if pa.uint64() in (left, right) and (pa.types.is_signed_integer(left) or pa.types.is_signed_integer(right)):
        return -(2**63), 2**64 - 1
    return limits(pa.from_numpy_dtype(np.promote_types(left.to_pandas_dtype(), right.to_pandas_dtype())))


def assert_close(actual, expected, kind, context):
    if actual is None or expected is None or kind in INTEGERS or kind == pa.bool_():
        assert actual == expected, context
    elif pa.types.is_decimal(kind) and isinstance(expected, float):  # a quotient, cut off at the scale of its type
        assert float(actual) == pytest.approx(expected, abs=10**-kind.scale + 1e-15 * abs(expected)), context
    elif pa.types.is_decimal(kind):
        assert actual == expected, context
    else:
        with np.errstate(over="ignore"):
            expected = float(np.array(float(expected)).astype(kind.to_pandas_dtype()))
        assert actual == pytest.approx(expected, rel=1e-6 if kind == pa.float32() else 1e-14, abs=0, nan_ok=True), (
            context
        )


@pytest.mark.parametrize("left", NUMBERS, ids=str)
@pytest.mark.parametrize("seed", range(4))
def test_operators_agree_with_duckdb(database, left, seed):
    rng = random.Random(f"{seed} {left}")
    for right in NUMBERS:
        table = pa.table({"a": column(left, rng), "b": column(right, rng)})
        wide, type_specific = in_sql(left, right)
        queries = COMPARISONS | ARITHMETIC | type_specific
        database.register("given", for_duckdb(table))
        operands = f"SELECT a::{wide} AS a, b::{wide} AS b FROM given"
        relation = database.sql(f"SELECT {', '.join(f'TRY({query})' for query in queries.values())} FROM ({operands})")
        rows = table.to_pylist()
        for function, expected in zip(queries, zip(*relation.fetchall(), strict=True), strict=True):
            expression, groups = function(col("a"), col("b")), {}
            for number, (row, value) in enumerate(zip(rows, expected, strict=True)):
                is_null, outcome = None in row.values(), "value"
                if function in DIVISIONS and row["b"] == 0 and not is_null:
                    outcome = "zero"
                elif function in COMPARISONS:
                    is_mixed = wide == "DOUBLE" and (left in INTEGERS or right in INTEGERS)
                    if is_mixed and not is_null:  # DuckDB rounds the integer; Python does not
                        value = function(row["a"], row["b"])
                elif function is operator.mul and wide.startswith("DECIMAL") and not is_null:
                    value = Decimal(f"{value}e-8")
                elif wide == "HUGEINT" and not is_null:
                    low, high = integer_range(left, right)
                    outcome = "overflow" if value is None or not low <= value <= high else value >= 2**63
                groups.setdefault(outcome, []).append((number, value))
            for outcome, group in groups.items():
                parts = [table.slice(number, 1) for number, _ in group]
                if outcome == "overflow" or (outcome == "zero" and wide != "DOUBLE"):
                    for part in parts:
                        error = OverflowError if outcome == "overflow" else ValueError
                        with pytest.raises(error, match=f"(?i){outcome}"):
                            computed(expression, a=part["a"], b=part["b"])
                elif outcome != "zero":
                    part = pa.concat_tables(parts)
                    actual = computed(expression, a=part["a"], b=part["b"])
                    for (number, value), result in zip(group, actual.to_pylist(), strict=True):
                        assert_close(result, value, actual.type, (expression, left, right, rows[number]))


@pytest.mark.parametrize("kind", NUMBERS, ids=str)
@pytest.mark.parametrize("seed", range(4))
def test_functions_agree_with_duckdb(database, kind, seed):
    values = column(kind, random.Random(seed), 24)
    a, wide = col("a"), in_sql(kind)[0]
    functions = {
        "-a": -a, "abs(a)": a.abs(), "sign(a)": a.sign(), "floor(a)": a.floor(), "ceil(a)": a.ceil(),
        "trunc(a)": a.trunc(), "atan(a)": a.atan(), "a * a": a.power(2), "coalesce(a, 0.5)": a.fill_null(0.5),
        "coalesce(a, 1000)": a.fill_null(1000), "coalesce(a IN (1, 2.5, 1000, -1), false)": a.is_in([1, 2.5, 1000, -1]),
    }  # fmt: skip
    database.register("given", for_duckdb(pa.table({"a": values})))
    for query, expression in functions.items():
        exact = wide if wide != "HUGEINT" or "." not in query else "DECIMAL(28, 4)"
        expected = database.sql(f"SELECT TRY({query}) FROM (SELECT a::{exact} AS a FROM given)").fetchall()
        for number, (value,) in enumerate(expected):
            try:
                actual = computed(expression, a=values.slice(number, 1))
            except OverflowError:
                largest = limits(kind)[1] if kind in INTEGERS else 10 ** (kind.precision - kind.scale) - 1
                assert value is None or abs(value) > min(largest, 2**53), (query, values[number])
            else:
                assert_close(actual[0].as_py(), value, actual.type, (query, values[number]))


def aggregated(parts, keys, *aggs):
    """Aggregate each table and merge the results, as a dataset does with its blocks."""
    return merge_aggregates(concat_tables([aggregate_block(part, keys, aggs) for part in parts]), keys, aggs)


@pytest.mark.parametrize("keys", [[], ["k"]], ids=["whole", "grouped"])
@pytest.mark.parametrize("kind", NUMBERS, ids=str)
@pytest.mark.parametrize("seed", range(4))
def test_aggregates_agree_with_duckdb_however_the_rows_are_split(database, kind, keys, seed):
    rng = random.Random(f"{seed} {kind}")
    table = pa.table({"k": [rng.randrange(3) for _ in range(ROWS)], "a": column(kind, rng)})
    database.register("given", for_duckdb(table))
    queries = {
        aggregate.Sum: "sum(a)", aggregate.Min: "min(a)", aggregate.Max: "max(a)", aggregate.AbsMax: "max(abs(a))",
        aggregate.Mean: "avg(a)", aggregate.Std: "if(count(a) = 1, 'nan', stddev_samp(a))",
    }  # fmt: skip
    source = f"(SELECT k, a::{in_sql(kind)[0]} AS a FROM given)"
    low, high = limits(pa.uint64() if kind == pa.uint64() else pa.int64())
    for function, query in queries.items():
        relation = database.sql(f"SELECT {query} FROM {source} {'GROUP BY k ORDER BY k' if keys else ''}")
        expected = [value for (value,) in relation.fetchall()]
        for cuts in (0, 4):
            parts = kernels.slices(table, [0, *sorted(rng.choices(range(ROWS), k=cuts)), ROWS])
            if any(isinstance(value, int) and not low <= value <= high for value in expected):
                with pytest.raises(OverflowError, match="overflow"):
                    aggregated(parts, keys, function("a"))
                continue
            actual = aggregated(parts, keys, function("a")).columns[-1].to_pylist()
            is_float = any(isinstance(value, float) for value in expected)
            assert actual == (pytest.approx(expected, rel=1e-9, nan_ok=True) if is_float else expected), query


HOUR, NOON = datetime.timedelta(hours=1), datetime.datetime(2026, 1, 1, 12)
WIDE = pa.decimal128(38, 2)


@pytest.mark.parametrize(
    ("expression", "a", "expected", "kind"),
    [
        (col("a") % (2**63 - 1), [5 * 10**18], [5 * 10**18], "int64"),
        (col("a") % 10, pa.array([2**64 - 1, None], "uint64"), [5, None], "int64"),
        (col("a") + 1, pa.array([2**63], "uint64"), [2**63 + 1], "uint64"),
        (col("a") % 2**64, [-1], [2**64 - 1], pa.decimal128(38, 0)),
        (col("a") < 10**30, [2**63 - 1], [True], "bool"),
        (col("a") % -1, [-(2**63)], [0], "int64"),
        (col("a") % 1e10, [0.1, 1e-9], [0.1, 1e-9], "double"),
        (col("a") // 0.1, [1.0], [9.0], "double"),
        (col("a") / 0, [1.0], [math.inf], "double"),
        (col("a") / 2, [7, -7], [3, -3], "int64"),
        (7 % col("a"), [-2, None], [-1, None], "int64"),
        (lit(7) // 2 + lit(-7) % 2, [0], [4], "int64"),
        (col("a") // 2, pa.chunked_array([], "int8"), [], "int64"),
        (col("a") % 2, pa.nulls(1), [None], "int64"),
        (col("a") * col("a"), pa.array([100], "int16"), [10_000], "int16"),
        (col("a") % 3, pa.array([7]).dictionary_encode(), [1], "int64"),
        ((col("a") / 1e9).floor(), [1_766_000_000_123_456_789], [1_766_000_000.0], "double"),
        (col("a") > 2.0**62, [2**62, 2**62 + 1], [False, True], "bool"),
        (col("a") == 879.93, [Decimal("879.93")], [True], "bool"),
        (-col("a"), pa.array([200], "uint8"), [-200], "int16"),
        (col("a") * 2, pa.array([Decimal("1.25")], WIDE), [Decimal("2.5")], WIDE),
        (col("a") / col("a"), pa.array([Decimal("1.25")], WIDE), [1], pa.decimal128(38, 6)),
        (col("a").fill_null(0.5), [1, None], [1, 0.5], "double"),
        (col("a").fill_null(0.0), pa.array([None], "int8"), [0], "int8"),
        (col("a").fill_null(0), pa.array([None], pa.decimal128(4, 2)), [0], pa.decimal128(4, 2)),
        (col("a").fill_null(col("a") * 0.5), [1], [1], "double"),
        (
            col("a").fill_null(datetime.datetime(2026, 1, 2, 3)),
            pa.array([None], "date32"),
            [datetime.datetime(2026, 1, 2, 3)],
            "timestamp[us]",
        ),
        (col("a").is_in([2**53 + 1, 0.5, None]), [2**53, 2**53 + 1, 0, None], [False, True, False, True], "bool"),
        (col("a").fill_null(2**24 + 1), pa.array([None], "float32"), [2**24 + 1], "double"),
        (col("a").fill_null(HOUR / 7200), pa.array([None], "duration[s]"), [HOUR / 7200], "duration[us]"),
        (col("a").cast("float64"), [Decimal("879.93")], [879.93], "double"),
        (col("a").is_in([0]), [-0.0], [True], "bool"),
        (parse_expression("-a // 2"), [3], [-2], "int64"),
    ],
    ids=stable_id,
)
def test_an_expression_has_the_right_value_and_type(expression, a, expected, kind):
    actual = computed(expression, a=a)
    assert (actual.to_pylist(), str(actual.type)) == (expected, str(kind))


@pytest.mark.parametrize(
    ("expression", "a"),
    [
        (col("a") * col("a"), pa.array([50_000], "int32")),
        (col("a") // -1, [-(2**63)]),
        (col("a").power(64), [2]),
        (col("a").round(-1), pa.array([127], "int8")),
        (col("a") * 10, pa.array([Decimal(10**35)], WIDE)),
        (col("a") * 10**6, pa.array([10**13], "duration[ns]")),
        (col("a") + datetime.timedelta(days=100_000), pa.array([2**62], "timestamp[ns]")),
    ],
    ids=stable_id,
)
def test_an_overflow_names_the_expression(expression, a):
    with pytest.raises(OverflowError, match="overflow") as caught:
        computed(expression, a=a)
    assert repr(expression) in caught.value.__notes__[-1]


def test_a_float_filter_does_not_prune_a_row_group_with_an_equal_decimal():
    assert (col("a") == 0.1).may_hold({"a": (Decimal("0.1"), Decimal("0.1"))})


def test_comparing_strings_with_a_number_suggests_field_types():
    with pytest.raises(pa.ArrowNotImplementedError, match="field_types"):
        computed(col("year") == 2026, year=["2026"])


MAX_DECIMAL = Decimal(10**38 - 1)


@pytest.mark.parametrize("keys", [[], ["k"]], ids=["whole", "grouped"])
@pytest.mark.parametrize(
    ("function", "parts", "expected"),
    [
        (aggregate.Sum, [[2**62, 2**62], [-(2**62)]], 2**62),
        (aggregate.Sum, [[2**62], [2**62]], OverflowError),
        (aggregate.Sum, [[2**62, 2**62], [0.5]], 2.0**63),
        (aggregate.Sum, [[1], [Decimal("0.25")], [None]], Decimal("1.25")),
        (aggregate.Sum, [[2**62, 2**62], [Decimal(1)]], Decimal(2**63 + 1)),
        (aggregate.Sum, [[-1], pa.array([2**63 + 1], "uint64")], 2**63),
        (aggregate.Sum, [[True, True], [None]], 2),
        (aggregate.Sum, [[None], [None]], None),
        (aggregate.Sum, [[MAX_DECIMAL, -1 + Decimal(0)], [Decimal(1)]], MAX_DECIMAL),
        (aggregate.Sum, [[MAX_DECIMAL], [Decimal(1)]], OverflowError),
        (aggregate.Sum, [[MAX_DECIMAL] * 4], OverflowError),
        (aggregate.Sum, [[MAX_DECIMAL]] * 4, OverflowError),
        (aggregate.Sum, [pa.array([HOUR], "duration[ms]"), pa.array([HOUR], "duration[us]")], 2 * HOUR),
        (aggregate.Sum, [pa.array([2**62, 2**62], "duration[ns]")], OverflowError),
        (aggregate.AbsMax, [[-(2**63)]], OverflowError),
        (aggregate.AbsMax, [[-2 * HOUR], [HOUR]], 2 * HOUR),
        (aggregate.Mean, [[2**62 + 1], [None], [-(2**62)]], 0.5),
        (aggregate.Mean, [[MAX_DECIMAL] * 4], float(Fraction(MAX_DECIMAL))),
        (aggregate.Mean, [pa.array([NOON - HOUR], "timestamp[ms]"), [None], [NOON + HOUR]], NOON),
        (aggregate.Mean, [[datetime.date(2026, 1, 1)], [datetime.date(2026, 1, 3)]], datetime.date(2026, 1, 2)),
        (aggregate.Mean, [[datetime.time(1)], [datetime.time(3)]], datetime.time(2)),
        (aggregate.Std, [[2**62, 2**62 + 2], [None], [2**62 + 4]], 2.0),
        (aggregate.Std, [[2, 4], [6.0]], statistics.stdev([2, 4, 6])),
    ],
)
def test_an_aggregate_of_several_blocks_is_exact(function, parts, expected, keys):
    tables = [pa.table({"k": [0] * len(part), "a": part}) for part in parts]
    if expected is OverflowError:
        with pytest.raises(OverflowError, match=r"overflow: \w+\(a\)"):
            aggregated(tables, keys, function("a"))
    else:
        (actual,) = aggregated(tables, keys, function("a")).columns[-1].to_pylist()
        assert (actual, type(actual)) == (expected, type(expected))


def test_a_custom_aggregate_raises_if_its_result_overflows_every_integer_type():
    huge = aggregate.AggregateFn(lambda key: 0, name="huge", accumulate_row=lambda state, row: 2**200)
    with pytest.raises(OverflowError, match="overflow: huge"):
        aggregate_groups(pa.table({"a": [1]}), [], [huge])


@pytest.mark.usefixtures("two_cpus")
def test_a_dataset_raises_overflow_error_unwrapped():
    halves = zmesh.data.from_items([{"k": 0, "a": 2**62}] * 2, override_num_blocks=2)
    for run in (lambda: halves.sum("a"), halves.groupby("k").sum("a").take, halves.with_column("r", col("a") * 2).take):
        with pytest.raises(OverflowError, match="overflow"):
            run()
    assert halves.with_column("a", col("a").cast(pa.decimal128(38, 0))).sum("a") == 2**63

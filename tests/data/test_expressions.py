"""Conditional expressions, long ones, and functions of lists, categories and local times."""

import datetime as dt
import functools
import itertools
import operator
from decimal import Decimal

import pytest

pytestmark = pytest.mark.usefixtures("two_cpus")
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

import numpy as np  # noqa: E402
import pyarrow.parquet as pq  # noqa: E402

from zmesh import data  # noqa: E402
from zmesh.data import aggregate  # noqa: E402
from zmesh.data._engine.computation import arithmetic  # noqa: E402
from zmesh.data.expressions import col, lit, when, where  # noqa: E402
from zmesh.exceptions import SchemaError  # noqa: E402

a = col("a")


def evaluate(expression, cells):
    return (
        data.from_arrow(pa.table({"a": cells})).with_column("b", expression).take_batch(99, batch_format="pyarrow")["b"]
    )


@pytest.mark.parametrize(
    ("expression", "cells", "expected"),
    [
        (when(a != 0).then(6 / a).otherwise(-1), [0, 2, None], [-1, 3, -1]),
        (when(a > 5).then("high").when(a > 1).then("low"), [2, 9, 0], ["low", "high", None]),
        (when(lit(False)).then(1).otherwise(2.5), [0, 0], [2.5, 2.5]),
        (a.between(1, 2), [0, 1, 2, 3, None], [False, True, True, False, None]),
        (a.str.upper() + a, pa.array(["a", None]).dictionary_encode(), ["Aa", None]),
        (a.fill_null("b"), pa.array(["a", None]).dictionary_encode(), ["a", "b"]),
        (a.list[-1], [[1, 2], [], None, [3]], [2, None, None, 3]),
        (a.list[1], [[1, 2], [3]], [2, None]),
        (a > "09:30", [dt.time(9), dt.time(10)], [False, True]),
        (a.is_in(["2026-01-01"]), [dt.date(2026, 1, 1), dt.date(2026, 1, 2)], [True, False]),
    ],
)
def test_conditions_categories_lists_and_times_evaluate_correctly(expression, cells, expected):
    assert evaluate(expression, cells).to_pylist() == expected


def test_when_rejects_non_boolean_conditions_and_mixed_value_types():
    with pytest.raises(TypeError, match="boolean condition"):
        evaluate(when(a).then(1), [1])
    with pytest.raises(SchemaError, match=r"int64.*string"):
        evaluate(when(a > 0).then(1).otherwise("none"), [1])


def test_lists_are_sliced_as_in_python():
    lists, ends = [[1, 2, 3, 4], None, [], [5]], (None, -9, -2, 0, 1, 9)
    for span in itertools.starmap(slice, itertools.product(ends, ends, (1, 2))):
        assert a.list[span].compute(lambda _: pa.chunked_array([lists])).to_pylist() == [
            cell and cell[span] for cell in lists
        ]


@pytest.mark.parametrize(
    ("zone", "time", "how", "unit", "expected"),
    [
        ("Europe/Berlin", "2026-10-25T02:30+02:00", "floor", "hour", "2026-10-25T02:00+02:00"),
        ("Europe/Berlin", "2026-10-25T02:30+01:00", "floor", "hour", "2026-10-25T02:00+01:00"),
        ("Europe/Berlin", "2026-10-25T02:40+02:00", "round", "hour", "2026-10-25T02:00+01:00"),
        ("Europe/Berlin", "2026-10-25T12:00+01:00", "floor", "day", "2026-10-25T00:00+02:00"),
        ("Europe/Berlin", "2026-03-29T01:30+01:00", "ceil", "hour", "2026-03-29T03:00+02:00"),
        ("America/Sao_Paulo", "2018-11-04T12:00-02:00", "floor", "day", "2018-11-04T01:00-02:00"),
        ("Asia/Kolkata", "2026-01-01T10:20+05:30", "floor", "hour", "2026-01-01T10:00+05:30"),
    ],
)
def test_times_are_rounded_on_the_local_clock(zone, time, how, unit, expected):
    cells = pa.array([dt.datetime.fromisoformat(time)], pa.timestamp("us", zone))
    assert evaluate(getattr(a.dt, how)(unit), cells)[0].as_py().isoformat(timespec="minutes") == expected


def test_a_string_is_parsed_in_the_time_zone_of_the_column():
    cells = pa.array([dt.datetime(2026, 10, 24, 22, tzinfo=dt.UTC)], pa.timestamp("s", "Europe/Berlin"))
    assert evaluate((a == "2026-10-25") & (a == "2026-10-24T22:00Z"), cells).to_pylist() == [True]
    with pytest.raises(ValueError, match="ambiguous"):
        evaluate(a > "2026-10-25 02:30", cells)


def test_expressions_may_have_thousands_of_terms():
    assert evaluate(sum([a] * 2000), [2]).to_pylist() == [4000]
    condition = functools.reduce(operator.or_, [col("id") == 2 * number for number in range(1500)])
    assert data.range(10).filter(expr=condition).count() == 5


def test_aggregations_take_expressions():
    source = data.from_items([{"key": 1, "a": 2}, {"key": 1, "a": 3}])
    result = source.groupby("key").aggregate(aggregate.Sum(a * a), aggregate.Quantile((a + 1).alias("next")))
    assert result.take_all() == [{"key": 1, "sum((col('a') * col('a')))": 13, "quantile(next)": 3.5}]


def test_wide_arithmetic_does_not_run_in_python(monkeypatch):
    monkeypatch.delattr(arithmetic, "_row_by_row")
    wide = pa.array([Decimal(-(10**20) - 1), None], pa.decimal128(38, 2))
    for expression, expected in ((a * 3 - a, -2 * 10**20 - 2), (a // 10, -(10**19) - 1), (a % 10, 9), (a / a, 1)):
        assert evaluate(expression, wide).to_pylist() == [expected, None]
    huge = pa.array([2**64 - 1], pa.uint64())
    assert evaluate(a + -1, huge).to_pylist() == [2**64 - 2]
    assert evaluate(a < 2.0**64, huge).to_pylist() == [True]
    with pytest.raises(OverflowError):
        evaluate(a * a, wide)


def test_intermediate_values_may_exceed_256_bits():
    assert evaluate(a / a, pa.array([Decimal(10**75)], pa.decimal256(76, 0))).to_pylist() == [1]


@pytest.mark.parametrize("zone", ["Asia/Tokyo", "America/Sao_Paulo"])  # the second skips this midnight
def test_a_date_starts_at_midnight_in_the_time_zone_of_the_column(zone, tmp_path):
    day = dt.date(2017, 10, 15)
    times = pa.array(range(1507939200, 1508112000, 3600), pa.timestamp("s", zone))
    later = [{"a": time} for time in times.to_pylist() if time.date() >= day]
    data.from_arrow(pa.table({"a": times})).write_parquet(tmp_path, row_group_size=4)
    source = data.read_parquet(tmp_path)
    assert source.filter(expr=a >= day).take_all() == later
    assert source.filter(expr=a.is_in([day])).take_all() == later[:1]
    assert source.filter(expr=a.cast("date32") <= a).count() == len(times)


@pytest.mark.parametrize("fill_value", ["2026-01-31", dt.date(2026, 1, 31), dt.datetime(2026, 1, 31)])
def test_a_naive_fill_value_is_in_the_time_zone_of_the_column(fill_value):
    source = data.from_arrow(pa.table({"a": pa.array([None], pa.timestamp("s", "Asia/Tokyo"))}))
    assert str(source.with_column("a", a.fill_null(fill_value)).take()[0]["a"]) == "2026-01-31 00:00:00+09:00"


@pytest.mark.parametrize("value", [0.1, 0.7, 2**24 + 1, 2**24, 1e300, 1e-300, Decimal("0.1"), np.float32(0.1)])
def test_is_in_agrees_with_equality_for_float32(value):
    table = pa.table({"a": pa.array([0, 0.1, 0.7, 2**24, float("inf")], pa.float32())})
    assert where(a.is_in([value]), table, None) == where(a == value, table, None)


def test_float32_is_compared_as_in_numpy(tmp_path):
    values = np.float32([0.1, 0.7])
    pq.write_table(pa.table({"a": values}), tmp_path / "a.parquet", row_group_size=1)
    for sign in (operator.lt, operator.le, operator.eq, operator.ge):
        for value in (0.1, 0.7):
            assert data.read_parquet(tmp_path).filter(expr=sign(a, value)).count() == sign(values, value).sum()


def test_numpy_days_are_literals():
    table, day = pa.table({"a": [dt.datetime(2026, 1, 1), dt.datetime(2026, 1, 2)]}), np.datetime64("2026-01-02")
    for condition in (a >= day, a.is_in([day]), a + np.timedelta64(1, "h") > day):
        assert where(condition, table, None) == table[1:]


def test_the_error_for_mixed_when_values_names_their_types():
    with pytest.raises(SchemaError, match=r"when.*'x' is string, 1 is int64"):
        where(when(a > 0).then("x").otherwise(1).is_null(), pa.table({"a": [1]}), None)

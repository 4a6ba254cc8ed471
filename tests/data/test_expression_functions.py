"""Functions of strings, times, lists and decimals in expressions give the results that Python gives."""

import datetime
from decimal import Decimal

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("two_cpus")]  # CI installs pyarrow and polars for slow tests
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

from zmesh import data  # noqa: E402
from zmesh.data.expressions import col  # noqa: E402

NOON = datetime.datetime(2026, 1, 1, 12)
A, DAY = col("a"), datetime.date(2026, 1, 1)
MOMENT = NOON.replace(second=5, microsecond=1020)


def test_string_time_and_list_functions_return_the_expected_values() -> None:
    row = {"text": "AbA", "time": datetime.datetime(2020, 1, 2, 3), "numbers": [1, None, 2]}
    text = col("text").str
    cases = [
        *((text.strip("A"), "b"), (text.lstrip(), "AbA"), (text.lpad(4, "0"), "0AbA"), (text.repeat(2), "AbAAbA")),
        *((text.pad(5, "-", side="both"), "-AbA-"), (text.contains("B", ignore_case=True), True)),
        *((text.replace_regex("^A", "x"), "xbA"), (text.extract("(?P<low>[a-z])").struct["low"], "b")),
        (col("time").dt.floor("day"), datetime.datetime(2020, 1, 2)),
        (col("numbers").list.sort(order="descending"), [2, 1, None]),
    ]
    (result,) = (
        data.from_items([row]).with_columns({repr(expression): expression for expression, _ in cases}).take_all()
    )
    assert [result[repr(expression)] for expression, _ in cases] == [value for _, value in cases]


@pytest.mark.parametrize(
    ("values", "expression", "expected"),
    [
        ([DAY], A.is_in([NOON]), [False]),
        ([DAY], A.is_in([NOON, NOON.replace(hour=0)]), [True]),
        ([NOON, NOON.replace(hour=0)], A.is_in([DAY.replace(day=2), NOON]), [True, False]),
        (pa.array([NOON, None], pa.timestamp("s")), A.is_in([NOON.replace(microsecond=5), None]), [False, True]),
        (pa.array([1], pa.duration("s")), A.not_in([datetime.timedelta(seconds=1.5)]), [True]),
        ([DAY], A.is_in([]), [False]),
        ([True, False], A.is_in([2, 0]), [False, True]),
        ([Decimal(2**53 + 1)], A.power(1), [2**53 + 1]),
        ([Decimal("-1.1"), None], A.power(2), [Decimal("1.21"), None]),
        ([Decimal(10**20 + 1)], A.power(3), [(10**20 + 1) ** 3]),
        ([Decimal(4)], A.power(0.5) + A.power(-1), [2.25]),
        (["0x7F", "-1", "007"], A.cast("int8"), [127, -1, 7]),
        (["éx", "😀😀x", "é", "x", None], A.str.find("x"), [1, 2, -1, 0, None]),
        (["é1"], A.str.find_regex(r"\d"), [1]),
        ([MOMENT, None], A.dt.strftime("%H:%M:%S"), ["12:00:05", None]),
        ([MOMENT.replace(year=1960)], A.dt.strftime("%T.%f %%f"), ["12:00:05.001020 %f"]),
        ([MOMENT.time()], A.dt.strftime("%S.%f"), ["05.001020"]),
        (pa.array([MOMENT], pa.timestamp("ns", "+01:00")), A.dt.strftime(format="%T%z"), ["13:00:05+0100"]),
        ([DAY], A.dt.strftime(), ["2026-01-01T00:00:00"]),
    ],
    ids=lambda value: repr(value)[:40],
)
def test_expressions_agree_with_python(values, expression, expected):
    source = data.from_arrow(pa.table({"a": values})).with_column("b", expression)
    assert [row["b"] for row in source.take_all()] == expected


@pytest.mark.parametrize(("text", "kind"), [("0xFF", "int8"), ("0X8000", "int16"), ("0x" + "f" * 16, "int64")])
def test_a_hexadecimal_string_does_not_wrap_around(text, kind):
    with pytest.raises(OverflowError, match=text):
        data.from_items([{"a": text}]).with_column("b", A.cast(kind)).take_all()

"""Aggregates and groups: result names, empty input, nulls and narrow types."""

import decimal

import numpy as np
import pytest

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("two_cpus")]  # CI installs pyarrow and polars for slow tests
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

from zmesh import data  # noqa: E402
from zmesh.data import aggregate as agg  # noqa: E402
from zmesh.data.expressions import col  # noqa: E402


@pytest.mark.parametrize("key", ["row", "place"])
def test_a_key_may_have_any_name(key: str) -> None:
    groups = data.from_items([{key: "b", "n": 1}, {key: "a", "n": 2}]).groupby(key)
    assert [row["n"] for row in groups.map_groups(dict).take_all()] == [2, 1]
    assert [row["sum(n)"] for row in groups.aggregate(agg.Sum("n"), agg.AsList("n")).take_all()] == [2, 1]


def test_decimals_with_different_scales_are_summed() -> None:
    source = data.range(2, override_num_blocks=2).map(lambda row: {"v": decimal.Decimal(["1.5", "2.25"][row["id"]])})
    assert source.sum("v") == decimal.Decimal("3.75")


@pytest.mark.parametrize("aggregate", [agg.Sum("x"), agg.Std("x"), agg.Quantile("x"), agg.AsList("x")], ids=repr)
def test_grouping_an_empty_dataset_keeps_the_result_columns(aggregate: agg.Aggregate) -> None:
    sales = data.from_items([{"id": 1, "x": 1.0}])
    for empty in sales.filter(expr=col("x") > 5), sales.limit(0):
        joined = sales.select_columns("id").join(empty.groupby("id").aggregate(aggregate), "left_outer", on="id")
        assert joined.take_all() == [{"id": 1, aggregate.name: None}]
        assert empty.aggregate(aggregate) == {aggregate.name: None}


def test_list_aggregates_keep_nulls_and_sum_defaults_to_the_only_column() -> None:
    rows = data.from_items([{"x": 1}, {"x": None}])
    assert rows.aggregate(agg.AsList("x"), agg.Unique("x")) == {"list(x)": [1, None], "unique(x)": [1, None]}
    assert rows.sum() == 1


def test_narrow_numbers_do_not_overflow_in_aggregates() -> None:
    table = pa.table(
        {"a": np.full(2, 2**31, "uint32"), "b": np.full(2, 60_000, "float16"), "c": np.full(2, -128, "int8")}
    )
    results = data.from_arrow(table).repartition(1).aggregate(agg.Sum("a"), agg.Sum("b"), agg.AbsMax("c"))
    assert [*results.values()] == [2**32, 120_000, 128]


def test_duplicate_aggregate_names_are_numbered() -> None:
    low, high = agg.Quantile("id", q=0.1), agg.Quantile("id", q=0.9)
    assert data.range(11).aggregate(low, high) == {"quantile(id)": 1, "quantile(id)_2": 9}
    assert high.name == "quantile(id)"

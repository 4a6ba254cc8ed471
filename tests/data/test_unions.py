"""Unions of many datasets, and of datasets with different columns."""

import functools

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("two_cpus")]  # CI installs pyarrow and polars for slow tests
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

from zmesh import data  # noqa: E402


def test_a_thousand_unions_can_be_chained() -> None:
    assert functools.reduce(data.Dataset.union, 1100 * [data.range(1).materialize()]).count() == 1100


def test_a_union_aligns_columns_by_name() -> None:
    both = data.from_items([{"a": 1, "b": 2}]).union(data.from_items([{"b": 20, "a": 10}]))
    assert both.rename_columns(["x", "y"]).take_all() == [{"x": 1, "y": 2}, {"x": 10, "y": 20}]


def test_the_rows_of_a_union_have_all_columns(save):
    first, second = data.from_items([{"a": 1}]), data.from_items([{"b": 2}])
    files = data.read_csv(save("b\n2\n")), data.read_json(save('{"b": 2}', "b.json")).filter(expr="b > 0")
    for other in (second, second.map(dict).materialize(), *files):
        for both in (first.union(other), first.map(dict).union(other)):
            assert both.take_all() == [{"a": 1, "b": None}, {"a": None, "b": 2}]
            assert both.map(lambda row: {"c": row["b"] or row["a"]}).sum("c") == 3
        batches = first.union(other).iter_batches(batch_size=1, batch_format="pyarrow")
        assert [batch.schema for batch in batches] == [pa.schema({"a": pa.int64(), "b": pa.int64()})] * 2

"""The names and order of the operators in `Dataset.stats()`."""

import re

import pytest

pytestmark = pytest.mark.usefixtures("two_cpus")
pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

from zmesh import data  # noqa: E402
from zmesh.data.expressions import col  # noqa: E402


def operator_names(dataset):
    dataset.take_all()
    return re.findall(r"^Operator \d+ (.+): [\d,]+ tasks?,", dataset.stats(), re.MULTILINE)


def grouped_and_sorted():
    rows = data.range(600).map_batches(lambda batch: {"id": batch["id"], "key": batch["id"] % 20})
    return rows.groupby("key").map_groups(dict).sort("id")


def test_operators_are_listed_in_execution_order():
    assert operator_names(grouped_and_sorted()) == ["range -> map_batches(<lambda>)", "map_groups(dict)", "sort(id)"]


@pytest.mark.usefixtures("small_parts")
def test_partitioning_is_listed_between_its_input_and_its_consumer():
    expected = ["range -> map_batches(<lambda>)", "group: cut", "map_groups(dict)", "sort: cut", "sort(id)"]
    assert operator_names(grouped_and_sorted()) == expected


def test_a_read_that_is_fused_with_a_filter_is_named(tmp_path):
    data.range(10).write_parquet(tmp_path)
    (name,) = operator_names(data.read_parquet(tmp_path).filter(expr=col("id") > 3))
    assert name.startswith("read_parquet -> filter(")

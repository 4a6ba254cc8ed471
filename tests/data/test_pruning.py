"""Skipping Parquet row groups and directories does not change the result of a filter."""

import datetime

import numpy as np
import pytest

pytestmark = pytest.mark.usefixtures("two_cpus")
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

import pyarrow.parquet as pq  # noqa: E402

from zmesh import data  # noqa: E402
from zmesh.data.expressions import col  # noqa: E402


@pytest.mark.parametrize(
    ("kind", "stored", "limit"),
    [
        ("time64[ns]", 500, datetime.time(0)),
        ("duration[s]", 5, np.timedelta64(100, "ms")),
        ("date32", 2**31 - 1, datetime.date(2000, 1, 1)),
        ("timestamp[us]", 2**63 - 1, datetime.datetime(2000, 1, 1)),
    ],
)
def test_statistics_that_python_cannot_represent_do_not_prune_rows(kind, stored, limit, tmp_path):
    pq.write_table(pa.table({"x": pa.array([0, stored], kind)}), tmp_path / "a.parquet")
    assert data.read_parquet(tmp_path).filter(expr=col("x") > limit).count() == 1


def test_a_partition_column_is_compared_in_the_type_of_the_schema(tmp_path):
    pq.write_to_dataset(pa.table({"x": [1, 2], "day": ["2020-01-04", "2020-01-05"]}), tmp_path, ["day"])
    rows = data.read_parquet(tmp_path, schema=pa.schema({"x": pa.int64(), "day": pa.timestamp("us")}))
    assert rows.filter(expr=col("day") >= "2020-01-05 00:00:00").sum("x") == 2


def test_a_file_that_is_listed_twice_is_read_twice(tmp_path):
    path = tmp_path / "a.parquet"
    pq.write_table(pa.table({"x": np.repeat([1, 0, 0, 1], 3000)}), path, row_group_size=3000)
    assert data.read_parquet([path, path], override_num_blocks=1).filter(expr=col("x") == 1).count() == 12_000

"""`print(dataset)` shows what is known without executing the plan."""

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from zmesh import data
from zmesh.data import dataset
from zmesh.data._engine.formats import parquet
from zmesh.data._engine.plan import summary
from zmesh.data.expressions import col


@pytest.fixture(autouse=True)
def no_execution(monkeypatch):
    monkeypatch.setattr(dataset, "execute", lambda *_, **__: pytest.fail("the plan was executed"))


def write_parquet(folder, count):
    for number in range(count):
        pq.write_table(pa.table({"shop": ["a", "b"], "amount": [1.5, 2.0]}), folder / f"{number}.parquet")


def test_rows_in_memory_show_their_count_and_types():
    rows = data.from_items([{"a": 1, "b": "x"}] * 3)
    assert repr(rows.limit(2)) == "Dataset(num_rows=2, schema={a: int64, b: string})\nlimit(2)\n  +- from_items"
    assert repr(rows.groupby("a")).startswith("GroupedData(Dataset(num_rows=3, schema={a: int64, b: string}), key=")
    assert "schema={data: double[3, 2]}" in repr(data.from_numpy(np.zeros((5, 3, 2))))


def test_a_transformed_dataset_shows_its_plan_and_only_what_is_still_known():
    doubled = data.range(5).with_column("twice", col("id") * 2)
    assert repr(doubled) == "Dataset(num_rows=5, columns=[id, twice])\nwith_column(twice)\n  +- range"
    expected = "Dataset(num_rows=?)\nflat_map(list)\n  +- with_column(twice)\n    +- range"
    assert repr(doubled.flat_map(list)) == expected


def test_a_csv_source_shows_its_columns_even_after_a_user_function(tmp_path):
    (tmp_path / "sales.csv").write_text("shop,amount\nnorth,3\n")
    text = repr(data.read_csv(tmp_path).map(dict))
    assert text.startswith("Dataset(num_rows=?, num_files=1)\nmap(dict)\n")
    assert text.endswith("shop: string, amount: int64")


def test_a_few_parquet_files_show_the_row_count_and_schema_from_their_footers(tmp_path):
    write_parquet(tmp_path, 2)
    expected = "Dataset(num_rows=4, num_files=2, schema={shop: string, amount: double})\nread_parquet"
    assert repr(data.read_parquet(tmp_path)) == expected


def test_the_footers_of_many_files_are_not_read(tmp_path, monkeypatch):
    write_parquet(tmp_path, summary.MAX_FILES + 1)
    rows = data.read_parquet(tmp_path)
    monkeypatch.setattr(parquet, "_footer", lambda *_: pytest.fail("a footer was read"))
    assert repr(rows) == f"Dataset(num_rows=?, num_files={summary.MAX_FILES + 1})\nread_parquet"


@pytest.mark.parametrize("kind", ["parquet", "csv", "json"])
def test_a_file_that_has_vanished_is_not_an_error(tmp_path, kind):
    path = tmp_path / f"rows.{kind}"
    path.write_text("x")
    rows = getattr(data, f"read_{kind}")(path)
    path.unlink()
    assert repr(rows).startswith("Dataset(num_rows=?, num_files=1)")


def test_wide_tables_and_long_plans_are_shortened():
    wide = data.from_items([{f"c{number}": 0 for number in range(25)}])
    assert "c19: int64, ... 5 more}" in repr(wide)
    assert repr(wide.union(*[wide] * 99)).splitlines()[1 + summary.MAX_PLAN_LINES :] == ["... 81 more"]

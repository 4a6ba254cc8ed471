"""Values survive conversion between Arrow, NumPy, pandas and Python rows."""

from typing import Any

import numpy as np
import pytest

from zmesh.exceptions import SchemaError

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("two_cpus")]  # CI installs pyarrow and polars for slow tests
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

from zmesh import data  # noqa: E402
from zmesh.data.expressions import col  # noqa: E402


@pytest.mark.parametrize("cell", [np.eye(2, dtype=bool), np.array(["a", "b"]), np.zeros((0, 4), "float32")], ids=str)
def test_a_cell_may_be_a_boolean_string_or_empty_array(cell: np.ndarray) -> None:
    for source in (data.range(2).map(lambda row: {"a": cell}), data.from_numpy(np.stack([cell, cell]))):
        (cells,) = source.take_batch().values()
        for actual in cells:
            np.testing.assert_array_equal(actual, cell, strict=cell.dtype.kind != "U")


@pytest.mark.parametrize(("batch_format", "name"), [("pandas", "dict"), ("pandas", "list"), ("numpy", "dict")])
def test_large_integers_in_dicts_and_lists_with_nulls_stay_exact(batch_format: str, name: str) -> None:
    large = 2**60 + 1
    rows = [{name: cell} for cell in ([{"a": large}, {"a": None}] if name == "dict" else [[large, None], [1]])]
    source = data.from_items(rows, override_num_blocks=1)
    assert source.map_batches(lambda batch: batch, batch_format=batch_format).take_all() == rows


def test_integers_with_nulls_stay_exact_in_pandas_batches() -> None:
    pytest.importorskip("pandas", reason="needs pandas")
    rows = [{"id": 2**53 + 1}, {"id": None}]
    same = data.from_items(rows, override_num_blocks=1).map_batches(lambda frame: frame, batch_format="pandas")
    assert same.take_all() == rows


def test_pandas_nanoseconds_and_duplicate_column_names_are_preserved() -> None:
    pandas = pytest.importorskip("pandas", reason="needs pandas")
    rows = [{"at": pandas.Timestamp(1), "long": pandas.Timedelta(1)}]
    assert data.from_items(rows).map(lambda row: row).take_all() == rows
    assert data.from_pandas(pandas.DataFrame([[1, 2]], columns=["a", "a"])).take_all() == [{"a": 1, "a_1": 2}]


def test_uint64_values_survive_map_and_sort() -> None:
    source = data.from_numpy(np.array([2**63 + 1, 5], "uint64")).repartition(2).map(lambda row: row)
    assert source.sort("data").take_all() == [{"data": 5}, {"data": 2**63 + 1}]


def test_a_dataset_is_unaffected_by_later_changes_to_its_array_or_frame() -> None:
    frame, array = pytest.importorskip("pandas", reason="needs pandas").DataFrame({"data": [0]}), np.zeros(1, int)
    both = data.from_numpy(array).union(data.from_pandas(frame))
    array[0] = frame.loc[0, "data"] = 1
    assert both.sum() == 0


@pytest.mark.parametrize("values", [np.array([b"a\0b", b"\0c"]), np.array([1, 256], ">i4"), np.array([[1, 2]], ">f8")])
def test_null_bytes_and_big_endian_numbers_are_preserved(values: np.ndarray) -> None:
    assert [np.asarray(row["data"]).tolist() for row in data.from_numpy(values).take_all()] == values.tolist()


def test_string_views_behave_as_strings() -> None:
    source = data.from_arrow(pa.table({"s": pa.array(["a", "b"], pa.string_view())}))
    assert source.random_shuffle().filter(expr=col("s") == "a").take_all() == [{"s": "a"}]


@pytest.mark.parametrize("wrap", [lambda value: value, lambda value: [value], lambda value: {"in": {"id": value}}])
def test_large_integers_with_nulls_stay_exact_in_numpy_batches(wrap: Any) -> None:
    rows = [{"id": wrap(2**53 + 1)}, {"id": wrap(None)}]
    assert data.from_items(rows, override_num_blocks=1).map_batches(lambda batch: batch).take_all() == rows


def test_integers_beyond_float_precision_survive_map_groups_and_cannot_join_floats():
    table = pa.table({"k": [2**60 + 1, None], "g": [1, 2]})
    assert data.from_arrow(table).groupby("g").map_groups(lambda batch: batch).take_all() == table.to_pylist()
    with pytest.raises(SchemaError, match="join key 'k'"):
        data.from_arrow(table).join(data.from_items([{"k": 1.0}]), "left_outer", on="k").take_all()

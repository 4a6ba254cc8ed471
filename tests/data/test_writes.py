"""Names, types and partition directories of written files, and reading them back."""

import contextlib
import pathlib
import types

import pytest

from zmesh.exceptions import SchemaError

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("two_cpus")]  # CI installs pyarrow and polars for slow tests
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

from pyarrow import parquet  # noqa: E402

from zmesh import data  # noqa: E402


@pytest.mark.parametrize("kind", ["parquet", "csv", "json"])
def test_an_empty_dataset_without_columns_round_trips(tmp_path: pathlib.Path, kind: str) -> None:
    getattr(data.range(0).map(dict), f"write_{kind}")(tmp_path)
    assert getattr(data, f"read_{kind}")(tmp_path).take_all() == []


def test_a_column_without_values_in_the_first_block_is_written_with_its_later_type(tmp_path: pathlib.Path) -> None:
    source = data.range(3, override_num_blocks=3)
    source.map(lambda row: {"a": "x" if row["id"] else None}).write_parquet(tmp_path / "out")
    assert parquet.read_table(tmp_path / "out")["a"].to_pylist() == [None, "x", "x"]
    with pytest.raises(SchemaError, match="'a' is int64 in one block of range and string in another"):
        source.map(lambda row: {"a": "x" if row["id"] else 1}).write_parquet(tmp_path / "mixed")
    assert not (tmp_path / "mixed").exists()


def test_null_and_the_hive_null_marker_share_a_partition_directory(tmp_path: pathlib.Path) -> None:
    table = pa.table({"key": ["__HIVE_DEFAULT_PARTITION__", None], "x": [1, 2]})
    data.from_arrow(table).repartition(1).write_parquet(tmp_path, partition_cols=["key"])
    assert data.read_parquet(tmp_path).sum("x") == 3


def test_a_failed_partitioned_write_raises_and_leaves_no_files(tmp_path: pathlib.Path) -> None:
    rows = data.range(40, override_num_blocks=4).map(lambda row: {"key": row["id"] // 10, "x": 1 / (39 - row["id"])})
    with pytest.raises(ZeroDivisionError):
        rows.write_parquet(tmp_path / "out", partition_cols=["key"])
    assert not (tmp_path / "out").exists()


def test_duplicate_file_names_are_an_error(tmp_path: pathlib.Path) -> None:
    names = types.SimpleNamespace(get_filename_for_task=lambda run, number: "all.csv")
    with pytest.raises(ValueError, match="returned a duplicate name"):
        data.range(4, override_num_blocks=2).write_csv(tmp_path, filename_provider=names)


def test_many_files_of_one_block_are_read_in_their_order(tmp_path: pathlib.Path) -> None:
    data.range(12, override_num_blocks=1).write_csv(tmp_path, max_rows_per_file=1)
    assert [row["id"] for row in data.read_csv(tmp_path).take_all()] == list(range(12))


def test_all_files_of_a_write_have_the_same_types(tmp_path: pathlib.Path) -> None:
    data.range(3, override_num_blocks=3).map(lambda row: {"v": row["id"] and 1.25}).write_parquet(tmp_path)
    assert [parquet.read_schema(file).types for file in tmp_path.iterdir()] == [[pa.float64()]] * 3


def test_underscored_partition_names_and_nan_values_are_read_back(tmp_path: pathlib.Path) -> None:
    rows = [{"_day": 1.5, "v": 1}, {"_day": float("nan"), "v": 2}]
    data.from_items(rows).write_parquet(tmp_path, partition_cols=["_day"], try_create_dir=False)
    assert data.read_parquet(tmp_path).take_all() == [{"v": 1, "_day": "1.5"}, {"v": 2, "_day": None}]


def test_nulls_in_a_single_column_round_trip_through_csv(tmp_path: pathlib.Path) -> None:
    rows = [{"a": None}, {"a": 1}, {"a": None}]
    data.from_items(rows, override_num_blocks=1).write_csv(tmp_path)
    assert data.read_csv(tmp_path).take_all() == rows


@pytest.mark.parametrize("blocks", [1, 2])
@pytest.mark.parametrize("value", ["x", b"x", 1.5, True])
def test_a_null_that_csv_cannot_tell_from_an_empty_string_is_an_error(tmp_path, value, blocks):
    rows = data.from_arrow(pa.table({"a": [value, None], "b": [1, 2]})).repartition(blocks)
    rows.write_csv(tmp_path / "both")
    rows.select_columns(["a"]).filter(lambda row: row["a"]).write_csv(tmp_path / "no nulls")
    if isinstance(value, str | bytes):
        with pytest.raises(ValueError, match="'a' is the only column"):
            rows.select_columns(["a"]).write_csv(tmp_path / "single")
    else:
        rows.select_columns(["a"]).write_csv(tmp_path / "single")
        assert data.read_csv(tmp_path / "single").take_all() == [{"a": value}, {"a": None}]


def test_write_json_writes_the_fields_of_an_object(tmp_path):
    class Point:
        def __init__(self):
            self.x, self.tags, self._cache = 1, {"a"}, None

    data.from_items([{"at": Point()}]).write_json(tmp_path / "points")
    assert data.read_json(tmp_path / "points").take_all() == [{"at": {"x": 1, "tags": ["a"]}}]
    with pytest.raises(ValueError, match="JSON cannot store the type object"):
        data.from_items([{"at": object()}]).write_json(tmp_path / "objects")


def test_equal_partition_values_share_a_directory_and_an_empty_path_is_rejected(tmp_path: pathlib.Path) -> None:
    integers, floats = (data.from_items([{"k": k, "b": True, "v": 0}]) for k in (1, 1.0))
    integers.union(floats).write_parquet(tmp_path, partition_cols=["k", "b"])
    assert list(tmp_path.glob("k=*/*")) == [tmp_path / "k=1" / "b=true"]
    with contextlib.chdir(tmp_path), pytest.raises(ValueError, match="is empty"):
        integers.write_parquet("", mode="overwrite")


def test_an_unnamed_column_round_trips(tmp_path):
    table = pa.table({"id": ["a", "b", "c"], "": ["x", "1", "2"]})
    data.from_arrow(table).write_csv(tmp_path)
    assert data.read_csv(tmp_path).take_all() == table.to_pylist()

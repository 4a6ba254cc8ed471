"""Values keep their meaning in user functions, in blocks with different columns, and in files."""

import copy
import datetime as dt
import uuid

import pytest

pytestmark = pytest.mark.usefixtures("two_cpus")
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")
pd = pytest.importorskip("pandas", reason="in the extra `libraries`")

import numpy as np  # noqa: E402
import pyarrow.parquet as pq  # noqa: E402

from zmesh import data  # noqa: E402
from zmesh.data import aggregate  # noqa: E402
from zmesh.data._engine.execution import settings  # noqa: E402
from zmesh.data.expressions import col  # noqa: E402
from zmesh.exceptions import SchemaError  # noqa: E402

LEVELS = ["low", "medium", "high"]


def values(dataset, name="a"):
    return [row[name] for row in dataset.take_all()]


def levels(cells, categories=LEVELS):
    return pd.DataFrame({"a": pd.Categorical(cells, categories, ordered=True)})


@pytest.mark.parametrize("batch_format", ["numpy", "pandas"])
def test_rows_selected_by_a_udf_keep_their_values(batch_format):
    table = pa.table(
        {
            "id": [0, 1, 2],
            "stock": [1, None, 3],
            "time": pa.array([0, 1, None], pa.timestamp("s", "Asia/Tokyo")),
            "tokens": [[1], [2, 3], []],
            "tags": pa.array([[], [("a", 1)], None], pa.map_(pa.string(), pa.int8())),
        }
    )

    def select(batch):
        wanted = batch["id"] > 0
        return batch[wanted] if batch_format == "pandas" else {name: cells[wanted] for name, cells in batch.items()}

    assert data.from_arrow(table).map_batches(select, batch_format=batch_format).take_all() == table[1:].to_pylist()
    assert data.from_arrow(table).map_batches(copy.deepcopy, batch_format=batch_format).take_all() == table.to_pylist()


def test_in_place_changes_of_a_udf_are_kept():
    source = data.from_arrow(pa.table({"a": [{"n": 1}, {"n": 2}], "b": [1, None], "c": [[1.0, None], [2.0]]}))

    def change_batch(batch):
        batch["a"][1]["n"], batch["b"][1], batch["c"][0][1] = 5, 7, 9
        return batch

    def change_row(row):
        row["a"]["n"] = float(row["a"]["n"])
        row["c"].append(0.5)
        return row

    first, second = source.map_batches(change_batch, zero_copy_batch=False).take_all()
    assert (second["a"], second["b"], list(first["c"])) == ({"n": 5}, 7, [1, 9])
    assert repr(source.map(change_row).take_all()[1]) == repr({"a": {"n": 2.0}, "b": None, "c": [2.0, 0.5]})


def test_a_type_conversion_in_a_udf_is_not_reverted():
    floats = data.from_arrow(pa.table({"a": [1, None]})).map_batches(lambda batch: {"a": batch["a"].astype(float)})
    assert values(floats.with_column("a", col("a") / 2))[0] == 0.5
    lists = data.from_arrow(pa.table({"a": [[], None, ["1"]]}), override_num_blocks=3)
    assert values(lists.map(lambda row: {"a": row["a"] and [int(row["a"][0])]}).repartition(1)) == [[], None, [1]]


@pytest.mark.parametrize("blocks", [1, 3])
@pytest.mark.parametrize("wrap", [lambda value: value, lambda value: [value], lambda value: {"inner": value}])
def test_dicts_keep_their_own_keys(blocks, wrap, tmp_path):
    dicts = [wrap(value) for value in ({"x": 1, "y": None}, {"y": 2}, {})]
    source = data.range(3, override_num_blocks=blocks).map(lambda row: {**row, "a": dicts[row["id"]]})
    moved = source.join(data.range(3), "inner").sort("id").add_column("b", lambda frame: 1)
    assert values(source.map(dict)) == values(moved.map_batches(dict)) == dicts
    moved.write_parquet(tmp_path)
    assert pq.read_table(tmp_path)["a"][1].as_py() == wrap({"x": None, "y": 2})
    assert moved.schema().base_schema.field("a").type == pa.infer_type(dicts)


@pytest.mark.parametrize("blocks", [1, 2])
def test_dicts_with_different_keys_work_as_structs(blocks):
    source = data.from_items([{"a": {"x": 1}}, {"a": {"y": 2}}], override_num_blocks=blocks)
    assert values(source.with_column("a", col("a").struct["y"])) == [None, 2]
    assert source.groupby("a").count().count() == 2


@pytest.mark.parametrize(
    "function",
    [
        lambda frame: frame.sort_values("day")["amount"].cumsum(),
        lambda frame: frame.groupby("day")["amount"].rolling(1).sum(),
    ],
)
def test_a_reordered_series_is_aligned(function):
    frame = pd.DataFrame({"day": [3, 1, 2], "amount": [100, 1, 10]})
    expected, source = function(frame).sort_index(level=-1).tolist(), data.from_pandas(frame)
    assert values(source.add_column("a", function)) == expected
    assert (
        values(source.map_batches(lambda batch: {"day": batch["day"], "a": function(batch)}, batch_format="pandas"))
        == expected
    )


def test_dicts_without_a_common_type_reach_functions():
    dicts = [{"x": 1}, {"x": "a", "y": 2}]
    source = data.from_items([{"a": value} for value in dicts], override_num_blocks=1)
    assert values(source.map_batches(lambda table: table, batch_format="pyarrow")) == dicts
    assert values(source.add_column("a", lambda frame: frame["a"].map(len))) == [1, 2]
    with pytest.raises(TypeError, match="Python objects"):
        source.sort("a").take_all()


def test_pandas_periods_work_in_expressions_and_aggregations():
    months = list(pd.period_range("2026-01", periods=3, freq="M"))
    source = data.from_items(months).filter(expr=(col("item") > months[0]) & col("item").is_in(months[:2]))
    assert source.aggregate(aggregate.AsList("item")) == {"list(item)": [months[1]]}


def test_a_named_index_becomes_a_column():
    frame = pd.DataFrame({"key": [1, 0], "a": [5, 6]})
    for indexed in (frame.set_index("key"), frame.set_index("key", drop=False)):
        assert data.from_pandas(indexed).take_all() == frame.to_dict("records")
    assert values(data.from_pandas(frame).add_column("b", lambda batch: batch.set_index("key")["a"]), "b") == [5, 6]


def test_masked_values_become_null_or_nan():
    masked = np.ma.masked_equal([1, -999, 3], -999)
    assert values(data.from_numpy(masked), "data") == values(data.from_items(masked), "item") == [1, None, 3]
    for source in (data.from_numpy(masked[None]), data.from_items([{"data": masked}])):
        np.testing.assert_equal(values(source, "data"), [np.array([1, np.nan, 3])])
    with pytest.raises(SchemaError, match="filled"):
        data.from_numpy(masked[None] * 2**60)


def test_numpy_times_get_the_finest_unit():
    times = [np.datetime64("2026-01-01"), None, np.datetime64("2026-01-01T05:30")]
    assert values(data.from_items(times), "item") == [dt.datetime(2026, 1, 1), None, dt.datetime(2026, 1, 1, 5, 30)]
    times = [np.datetime64("9000-01-01"), np.datetime64(1, "ns")]
    assert repr(values(data.from_items(times), "item")) == repr(times)


@pytest.mark.parametrize(
    "keys",
    [pd.period_range("2026-01", periods=2, freq="M"), pd.cut([1, 7], [0, 5, 10]), [uuid.UUID(int=1), uuid.UUID(int=2)]],
)
def test_group_keys_keep_their_extension_type(keys, tmp_path):
    is_uuid = isinstance(keys, list)
    source = (
        data.from_arrow(pa.table({"a": pa.array([key.bytes for key in keys], pa.uuid())}))
        if is_uuid
        else data.from_pandas(pd.DataFrame({"a": keys}))
    )
    source.groupby("a").count().write_parquet(tmp_path)
    grouped = data.read_parquet(tmp_path)
    assert (values(grouped) if is_uuid else grouped.to_pandas()["a"].tolist()) == list(keys)


@pytest.mark.parametrize("part_bytes", [10, 1 << 20])
def test_blocks_may_have_different_categories(part_bytes, monkeypatch):
    monkeypatch.setattr(settings, "PART_BYTES", part_bytes)
    source = data.from_pandas([levels(["high", "medium"], LEVELS[1:]), levels(["low"])])
    assert (values(source.sort("a")), source.min("a"), source.max("a")) == (LEVELS, "low", "high")
    conflicting = data.from_pandas([levels(LEVELS), levels(LEVELS, LEVELS[::-1])])
    assert values(conflicting.sort("a")) == sorted(2 * LEVELS)
    with pytest.raises(SchemaError, match="different categories"):
        conflicting.max("a")


def test_ordered_categories_work_in_expressions_and_sort_boundaries():
    source = data.from_pandas(levels(["high", None, "low"])).with_column("a", col("a").fill_null("medium"))
    assert values(source.sort("a", boundaries=["medium"])) == LEVELS
    with pytest.raises(TypeError, match="not one of the ordered categories"):
        source.filter(expr=col("a") > "none").count()


def with_rare_column():
    return data.range(100, override_num_blocks=4).map(lambda row: {**row, "error": 7} if row["id"] == 99 else row)


@pytest.mark.parametrize(
    ("use", "expected"),
    [
        (lambda ds, name: ds.filter(expr=col(name) > 1).count(), 1),
        (lambda ds, name: ds.select_columns(name).take(1), [{"error": None}]),
        (lambda ds, name: next(iter(ds.drop_columns(name).iter_rows())), {"id": 0}),
        (lambda ds, name: ds.rename_columns({name: "a"}).sum("a"), 7),
        (lambda ds, name: ds.sort(name).take(1), [{"id": 99, "error": 7}]),
        (lambda ds, name: ds.groupby(name, 3).map_groups(dict).count(), 100),
        (lambda ds, name: ds.join(data.range(9), "inner", on=name, right_on="id").count(), 1),
    ],
)
def test_a_rare_column_is_null_elsewhere_and_a_misspelled_one_is_an_error(use, expected):
    assert use(with_rare_column(), "error") == expected
    with pytest.raises(KeyError, match="no column 'eror'"):
        use(with_rare_column(), "eror")


def test_a_write_with_a_misspelled_column_leaves_no_files(tmp_path):
    with pytest.raises(KeyError, match="no column 'eror'"):
        with_rare_column().write_parquet(tmp_path, partition_cols=["eror"])
    assert not list(tmp_path.rglob("*.parquet"))
    with_rare_column().write_parquet(tmp_path, partition_cols=["error"])
    assert data.read_parquet(tmp_path).count() == 100


def test_the_columns_of_an_empty_side_of_a_join_are_null_if_they_are_declared():
    empty = data.range(3).filter(expr="id > 5").map(lambda row: {**row, "a": 1})
    with pytest.raises(KeyError, match="no column 'a'") as caught:
        data.range(2).join(empty, "left_outer").sum("a")
    assert "select_columns" in str(caught.value.__notes__)
    joined = data.range(2).join(empty.select_columns(["id", "a"]), "left_outer")
    with pytest.raises(KeyError, match="no column 'b'"):
        joined.sum("b")
    assert values(joined.with_column("a", col("a").fill_null(0))) == [0, 0]
    assert values(joined.sort("a")) == [None, None]


def test_arrays_of_different_lengths_are_written_as_lists(tmp_path):
    cells = [[1], [2, 3], [4.5], [5.5], None, []]
    source = data.range(6, override_num_blocks=3)
    source.map(lambda row: {"a": None if row["id"] == 4 else np.array(cells[row["id"]])}).write_parquet(tmp_path)
    assert pq.read_table(tmp_path)["a"].to_pylist() == cells
    assert [None if array is None else array.tolist() for array in values(data.read_parquet(tmp_path))] == cells


def test_csv_does_not_mix_units_of_durations(tmp_path):
    source = data.from_arrow(
        [pa.table({"a": pa.array([dt.timedelta(seconds=1)], pa.duration(unit))}) for unit in ("s", "us")]
    )
    with pytest.raises(SchemaError, match="without their unit"):
        source.write_csv(tmp_path)
    source.with_column("a", col("a").cast("duration[us]")).write_csv(tmp_path)
    assert values(data.read_csv(tmp_path)) == [10**6] * 2


@pytest.mark.slow
def test_a_column_that_only_the_last_of_many_files_has_is_found(tmp_path):
    for number in range(1100):
        pq.write_table(pa.table({"id": [number]}), tmp_path / f"{number:04}.parquet")
    pq.write_table(pa.table({"late": [5]}), tmp_path / "last.parquet")
    source = data.read_parquet(tmp_path)
    assert (source.columns(), source.sum("late")) == (["id", "late"], 5)


@pytest.mark.parametrize("block_bytes", [1, 1 << 20])
def test_a_null_struct_matches_nothing_in_a_join(block_bytes, monkeypatch):
    keys = [None, {"a": 1}, {"a": None}]
    rows = data.from_arrow(pa.table({"key": keys, "n": range(3)}))
    monkeypatch.setattr(data.DataContext.get_current(), "target_max_block_size", block_bytes)
    joined = rows.join(rows, "left_outer", on="key", right_suffix="2").sort("n")
    assert joined.take_all() == [{"key": key, "n": n, "n2": n or None} for n, key in enumerate(keys)]

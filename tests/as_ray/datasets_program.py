"""The checks of test_datasets.py, which runs this program under `zmesh as-ray`."""

import datetime
import uuid as uuids
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
import ray
from ray import data
from ray.data.aggregate import Sum
from ray.data.datatype import DataType
from ray.data.expressions import col, monotonically_increasing_id, random, udf, unnest, uuid


def column(ds, name="id"):
    return [row[name] for row in ds.take_all()]


def numbers(count=100, blocks=4):
    return data.range(count, override_num_blocks=blocks)


def check_generated_values_do_not_depend_on_blocks():
    fixed = random(seed=3, reseed_after_execution=False)
    for blocks in (1, 7):
        ds = numbers(blocks=blocks).with_columns({"n": monotonically_increasing_id() + 1, "r": fixed, "u": uuid()})
        rows = ds.to_pandas()
        assert list(rows) == ["id", "n", "r", "u"]
        assert list(rows["n"]) == list(range(1, 101))
        assert list(rows["r"]) == list(np.random.default_rng(3).random(100))
        assert {uuids.UUID(text).version for text in rows["u"]} == {4}
        assert len({*rows["u"], *column(ds, "u")}) == 200
    reseeded = numbers().with_column("r", random(seed=3))
    assert column(reseeded, "r") != column(reseeded, "r")
    assert numbers().map(dict).filter(lambda row: row["id"] > 97).with_column("u", uuid()).count() == 2
    assert numbers().filter(expr=monotonically_increasing_id() < 1).take_all() == [{"id": 0}]


def check_structs_are_unnested():
    ds = data.from_items([{"a": 1, "s": {"a": 5, "b": 6}}, {"a": 2, "s": None}])
    rows = ds.with_columns({"c": col("a")}, unnest(col("s"))).drop_columns("s").take_all()
    assert rows == [{"a": 5, "c": 1, "b": 6}, {"a": None, "c": 2, "b": None}]
    with pytest.raises(TypeError, match="requires structs"):
        ds.with_columns(unnest(col("a"))).take_all()


def check_each_row_is_in_one_part_of_a_split():
    for settings in ({}, {"seed": 1}, {"split_type": "hash", "hash_column": "id"}):
        train, test = map(column, numbers(1000).streaming_train_test_split(0.25, **settings))
        assert sorted(train + test) == list(range(1000))
        assert 150 < len(test) < 350
    floats = numbers(1000).with_column("id", col("id") * 1.0)
    assert column(floats.streaming_train_test_split(0.25, **settings)[1]) == test
    with pytest.raises(ValueError, match="hash_column"):
        numbers().streaming_train_test_split(0.25, split_type="hash")


def check_rows_are_shuffled_within_batches():
    shuffled = numbers(100, 2).shuffle_batches(10, seed=1)
    found = column(shuffled)
    assert found == column(shuffled) != list(range(100))
    assert [value // 10 for value in found] == [value // 10 for value in range(100)]


def check_datasets_are_mixed_by_weight():
    ones, twos = (data.from_arrow([pa.table({"id": [value]})] * 6) for value in (1, 2))
    assert column(ones.mix(twos, weights=[2, 1])) == [1, 2, 1, 1, 2, 1, 1, 2, 1, 2, 2, 2]
    shortest = data.MixStoppingCondition.STOP_ON_SHORTEST
    assert column(ones.mix(twos, weights=[2, 1], stopping_condition=shortest)) == [1, 2, 1, 1, 2, 1, 1, 2, 1]


def check_the_summary():
    day = datetime.date(2026, 1, 2)
    ds = data.from_items(
        [{"x": x, "y": y, "b": x == 0, "d": day, "l": [1]} for x, y in ((0, "a"), (4, "a"), (None, None))]
    )
    table = ds.summary().to_pandas().set_index("statistic")
    assert list(table["x"][["count", "mean", "std", "max", "zero_pct"]]) == [3, 2, 2, 4, 50]
    assert (table["y"]["approx_topk[0]"], table["d"]["min"]) == ({"y": "a", "count": 2}, day)
    assert [table["b"]["mean"], table["y"]["missing_pct"]] == pytest.approx([1 / 3, 100 / 3])
    custom = ds.summary(["x"], {DataType.int64(): lambda name: [Sum(name)]})
    assert custom.get_column_stats("x").to_dict("list") == {"statistic": ["sum"], "value": [4]}


def check_orc_files_are_read_back():
    rows = [{"id": number, "text": None if number < 50 else str(number)} for number in range(100)]
    data.from_items(rows, override_num_blocks=4).write_orc("orc", compression="zstd", mode="overwrite")
    assert data.read_orc("orc").take_all() == rows
    with pytest.raises(ray.exceptions.SchemaError, match="tensors"):
        data.range_tensor(2).write_orc("tensors")


def check_bundles_hold_only_the_rows_of_the_dataset():
    bundles = list(numbers().limit(30).iter_internal_ref_bundles())
    assert [len(ray.get(ref)) for bundle in bundles for ref, _ in bundle.blocks] == [25, 5]
    assert [bundle.num_rows() for bundle in bundles] == [25, 5]


def check_file_sinks_write_each_row_once():
    class Rows(data.RowBasedFileDatasink):
        def write_row_to_file(self, row, file):
            file.write(b"%d" % row["id"])

    class Blocks(data.BlockBasedFileDatasink):
        def write_block_to_file(self, block, file):
            file.write(b" ".join(b"%d" % value for value in block.to_numpy("id")))

    for sink, files in ((Rows("rows", file_format="txt"), 12), (Blocks("blocks", file_format="txt"), 4)):
        numbers(12).write_datasink(sink)
        texts = [path.read_text() for path in sorted(Path(sink.path).glob("*.txt"))]
        assert (len(texts), " ".join(texts).split()) == (files, list(map(str, range(12))))


def check_a_function_returns_tensors():
    kind = DataType.tensor((2,), DataType.int64())
    pairs = udf(kind)(lambda values: np.stack([values, values], axis=1))
    assert kind.is_tensor_type()
    assert numbers(3).with_column("pair", pairs(col("id"))).take_batch()["pair"].tolist() == [[0, 0], [1, 1], [2, 2]]


if __name__ == "__main__":
    ray.init(num_cpus=2)
    for name, check in list(globals().items()):
        if name.startswith("check_"):
            check()

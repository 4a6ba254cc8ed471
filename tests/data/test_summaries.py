"""The aggregations that describe a column, `DataType`, udf classes and collate classes."""

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pytest

import zmesh
from zmesh import data
from zmesh.data import aggregate, collate_fn
from zmesh.data.datatype import DataType
from zmesh.data.expressions import col, udf

pytest.importorskip("polars")


@pytest.fixture(scope="module")
def rows():
    values = [0.0, 2.0, None, 2.0, float("nan"), 0.0, 5.0, 2.0, None, None, 7.0]
    with zmesh.init(num_cpus=2):
        yield data.from_arrow(pa.table({"key": list("aaaaaaaabbc"), "x": values})).repartition(3).materialize()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("agg", "overall", "groups"),
    [
        (aggregate.MissingValuePercentage("x"), pytest.approx(400 / 11), [25, 100, 0]),
        (aggregate.ZeroPercentage("x"), pytest.approx(200 / 7), [pytest.approx(100 / 3), None, 0]),
        (aggregate.ZeroPercentage("x", ignore_nulls=False), pytest.approx(200 / 11), [25, 0, 0]),
        (aggregate.ApproximateQuantile("x", [0, 0.5, 1]), [0, 2, 7], [[0, 2, 5], [None] * 3, [7, 7, 7]]),
        (aggregate.TopKUnique("x", 2), [None, 2], [[2, 0], [None], [7]]),
        (aggregate.TopKUnique("x", 3, ignore_nulls=True), [2, 0, 5], [[2, 0, 5], [], [7]]),
        (
            aggregate.ApproximateTopK("x", 1),
            [{"x": 2, "count": 3}],
            [[{"x": 2, "count": 3}], [], [{"x": 7, "count": 1}]],
        ),
        (
            aggregate.ValueCounter("x"),
            {"values": [0, 2, 5, 7], "counts": [2, 3, 1, 1]},
            [{"values": [0, 2, 5], "counts": [2, 3, 1]}, {"values": [], "counts": []}, {"values": [7], "counts": [1]}],
        ),
    ],
)
def test_summary_aggregations_work_globally_and_by_group(rows, agg, overall, groups):
    assert rows.aggregate(agg) == {agg.name: overall}
    assert [row[agg.name] for row in rows.groupby("key").aggregate(agg).take_all()] == groups


@pytest.mark.slow
def test_the_elements_of_lists_can_be_counted(rows):
    lists = data.from_arrow(pa.table({"words": [["b", "a"], [], [], [], ["b"]]}))
    assert lists.aggregate(aggregate.TopKUnique("words", 5, encode_lists=True)) == {"topk_unique(words)": ["b", "a"]}


@pytest.mark.slow
def test_a_udf_class_is_created_with_its_arguments(rows):
    @udf(DataType.int32())
    class Add:
        def __init__(self, offset):
            self.offset = offset

        def __call__(self, values):
            return pc.add(values, self.offset)

    added = data.range(2).with_columns({"a": Add(5)(col("id")), "b": Add(offset=7)(col("id"))})
    assert added.take_all() == [{"id": 0, "a": 5, "b": 7}, {"id": 1, "a": 6, "b": 8}]


@pytest.mark.slow
@pytest.mark.parametrize(("base", "received"), [("Arrow", "Table"), ("Numpy", "dict"), ("Pandas", "DataFrame")])
def test_a_collate_class_chooses_its_format(rows, base, received):
    pytest.importorskip("torch")

    class Collate(getattr(collate_fn, f"{base}BatchCollateFn")):
        def __call__(self, batch):
            return type(batch).__name__

    assert list(rows.iter_torch_batches(collate_fn=Collate())) == [received]


def test_data_types_convert_between_arrow_numpy_and_python():
    assert DataType(int) == DataType.from_numpy("int64") == DataType.infer_dtype(1) == DataType.int64()
    assert DataType(int).to_python_type() is int
    assert DataType.float32().to_numpy_dtype() == DataType.infer_dtype(np.float32(1)).to_numpy_dtype() == np.float32
    nested = DataType.struct([("at", DataType.list(DataType.temporal("timestamp", "s", "UTC")))])
    assert nested.to_arrow_dtype() == pa.struct({"at": pa.list_(pa.timestamp("s", "UTC"))})
    assert (nested.is_struct_type(), nested.is_nested_type(), nested.is_list_type()) == (True, True, False)
    assert DataType.temporal("date32").is_temporal_type()
    with pytest.raises(ValueError, match="not made from a Python type"):
        nested.to_python_type()
    with pytest.raises(ValueError, match="temporal_type must be one of"):
        DataType.temporal("int8")

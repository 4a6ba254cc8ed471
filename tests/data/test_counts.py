"""Counts and sizes: an invalid one raises an error that names the argument, before anything runs."""

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("two_cpus")]
np = pytest.importorskip("numpy", reason="in the extra `data`")
pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

from zmesh import data  # noqa: E402
from zmesh.data.expressions import col  # noqa: E402


@pytest.mark.parametrize("kind", ["parquet", "csv", "json"])
def test_a_negative_max_rows_per_file_raises_before_anything_is_overwritten(kind, tmp_path):
    write = getattr(data.range(6), f"write_{kind}")
    write(tmp_path, max_rows_per_file=np.int64(4))
    with pytest.raises(ValueError, match="max_rows_per_file must be"):
        write(tmp_path, mode="overwrite", max_rows_per_file=-1)
    assert getattr(data, f"read_{kind}")(tmp_path).count() == 6


@pytest.mark.parametrize(
    ("name", "call"),
    [
        ("n", lambda ds: data.range(2.5)),
        ("n", lambda ds: ds.split(2.5)),
        ("n", lambda ds: ds.streaming_split(2.5)),
        ("override_num_blocks", lambda ds: data.range(2, override_num_blocks=2.5)),
        ("override_num_blocks", lambda ds: data.from_numpy(np.zeros(2), override_num_blocks="2")),
        ("shape", lambda ds: data.range_tensor(2, shape=(-1,))),
        ("size", lambda ds: data.read_images(".", size=(0, 2))),
        ("num_blocks", lambda ds: ds.random_shuffle(num_blocks=0)),
        ("num_blocks", lambda ds: ds.repartition(2.5)),
        ("num_partitions", lambda ds: ds.groupby("id", -1)),
        ("num_partitions", lambda ds: ds.join(ds, "inner", 2.5)),
        ("indices", lambda ds: ds.split_at_indices([2.5])),
        ("batch_size", lambda ds: ds.iter_batches(batch_size=2.5)),
        ("batch_size", lambda ds: ds.take_batch(0)),
        ("fraction", lambda ds: ds.random_sample("0.5")),
        ("test_size", lambda ds: ds.train_test_split("0.5")),
        ("size", lambda ds: data.TaskPoolStrategy(size=-1)),
        ("max_size", lambda ds: data.ActorPoolStrategy(max_size=2.5)),
        ("concurrency", lambda ds: ds.map(dict, concurrency=0)),
    ],
)
def test_the_error_for_an_invalid_count_names_the_argument(name, call):
    with pytest.raises(ValueError, match=f"{name} must be"):
        call(data.range(6))


def test_numpy_integers_whole_floats_and_defaults_are_accepted():
    two = np.int64(2)
    source = data.range(6.0, override_num_blocks=-1).map(lambda row: row, concurrency=two).repartition(two)
    assert [part.count() for part in source.split(two)] == [3, 3]
    assert len(list(source.iter_batches(batch_size=two, prefetch_batches=-1))) == 3
    assert len(source.take_all(float("inf"))) == 6


def test_a_negative_range_is_empty():
    assert data.range(-3).count() == 0
    assert data.range(-3).union(data.range(2)).take_all() == [{"id": 0}, {"id": 1}]


def test_is_in_treats_a_string_as_a_single_value():
    source = data.from_items([{"c": "US", "n": 1}, {"c": "U", "n": 2}])
    for condition in (col("c").is_in("US"), col("c").not_in("U"), "c in ('US')", "n in (1)"):
        assert source.filter(expr=condition).take_all() == [{"c": "US", "n": 1}]

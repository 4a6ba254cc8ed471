"""Sort boundaries, the order of NaN and nulls, and the types that a sort preserves."""

import numpy as np
import pytest

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("two_cpus")]  # CI installs pyarrow and polars for slow tests
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

from zmesh import data  # noqa: E402
from zmesh.data import aggregate as agg  # noqa: E402
from zmesh.data._engine.computation import sorting  # noqa: E402
from zmesh.data.expressions import col  # noqa: E402


def test_sort_boundaries_are_ascending_values_of_the_first_key() -> None:
    source = data.range(10).with_column("other", col("id"))
    descending = source.sort("id", descending=True, boundaries=[2.5, 6.5]).iter_batches(batch_size=None)
    assert [list(batch["id"]) for batch in descending] == [[9, 8, 7], [6, 5, 4, 3], [2, 1, 0]]
    by_two_keys = source.sort(["id", "other"], boundaries=[3]).iter_batches(batch_size=None)
    assert [len(batch["id"]) for batch in by_two_keys] == [3, 7]


@pytest.mark.parametrize("descending", [False, True])
@pytest.mark.parametrize("dtype", ["i1", "i8", "u1", "u8", "f4", "f8"])
def test_numpy_and_polars_agree_on_the_order_of_numbers(monkeypatch, dtype, descending):
    limits = np.finfo(dtype) if dtype[0] == "f" else np.iinfo(dtype)
    special = [np.nan, -np.nan, np.inf, -np.inf, -0.0, 0.5] * (dtype[0] == "f")
    values = np.random.default_rng(0).choice(np.array([limits.min, limits.max, 0, 1, *special], dtype), 200)
    table, order = pa.table({"x": pa.chunked_array([values[:70], values[70:]])}), sorting.Order(["x"], [descending])
    by_numpy = order._sorted_indexes(table)
    monkeypatch.setattr(sorting, "NUMPY_ROWS_MAX", 0)
    np.testing.assert_array_equal(by_numpy, order._sorted_indexes(table))


def test_python_objects_cannot_be_sorted_grouped_or_aggregated() -> None:
    source = data.from_items([{"n": 1, "o": range(2)}, {"n": 1, "o": range(3)}])
    for invalid in (source.sort("o"), source.groupby("o").count(), source.groupby("n").aggregate(agg.AsList("o"))):
        with pytest.raises(TypeError, match="the column 'o' holds Python objects"):
            invalid.take_all()
    assert source.sort("n").aggregate(agg.Count("o")) == {"count(o)": 2}


@pytest.mark.usefixtures("small_parts")
@pytest.mark.parametrize("descending", [False, True])
def test_a_partitioned_sort_puts_nan_last(descending: bool) -> None:
    rng = np.random.default_rng(0)
    values = rng.random(600)
    values[:100] = np.nan  # most of one block
    source = data.from_numpy(values).repartition(4)
    actual = [row["data"] for row in source.sort("data", descending).take_all()]
    np.testing.assert_array_equal(actual, -np.sort(-values) if descending else np.sort(values))


@pytest.mark.usefixtures("small_parts")
@pytest.mark.parametrize("descending", [False, True])
def test_nan_comes_after_all_numbers_and_before_nulls(descending: bool) -> None:
    values = [None if n % 10 == 0 else float("nan") if n % 3 == 0 else n - 200.0 for n in range(400)]
    ordered = data.from_items([{"x": x} for x in values], override_num_blocks=4).sort("x", descending=descending)
    numbers = sorted((x for x in values if x is not None and x == x), reverse=descending)
    assert [str(row["x"]) for row in ordered.take_all()] == [*map(str, numbers), *["nan"] * 120, *["None"] * 40]


def test_sorts_and_joins_preserve_names_and_types_that_polars_would_change() -> None:
    kinds = {"": pa.int64(), "zone": pa.timestamp("s", "+05:30"), "day": pa.date64()}
    table = pa.table({"key": [2, 1], **{name: pa.array([0, 86_400_000], kind) for name, kind in kinds.items()}})
    source = data.from_arrow(table)
    for result in source.sort("key"), source.join(data.from_items([{"key": 1}]), "inner", on="key"):
        assert result.take_batch(1, batch_format="pyarrow") == table.slice(1)

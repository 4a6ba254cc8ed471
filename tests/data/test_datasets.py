"""The results of each dataset operator, on an in-process mesh."""

import asyncio
import contextlib
import datetime
import pathlib
import sqlite3
from collections.abc import AsyncIterator, Iterator
from typing import Any

import numpy as np
import pytest

import zmesh
from zmesh.exceptions import ConfigError, OwnerDiedError, SchemaError

pytestmark = pytest.mark.usefixtures("two_cpus")
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

from pyarrow import compute  # noqa: E402
from pyarrow import csv as arrow_csv  # noqa: E402

from zmesh import data  # noqa: E402
from zmesh.data import _split  # noqa: E402
from zmesh.data import aggregate as agg  # noqa: E402
from zmesh.data._engine.computation import kernels  # noqa: E402
from zmesh.data._engine.computation.sorting import Order  # noqa: E402
from zmesh.data._engine.execution import executor  # noqa: E402
from zmesh.data._engine.formats import files  # noqa: E402
from zmesh.data._engine.operators import exchange  # noqa: E402
from zmesh.data._engine.optimizer.pushdown import optimize  # noqa: E402
from zmesh.data._engine.plan import known_row_count  # noqa: E402
from zmesh.data.datasource import FilenameProvider, Partitioning, PathPartitionFilter  # noqa: E402
from zmesh.data.expressions import col, lit, udf  # noqa: E402

ITEMS = [{"kind": "ab"[number % 2], "n": number, "x": number / 2} for number in range(10)]


# Creating datasets


def test_from_items_wraps_plain_values_keeps_missing_keys_and_honors_the_block_count() -> None:
    assert data.from_items([3]).take_all() == [{"item": 3}]
    rows = [{"a": 1}, {"a": 2, "b": None}, {"b": 3}]
    assert data.from_items(rows).take_all() == rows
    assert data.from_items(ITEMS, override_num_blocks=4).num_blocks() == 4
    assert data.range(10, parallelism=3, override_num_blocks=4).num_blocks() == 3, "the older name wins, as in Ray"
    assert data.range(10, parallelism=-1, override_num_blocks=4).num_blocks() == 4


def test_tables_arrays_and_frames_become_rows() -> None:
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame({"a": [1, 2], "b": ["x", None]})
    assert data.from_pandas(frame).take_all() == [{"a": 1, "b": "x"}, {"a": 2, "b": None}]
    assert data.from_arrow([pa.table({"a": [1]}), pa.table({"a": [2]})]).sum("a") == 3
    (row,) = data.from_numpy(np.ones((1, 2, 3))).take_all()
    assert row["data"].shape == (2, 3)
    refs = data.from_items(ITEMS).to_arrow_refs()
    assert data.from_arrow_refs(refs).take_all() == ITEMS
    assert [len(zmesh.get(ref)["x"]) for ref in data.from_items(ITEMS).repartition(2).to_numpy_refs()] == [5, 5]
    assert zmesh.get(data.range(3, override_num_blocks=1).to_numpy_refs(column="id")[0]).tolist() == [0, 1, 2]
    assert data.from_pandas(data.from_items(ITEMS).to_pandas()).take_all() == ITEMS


def test_fixed_shape_arrays_round_trip_through_parquet(tmp_path: pathlib.Path) -> None:
    data.from_numpy(np.arange(12).reshape(2, 3, 2)).write_parquet(tmp_path / "out")
    sums = data.read_parquet(tmp_path / "out").map_batches(lambda batch: {"sum": batch["data"].sum(axis=(1, 2))})
    assert sums.take_all() == [{"sum": 15}, {"sum": 51}]


def test_a_column_can_hold_arrays_of_different_shapes(tmp_path: pathlib.Path) -> None:
    images = data.range(3).map(lambda row: {"image": np.full((row["id"] + 1, 2), row["id"], "uint8")}).materialize()
    assert [row["image"].shape for row in images.iter_rows()] == [(1, 2), (2, 2), (3, 2)]
    batch = images.random_shuffle(seed=0).take_batch(3)
    assert sorted(image.sum() for image in batch["image"]) == [0, 4, 12]
    images.write_parquet(tmp_path / "out")
    assert [row["image"].shape for row in data.read_parquet(tmp_path / "out").iter_rows()] == [(1, 2), (2, 2), (3, 2)]


def test_columns_hold_any_objects_but_no_mix_of_numbers_and_strings(tmp_path: pathlib.Path) -> None:
    objects = [(1, "a"), [1, "b"], pathlib.Path("x"), None]
    dataset = data.from_items(objects).repartition(2).materialize()
    assert [row["item"] for row in dataset.iter_rows()] == objects
    assert list(dataset.take_batch(batch_format="pandas")["item"]) == objects
    with pytest.raises(SchemaError, match="Parquet cannot store the Python objects in the column 'item'"):
        dataset.write_parquet(tmp_path / "out")
    with pytest.raises(SchemaError, match="cannot hold int and str"):
        data.from_items([1, "a"])
    complex_values = data.range(2).map_batches(
        lambda batch: {"one": batch["id"] * 1j, "two": np.ones((len(batch["id"]), 2)) * 1j}
    )
    assert [(row["one"], row["two"].tolist()) for row in complex_values.iter_rows()] == [(0j, [1j, 1j]), (1j, [1j, 1j])]


def test_from_torch_reads_map_style_and_iterable_datasets() -> None:
    class Pairs:
        def __len__(self) -> int:
            return 3

        def __getitem__(self, index: int) -> tuple[int, str]:
            return index, "x" * index

    assert [row["item"] for row in data.from_torch(Pairs()).take_all()] == [(0, ""), (1, "x"), (2, "xx")]
    assert data.from_torch(iter(range(3))).sum("item") == 3  # as an IterableDataset


# User functions


def test_map_batches_honors_batch_size_and_batch_format() -> None:
    source = data.range(100)
    sizes = source.map_batches(lambda batch: {"n": [len(batch["id"])]}, batch_size=30).take_all()
    assert sorted(row["n"] for row in sizes) == [10, 30, 30, 30]
    kinds = {"pandas": "DataFrame", "pyarrow": "Table", "numpy": "dict", "default": "dict"}
    for batch_format, kind in kinds.items():
        name = source.map_batches(lambda batch: {"kind": [type(batch).__name__]}, batch_format=batch_format).take(1)
        assert name == [{"kind": kind}]


def test_a_function_may_yield_batches_and_rows() -> None:
    def twice(batch: dict[str, Any]) -> Iterator[dict[str, Any]]:
        yield batch
        yield {"id": batch["id"] + 100}

    assert data.range(2).map_batches(twice).sum("id") == 202
    assert data.range(3).flat_map(lambda row: [row] * row["id"]).take_all() == [{"id": 1}, {"id": 2}, {"id": 2}]
    assert data.range(5).filter(lambda row: row["id"] > 3).take_all() == [{"id": 4}]


def test_async_calls_run_concurrently_and_propagate_errors() -> None:
    class WaitsForThreeCalls:
        def __init__(self) -> None:
            self.all_here = asyncio.Barrier(3)

        async def __call__(self, batch: dict[str, Any]) -> AsyncIterator[dict[str, Any]]:
            await self.all_here.wait()
            yield {"id": batch["id"] + 1}

    source = data.range(3, override_num_blocks=1)
    assert [row["id"] for row in source.map_batches(WaitsForThreeCalls, batch_size=1, concurrency=1).take_all()] == [
        1,
        2,
        3,
    ]

    async def divide(row: dict[str, Any]) -> dict[str, Any]:
        return {"id": row["id"] // row["id"]}

    with pytest.raises(ZeroDivisionError):
        source.map(divide).take_all()


def test_a_large_function_output_is_split_into_blocks_of_bounded_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(data.DataContext.get_current(), "target_max_block_size", 1 << 20)
    source = data.range(200, override_num_blocks=1).map(
        lambda row: {"id": row["id"], "image": np.zeros(100_000, "uint8")}
    )
    materialized = source.materialize()
    assert materialized.num_blocks() >= 10
    assert max(block.bytes for block in materialized._materialized_blocks()) < 4 << 20
    assert [row["id"] for row in materialized.select_columns("id").iter_rows()] == list(range(200))


def test_batches_are_writable_only_without_zero_copy_batch() -> None:
    def increment(batch: dict[str, Any]) -> dict[str, Any]:
        batch["id"] += 1
        return batch

    assert data.range(3).map_batches(increment, zero_copy_batch=False).sum("id") == 6
    with pytest.raises(ValueError, match="read-only") as caught:
        data.range(3).map_batches(increment).take_all()
    assert "zero_copy_batch=False" in str(
        caught.value.__notes__ if hasattr(caught.value, "__notes__") else caught.value
    )


# Columns


def test_expressions_compute_columns_and_filter_rows() -> None:
    source = data.from_items(ITEMS)
    totals = source.with_column("total", (col("n") + 1) * lit(2)).filter(
        expr=(col("total") > 14) & (col("kind") == "b")
    )
    assert totals.select_columns(["total", "n"]).take_all() == [{"total": 16, "n": 7}, {"total": 20, "n": 9}]
    assert source.filter(expr="n > 7 or kind == 'a' and n < 1").count() == 3
    upper = source.with_column("kind", col("kind").str.upper()).limit(1).take_all()
    assert upper == [{"kind": "A", "n": 0, "x": 0.0}]
    assert [row["r"] for row in data.range(4).with_column("r", (col("id") - 2) % 3).iter_rows()] == [1, 2, 0, 1]

    @udf()
    def negative(values: Any) -> Any:
        return [-value.as_py() for value in values]

    assert data.range(3).with_column("id", negative(col("id"))).sum("id") == -3
    both = data.range(2).with_columns({"id": col("id") + 1, "before": col("id")})
    assert both.take_all() == [{"id": 1, "before": 0}, {"id": 2, "before": 1}]


def test_columns_are_added_dropped_and_renamed() -> None:
    source = data.range(2).add_column("double", lambda frame: frame["id"] * 2)
    assert source.rename_columns({"id": "n"}).take_all() == [{"n": 0, "double": 0}, {"n": 1, "double": 2}]
    assert source.drop_columns(["id"]).columns() == ["double"]
    with pytest.raises(KeyError, match="no column 'x'; available columns: 'id', 'double'"):
        source.select_columns("x").take_all()
    with pytest.raises(ValueError, match="two columns would be named 'double'"):
        source.rename_columns({"id": "double"}).take_all()


# Sorting and shuffling


def test_sort_puts_nulls_last_in_both_directions() -> None:
    source = data.from_items([{"a": value, "b": index} for index, value in enumerate([3, None, 1, 3, 2])])
    assert [row["a"] for row in source.sort("a").iter_rows()] == [1, 2, 3, 3, None]
    assert [row["a"] for row in source.sort("a", descending=True).iter_rows()] == [3, 3, 2, 1, None]
    both = source.sort(["a", "b"], descending=[False, True])
    assert [row["b"] for row in both.iter_rows()] == [2, 4, 3, 0, 1]


def test_results_do_not_depend_on_the_number_of_partitions(monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs the same sorts, group-bys, joins and shuffles in one task, and then in many partitions."""
    rng = np.random.default_rng(0)
    rows = [{"k": int(key), "t": f"t{key % 7}", "v": float(value)} for key, value in zip(
        rng.integers(0, 50, 3000), rng.random(3000), strict=True)]  # fmt: skip
    source = data.from_items(rows, override_num_blocks=5).materialize()
    other = data.from_items([{"k": key, "name": str(key)} for key in range(0, 60, 2)]).materialize()

    def results() -> list[Any]:
        joined = {
            how: source.join(other, how, 3, on="k").count() for how in zmesh.data._engine.operators.exchange.JOIN_TYPES
        }
        groups = source.groupby(["t", "k"]).aggregate(agg.Sum("v"), agg.Std("v"), agg.Count()).sort(["t", "k"])
        counted = {row["t"]: row["count()"] for row in source.groupby("t").count().iter_rows()}
        in_groups = source.groupby("k").map_groups(lambda group: {"n": [len(set(group["k"])), len(group["k"])]})
        return [
            [row["v"] for row in source.sort(["t", "v"], descending=[True, False]).iter_rows()],
            [{name: round(value, 9) if isinstance(value, float) else value for name, value in row.items()}
             for row in groups.iter_rows()],
            counted, joined, in_groups.sum("n"), sorted(row["v"] for row in source.random_shuffle(seed=1).iter_rows()),
        ]  # fmt: skip

    unpartitioned = results()
    monkeypatch.setattr("zmesh.data._engine.execution.settings.PART_BYTES", 10_000)
    assert results() == unpartitioned
    assert unpartitioned[0] == [row["v"] for row in sorted(rows, key=lambda row: (-int(row["t"][1:]), row["v"]))]
    left_keys = {row["k"] for row in rows}
    assert unpartitioned[3]["left_anti"] == sum(row["k"] % 2 for row in rows)
    assert unpartitioned[3]["right_anti"] == len([key for key in range(0, 60, 2) if key not in left_keys])


def test_a_shuffle_is_the_same_for_the_same_seed() -> None:
    source = data.range(100)
    first, same, other = (source.random_shuffle(seed=seed).take_all() for seed in (1, 1, 2))
    assert first == same != other


def test_a_seeded_sample_does_not_depend_on_blocks_or_later_steps() -> None:
    sample = data.range(1000).random_sample(0.5, seed=1)
    rows = sample.take_all()
    assert 400 < len(rows) < 600
    assert sample.map(dict).take_all() == list(sample.iter_rows()) == rows
    assert (sample.count(), sample.sum("id")) == (len(rows), sum(row["id"] for row in rows))
    assert data.range(1000, override_num_blocks=7).random_sample(0.5, seed=1).take_all() == rows
    assert data.range(1000).random_sample(0.5, seed=2).take_all() != rows
    assert [data.range(9).random_sample(fraction).count() for fraction in (0, 1)] == [0, 9]
    assert data.from_items([]).random_sample(0.5).take_all() == []


# Aggregations


def test_aggregates_ignore_nulls_and_nan_by_default() -> None:
    source = data.from_items([{"g": group, "x": value} for group, value in (
        ("a", 1.0), ("a", None), ("a", 3.0), (None, 5.0), ("b", None), ("a", float("nan")))])  # fmt: skip
    rows = source.groupby("g").aggregate(
        agg.Count(), agg.Count("x", ignore_nulls=True), agg.Sum("x"), agg.Mean("x"), agg.Max("x", ignore_nulls=False),
        agg.AbsMax("x", alias_name="most"), agg.Quantile("x", q=0.5), agg.Std("x"),
        agg.Unique("x", ignore_nulls=True),
    ).take_all()  # fmt: skip
    a, b, null_key = rows
    assert (a["g"], a["count()"], a["count(x)"], a["sum(x)"], a["mean(x)"]) == ("a", 4, 2, 4.0, 2.0)
    assert (a["max(x)"], a["most"], a["quantile(x)"], sorted(a["unique(x)"])) == (None, 3.0, 2.0, [1.0, 3.0])
    assert a["std(x)"] == pytest.approx(2**0.5)
    assert (b["g"], b["sum(x)"], b["count()"]) == ("b", None, 1)
    assert (null_key["g"], null_key["sum(x)"]) == (None, 5.0)


def test_global_aggregates_of_one_or_several_columns() -> None:
    source = data.from_items(ITEMS)
    assert (source.sum("n"), source.min("x"), source.max("n"), source.mean("n")) == (45, 0.0, 9, 4.5)
    assert source.std("n") == pytest.approx(np.std(range(10), ddof=1))
    assert source.sum(["n", "x"]) == source.drop_columns("kind").sum() == {"sum(n)": 45, "sum(x)": 22.5}
    assert source.unique("kind") == ["a", "b"]
    assert data.from_items([{"x": None}, {"x": 1}]).unique("x", ignore_nulls=True) == [1]
    assert data.range(5).filter(lambda row: False).sum("id") is None


def test_custom_aggregates_and_map_groups_process_each_group() -> None:
    product = agg.AggregateFn(
        init=lambda key: 1, accumulate_row=lambda state, row: state * row["n"], merge=lambda a, b: a * b, name="product"
    )
    source = data.from_items([{"g": number % 2, "n": number} for number in range(1, 6)])
    assert source.groupby("g").aggregate(product).take_all() == [{"g": 0, "product": 8}, {"g": 1, "product": 15}]
    tops = source.groupby("g").map_groups(lambda group: {"top": [group["n"].max()]})
    assert tops.take_all() == [{"top": 4}, {"top": 5}]

    class Minimum:
        def __call__(self, group: dict[str, Any]) -> dict[str, Any]:
            return {"least": [group["n"].min()]}

    assert source.groupby("g").map_groups(Minimum, concurrency=1).take_all() == [{"least": 2}, {"least": 1}]


# Joins, zips and unions


def test_a_join_never_matches_null_keys_and_requires_a_suffix_for_shared_columns() -> None:
    left = data.from_items([{"id": 1, "v": "a"}, {"id": None, "v": "b"}, {"id": 2, "v": "c"}])
    right = data.from_items([{"id": 1, "v": "x"}, {"id": None, "v": "y"}])
    with pytest.raises(ValueError, match="both sides of the join have the columns v"):
        left.join(right, "inner", 2, on="id").take_all()
    assert left.join(right, "inner", 2, on="id", right_suffix="_r").take_all() == [{"id": 1, "v": "a", "v_r": "x"}]
    assert left.join(right, "left_anti", 2, on=("id",)).count() == 2


def test_a_join_compares_keys_of_different_types_by_value() -> None:
    left = data.from_items([{"k": 1}, {"k": 2}])
    right = data.from_items([{"k": 1.5, "w": "x"}, {"k": 2.0, "w": "y"}])
    for parts in (1, 3):
        assert left.join(right, "inner", parts, on="k").take_all() == [{"k": 2.0, "w": "y"}]
        assert right.join(left, "inner", parts, on="k").take_all() == [{"k": 2.0, "w": "y"}]
    assert left.join(data.from_items([{"k": None}]), "left_outer", on="k").count() == 2
    with pytest.raises(SchemaError, match="'k' is int64 in the left side of the join and string in the right"):
        left.join(data.from_items([{"k": "1"}]), "inner", on="k").take_all()


def test_zip_appends_columns_and_union_appends_rows() -> None:
    zipped = data.range(5, override_num_blocks=2).zip(data.range(5, override_num_blocks=3))
    assert zipped.take_all() == [{"id": number, "id_1": number} for number in range(5)]
    with pytest.raises(ValueError, match="the same number of rows; got 5 and 4"):
        data.range(5).zip(data.range(4)).take_all()
    assert data.range(2).union(data.range(2), data.range(1)).count() == 5


def test_a_union_widens_compatible_types_and_names_incompatible_ones() -> None:
    mixed = data.from_items([{"a": None}]).union(data.from_items([{"a": 1}]), data.from_items([{"a": 2.5}]))
    assert mixed.to_pandas()["a"].tolist()[1:] == [1.0, 2.5]
    with pytest.raises(SchemaError, match="the column 'a' is int64 in one block of from_items and string in another"):
        data.from_items([{"a": 1}]).union(data.from_items([{"a": "x"}])).sort("a").take_all()


# Iterating and splitting


def test_sort_boundaries_divide_identical_blocks_evenly() -> None:
    """If all blocks were sampled at the same ranks, some partitions would be oversized and others nearly empty."""
    table = pa.table({"key": range(10_000)})
    order = Order(["key"], [False])
    samples = [order.sample(table, number * len(table), exchange.SAMPLES) for number in range(50)]
    boundaries = sorted(order.boundaries(samples, 500).keys["key"].to_pylist())
    assert max(np.diff([0, *boundaries, len(table)])) < 2 * len(table) / 500


def test_batches_have_the_exact_size_across_block_boundaries() -> None:
    source = data.range(100, override_num_blocks=7)
    batches = source.iter_batches(batch_size=30)
    for _ in range(2):  # epochs
        assert [len(batch["id"]) for batch in batches] == [30, 30, 30, 10]
    assert [len(batch["id"]) for batch in source.iter_batches(batch_size=30, drop_last=True)] == [30, 30, 30]
    shuffled = [*source.iter_batches(batch_size=10, local_shuffle_buffer_size=20, local_shuffle_seed=3)]
    ids = np.concatenate([batch["id"] for batch in shuffled]).tolist()
    assert ids != sorted(ids) == list(range(100))


def test_columns_of_equally_long_lists_become_tensors() -> None:
    pytest.importorskip("torch")
    (batch,) = data.from_items([{"tokens": [1, 2]}, {"tokens": [3, 4]}]).iter_torch_batches()
    assert batch["tokens"].tolist() == [[1, 2], [3, 4]]
    with pytest.raises(TypeError, match="the column 'tokens' holds strings or arrays of different shapes"):
        list(data.from_items([{"tokens": [1, 2]}, {"tokens": [3]}]).iter_torch_batches())


def test_splits_have_the_requested_sizes() -> None:
    source = data.range(10, override_num_blocks=3)
    assert [part.count() for part in source.split(3, equal=True)] == [3, 3, 3]
    assert [part.count() for part in source.split_at_indices([2, 5])] == [2, 3, 5]
    assert [part.count() for part in source.split_proportionately([0.2, 0.5])] == [2, 5, 3]
    train, test = source.train_test_split(0.3)
    assert (train.count(), [row["id"] for row in test.iter_rows()]) == (7, [7, 8, 9])
    train, test = data.from_items(ITEMS).train_test_split(0.2, stratify="kind")
    assert test.groupby("kind").count().take_all() == [{"kind": "a", "count()": 1}, {"kind": "b", "count()": 1}]
    assert [
        block.rows for block in source.repartition(target_num_rows_per_block=4).materialize()._materialized_blocks()
    ] == [4, 4, 2]


def test_streaming_split_divides_the_rows_even_if_one_reader_is_epochs_ahead() -> None:
    @zmesh.remote(num_cpus=0)
    def read(part: Any) -> list[int]:
        return [sum(len(batch["id"]) for batch in part.iter_batches()) for _ in range(3)]

    source = data.range(21, override_num_blocks=3)
    assert zmesh.get([read.remote(part) for part in source.streaming_split(2)]) == [[14] * 3, [7] * 3]
    assert zmesh.get([read.remote(part) for part in source.streaming_split(2, equal=True)]) == [[10] * 3] * 2


def test_a_split_reader_waits_for_a_lagging_one_and_says_so(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(_split, "STALL_WARNING_S", 0.01)
    options = data.DataContext.get_current().execution_options
    monkeypatch.setattr(options, "resource_limits", options.resource_limits.copy(object_store_memory=1))
    coordinator = _split.SplitCoordinator(
        data.range(4, override_num_blocks=2), 2, False, data.DataContext.get_current()
    )

    async def read() -> None:
        fast, slow = coordinator.read(1, "fast"), coordinator.read(0, "slow")
        waiting = asyncio.ensure_future(anext(fast))
        while not caplog.messages:
            await asyncio.sleep(0)
        await anext(slow)
        assert (await waiting).rows == 2
        for name, stream in (("slow", slow), ("fast", fast)):
            await coordinator.leave(name)
            await stream.aclose()

    asyncio.run(read())
    assert "reader 1 of streaming_split is waiting for reader 0; all must read concurrently" in caplog.text


def test_a_reader_that_dies_between_epochs_fails_the_next_one_unless_it_is_replaced(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(_split, "STALL_WARNING_S", 0.01)
    coordinator = _split.SplitCoordinator(
        data.range(4, override_num_blocks=2), 2, False, data.DataContext.get_current()
    )

    async def rows(reader: int) -> int:
        return sum([block.rows async for block in coordinator.read(reader, "epoch")])

    async def end_process(is_death: bool) -> None:
        heartbeat = coordinator.heartbeat(1, "process")
        await anext(heartbeat)
        if not is_death:
            await coordinator.leave("process")
        await heartbeat.aclose()

    async def read() -> None:
        assert [await rows(0), await rows(1)] == [2, 2]
        await end_process(is_death=False)
        assert [await rows(0), await rows(1)] == [2, 2]
        await end_process(is_death=True)
        assert [await rows(1), await rows(0)] == [2, 2]
        await end_process(is_death=True)
        with pytest.raises(OwnerDiedError, match="reader 1 of streaming_split has died"):
            await rows(0)

    asyncio.run(read())


def test_nested_lists_convert_to_arrays_in_functions_and_round_trip_as_lists() -> None:
    rows = [{"boxes": [[1, 2], [3, 4]]}, {"boxes": [[5, 6]]}, {"boxes": None}, {"boxes": [[7], [8, 9]]}]
    for batch_format in ("numpy", "pandas"):

        def check(batch: Any) -> Any:
            assert np.array(batch["boxes"][0], dtype="float32").sum() == 10
            return batch

        mapped = data.from_items(rows, override_num_blocks=1).map_batches(check, batch_format=batch_format)
        assert mapped.take_all() == rows


# Files


def test_partitioned_parquet_is_read_back_with_its_partition_columns(tmp_path: pathlib.Path) -> None:
    data.from_items(ITEMS).write_parquet(tmp_path / "out", partition_cols=["kind"])
    assert sorted(path.name for path in (tmp_path / "out").iterdir()) == ["kind=a", "kind=b"]
    restored = data.read_parquet(tmp_path / "out")
    assert restored.count() == 10
    assert restored.sort("n").take_all() == [{"n": row["n"], "x": row["x"], "kind": row["kind"]} for row in ITEMS]
    assert restored.filter(expr=col("n") > 7).select_columns(["kind"]).take_all() == [{"kind": "a"}, {"kind": "b"}]
    assert restored.select_columns(["kind", "n"]).filter(expr="kind == 'b' and n > 8").take_all() == [
        {"kind": "b", "n": 9}
    ]
    rows = [{"n": 1, "kind": None}, {"n": 2, "kind": "a b"}]
    data.from_items(rows).write_parquet(tmp_path / "missing", partition_cols="kind")  # type: ignore[arg-type]
    assert data.read_parquet(tmp_path / "missing").sort("n").take_all() == rows
    assert restored.select_columns(["n"]).select_columns(["n"]).sum() == 45
    with pytest.raises(KeyError, match="has no column 'price'; available columns: 'n', 'x'"):
        data.read_parquet(restored.input_files()).select_columns("price").take_all()
    first_row = data.read_parquet(str(tmp_path / "out"), columns=["n"], include_paths=True).take(1)[0]
    assert list(first_row) == ["n", "path"]
    high = data.read_parquet(tmp_path / "out", columns=["x"], include_paths=True, filter=compute.field("n") > 7)
    assert [(*row, row["x"]) for row in high.take_all()] == [("x", "path", 4.0), ("x", "path", 4.5)]


def test_partitioning_turns_directories_into_typed_columns(tmp_path: pathlib.Path) -> None:
    for kind, year in (("cat", 2025), ("dog", 2026)):
        data.range(1).write_csv(tmp_path / kind / str(year))
    names = {"field_names": ["kind", "year"], "field_types": {"year": int}}
    for base in ({}, {"base_dir": str(tmp_path)}):
        source = data.read_csv(tmp_path, partitioning=Partitioning("dir", **names, **base))  # type: ignore[arg-type]
        assert source.take_all() == [{"id": 0, "kind": "cat", "year": 2025}, {"id": 0, "kind": "dog", "year": 2026}]
    with pytest.raises(ValueError, match="2 directories for the columns kind"):
        data.read_csv(tmp_path, partitioning=Partitioning("dir", str(tmp_path), ["kind"]))
    data.from_items(ITEMS).write_parquet(tmp_path / "hive", partition_cols=["n"])
    typed = data.read_parquet(tmp_path / "hive", partitioning=Partitioning("hive", field_types={"n": int}))
    assert typed.sum("n") == 45


def test_a_partition_filter_selects_the_files_to_read(tmp_path: pathlib.Path) -> None:
    data.from_items(ITEMS, override_num_blocks=1).write_parquet(tmp_path, partition_cols=["kind"])
    only_a = PathPartitionFilter.of(lambda partitions: partitions["kind"] == "a")
    assert data.read_parquet(tmp_path, partition_filter=only_a).unique("kind") == ["a"]
    assert len(data.read_binary_files(tmp_path, partition_filter=only_a).input_files()) == 1


def test_csv_files_need_no_extension(tmp_path: pathlib.Path) -> None:
    (tmp_path / "part-0").write_text("a\n1\n")
    (tmp_path / "notes.md").write_text("of no use")
    assert data.read_csv(tmp_path).take_all() == [{"a": 1}]


class Numbered(FilenameProvider):
    """Returns the same file names in every write."""

    def get_filename_for_task(self, write_uuid: str, task_index: int) -> str:
        return f"out-{task_index}.{self.file_format}"


def test_a_filename_provider_names_the_files(tmp_path: pathlib.Path) -> None:
    source = data.range(6, override_num_blocks=2)
    for _ in range(2):  # the second write reuses the names, so its cleanup must not delete its own files
        source.write_csv(tmp_path / "a", filename_provider=Numbered(file_format="csv"), mode="overwrite")
    assert sorted(path.name for path in (tmp_path / "a").iterdir()) == ["out-0.csv", "out-1.csv"]
    source.write_csv(tmp_path / "b", filename_provider=Numbered(file_format="csv"), max_rows_per_file=2)
    assert data.read_csv(tmp_path / "b").sum("id") == 15
    assert FilenameProvider("x", "csv").get_filename_for_task("y", 3) == "x_y_000003.csv"


def test_parquet_columns_have_standard_arrow_types_whichever_library_wrote_them(tmp_path: pathlib.Path) -> None:
    polars, parquet = pytest.importorskip("polars"), pytest.importorskip("pyarrow.parquet")
    polars.DataFrame({"n": [2, 1], "t": ["x", "y"], "s": [{"a": "x"}, None]}).write_parquet(tmp_path / "a.parquet")
    source = data.read_parquet(tmp_path / "a.parquet")
    assert str(source.schema().base_schema) == "n: int64\nt: string\ns: struct<a: string>\n  child 0, a: string"  # type: ignore[union-attr]
    source.select_columns(["t", "n"]).write_parquet(tmp_path / "out")  # polars reads and writes it
    table = parquet.read_table(tmp_path / "out")
    assert table.schema.equals(pa.schema([("t", pa.string()), ("n", pa.int64())]))
    assert table.to_pylist() == [{"t": "x", "n": 2}, {"t": "y", "n": 1}]


def test_row_groups_without_matching_rows_are_not_read(tmp_path: pathlib.Path) -> None:
    parquet = pytest.importorskip("pyarrow.parquet")
    parquet.write_table(pa.table({"n": range(100), "t": ["x"] * 100}), tmp_path / "a.parquet", row_group_size=10)
    source = data.read_parquet(tmp_path / "a.parquet")
    for text, rows, rows_read in (("n > 84 and t == 'x'", 15, 20), ("n == 7 or n < 3", 4, 10), ("n > 100", 0, 0)):
        filtered = source.filter(expr=text)
        assert filtered.count() == rows
        assert known_row_count(optimize(filtered._node).input) == rows_read  # type: ignore[union-attr]
    mismatched = source.filter(expr="t > 3 or n > 98")  # string statistics cannot rule out a match with a number
    assert known_row_count(optimize(mismatched._node).input) == 100


def test_a_dataset_without_rows_keeps_its_columns_in_a_file(tmp_path: pathlib.Path) -> None:
    data.range(3).filter(lambda row: False).write_parquet(tmp_path / "out")
    assert data.read_parquet(tmp_path / "out").schema().names == ["id"]  # type: ignore[union-attr]


def test_a_write_that_fails_leaves_nothing(tmp_path: pathlib.Path) -> None:
    with pytest.raises(SchemaError, match="CSV cannot store the column 'list'"):
        data.from_items([{"list": [1, 2]}]).write_csv(tmp_path / "out")
    assert not (tmp_path / "out").exists()
    data.range(1).write_csv(tmp_path / "out")
    before = [*(tmp_path / "out").iterdir()]
    with pytest.raises(ZeroDivisionError):
        data.range(20, override_num_blocks=20).map(lambda row: {"n": 1 // (19 - row["id"])}).write_csv(tmp_path / "out")
    assert [*(tmp_path / "out").iterdir()] == before
    with pytest.raises(TypeError, match="compresion"):
        data.range(1).write_parquet(tmp_path / "none", compresion="zstd")
    assert not (tmp_path / "none").exists()


def test_files_with_different_columns_are_read_with_a_unified_schema(tmp_path: pathlib.Path) -> None:
    for name, columns in {"a": {"n": [1, 2]}, "b": {"n": [1.5], "t": ["x"]}}.items():
        data.from_arrow(pa.table(columns)).write_parquet(tmp_path / name)
    paths = [tmp_path / "a", tmp_path / "b"]
    for blocks in (1, 2):
        source = data.read_parquet(paths, override_num_blocks=blocks)
        assert str(source.schema().base_schema) == "n: double\nt: string"  # type: ignore[union-attr]
        assert source.select_columns(["t", "n"]).take_all() == [
            {"t": None, "n": 1.0}, {"t": None, "n": 2.0}, {"t": "x", "n": 1.5}
        ]  # fmt: skip
    data.from_items([{"n": "x"}]).write_parquet(tmp_path / "c")
    with pytest.raises(SchemaError, match=f"'n' is double in {tmp_path}/b/.* and string in {tmp_path}/c/"):
        data.read_parquet([*paths, tmp_path / "c"]).schema()
    together = data.from_items([{"a": 1}]).union(data.from_items([{"a": 2.5, "b": 4}])).limit(3)
    assert together.columns() == ["a", "b"]


def test_save_modes_append_ignore_overwrite_or_raise(tmp_path: pathlib.Path) -> None:
    target = tmp_path / "out"
    for mode in ("append", data.SaveMode.APPEND, "ignore"):
        data.range(3).write_csv(target, mode=mode)
    assert data.read_csv(target).count() == 6
    data.range(5).write_csv(target, mode="overwrite")
    assert data.read_csv(target).count() == 5
    with pytest.raises(FileExistsError, match="mode='overwrite'"):
        data.range(3).write_csv(target, mode="error")


def test_overwrite_keeps_the_old_files_until_all_new_ones_are_written(tmp_path: pathlib.Path) -> None:
    target = tmp_path / "out"
    rows = data.from_items([{"n": number, "part": number % 2} for number in range(4)], override_num_blocks=4)
    rows.write_parquet(target, partition_cols=["part"])
    rows.write_csv(tmp_path / "elsewhere")
    (target / "link").symlink_to(tmp_path / "elsewhere")
    with pytest.raises(ZeroDivisionError):
        rows.map(lambda row: {"n": 1 // (3 - row["n"])}).write_parquet(target, mode="overwrite")
    assert sorted(data.read_parquet(target).unique("n")) == [0, 1, 2, 3]
    data.read_parquet(target).map(lambda row: {"n": row["n"] + 1}).write_parquet(target, mode="overwrite")
    assert sorted(data.read_parquet(target).unique("n")) == [1, 2, 3, 4]
    assert not list(target.glob("part=*"))
    assert data.read_csv(tmp_path / "elsewhere").count() == 4


def test_a_large_text_file_is_split_at_line_boundaries(tmp_path: pathlib.Path) -> None:
    rows = [{"n": number, "text": "x" * (number % 40)} for number in range(2000)]
    (tmp_path / "a.csv").write_text("n,text\n" + "".join(f"{row['n']},{row['text']}\n" for row in rows))
    source = data.read_csv(tmp_path / "a.csv", override_num_blocks=7)
    assert source.num_blocks() == 7
    assert [row["n"] for row in source.iter_rows()] == list(range(2000))
    read_options = arrow_csv.ReadOptions(skip_rows_after_names=1500)
    assert data.read_csv(tmp_path / "a.csv", read_options=read_options, override_num_blocks=7).count() == 500
    data.from_items(rows).write_json(tmp_path / "json")
    assert data.read_json(tmp_path / "json", lines=True, override_num_blocks=5).sum("n") == 1999000
    assert data.read_json(tmp_path / "json").count() == 2000
    assert data.read_text(tmp_path / "a.csv", override_num_blocks=3).count() == 2001


def test_csv_files_are_never_split_inside_a_quoted_value(tmp_path: pathlib.Path) -> None:
    data.from_items([{"n": 1, "text": 'a\n,"b"'}] * 99, override_num_blocks=1).write_csv(tmp_path / "lines")
    assert data.read_csv(tmp_path / "lines", override_num_blocks=7).take_all() == [{"n": 1, "text": 'a\n,"b"'}] * 99
    parse_options = arrow_csv.ParseOptions(newlines_in_values=True)
    assert data.read_csv(tmp_path / "lines", override_num_blocks=7, parse_options=parse_options).count() == 99
    (tmp_path / "inches.csv").write_text("n,text\n" + '1,5" long\n' * 99)
    assert data.read_csv(tmp_path / "inches.csv", override_num_blocks=7).count() == 99


def test_arrow_csv_args_fn_supplies_options_that_cannot_be_pickled(tmp_path: pathlib.Path) -> None:
    options = {"arrow_csv_args_fn": lambda: {"write_options": arrow_csv.WriteOptions(include_header=False)}}
    data.range(2).write_csv(tmp_path, **options)
    assert sorted(path.read_text() for path in tmp_path.iterdir()) == ["0\n", "1\n"]


def test_json_is_written_without_nan(tmp_path: pathlib.Path) -> None:
    """NaN is not valid JSON, and most parsers reject it."""
    row = {"x": float("nan"), "deep": {"y": [1.5, float("inf")]}, "array": np.array([[np.nan, 1.0]])}
    data.from_items([row, {"x": 0.1, "deep": None, "array": np.array([[2.0, 1.0]])}]).write_json(tmp_path / "out")
    assert data.read_json(tmp_path / "out").take_all() == [
        {"x": None, "deep": {"y": [1.5, None]}, "array": [[None, 1.0]]},
        {"x": 0.1, "deep": None, "array": [[2.0, 1.0]]},
    ]
    data.from_items(["ü"]).write_json(tmp_path / "ascii", force_ascii=True)
    assert next((tmp_path / "ascii").iterdir()).read_text() == '{"item": "\\u00fc"}\n'


def test_json_lists_may_begin_with_null(tmp_path: pathlib.Path) -> None:
    (tmp_path / "a.json").write_text('{"x": [null, 1.5]}\n{"x": [2.0]}\n')
    assert data.read_json(tmp_path / "a.json").take_all() == [{"x": [None, 1.5]}, {"x": [2.0]}]


def test_many_small_files_are_read_together(tmp_path: pathlib.Path) -> None:
    for number in range(60):
        (tmp_path / f"{number:02}.txt").write_text(f"a {number}\n")
    lines = data.read_text(tmp_path)
    assert lines.num_blocks() <= 4
    words = lines.flat_map(lambda row: [{"word": word} for word in row["text"].split()])
    assert words.groupby("word").count().sort("count()").take_all()[-1] == {"word": "a", "count()": 60}
    assert words.count() == 120


def test_json_numpy_image_binary_and_sql_sources_are_read(tmp_path: pathlib.Path) -> None:
    image = pytest.importorskip("PIL.Image")
    (tmp_path / "list.json").write_text('[{"a": 1}, {"a": 2}]')
    assert data.read_json(tmp_path / "list.json").sum("a") == 3
    np.save(tmp_path / "a.npy", np.ones((4, 2)))
    assert data.read_numpy(tmp_path / "a.npy").take_batch()["data"].shape == (4, 2)
    image.new("RGB", (8, 6), (255, 0, 0)).save(tmp_path / "red.png")
    batch = data.read_images(tmp_path, size=(3, 4), include_paths=True).take_batch()
    assert batch["image"].shape == (1, 3, 4, 3)
    data.read_images(tmp_path).write_images(tmp_path / "out", "image")
    assert data.read_images(tmp_path / "out", mode="L").take(1)[0]["image"].shape == (6, 8)
    assert len(data.read_binary_files(tmp_path / "list.json").take(1)[0]["bytes"]) == 20
    database = str(tmp_path / "a.db")
    with contextlib.closing(sqlite3.connect(database)) as connection, connection:
        connection.execute("create table t (day text, n int)")
        connection.execute("insert into t values ('mon', 3), ('tue', 4)")
    days = data.read_sql("select * from t", lambda: sqlite3.connect(database))
    assert days.sum("n") == 7
    days.write_sql("insert into t values (?, ?)", lambda: sqlite3.connect(database))
    assert days.sum("n") == 14


def test_expressions_access_list_items_and_struct_fields() -> None:
    source = data.from_items([{"words": ["a", "b", "c"], "user": {"age": 5}}, {"words": None, "user": None}])
    words, age = col("words").list, col("user").struct["age"]
    extracted = source.with_columns({"count": words.len(), "first": words[0], "rest": words[1:3], "age": age})
    assert [tuple(row.values())[2:] for row in extracted.take_all()] == [
        (3, "a", ["b", "c"], 5),
        (None, None, None, None),
    ]
    assert source.filter(expr=age > 4).count() == 1
    with pytest.raises(TypeError, match="udf requires a function, but dict is a class"):
        udf()(dict)


def test_read_parquet_applies_an_explicit_schema(tmp_path: pathlib.Path) -> None:
    for kind, values in (("a", [1, 2]), ("b", ["3", "4"])):
        data.from_items([{"n": value, "other": 0} for value in values]).write_parquet(tmp_path / f"kind={kind}")
    with pytest.raises(SchemaError, match="'n' is"):
        data.read_parquet(tmp_path).take_all()
    schema = pa.schema({"n": pa.int32(), "price": pa.float64()})
    source = data.read_parquet(tmp_path, schema=schema)
    assert source.schema().base_schema == pa.schema([*schema, ("kind", pa.string())])
    assert source.take_all() == [{"n": n, "price": None, "kind": "aabb"[n - 1]} for n in (1, 2, 3, 4)]
    assert source.select_columns("kind").take(1) == [{"kind": "a"}]


def test_random_seed_config_differs_between_executions_but_is_reproducible() -> None:
    orders = []
    for _ in range(2):  # as in two programs
        source = data.range(20).random_shuffle(seed=data.RandomSeedConfig(7))
        orders.append([[row["id"] for row in source.take_all()] for _ in range(2)])
    assert orders[0] == orders[1]
    assert orders[0][0] != orders[0][1]
    sample = data.range(20).random_sample(0.5, seed=data.RandomSeedConfig(7))
    assert sample.take_all() != sample.take_all()


def test_a_dataset_name_is_inherited_and_shown() -> None:
    source = data.range(3)
    source.set_name("numbers")
    derived = source.map(dict)
    derived.take_all()
    assert derived.name == "numbers"
    assert repr(derived) == "Dataset(name=numbers, num_rows=?)\nmap(dict)\n  +- range"
    assert "Dataset numbers: " in derived.stats()
    assert repr(derived.materialize()) == "MaterializedDataset(name=numbers, num_rows=3, schema={id: int64})"


def test_an_iterator_reports_its_schema_and_stats() -> None:
    for part in (data.range(3).iterator(), data.range(3).streaming_split(1)[0]):
        assert part.schema().names == ["id"]
        assert len(list(part.iter_rows())) == 3
        assert "3 rows" in part.stats()


def test_errors_for_missing_attributes_and_columns_suggest_a_fix(tmp_path: pathlib.Path) -> None:
    with pytest.raises(AttributeError, match="pass the class to map_batches"):
        data.llm  # noqa: B018
    (tmp_path / "a.csv").write_text("name;price\nx;1\n")
    with pytest.raises(KeyError, match="delimiter=';'"):
        data.read_csv(tmp_path, delimiter=",").select_columns("price").take_all()


def test_expressions_concatenate_pandas_strings_and_compare_times_with_strings() -> None:
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame({"name": ["a", "b"], "day": pandas.to_datetime(["2026-01-01", "2026-01-02"])})
    late = data.from_pandas(frame).filter(expr=col("day") > "2026-01-01")
    assert late.with_column("name", col("name") + "_" + col("name")).unique("name") == ["b_b"]
    assert late.filter(expr="day != '2026-01-02'").count() == 0
    with pytest.raises(TypeError, match="Use from_pandas for columns"):
        data.from_items({"a": [1]})


def test_read_csv_detects_tabs_and_numbers_duplicate_columns(tmp_path: pathlib.Path) -> None:
    (tmp_path / "a.tsv").write_text("id\tn\tn\n1\t2\t3\n")
    assert data.read_csv(tmp_path).take_all() == [{"id": 1, "n": 2, "n_1": 3}]


def test_the_mean_of_durations_is_a_duration_and_counts_are_signed() -> None:
    waits = data.from_items([{"wait": datetime.timedelta(hours=hours)} for hours in (1, 2, 6)])
    assert waits.mean("wait") == datetime.timedelta(hours=3)
    with pytest.raises(TypeError, match="std requires numbers"):
        waits.std("wait")
    counts = data.range(3).groupby("id").aggregate(agg.Count(), agg.CountDistinct("id"))
    assert counts.schema().types == [pa.int64()] * 3, "unsigned numbers wrap in numpy"


def test_dates_and_times_keep_their_types(tmp_path: pathlib.Path) -> None:
    rows = [{"day": datetime.date(2026, 1, day)} for day in (1, 2, 3)]
    data.from_items(rows).write_parquet(tmp_path / "out")
    late = data.read_parquet(tmp_path / "out").filter(expr=col("day") >= datetime.date(2026, 1, 2))
    assert late.take_all() == rows[1:]
    assert late.with_column("day", col("day").dt.day()).sum("day") == 5
    hours = data.range(1).map_batches(lambda batch: {"one": np.array(["2026-01-02T03"], "datetime64[h]")})
    assert hours.map(lambda row: {**row, "other": np.datetime64("2026-01-02")}).take_all() == [
        {"one": datetime.datetime(2026, 1, 2, 3), "other": datetime.date(2026, 1, 2)}
    ]


# Errors and reports


def test_invalid_arguments_raise_before_execution(tmp_path: pathlib.Path, caplog: pytest.LogCaptureFixture) -> None:
    class Model:
        def __call__(self, batch: Any) -> Any:
            return batch

    source = data.range(3)
    with pytest.raises(FileNotFoundError, match=f"the nearest existing parent is {tmp_path}"):
        data.read_csv(tmp_path / "none" / "a.csv")
    assert data.read_parquet(tmp_path / "none", ignore_missing_paths=True).take_all() == []
    assert not caplog.messages
    with pytest.raises(ValueError, match="'id' is listed more than once"):
        source.select_columns(["id", "id"])
    with pytest.raises(ValueError, match="at least 1; got 0"):
        data.ActorPoolStrategy(max_tasks_in_flight_per_actor=0)
    with pytest.raises(TypeError, match=r"not iterable; use iter_rows\(\)"):
        list(source)
    (tmp_path / "notes.md").touch()
    with pytest.raises(ValueError, match=r"no file that ends in .parquet; found .md"):
        data.read_parquet(tmp_path)
    with pytest.raises(ValueError, match="is a class, so it must run in actors"):
        source.map_batches(Model, compute=data.TaskPoolStrategy(size=2))
    with pytest.raises(ValueError, match="is a function, so it must run in tasks"):
        source.map_batches(lambda batch: batch, compute=data.ActorPoolStrategy(size=2))
    with pytest.raises(TypeError, match="with_column requires an expression"):
        source.with_column("x", 5)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="column names must be strings; got <function"):
        source.sort(lambda row: row["id"])  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="expr must be a string or an expression"):
        source.filter(expr=lambda row: True)  # type: ignore[arg-type]
    with pytest.raises(
        TypeError, match=r"aggregate requires aggregations such as zmesh\.data\.aggregate\.Sum\('price'\)"
    ):
        source.groupby("id").aggregate("sum")  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="datasets as separate arguments"):
        source.union([source])  # type: ignore[arg-type]
    for invalid_call in (lambda: source.split(0), lambda: source.repartition(0)):
        with pytest.raises(ValueError, match="a positive integer"):
            invalid_call()
    with pytest.raises(TypeError, match="map_batches has no option 'batchsize': did you mean 'batch_size'"):
        source.map_batches(dict, batchsize=3)
    with pytest.raises(ConfigError, match="num_cpus must be a number"):
        source.map(dict, num_cpus="2")
    with pytest.raises(TypeError, match="read_csv has no option 'num_cpu': did you mean 'num_cpus'"):
        data.read_csv(tmp_path / "notes.md", num_cpu=1)
    with pytest.raises(ValueError, match="not a tuple"):
        source.map_batches(lambda batch: batch, concurrency=(1, 4))
    with pytest.raises(ValueError, match="requires an integer batch_size="):
        source.map_batches(lambda batch: batch, num_gpus=1)
    with pytest.raises(AttributeError, match="has no attribute 'to_spark'; use write_parquet"):
        source.to_spark()


def test_an_error_of_a_function_says_where(tmp_path: pathlib.Path) -> None:
    (tmp_path / "a.csv").write_text("n\n1\n0\n")
    with pytest.raises(ZeroDivisionError) as caught:
        data.read_csv(tmp_path / "a.csv").map(lambda row: {"x": 1 / row["n"]}).take_all()
    text = str(caught.value) + "".join(caught.value.__notes__)
    assert f"raised this exception at row 1 of {tmp_path}/a.csv (counted from 0): {{'n': 0}}" in text
    (tmp_path / "a.json").write_text('{"a": 1}\n{"a":')
    with pytest.raises(pa.ArrowInvalid) as broken:
        data.read_json(tmp_path / "a.json").take_all()
    assert f"{tmp_path}/a.json, line 2" in str(broken.value)
    with pytest.raises(TypeError, match="returned int; a row must be a dict"):
        data.range(3).map(lambda row: 3).take_all()
    with pytest.raises(ValueError, match=r"different lengths: {'a': 1, 'b': 2}"):
        data.range(3).map_batches(lambda batch: {"a": [1], "b": [1, 2]}).take_all()


@pytest.mark.expects_warnings("data.skipped_rows")
def test_errors_give_the_row_number_within_its_file(tmp_path: pathlib.Path) -> None:
    """This holds whether files are bundled or split. After a step that drops rows, the error shows the row instead."""
    (tmp_path / "small").mkdir()
    for number in range(6):
        (tmp_path / "small" / f"{number}.csv").write_text("n\n1\n1\n" + ("0\n" if number == 4 else "1\n"))
    data.from_items([{"n": 1}] * 57 + [{"n": 0}] * 2, override_num_blocks=1).write_parquet(
        tmp_path / "large", row_group_size=10
    )

    def inverse(row: dict[str, Any]) -> dict[str, Any]:
        return {"x": 1 // row["n"]}

    def rows(source: Any) -> list[tuple[str, int | None, str]]:
        materialized = source.map(inverse, on_error="skip").materialize()
        return [(error["file"].rpartition("/")[2], error["row"], error["text"][19:]) for error in materialized.errors()]

    text = "division by zero"
    assert rows(data.read_csv(tmp_path / "small", override_num_blocks=2)) == [("4.csv", 2, text)]
    large = data.read_parquet(tmp_path / "large", override_num_blocks=3)
    assert [row for _, row, _ in rows(large)] == [57, 58]
    after_filter = rows(large.filter(lambda row: row["n"] == 0))
    assert [row[1:] for row in after_filter] == [(None, f"{text} at {{'n': 0}}")] * 2


@pytest.mark.expects_warnings("data.skipped_rows")
def test_on_error_skip_drops_and_lists_bad_input(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data.range(3).write_parquet(tmp_path / "out")
    (tmp_path / "out" / "zero.parquet").write_text("no parquet")
    (tmp_path / "a.csv").write_text("n,m\n1,2\n3\n5,6\n")
    (tmp_path / "a.json").write_text('{"n": 1}\n{"n"\n{"n": 5}\n')
    for source, total, row in (
        (data.read_parquet(tmp_path / "out", on_error="skip"), 3, None),
        (data.read_csv(tmp_path / "a.csv", on_error="skip"), {"sum(n)": 6, "sum(m)": 8}, 3),
        (data.read_json(tmp_path / "a.json", on_error="skip"), 6, 1),
    ):
        materialized = source.materialize()
        assert materialized.sum() == total
        (error,) = materialized.errors()
        assert (pathlib.Path(error["file"]).parent.parent in (tmp_path, tmp_path.parent), error["row"]) == (True, row)

    def inverse(row: dict[str, Any]) -> dict[str, Any]:
        return {"x": 2 // row["id"]}

    source = data.range(3)
    assert source.map(inverse, on_error="skip").take_all() == [{"x": 2}, {"x": 1}]
    assert source.filter(inverse, on_error="skip").count() == 2
    batches = source.map_batches(lambda batch: {"x": [2 // int(batch["id"][0])]}, batch_size=1, on_error="skip")
    assert len(batches.take_all()) == 2
    monkeypatch.setattr(data.DataContext.get_current(), "max_errored_blocks", 1)
    assert data.range(3, override_num_blocks=3).map(inverse).take_all() == [{"x": 2}, {"x": 1}]
    assert [entry["text"][:17] for entry in batches.errors()] == ["ZeroDivisionError"]
    with pytest.raises(ValueError, match="on_error must be 'raise' or 'skip'"):
        source.map(inverse, on_error="ignore")


def test_a_custom_datasource_is_read() -> None:
    class Letters(data.Datasource):
        def get_read_tasks(self, parallelism: int, *args: Any, **kwargs: Any) -> list[data.ReadTask]:
            return [data.ReadTask(lambda part=part: [{"n": [part]}, {"n": [part]}]) for part in range(parallelism)]

    source = data.read_datasource(Letters(), override_num_blocks=3)
    assert [row["n"] for row in source.iter_rows()] == [0, 0, 1, 1, 2, 2]
    assert source.stats().startswith("Operator 0 read: 3 tasks, 6 rows")


def test_the_status_line_shows_progress_and_is_erased(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    monkeypatch.setattr("zmesh.data._engine.execution.report.REFRESH_INTERVAL_S", 0.0)
    data.range(4).map(dict).sort("id").take_all()
    lines = capsys.readouterr().err.split("\r\x1b[K")
    assert any("map(dict): " in line for line in lines)
    assert all(line.endswith("\r") for line in lines if line)  # so that a task's output overwrites the status line
    assert lines[-1] == ""  # the line is erased at the end


def test_explain_and_stats_describe_the_operators(capsys: pytest.CaptureFixture[str]) -> None:
    source = data.range(10).map(dict).sort("id")
    source.explain()
    assert capsys.readouterr().out.splitlines() == ["sort(id)", "  +- map(dict)", "    +- range"]
    source.take_all()
    assert "map(dict): 2 tasks, 10 rows" in source.stats()
    half_cpu = data.range(10).map(dict, num_cpus=0.5)
    half_cpu.take_all()
    assert "map(dict): 4 tasks" in half_cpu.stats(), "as many as may run at once on 2 CPUs"


@pytest.mark.parametrize("kind", ["parquet", "csv"])
def test_only_the_needed_columns_are_read(kind: str, tmp_path: pathlib.Path, monkeypatch: Any) -> None:
    getattr(data.from_items([row | {"text": "long"} for row in ITEMS]), f"write_{kind}")(tmp_path / "year=7")
    source = getattr(data, f"read_{kind}")(tmp_path, concurrency=2)
    read: set[str] = set()
    with_extra = files.with_extra

    def record_columns(table: Any, file: Any) -> Any:
        read.update(kernels.as_table(table).column_names if len(table) else ())
        return with_extra(table, file)

    def columns_for(actual: Any, expected: Any) -> list[str]:
        assert actual == expected
        names = sorted(read)
        read.clear()
        return names

    monkeypatch.setattr(files, "with_extra", record_columns)
    assert columns_for(source.sum("n"), 45) == ["n"]
    assert columns_for(source.filter(expr="x > 3").count(), 3) == ["x"]
    twice = source.with_column("twice", col("n") * 2).filter(expr="kind == 'a'").limit(4)
    assert columns_for(twice.select_columns("twice").sum("twice"), 24) == ["kind", "n"]
    assert columns_for(source.with_column("n", col("x")).max("n"), 4.5) == ["x"]
    joined = source.join(data.from_items([{"n": 2, "price": 9}]), "inner", on=("n",)).groupby("kind").sum("price")
    expected = ["kind", "n"]
    assert columns_for(joined.take_all(), [{"kind": "a", "sum(price)": 9}]) == expected
    assert columns_for(len(twice.take(1)[0]), 6) == ["kind", "n", "text", "x"]
    assert [row["count()"] for row in source.groupby("year").count().take_all()] == [10]
    assert source.with_column("one", lit(1)).sum("one") == 10
    assert source.aggregate(agg.AggregateFn(lambda _: 0, None, "wide", lambda _, row: len(row))) == {"wide": 5}
    with pytest.raises(KeyError, match="did you mean 'text'"):
        source.sum("test")


def test_a_column_excluded_by_the_reader_cannot_be_selected(tmp_path: pathlib.Path) -> None:
    data.from_items(ITEMS).write_parquet(tmp_path)
    with pytest.raises(KeyError, match="no column 'x'"):
        data.read_parquet(tmp_path, columns=["n"]).select_columns("x").take_all()


def test_read_tasks_are_small_unless_they_feed_a_write_or_would_be_too_many(
    tmp_path: pathlib.Path, monkeypatch: Any
) -> None:
    (tmp_path / "in.txt").write_text(f"{'x' * 99}\n" * 320)  # estimated at 64,000 bytes in memory
    monkeypatch.setattr(executor, "PIECE_BYTES", 2000)
    monkeypatch.setattr(executor, "LARGE_PIECE_BYTES", 16_000)
    source = data.read_text(tmp_path / "in.txt")
    assert source.num_blocks() == 32
    source.write_parquet(tmp_path / "out")
    assert len(list((tmp_path / "out").iterdir())) == 4
    monkeypatch.setattr(files, "PIECES_MAX", 8)
    assert source.num_blocks() == 8


@pytest.mark.parametrize(("rows", "fraction", "test_rows"), [(100, 0.29, 29), (6, 0.25, 2)])
def test_a_fractional_test_size_is_rounded_up(rows: int, fraction: float, test_rows: int) -> None:
    assert data.range(rows).train_test_split(fraction)[1].count() == test_rows


def test_numpy_integers_are_accepted_as_counts() -> None:
    two: Any = np.int64(2)
    source = data.range(5, override_num_blocks=1)
    assert len(source.take(two)) == 2
    sizes = source.map_batches(lambda batch: {"size": [len(batch["id"])]}, batch_size=two, name="mine")
    assert [row["size"] for row in sizes.take_all()] == [2, 2, 1]
    assert [part.count() for part in source.train_test_split(two)] == [3, 2]
    assert [part.count() for part in source.split_at_indices(np.array([1, 3]))] == [1, 2, 2]


@pytest.mark.parametrize("has_function", [False, True])
@pytest.mark.parametrize("step", ["random_shuffle()", "random_sample(0.5).random_shuffle()", "randomize_block_order()"])
def test_a_random_step_that_a_dataset_uses_twice_runs_once(step, has_function):
    rows = eval(f"data.range(200, override_num_blocks=10).{step}")
    other = rows.map(lambda row: {"copy": row["id"]}) if has_function else rows.rename_columns({"id": "copy"})
    zipped = rows.zip(other).random_shuffle()
    runs = [zipped.zip(zipped.rename_columns({"id": "a", "copy": "b"})).take_all() for _ in range(2)]
    assert all(len({*row.values()}) == 1 for row in runs[0])
    assert runs[0] != runs[1]

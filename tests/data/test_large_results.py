"""Blocks and memory stay small when a tiny input, or a single key, expands to ten times the object store."""

from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest

import zmesh
from tests.data.memory_usage import growth_below

pytestmark = pytest.mark.slow  # pyarrow and polars are in the extra `libraries`, which CI installs for slow tests
pytest.importorskip("polars", reason="in the extra `data`")

from zmesh import data  # noqa: E402
from zmesh.data.expressions import col, lit  # noqa: E402

STORE_BYTES = 32 << 20
GROWTH_BYTES = 160 << 20  # half of the data; a fresh worker takes most of it for its imports
CELLS = 10_240
ROWS = 10 * STORE_BYTES // (8 * CELLS)  # 4,096, which `pairs` builds as 64 times 64


@pytest.fixture(scope="module", autouse=True)
def small_store() -> Iterator[None]:
    with zmesh.init("local", num_cpus=2, object_store_memory=STORE_BYTES):
        wide(10).sort("id").join(
            data.range(10), "inner"
        ).count()  # start the workers and load their imports before measuring
        yield


def filled(batch: dict[str, Any]) -> dict[str, Any]:
    return {"id": batch["id"], "cells": np.ones((len(batch["id"]), CELLS))}


def wide(rows: int = ROWS) -> Any:
    return data.range(rows).map_batches(filled, batch_size=16)


def one_key(source: Any) -> Any:
    return source.with_column("key", lit(7))


def all_rows(_: Any) -> Iterator[dict[str, Any]]:
    return ({"id": number, "cells": np.ones(CELLS)} for number in range(ROWS))


def all_batches(_: Any) -> Iterator[dict[str, Any]]:
    return (filled({"id": np.arange(start, start + 16)}) for start in range(0, ROWS, 16))


class AllBatches:
    def __call__(self, batch: Any) -> Iterator[dict[str, Any]]:
        return all_batches(batch)


def pairs() -> Any:
    numbers = one_key(data.range(64)).rename_columns({"id": "low"})
    return one_key(wide(64)).join(numbers, "inner", on="key").with_column("id", col("id") * 64 + col("low"))


IN_ORDER: dict[str, Callable[[], Any]] = {
    "flat_map of one row": lambda: data.range(1).flat_map(all_rows),
    "map_batches that yields": lambda: data.range(1).map_batches(all_batches),
    "a class that yields": lambda: data.range(1).map_batches(AllBatches, concurrency=1),
    "map_groups that yields": lambda: data.range(1).groupby("id").map_groups(all_batches),
    "whole blocks after flat_map": lambda: data.range(1).flat_map(all_rows).map_batches(dict),
    "sort after flat_map": lambda: data.range(1).flat_map(all_rows).sort("id"),
    "sort by one key": lambda: one_key(wide()).sort("key"),
    "zip of narrow and wide": lambda: data.range(ROWS).zip(wide()),
    "join of many with many": pairs,
}
IN_ANY_ORDER: dict[str, Callable[[], Any]] = {
    "join of many with a wide one": lambda: one_key(data.range(ROWS)).join(
        one_key(wide(1)).drop_columns("id"), "left_outer", on="key"
    ),
    "full join by one key": lambda: one_key(wide()).join(
        one_key(data.range(1)).drop_columns("id"), "full_outer", on="key"
    ),
}


@pytest.mark.parametrize("name", [*IN_ORDER, *IN_ANY_ORDER])
def test_output_of_ten_times_the_store_streams_in_small_blocks_and_bounded_memory(name: str) -> None:
    ids = []
    with growth_below(GROWTH_BYTES):
        for table in (IN_ORDER | IN_ANY_ORDER)[name]().iter_batches(batch_size=None, batch_format="pyarrow"):
            assert len(table) * 8 * CELLS <= table.nbytes <= STORE_BYTES / 4
            ids += table["id"].to_pylist()
    assert (ids if name in IN_ORDER else sorted(ids)) == list(range(ROWS))


@pytest.mark.parametrize(
    "plan",
    [
        lambda rows: rows.sort("id", boundaries=[5]),
        lambda rows: rows.repartition(1),
        lambda rows: rows.repartition(1, shuffle=True),
        lambda rows: one_key(rows).repartition(16, keys="key"),
    ],
)
def test_a_requested_block_that_the_store_cannot_hold_is_an_error(plan: Callable[[Any], Any]) -> None:
    with pytest.raises(ValueError, match="increase object_store_memory"):
        plan(wide(ROWS // 8)).materialize()


def test_a_batch_larger_than_the_store_is_split() -> None:
    materialized = data.range(ROWS // 8, override_num_blocks=1).map_batches(filled).materialize()
    assert [row["id"] for row in materialized.iter_rows()] == list(range(ROWS // 8))


def test_batches_yielded_by_one_call_are_written_in_order(tmp_path: Any) -> None:
    with growth_below(GROWTH_BYTES):
        data.range(1).map_batches(all_batches).write_parquet(tmp_path)
    assert [row["id"] for row in data.read_parquet(tmp_path, columns=["id"]).iter_rows()] == list(range(ROWS))


def test_a_many_to_many_join_does_not_run_far_ahead_of_its_consumer() -> None:
    joined = pairs()
    for _ in joined.iter_batches(batch_size=1):
        break
    assert sum(count.rows for count in joined._report.operators) < ROWS / 4

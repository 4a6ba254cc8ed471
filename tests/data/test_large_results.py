"""Operators that make ten times the store of little, or of one key: blocks stay small, and so does memory."""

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
ROWS = 10 * STORE_BYTES // (8 * CELLS)  # 64 times 64


@pytest.fixture(scope="module", autouse=True)
def small_store() -> Iterator[None]:
    with zmesh.init("local", num_cpus=2, object_store_memory=STORE_BYTES):
        wide(10).sort("id").join(data.range(10), "inner").count()  # workers start, and import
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
    "sort with few boundaries": lambda: wide().sort("id", boundaries=[5]),
    "repartition": lambda: wide().repartition(1),
    "repartition by one key": lambda: one_key(wide()).repartition(4, keys="key"),
    "zip of narrow and wide": lambda: data.range(ROWS).zip(wide()),
    "join of many with many": pairs,
}
IN_ANY_ORDER: dict[str, Callable[[], Any]] = {
    "repartition with shuffle": lambda: wide().repartition(1, shuffle=True),
    "join of many with a wide one": lambda: one_key(data.range(ROWS)).join(
        one_key(wide(1)).drop_columns("id"), "left_outer", on="key"
    ),
    "full join by one key": lambda: one_key(wide()).join(
        one_key(data.range(1)).drop_columns("id"), "full_outer", on="key"
    ),
}


@pytest.mark.parametrize("name", [*IN_ORDER, *IN_ANY_ORDER])
def test_ten_times_the_store_comes_in_small_blocks_and_little_memory(name: str) -> None:
    found = []
    with growth_below(GROWTH_BYTES):
        for table in (IN_ORDER | IN_ANY_ORDER)[name]().iter_batches(batch_size=None, batch_format="pyarrow"):
            assert len(table) * 8 * CELLS <= table.nbytes <= STORE_BYTES / 4
            found += table["id"].to_pylist()
    assert (found if name in IN_ORDER else sorted(found)) == list(range(ROWS))


def test_one_batch_that_is_larger_than_the_store_is_cut() -> None:
    made = data.range(ROWS // 8, override_num_blocks=1).map_batches(filled).materialize()
    assert [row["id"] for row in made.iter_rows()] == list(range(ROWS // 8))


def test_what_one_call_yields_is_written_in_its_order(tmp_path: Any) -> None:
    with growth_below(GROWTH_BYTES):
        data.range(1).map_batches(all_batches).write_parquet(tmp_path)
    assert [row["id"] for row in data.read_parquet(tmp_path, columns=["id"]).iter_rows()] == list(range(ROWS))


def test_a_slow_reader_stops_a_join_of_many_with_many() -> None:
    joined = pairs()
    for _ in joined.iter_batches(batch_size=1):
        break
    assert sum(count.rows for count in joined._report.operators) < ROWS / 4

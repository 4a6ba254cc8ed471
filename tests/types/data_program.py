"""A program over datasets in which type checkers know every value. It is checked, not run."""

import pathlib
import sqlite3
from collections.abc import Iterator
from typing import Any, assert_type

import numpy as np

import zmesh
from zmesh import data
from zmesh.data.aggregate import Mean, Sum
from zmesh.data.datatype import DataType
from zmesh.data.expressions import Expr, col

Row = dict[str, Any]
Arrays = dict[str, np.ndarray[Any, Any]]


def double(row: Row) -> Row:
    return {"id": 2 * row["id"]}


def repeat(row: Row, times: int) -> Iterator[Row]:
    yield from [row] * times


def identifier(row: Row) -> int:
    return int(row["id"])


class Model:
    def __init__(self, scale: float) -> None:
        self.scale = scale

    def __call__(self, batch: Arrays) -> Arrays:
        return {"score": batch["id"] * self.scale}


def correct(folder: pathlib.Path) -> None:
    rows = data.read_csv(folder, delimiter=";", column_types={"id": int}, include_paths=True, on_error="skip")
    assert_type(rows, data.Dataset)
    rows = rows.map(double, num_cpus=2).flat_map(repeat, fn_args=[2]).filter(expr=col("id") > 3)
    scores = rows.map_batches(Model, batch_size=64, concurrency=(1, 4), fn_constructor_args=[0.5], max_restarts=1)
    assert_type(col("id").cast(DataType.int64()).abs() + 1, Expr)
    assert_type(scores.groupby("id").aggregate(Sum("score"), Mean("score")), data.Dataset)
    assert_type(scores.join(data.range(5), "left_outer").take(3), list[Row])
    assert_type(scores.take_batch(5), Arrays)
    assert_type(scores.schema(), data.Schema | None)
    assert_type(scores.errors()[0]["row"], int | None)
    assert_type(zmesh.get(scores.to_numpy_refs()[0]), Arrays)
    for batch in scores.iter_batches(batch_size=8, drop_last=True):
        assert_type(batch, Arrays)
    for shard in scores.streaming_split(2, equal=True):
        assert_type(next(iter(shard.iter_batches())), Arrays)
        assert_type(shard.materialize(), data.MaterializedDataset)
    scores.write_parquet(folder, mode="overwrite", compression="zstd")
    scores.write_sql("INSERT INTO scores VALUES(?)", lambda: sqlite3.connect("scores.db"))


def mistakes(rows: data.Dataset) -> None:
    rows.map(identifier)  # type: ignore[arg-type]
    rows.map(double, num_cpus="2")  # type: ignore[arg-type]
    rows.map_batches(Model, batchsize=64)  # type: ignore[call-arg]
    rows.map_batches(Model, batch_format="arrow")  # type: ignore[arg-type]
    rows.join(rows, "left")  # type: ignore[arg-type]
    rows.iter_batches(batch_size="all")  # type: ignore[call-overload]
    rows.write_json("out", mode="replace")  # type: ignore[arg-type]
    rows.head()  # type: ignore[attr-defined]
    data.read_text("in", on_error="ignore")  # type: ignore[arg-type]
    data.read_parquet(5)  # type: ignore[arg-type]

"""Calls cached functions with datasets of every kind. It runs with any release, in a directory of its own.

Its argument is a key of `SOURCES`, or "other" for the remaining cases. It prints {case: result}. Each result is random,
so an equal one in a later run has come from the cache.
"""

import json
import sqlite3
import sys
import uuid
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from pyarrow import csv

import zmesh
from zmesh import data
from zmesh.data import aggregate, expressions
from zmesh.data.expressions import col, lit, udf

ROWS = [{"id": number, "kind": "ab"[number % 2], "price": number / 2, "tags": [number]} for number in range(6)]


def write_files():
    for folder in ("parquet/year=1", "parquet/year=2"):
        Path(folder).mkdir(parents=True, exist_ok=True)
        pq.write_table(pa.Table.from_pylist(ROWS), f"{folder}/a.parquet")
    Path("a.csv").write_text("id,kind,price\n1,a,2.5\n2,b,3.5\n")
    Path("a.json").write_text("".join(json.dumps(row) + "\n" for row in ROWS))
    for name in ("a.png", "a.xlsx"):
        Path(name).write_bytes(b"never read")
    np.save("a.npy", np.arange(3))


def same(value, *args, **kwargs):
    return value


def after(function, rows):
    function(rows)
    return rows


class Model:
    def __init__(self, scale=1):
        self.scale = scale

    def __call__(self, batch):
        return batch


class Letters(data.Datasource):
    def get_read_tasks(self, parallelism):
        return []


def connect():
    return sqlite3.connect("a.db")


SOURCES = {
    "range": lambda: data.range(10),
    "items": lambda: data.from_items(ROWS),
    "parquet": lambda: data.read_parquet("parquet"),
    "csv": lambda: data.read_csv("a.csv"),
    "json": lambda: data.read_json("a.json"),
}
OTHER_SOURCES = {
    "another range": lambda: data.range(11),
    "range in blocks": lambda: data.range(10, override_num_blocks=2),
    "range with parallelism": lambda: data.range(10, parallelism=3),
    "tensors": lambda: data.range_tensor(4, shape=(2, 2)),
    "values": lambda: data.from_items([1, 2, None]),
    "uneven rows": lambda: data.from_items([{"a": 1}, {"b": "x"}]),
    "uneven dicts": lambda: data.from_items([{"facts": {"a": 1}}, {"facts": {"a": 2, "b": "x"}}]),
    "arrays": lambda: data.from_items([{"a": np.ones(size)} for size in (1, 2)]),
    "arrow": lambda: data.from_arrow([pa.table({"a": [1, 2]}), pa.table({"a": [3]})]),
    "pandas": lambda: data.from_pandas(pd.DataFrame(ROWS)),
    "numpy": lambda: data.from_numpy(np.arange(6).reshape(3, 2)),
    "torch": lambda: data.from_torch([1, 2]),
    "refs": lambda: data.from_arrow_refs(zmesh.put(pa.table({"a": [1, 2]}))),
    "split": lambda: data.range(10, override_num_blocks=1).train_test_split(0.2)[0],
    "other split": lambda: data.range(10, override_num_blocks=1).train_test_split(0.2)[1].map(same),
    "parquet counted": lambda: after(data.Dataset.count, data.read_parquet("parquet")).limit(3),
    "parquet printed": lambda: after(repr, data.read_parquet("parquet", num_cpus=0.5)).limit(4),
    "parquet inspected": lambda: after(data.Dataset.schema, data.read_parquet("parquet")).drop_columns("kind"),
    "parquet run": lambda: after(data.Dataset.take, data.read_parquet("parquet")).limit(6),
    "parquet join": lambda: (
        data.read_parquet("parquet").join(data.read_parquet("parquet"), "inner").groupby("id").count()
    ),
    "parquet columns": lambda: data.read_parquet("parquet", columns=["id"], include_paths=True, num_cpus=0.5),
    "parquet filter": lambda: data.read_parquet("parquet", filter=pc.field("id") > 1, columns=["id"]),
    "parquet partition": lambda: data.read_parquet("parquet", partition_filter=lambda paths: paths[:1]),
    "parquet without partitions": lambda: data.read_parquet("parquet", partitioning=None, on_error="skip"),
    "parquet shuffled": lambda: data.read_parquet("parquet", shuffle=data.RandomSeedConfig(1), override_num_blocks=2),
    "csv printed": lambda: after(repr, data.read_csv("a.csv")).limit(4),
    "csv inspected": lambda: after(data.Dataset.schema, data.read_csv("a.csv")).limit(5),
    "csv counted": lambda: after(data.Dataset.count, data.read_csv("a.csv")).limit(6),
    "csv run": lambda: after(data.Dataset.take, data.read_csv("a.csv")).limit(7),
    "json inspected": lambda: after(data.Dataset.schema, data.read_json("a.json")).limit(5),
    "json counted": lambda: after(data.Dataset.count, data.read_json("a.json")).limit(6),
    "json run": lambda: after(data.Dataset.take, data.read_json("a.json")).limit(7),
    "csv options": lambda: data.read_csv("a.csv", delimiter=",", column_types={"id": str}, encoding="latin-1"),
    "csv Arrow options": lambda: data.read_csv("a.csv", read_options=csv.ReadOptions(skip_rows=1)),
    "json lines": lambda: data.read_json("a.json", lines=True),
    "text": lambda: data.read_text("a.csv"),
    "text encoding": lambda: data.read_text("a.csv", encoding="utf-8"),
    "binary": lambda: data.read_binary_files(["a.csv", "a.json"], include_paths=True),
    "images": lambda: data.read_images("a.png", size=(2, 2), mode="RGB"),
    "npy": lambda: data.read_numpy("a.npy"),
    "excel": lambda: data.read_excel("a.xlsx"),
    "sql": lambda: data.read_sql("select 1", connect),
    "datasource": lambda: data.read_datasource(Letters()),
    "strings": lambda: data.from_items(ROWS).filter(expr=col("kind").str.upper().str.strip().is_in(["A"])),
    "lists": lambda: data.from_items(ROWS).with_column("first", col("tags").list[0].abs() + col("price").abs()),
    "times": lambda: data.from_items(ROWS).with_column("day", col("id").cast("timestamp[s]").dt.floor("day")),
    "cases": lambda: data.range(3).with_column("x", expressions.when(col("id") > 1).then(1).otherwise(0)),
    "udf": lambda: data.range(3).with_column("x", udf()(same)(col("id"))),
}
METHODS = {
    "itself": lambda rows: rows,
    "map": lambda rows: rows.map(same),
    "lambda": lambda rows: rows.map(lambda row: {"id": row["id"] + 1}, on_error="skip", num_cpus=0.5),
    "arguments": lambda rows: rows.map(same, fn_args=[1], fn_kwargs={"a": 2}, concurrency=2),
    "flat_map": lambda rows: rows.flat_map(same),
    "filter": lambda rows: rows.filter(same),
    "filter text": lambda rows: rows.filter(expr="id > 1"),
    "filter expression": lambda rows: rows.filter(expr=(col("id") / 2 > 1) & ~col("id").is_null()),
    "map_batches": lambda rows: rows.map_batches(same, batch_size=4, batch_format="pandas"),
    "actors": lambda rows: rows.map_batches(Model, compute=data.ActorPoolStrategy(size=2), fn_constructor_args=(2,)),
    "with_column": lambda rows: rows.with_column("twice", col("id") * 2),
    "with_columns": lambda rows: rows.with_columns({"a": lit(1), "b": lit(2)}),
    "with_columns reversed": lambda rows: rows.with_columns({"b": lit(2), "a": lit(1)}),
    "add_column": lambda rows: rows.add_column("a", same),
    "select": lambda rows: rows.select_columns(["id"]),
    "drop": lambda rows: rows.drop_columns("id"),
    "rename": lambda rows: rows.rename_columns({"id": "key"}),
    "limit": lambda rows: rows.limit(2),
    "union": lambda rows: rows.union(rows, data.from_items([{"z": 1, "id": 2}])),
    "zip": lambda rows: rows.zip(rows.map(same)),
    "sample": lambda rows: rows.random_sample(0.5, seed=1),
    "shuffle": lambda rows: rows.random_shuffle(seed=1),
    "block order": lambda rows: rows.randomize_block_order(seed=1),
    "repartition": lambda rows: rows.repartition(2),
    "repartition by key": lambda rows: rows.repartition(2, keys="id"),
    "sort": lambda rows: rows.sort("id"),
    "sort descending": lambda rows: rows.sort("id", descending=True),
    "distinct": lambda rows: rows.distinct(),
    "groups": lambda rows: rows.groupby("id"),
    "count": lambda rows: rows.groupby("id").count(),
    "sum": lambda rows: rows.groupby("id").sum("id"),
    "sum of expression": lambda rows: rows.groupby("id").sum(col("id") + 1),
    "aggregate": lambda rows: rows.groupby(None).aggregate(aggregate.Mean("id"), aggregate.Quantile("id")),
    "map_groups": lambda rows: rows.groupby("id").map_groups(same),
    "join": lambda rows: rows.join(data.range(3), "inner"),
    "self join": lambda rows: rows.join(rows, "left_outer", on="id", right_suffix="_2").select_columns("id"),
    "pipeline": lambda rows: rows.filter(expr="id > 0").select_columns("id").map(same).sort("id").limit(3),
    "iterator": lambda rows: rows.iterator(),
    "in a dict": lambda rows: {"all": rows, "some": [rows.limit(1), rows]},
    "captured": lambda rows: lambda: rows,
    "global": lambda rows: eval("lambda: rows", {"__name__": "__main__", "rows": rows}),
    "named": lambda rows: rows.set_name("sales") or rows.limit(2),
}


def values(source):
    """Yield (case, value) for those that this release can build."""
    methods = {name: lambda method=method: method(SOURCES[source]()) for name, method in METHODS.items()}
    for name, make in (methods if source in SOURCES else SOURCES | OTHER_SOURCES).items():
        try:
            yield name, make()
        except AttributeError, TypeError:
            if zmesh.__version__ != "0.2.0":
                raise


@zmesh.remote(memo="memo")
def call(*values):
    return uuid.uuid4().hex


def main(source):
    if not Path("a.csv").exists():  # earlier releases hash the modification times of some files
        write_files()
    refs = {name: call.remote(value) for name, value in values(source)}
    refs["chain"] = call.remote(call.remote(data.range(5)))
    refs["hashed in the worker"] = call.remote(zmesh.remote(lambda: data.range(6).map(same)).remote())
    return {name: zmesh.get(ref) for name, ref in refs.items()}


if __name__ == "__main__":
    with zmesh.init("local", num_cpus=1):
        json.dump(main(sys.argv[1]), sys.stdout)

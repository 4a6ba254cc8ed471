"""What spares imports and memory gives the same as Arrow and polars do, and does spare them."""

import datetime
import pathlib
import subprocess
import sys
import types
from typing import Any

import numpy as np
import pytest

import zmesh

pytestmark = pytest.mark.slow  # pyarrow and polars are in the extra `libraries`, which CI installs for slow tests
pl = pytest.importorskip("polars", reason="in the extra `data`")

import pyarrow as pa  # noqa: E402

from zmesh.data import plan  # noqa: E402
from zmesh.data.engine import blocks, joins, kernels  # noqa: E402
from zmesh.data.engine.imports import memory, without_pandas  # noqa: E402

LISTS: list[list[Any]] = [
    [], [None, None], [1, -(2**63), 2**63 - 1], [None, *range(20)], [1.5, float("inf"), None], [1, 2.5],
    [True, False] * 9, [None, True], ["", "a", "bc"], ["ä", None, "\0€", "x"], [b"", None, b"\xff"],
    [datetime.date(1, 1, 1), None, datetime.date(2026, 2, 3)], [datetime.datetime(2026, 2, 3)], [[1], None],
    [np.float32(1.5)], [np.int64(1), np.int64(2)], [np.uint8(1), None], [np.timedelta64(1, "s")],
]  # fmt: skip
ARRAYS = [
    *(np.arange(11).astype(code) for code in (*without_pandas.NUMBERS, "?", "U", "S", "M8[s]")),
    np.arange(12)[::-3], np.arange(0), np.array([], "U"), np.ma.array([1, 2], mask=[True, False]),
]  # fmt: skip


@pytest.mark.parametrize("values", [*LISTS, *ARRAYS], ids=lambda values: ascii(values)[:40])
def test_arrays_are_those_of_arrow_both_ways(values: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(without_pandas, "sys", types.SimpleNamespace(modules={}))  # as in a process without pandas
    made = without_pandas.array(values)
    made.validate(full=True)
    assert made.equals(pa.array(values))
    for part in (made, made[1:], made[9:11]):
        ours, theirs = without_pandas.to_numpy(part), part.to_numpy(zero_copy_only=False)
        assert (ours.dtype, repr(ours.tolist())) == (theirs.dtype, repr(theirs.tolist()))
        assert ours.flags.writeable == theirs.flags.writeable
    table = pa.table({"a": made})
    assert memory.size_of(table) == table.nbytes


def test_floats_with_nulls_keep_their_width() -> None:
    assert without_pandas.to_numpy(pa.array([1, None], pa.float32())).dtype == "float32"


def test_tensors_are_those_of_arrow() -> None:
    values = np.arange(24).reshape(2, 3, 4).transpose(0, 2, 1)
    made = blocks.column(values, "a", "test")
    assert made.equals(pa.FixedShapeTensorArray.from_numpy_ndarray(np.ascontiguousarray(values)))


@pytest.mark.parametrize("how", ["inner", "left_outer"])
@pytest.mark.parametrize(
    ("dtype", "least"), [("int32", -3), ("int32", 2**31 - 9), ("int64", -(2**63)), ("int64", 2**63 - 9)]
)
def test_a_join_by_ids_gives_what_polars_does(
    how: str, dtype: str, least: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    ends = np.iinfo(dtype)
    keys = [least + 8, None, least + 1, least, ends.min, ends.max, least + 8, 77, least + 5]
    left = pa.table({"key": pa.array(keys, dtype), "id": range(9)})
    right = pa.table({"id": pa.array([least + 5, least, least + 8], dtype), "name": ["a", None, "c"]})
    join = joins.Join(how, ["key"], ["id"], (None, None), 1 << 20)
    monkeypatch.setattr(joins, "STREAMED_ROWS", 4)

    def joined() -> list[Any]:
        sides = [(one, other) for one in (left, left[:0]) for other in (right, right.select(["id"]))]
        return [blocks.unite([*map(kernels.as_table, join.of(*pair))]) for pair in sides]

    with monkeypatch.context() as patch:
        patch.delattr(joins, "_joining")
        by_ids = joined()
    monkeypatch.setattr(joins.Ids, "of", lambda *_: None)
    assert by_ids == joined()


@pytest.mark.parametrize("keys", [[1, 2, 2], [1, None], [0, 1000], [1.0, 2.0], ["1"], []])
def test_keys_are_no_ids_if_they_repeat_or_are_far_apart_or_no_whole_numbers(keys: list[Any]) -> None:
    assert joins.Ids.of(pl.DataFrame({"key": keys}), "key") is None


class Model:
    def __call__(self, batch: Any) -> Any:
        return batch


@pytest.mark.parametrize(
    ("options", "cpus", "chains"),
    [({"concurrency": 2}, 2, 1), ({}, 8, 1), ({"concurrency": 2}, 3, 2), ({"concurrency": 2, "num_gpus": 1}, 2, 2)],
)
def test_only_actors_that_take_all_cpus_read_for_themselves(options: dict[str, Any], cpus: int, chains: int) -> None:
    node = zmesh.data.range(10).map_batches(Model, batch_size=2, **options)._node
    assert len(plan.fuse(node, cpus)[1]) == chains


def test_tasks_read_for_actors_if_the_rows_of_the_source_are_not_known(tmp_path: pathlib.Path) -> None:
    (tmp_path / "a.txt").write_text("a\n")
    assert len(plan.fuse(zmesh.data.read_text(tmp_path).map_batches(Model)._node, 2)[1]) == 2


PROGRAM = """
import datetime, sys
import numpy, zmesh
from zmesh.data.expressions import col

def heavy(batch=None):
    names = [name for name in ("pandas", "polars", "pyarrow.compute", "pyarrow.parquet") if name in sys.modules]
    return {"names": [" ".join(names)]}

zmesh.init("local", num_cpus=1)
few = zmesh.data.from_items([{"id": n, "text": "ab"[n % 2], "day": datetime.date(2026, 1, 1 + n)} for n in range(9)])
print(zmesh.data.range(9).map_batches(heavy).take(1)[0]["names"], "|", heavy()["names"][0])
few.write_parquet(sys.argv[1])
read = zmesh.data.read_parquet(sys.argv[1])
late = read.filter(expr=col("day") > datetime.date(2026, 1, 2)).with_column("day", col("id") * 2)
late = late.map_batches(lambda batch: batch | {"cells": numpy.ones((len(batch["id"]), 2, 2))}).drop_columns("cells")
found = late.join(zmesh.data.range(5), "inner").random_shuffle().sort("id").groupby("text").sum("day")
print(found.take_all(), found.count())
print(found.map_batches(heavy).take(1)[0]["names"], "|", heavy()["names"][0])
"""


def test_a_run_imports_only_the_packages_that_it_needs(tmp_path: pathlib.Path) -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM, tmp_path], capture_output=True, text=True, check=False)
    assert done.stdout.splitlines() == [
        " | ",
        "[{'text': 'a', 'sum(day)': 12}, {'text': 'b', 'sum(day)': 6}] 2",
        "polars pyarrow.compute pyarrow.parquet | pyarrow.compute pyarrow.parquet",
    ], done.stderr

"""The shortcuts that avoid imports and save memory take effect, and give the same results as Arrow and polars."""

import datetime
import pathlib
import subprocess
import sys
from typing import Any

import numpy as np
import pytest

import zmesh

pytestmark = pytest.mark.slow  # pyarrow and polars are in the extra `libraries`, which CI installs for slow tests
pl = pytest.importorskip("polars", reason="in the extra `data`")

import pyarrow as pa  # noqa: E402
from pyarrow import parquet  # noqa: E402

from zmesh.data._engine.base import allocators  # noqa: E402
from zmesh.data._engine.computation import joins, kernels  # noqa: E402
from zmesh.data._engine.computation.queries import computed  # noqa: E402
from zmesh.data._engine.conversion import arrow_numpy  # noqa: E402
from zmesh.data._engine.conversion.block_builder import build_column  # noqa: E402
from zmesh.data._engine.execution.dependencies import needs_pandas  # noqa: E402
from zmesh.data._engine.optimizer import fuse  # noqa: E402
from zmesh.data._engine.optimizer.pushdown import optimize  # noqa: E402
from zmesh.data._engine.tables.schemas import concat_tables  # noqa: E402
from zmesh.data.expressions import col  # noqa: E402

LISTS: list[list[Any]] = [
    [], [None, None], [1, -(2**63), 2**63 - 1], [None, *range(20)], [1.5, float("inf"), None], [1, 2.5],
    [True, False] * 9, [None, True], ["", "a", "bc"], ["ä", None, "\0€", "x"], [b"", None, b"\xff"],
    [datetime.date(1, 1, 1), None, datetime.date(2026, 2, 3)], [datetime.datetime(2026, 2, 3)], [[1], None],
    [np.float32(1.5)], [None, 1.5], [np.int64(1), np.int64(2)], [np.uint8(1), None], [np.timedelta64(1, "s")],
]  # fmt: skip
ARRAYS = [
    *(np.arange(11).astype(code) for code in (*arrow_numpy.NUMBERS, "?", "U", "S", "M8[s]")),
    np.arange(12)[::-3], np.arange(0), np.array([], "U"), np.ma.array([1, 2], mask=[True, False]),
]  # fmt: skip


@pytest.mark.parametrize("values", [*LISTS, *ARRAYS], ids=lambda values: ascii(values)[:40])
def test_numpy_conversions_agree_with_arrow_in_both_directions(values: Any) -> None:
    array = arrow_numpy.array(values)
    array.validate(full=True)
    assert array.equals(pa.array(values))
    for part in (array, array[1:], array[9:11]):
        ours, theirs = arrow_numpy.to_numpy(part), part.to_numpy(zero_copy_only=False)
        assert (ours.dtype, repr(ours.tolist())) == (theirs.dtype, repr(theirs.tolist()))
        assert ours.flags.writeable == theirs.flags.writeable
    table = pa.table({"a": array})
    assert allocators.size_of(table) == table.nbytes


@pytest.mark.parametrize("values", [["a\0b", "\0c", ""], [b"a\0b", b"\0c", b""]])
def test_numpy_strings_and_bytes_are_not_cut_at_a_zero_byte(values):
    assert arrow_numpy.array(np.array(values)).to_pylist() == values
    assert arrow_numpy.array(list(np.array(values))).to_pylist() == values


def test_floats_with_nulls_keep_their_width() -> None:
    assert arrow_numpy.to_numpy(pa.array([1, None], pa.float32())).dtype == "float32"


def test_tensor_columns_agree_with_arrow() -> None:
    values = np.arange(24).reshape(2, 3, 4).transpose(0, 2, 1)
    column = build_column(values, "a", "test")
    assert column.equals(pa.FixedShapeTensorArray.from_numpy_ndarray(np.ascontiguousarray(values)))


@pytest.mark.parametrize("how", ["inner", "left_outer"])
@pytest.mark.parametrize(
    ("dtype", "base"), [("int32", -3), ("int32", 2**31 - 9), ("int64", -(2**63)), ("int64", 2**63 - 9)]
)
def test_a_bitmap_join_agrees_with_polars(how: str, dtype: str, base: int, monkeypatch: pytest.MonkeyPatch) -> None:
    limits = np.iinfo(dtype)
    keys = [base + 8, None, base + 1, base, limits.min, limits.max, base + 8, 77, base + 5]
    left = pa.table({"key": pa.array(keys, dtype), "id": range(9)})
    right = pa.table({"id": pa.array([base + 5, base, base + 8], dtype), "name": ["a", None, "c"]})
    join = joins.Join(how, ["key"], ["id"], (None, None), 1 << 20)
    monkeypatch.setattr(joins, "STREAMED_ROWS", 4)

    def joined() -> list[Any]:
        sides = [
            (left_side, right_side)
            for left_side in (left, left.drop_null(), left[:0])
            for right_side in (right, right.select(["id"]))
        ]
        return [concat_tables([*map(kernels.as_table, computed(join.run(*pair)))]) for pair in sides]

    with_bitmap = joined()
    monkeypatch.setattr(joins, "_is_among", lambda *_: None)
    assert with_bitmap == joined()


class Model:
    def __call__(self, batch: Any) -> Any:
        return batch


@pytest.mark.parametrize(
    ("options", "cpus", "chains"),
    [({"concurrency": 2}, 2, 1), ({}, 8, 1), ({"concurrency": 2}, 3, 2), ({"concurrency": 2, "num_gpus": 1}, 2, 2)],
)
def test_reads_are_fused_into_actors_only_if_those_take_all_cpus(
    options: dict[str, Any], cpus: int, chains: int
) -> None:
    node = zmesh.data.range(10).map_batches(Model, batch_size=2, **options)._node
    assert len(fuse(node, cpus)[1]) == chains


def test_reads_are_not_fused_into_actors_if_the_row_count_is_unknown(tmp_path: pathlib.Path) -> None:
    (tmp_path / "a.txt").write_text("a\n")
    assert len(fuse(zmesh.data.read_text(tmp_path).map_batches(Model)._node, 2)[1]) == 2


def test_pandas_is_preloaded_only_for_plans_that_convert_non_numeric_values(tmp_path):
    def is_needed(dataset):
        source, chains = fuse(optimize(dataset._node), 2)
        return needs_pandas(source, [step for chain in chains for step in chain.steps])

    table = pa.table({"id": [1], "text": ["a"]})
    parquet.write_table(table, tmp_path / "a.parquet")
    (tmp_path / "a.csv").write_text("id\n1\n")
    numbers, mixed = zmesh.data.range(1), zmesh.data.read_parquet(tmp_path / "a.parquet")
    without_pandas = [
        numbers.map_batches(dict),
        mixed.filter(expr=col("id").is_in([1, 2.5, None])).sort("text"),
        mixed.map_batches(dict, batch_format="pyarrow"),
        mixed.select_columns("id").map_batches(dict),
        zmesh.data.read_csv(tmp_path / "a.csv").filter(bool).sort("id"),
    ]
    with_pandas = [
        numbers.map(dict),
        numbers.map_batches(dict, batch_format="pandas"),
        mixed.map_batches(dict),
        mixed.filter(expr=col("text") == "a"),
        zmesh.data.from_arrow(table).map_batches(dict),
        zmesh.data.read_parquet(tmp_path / "a.parquet", include_paths=True),
        zmesh.data.read_csv(tmp_path / "a.csv").map_batches(dict),
        zmesh.data.read_text(tmp_path / "a.csv"),
    ]
    assert [*map(is_needed, without_pandas)] == [False] * len(without_pandas)
    assert [*map(is_needed, with_pandas)] == [True] * len(with_pandas)


PROGRAM = """
import sys
import numpy, zmesh
from zmesh.data.expressions import col

def heavy(batch=None):
    return {name: [name in sys.modules] for name in ("pandas", "polars", "pyarrow.compute", "pyarrow.parquet")}

def show(dataset):
    in_worker = dataset.map_batches(heavy).take(1)[0]
    print(*filter(in_worker.get, in_worker), "|", *(name for name, (loaded,) in heavy().items() if loaded))

zmesh.init("local", num_cpus=1)
show(zmesh.data.range(9))
read = zmesh.data.read_parquet(sys.argv[1])
late = read.filter(expr=col("day") > 2).with_column("day", col("id") * 2)
late = late.map_batches(lambda batch: batch | {"cells": numpy.ones((len(batch["id"]), 2, 2))}).drop_columns("cells")
found = late.join(zmesh.data.range(5), "inner").random_shuffle().sort("id").groupby("odd").sum("day")
print(found.take_all(), found.count())
show(found)
"""


def test_a_numeric_run_imports_only_the_packages_that_it_needs(tmp_path: pathlib.Path) -> None:
    rows = [{"id": n, "odd": n % 2, "day": 1 + n} for n in range(9)]
    parquet.write_table(pa.Table.from_pylist(rows), tmp_path / "a.parquet")
    process = subprocess.run([sys.executable, "-c", PROGRAM, tmp_path], capture_output=True, text=True, check=False)
    assert process.stdout.splitlines() == [
        "|",
        "[{'odd': 0, 'sum(day)': 12}, {'odd': 1, 'sum(day)': 6}] 2",
        "polars pyarrow.compute pyarrow.parquet | pyarrow.compute pyarrow.parquet",
    ], process.stderr

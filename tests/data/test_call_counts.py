"""Generated plans call each function once for each row, batch or group, and give the rows of a serial program.

To try other seeds: `ZMESH_SEEDS=100:2000 pytest tests/data/test_call_counts.py -m ''`.
"""

import json
import os
import random
import time
from collections import Counter

import pytest

pq = pytest.importorskip("pyarrow.parquet", reason="in the extra `data`")

import pyarrow as pa  # noqa: E402

import zmesh  # noqa: E402
from zmesh import data  # noqa: E402
from zmesh.data.expressions import col, udf  # noqa: E402

QUICK_SEEDS = 6
SEEDS = [
    pytest.param(seed, marks=[pytest.mark.slow] * (seed >= QUICK_SEEDS))
    for seed in range(*map(int, os.environ.get("ZMESH_SEEDS", "0:40").split(":")))
]
KINDS = ("map", "filter", "flat_map", "batches", "batches", "block", "groups", "async", "class", "expression")


@pytest.fixture(scope="module", autouse=True)
def mesh():
    with zmesh.init("local", num_cpus=3):
        yield


def recorder(log, step, seconds, is_slow, is_rare):
    """Return a function that logs a call, as a request or an INSERT would. It also has a list that rarely changes."""
    rare = []

    def record(ids):
        ids = [int(number) for number in ids]
        time.sleep(seconds * any(map(is_slow, ids)))
        rare.extend(filter(is_rare, ids))
        with open(log, "a") as file:
            file.write(f"{json.dumps([step, ids])}\n")
        return ids

    return record


def add_step(kind, dataset, ids, record, rng):
    """Return the dataset with one more step, and the IDs that it then has."""
    if kind == "map":
        return dataset.map(lambda row: {"id": record([row["id"]])[0] + 1}), [n + 1 for n in ids]
    if kind == "filter":
        return dataset.filter(lambda row: record([row["id"]])[0] % 5 > 0), [n for n in ids if n % 5]
    if kind == "flat_map":
        mapped = dataset.flat_map(lambda row: [{"id": 2 * n + k} for n in record([row["id"]]) for k in range(n % 3)])
        return mapped, [2 * n + k for n in ids for k in range(n % 3)]
    if kind in ("batches", "block"):
        size = rng.choice((1, 3, 4)) if kind == "batches" else None
        return dataset.map_batches(lambda batch: {"id": record(batch["id"])}, batch_size=size), ids
    if kind == "groups":
        grouped = dataset.with_column("key", col("id") // 2).groupby("key")
        batch_format = rng.choice(("numpy", "pandas"))
        return grouped.map_groups(lambda group: {"id": sorted(record(group["id"]))}, batch_format=batch_format), ids
    if kind == "async":

        async def request(row):
            return {"id": record([row["id"]])[0]}

        return dataset.map(request), ids
    if kind == "class":

        class Model:
            def __call__(self, batch):
                return {"id": record(batch["id"])}

        return dataset.map_batches(Model, batch_size=2, concurrency=2), ids
    return dataset.filter(expr=col("id") >= 3), [n for n in ids if n >= 3]


def source(rng, folder, rows):
    kind = rng.choice(("range", "csv", "parquet", "small files", "sorted"))
    print(kind, rows)
    if kind == "range":
        return data.range(rows)
    if kind == "sorted":
        return data.range(rows).sort("id")
    folder.mkdir()
    if kind == "parquet":
        pq.write_table(pa.table({"id": range(rows)}), folder / "rows.parquet", row_group_size=rng.choice((7, 1000)))
        return data.read_parquet(folder)
    for number, part in enumerate(parts_of(rows, kind)):
        (folder / f"{number:03}.csv").write_text("".join(f"{line}\n" for line in ("id", *part)))
    return data.read_csv(folder)


def parts_of(rows, kind):
    size = 5 if kind == "small files" else rows
    return [range(start, min(rows, start + size)) for start in range(0, rows, size)]


def run_plan(seed, folder, seconds):
    """Check a generated plan, and return its blocks and the inputs of its calls."""
    rng, log = random.Random(seed), folder / "calls.log"
    folder.mkdir()
    ids = list(range(rng.choice((40, 90, 150))))
    dataset, inputs = source(rng, folder / "in", len(ids)), {}
    for step, kind in enumerate(rng.choices(KINDS, k=rng.randint(1, 4))):
        middle = ids[len(ids) // 2]
        is_slow = rng.choice([bool, bool, middle.__le__, middle.__gt__, lambda n: n % 9 == 0, lambda n: False])
        record = recorder(log, step, seconds, is_slow, ids[len(ids) * 3 // 4].__le__)
        print(kind)
        inputs |= {} if kind == "expression" else {step: ids}
        dataset, ids = add_step(kind, dataset, ids, record, rng)
    if rng.random() < 0.3:
        dataset.write_parquet(folder / "out")
        tables = [pq.read_table(path) for path in sorted((folder / "out").iterdir())]
    else:
        tables = zmesh.get(dataset.to_arrow_refs())
    blocks = [table["id"].to_pylist() for table in tables if len(table)]
    calls = sorted(map(json.loads, log.read_text().splitlines())) if inputs else []
    called = Counter((step, number) for step, numbers in calls for number in numbers)
    assert called == Counter((step, number) for step, numbers in inputs.items() for number in numbers)
    assert [number for block in blocks for number in block] == ids
    return blocks, calls


@pytest.mark.parametrize("seed", SEEDS)
def test_slow_functions_get_the_calls_and_give_the_blocks_of_fast_ones(seed, tmp_path):
    assert run_plan(seed, tmp_path / "slow", 0.012) == run_plan(seed, tmp_path / "fast", 0.0)


@pytest.mark.parametrize("seed", SEEDS)
def test_rows_are_called_once_when_blocks_fill_up(seed, tmp_path, monkeypatch):
    monkeypatch.setattr(data.DataContext.get_current(), "target_max_block_size", 100 + 50 * (seed % 5))
    monkeypatch.setattr("zmesh.data._engine.execution.pipeline.CUTOFF_S", 0.002)
    monkeypatch.setattr("zmesh.data._engine.execution.handover.CUTOFF_S", 0.002)
    monkeypatch.setattr("zmesh.data._engine.execution.handover.PART_MIN_S", 0.01)
    run_plan(seed, tmp_path / "plan", 0.001)


def test_the_function_of_an_expression_is_not_called_with_guessed_types(tmp_path):
    log = tmp_path / "calls.log"
    (tmp_path / "rows.csv").write_text("id\n" + "1000000\n" * 400_000 + "0.5\n")

    @udf()
    def logged(values):
        with open(log, "a") as file:
            file.write(f"{len(values)}\n")
        return values

    data.read_csv(tmp_path / "rows.csv").with_column("copy", logged(col("id"))).materialize()
    assert sum(map(int, log.read_text().split())) == 400_001

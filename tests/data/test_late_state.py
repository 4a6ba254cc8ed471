"""A function whose variables first change while calls are being shared gives the result of a run without help.

To try other seeds: `ZMESH_SEEDS=100:400 pytest tests/data/test_late_state.py -m ''`.
"""

import array
import functools
import itertools
import os
import random
import time
from collections import Counter

import pytest

pytest.importorskip("pyarrow", reason="in the extra `data`")

import numpy as np

import zmesh
from zmesh import data
from zmesh._api import internal
from zmesh._runtime.session.session import get_current
from zmesh.data._engine.execution.settings import RunSettings
from zmesh.data._engine.formats import bundles

pytestmark = pytest.mark.slow

SEEDS = range(*map(int, os.environ.get("ZMESH_SEEDS", "0:24").split(":")))
ROWS = 240


@pytest.fixture(scope="module", autouse=True)
def mesh():
    with zmesh.init("local", num_cpus=3):
        yield


@pytest.fixture
def files(tmp_path, monkeypatch):
    """One piece, with a table for every three rows."""
    monkeypatch.setattr(bundles, "FILES_MAX", 1)
    monkeypatch.setattr(data.DataContext.get_current(), "target_max_block_size", 100_000)
    (tmp_path / "rows").mkdir()
    for start in range(0, ROWS, 3):
        (tmp_path / "rows" / f"{start:03}.csv").write_text(f"id\n{start}\n{start + 1}\n{start + 2}")
    return data.read_csv(tmp_path / "rows", override_num_blocks=1)


def in_a_list():
    seen = []
    return lambda: seen.append(None) or len(seen)


def in_a_global():
    namespace = {"__name__": "__main__"}
    exec("count = 0\ndef increase():\n    global count\n    count += 1\n    return count", namespace)
    return namespace["increase"]


def in_an_array():
    seen = array.array("b")
    return lambda: seen.append(0) or len(seen)


def in_an_iterator():
    numbers = itertools.count(1)
    return lambda: next(numbers)


def in_a_class():
    class Counts:
        calls = 0

    return lambda: setattr(Counts, "calls", Counts.calls + 1) or Counts.calls


def behind_a_cache():
    numbers = itertools.count(1)
    return functools.lru_cache(maxsize=0)(lambda: next(numbers))


UNDOABLE, LASTING = [in_a_list, in_a_global, in_a_class], [in_an_array, in_an_iterator, behind_a_cache]


def add_step(dataset, name, batch_size, seconds=0.0, counter=None, first_id=0):
    """Add a column. From `first_id` on, it has the numbers from `counter`."""

    def cell(number):
        time.sleep(seconds)
        return counter() if counter and number >= first_id else 0

    if batch_size is None:
        return dataset.map(lambda row: row | {name: cell(row["id"])})
    return dataset.map_batches(lambda batch: batch | {name: [*map(cell, batch["id"])]}, batch_size=batch_size)


def ending_a_block(dataset, last_id):
    return dataset.map(lambda row: row | {"data": bytes(100_000 * (row["id"] == last_id)), "pid": os.getpid()})


def blocks_of(dataset):
    """Return the blocks, and whether they come from several workers. Nothing binds a piece to one."""
    tables = zmesh.get(dataset.to_arrow_refs())
    pids = {table["pid"][0].as_py() for table in tables}
    return [table.drop_columns(["data", "pid"]).to_pydict() for table in tables], len(pids) > 1


def blocks_of_one_worker(dataset):
    for _ in range(5):
        blocks, has_moved = blocks_of(dataset.map(lambda row, _: row, fn_args=[os.urandom(8)]))  # with fresh state
        if not has_moved:
            return blocks
    pytest.fail("the second block was always computed by another worker")


def counted_from_one(block):
    counts = {name: cells for name, cells in block.items() if name != "id"}
    offset = min((count for cells in counts.values() for count in cells if count), default=1) - 1
    return block | {name: [count and count - offset for count in cells] for name, cells in counts.items()}


def serial_blocks_of(dataset):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(RunSettings, "may_use_idle_workers", False)
        return blocks_of(dataset)[0]


@pytest.mark.parametrize("seed", SEEDS)
def test_generated_plans_have_their_serial_result(seed, files):
    rng = random.Random(seed)
    count, first_id = rng.randint(1, 3), rng.randrange(60, 200)
    slow, counter = rng.randrange(count), rng.choice(UNDOABLE + LASTING)()
    counting = rng.sample(range(count), min(count, rng.choice([1, 1, 2])))
    for number in range(count):
        own = counter if number in counting else None
        files = add_step(files, str(number), rng.choice([None, 1, 4]), 0.004 * (number == slow), own, first_id)
    dataset = ending_a_block(files, rng.choice([-1, first_id - 20, first_id - 2, first_id, first_id + 10]))
    expected = serial_blocks_of(dataset)
    for blocks, has_moved in map(blocks_of, [dataset] * 3):
        if blocks == expected or (has_moved and blocks == [*map(counted_from_one, expected)]):
            return
        assert has_moved, (blocks, expected)  # the new worker may have got calls that the old one has counted
    pytest.fail(f"{blocks} != {expected}")


@pytest.mark.parametrize("create", UNDOABLE)
@pytest.mark.parametrize("batch_size", [None, 3])
def test_a_change_beyond_a_block_keeps_the_state_of_other_steps(create, batch_size, files):
    numbered = add_step(files, "number", None, counter=in_a_global())
    counted = add_step(numbered, "count", batch_size, counter=create(), first_id=150)
    blocks = blocks_of_one_worker(ending_a_block(add_step(counted, "slow", None, 0.01), 110))
    assert [number for block in blocks for number in block["number"]] == [*range(1, ROWS + 1)]
    assert [count for block in blocks for count in block["count"]] == [0] * 149 + [*range(ROWS - 149)]


@pytest.mark.parametrize("last_id", [70, 100, 160])
def test_a_variable_that_returns_to_its_first_value_is_not_undone(last_id, files):
    def next_shard():
        state["shard"] = (state["shard"] + 1) % 16
        return state["shard"]

    state = {"shard": 0}
    sharded = add_step(files, "shard", None, counter=next_shard)
    blocks = blocks_of_one_worker(ending_a_block(add_step(sharded, "slow", None, 0.006), last_id))
    assert [shard for block in blocks for shard in block["shard"]] == [number % 16 for number in range(1, ROWS + 1)]


def test_a_call_that_has_failed_only_because_it_ran_out_of_turn_is_repeated():
    def slow(batch):
        time.sleep(0.01)
        return batch | {"value": [known["key"] if batch["id"][0] >= 102 else 0]}

    def learn(batch):
        known.update({"key": 7} if batch["id"][0] == 100 else {})
        return batch

    known = {}
    rows = data.range(200, override_num_blocks=1).map_batches(slow, batch_size=1).map_batches(learn, batch_size=1)
    assert [row["value"] for row in rows.take_all()] == [0] * 102 + [7] * 98


def test_the_next_block_keeps_the_state_of_a_second_run(files):
    def learn(batch):
        known.extend(batch["id"][batch["id"] == 100])
        return batch

    known = []
    counted = add_step(files, "known", 1, 0.01, counter=lambda: len(known)).map_batches(learn, batch_size=1)
    blocks = blocks_of_one_worker(ending_a_block(counted, 120))
    assert [count for block in blocks for count in block["known"]] == [0] * 101 + [1] * (ROWS - 101)


def test_a_helper_whose_own_task_has_changed_a_large_array_stays():
    def count(row):
        counts[0] += row["id"] < 200
        time.sleep(0.005 if row["id"] < 200 else 0.03)
        return {"pid": os.getpid()}

    counts = np.zeros(20_000)
    pids = {row["pid"] for row in data.range(300, override_num_blocks=3).map(count).take_all()}
    for pid in pids:
        os.kill(pid, 0)


@pytest.mark.parametrize("options", [{}, {"scheduling_strategy": "SPREAD"}])
def test_a_second_run_is_in_another_worker_and_uses_no_retry(options, tmp_path):
    @zmesh.remote(**options)
    def run(numbers):
        with open(tmp_path / "runs", "a") as file:
            print(os.getpid(), file=file)
        assert not get_current().core.thief.running.attempt
        return sum(numbers) if internal.is_second_run() else internal.request_second_run()

    assert zmesh.get([run.remote(zmesh.put(np.ones(100_000))) for _ in range(2)]) == [100_000] * 2
    pids = Counter((tmp_path / "runs").read_text().split())
    assert pids.total() == 4
    assert len(pids) >= 3

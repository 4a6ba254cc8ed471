"""A task with a slow function hands over the rows that have not started."""

import os
import time

import numpy as np
import pytest

pytest.importorskip("pyarrow", reason="in the extra `data`")

import zmesh
from tests.until import until
from zmesh import data
from zmesh.util.state import list_actors

pytestmark = pytest.mark.slow


def slowly(rows):
    time.sleep(0.1)
    return {"pid": os.getpid()} if np.isscalar(rows["id"]) else {"pid": [os.getpid()]}


@pytest.fixture(scope="module", autouse=True)
def mesh():
    with zmesh.init("local", num_cpus=3):
        yield


@pytest.fixture
def table(tmp_path):
    (tmp_path / "todo.csv").write_text("\n".join(["id", *map(str, range(150))]))
    return data.read_csv(tmp_path / "todo.csv")


@pytest.mark.parametrize(
    "plan",
    [
        lambda table: table.map(slowly),
        lambda table: table.sort("id").map_batches(slowly, batch_size=1),
        lambda table: table.groupby("id").map_groups(slowly),
        lambda table: table.limit(150).filter(lambda row: True).map(slowly),
        lambda table: table.join(table, "inner", num_partitions=1, on=("id",)).map(slowly),
        lambda table: table.map_batches(dict, batch_size=1).map_batches(slowly, batch_size=1),
        lambda table: table.flat_map(lambda row: (yield slowly(row))),
        lambda table: table.map_batches(dict).map(slowly),
        lambda table: table.limit(1).flat_map(lambda row: [row] * 150).map(slowly),
    ],
)
def test_a_slow_function_on_a_small_table_uses_several_workers(table, plan):
    result = plan(table).materialize()
    assert (result.count(), result.num_blocks()) == (150, 1)
    assert len(result.unique("pid")) > 1


def test_slow_rows_among_many_fast_ones_are_shared():
    def work(row):
        return time.sleep(0.3) or slowly(row) if row["id"] % 200 == 1 else {"pid": 0}

    rows = data.range(5000).sort("id").map(work).take_all()
    assert len({row["pid"] for row in rows[1201::200]}) > 1


def test_the_rows_of_small_files_are_shared(tmp_path):
    for number in range(100):
        (tmp_path / f"{number:03}.csv").write_text(f"id\n{number}")
    rows = data.read_csv(tmp_path).map(lambda row: row | slowly(row)).take_all()
    assert [row["id"] for row in rows] == [*range(100)]
    assert len({row["pid"] for row in rows}) > 1


class SlowAtTheEnd:
    def __init__(self, bad_row=None):
        self.bad_row = bad_row

    def __call__(self, row):
        if row["id"] == self.bad_row:
            raise KeyError(row["id"])
        return row | (slowly(row) if row["id"] >= 900 else {"pid": 0})


def live_actors():
    return [actor for actor in list_actors() if actor["state"] != "DEAD"]


def test_idle_actors_take_rows_of_a_busy_one_and_are_released():
    rows = data.range(1000).map(SlowAtTheEnd, concurrency=3).take_all()
    assert [row["id"] for row in rows] == [*range(1000)]
    assert len({row["pid"] for row in rows[900:]}) > 1
    until(lambda: not live_actors())


def test_an_error_in_rows_that_an_actor_has_taken_over_names_its_row():
    with pytest.raises(KeyError) as caught:
        data.range(1000).map(SlowAtTheEnd, fn_constructor_args=(960,), concurrency=3).take_all()
    assert "at row 960 of" in str(caught.value.__notes__)
    until(lambda: not live_actors())


def test_a_generator_may_yield_more_than_a_block(monkeypatch):
    def frames(row):
        slowly(row)
        yield from ({"id": row["id"], "frame": bytes(10_000)} for _ in range(1 if row["id"] < 6 else 100))

    monkeypatch.setattr(data.DataContext.get_current(), "target_max_block_size", 200_000)
    rows = data.range(12).sort("id").flat_map(frames).take_all()
    assert [row["id"] for row in rows] == [*range(6), *np.repeat(range(6, 12), 100)]


def test_a_call_may_wait_for_a_task_that_needs_all_cpus():
    def nested(row):
        return slowly(row) if row["id"] % 40 < 37 else zmesh.get(zmesh.remote(num_cpus=3)(slowly).remote(row))

    assert len(data.range(40).sort("id").map(nested).take_all()) == 40


def test_a_limit_on_concurrency_holds(table):
    assert len(table.limit(20).map(slowly, concurrency=1).unique("pid")) == 1


@pytest.mark.parametrize("limit", [2, 3, None])
def test_the_limit_or_the_number_of_cpus_is_reached_and_holds(table, limit):
    def timed(row):
        began = time.time()
        time.sleep(0.1 if row["id"] < 30 else 0.3)
        return {"began": began, "ended": time.time()}

    rows = table.limit(60).map(timed, concurrency=limit).take_all()
    most = max(sum(other["began"] <= row["began"] < other["ended"] for other in rows) for row in rows)
    assert most == (limit or zmesh.cluster_resources()["CPU"])


@pytest.mark.parametrize(
    "plan",
    [
        lambda table: data.range(20, override_num_blocks=1),
        lambda table: data.from_arrow(table.take_batch(20, batch_format="pyarrow"), override_num_blocks=1),
        lambda table: data.read_csv(table.input_files(), override_num_blocks=1).limit(20).materialize(),
        lambda table: table.limit(20).repartition(1).filter(lambda row: True),
    ],
)
def test_one_task_processes_a_block_that_the_program_has_chosen(table, plan):
    mapped = plan(table).map(slowly).materialize()
    assert len(mapped.unique("pid")) == 1


def test_a_fast_function_takes_one_task(table):
    mapped = table.map(lambda row: row).materialize()
    assert "map(<lambda>): 1 task," in mapped.stats()


@pytest.mark.parametrize("batch_size", [None, 4])
def test_an_error_in_a_part_names_its_file_and_row(tmp_path, batch_size):
    for number in range(3):
        (tmp_path / f"{number}.csv").write_text("\n".join(["id", *map(str, range(20 * number, 20 * number + 20))]))

    def fail(rows):
        if np.any(rows["id"] == 48):
            raise KeyError(48)
        return slowly(rows)

    table = data.read_csv(tmp_path).map(dict)
    with pytest.raises(KeyError) as caught:
        (table.map_batches(fail, batch_size=batch_size) if batch_size else table.map(fail)).count()
    assert f"row 8 of {tmp_path}/2.csv" in str(caught.value.__notes__)


@pytest.mark.expects_warnings("data.skipped_rows")
def test_each_skipped_row_of_a_part_is_listed(table):
    mapped = table.limit(40).map(lambda row: {"inverse": slowly(row)["pid"] / (row["id"] % 10)}, on_error="skip")
    assert mapped.count() == 36
    assert sorted(error["row"] for error in mapped.errors()) == [0, 10, 20, 30]


def test_a_task_that_runs_again_hands_over_nothing(table, tmp_path):
    """A recomputed block must have the rows of the lost one, however slow the function has become."""

    def die_once(row):
        if not (tmp_path / "died").exists():
            (tmp_path / "died").touch()
            os._exit(1)
        return slowly(row)

    mapped = table.limit(10).map(die_once).materialize()
    assert (mapped.count(), len(mapped.unique("pid"))) == (10, 1)

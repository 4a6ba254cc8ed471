"""Idle workers take over the calls of a slow function."""

import os
import threading
import time

import numpy as np
import pytest

pytest.importorskip("pyarrow", reason="in the extra `data`")

import zmesh
from zmesh import data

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
    ],
)
def test_a_slow_function_on_a_small_table_uses_several_workers(table, plan):
    result = plan(table).materialize()
    assert (result.count(), result.num_blocks()) == (150, 1)
    assert len(result.unique("pid")) > 1


def test_a_limit_on_concurrency_holds(table):
    assert len(table.limit(20).map(slowly, concurrency=1).unique("pid")) == 1


@pytest.mark.parametrize(("blocks", "limit"), [(1, 2), (2, 2), (1, 3)])
def test_a_higher_limit_is_reached_and_holds(blocks, limit):
    def timed(row):
        began = time.time()
        time.sleep(0.1 if row["id"] < 30 else 0.3)
        return {"began": began, "ended": time.time()}

    rows = data.range(60, override_num_blocks=blocks).map(timed, concurrency=limit).take_all()
    assert max(sum(other["began"] <= row["began"] < other["ended"] for other in rows) for row in rows) == limit


def test_a_helper_does_not_get_what_the_task_has_cached(table):
    cache = {}

    def with_connection(row):
        with cache.setdefault("connection", threading.Lock()):
            return slowly(row)

    assert len(table.map(with_connection).unique("pid")) > 1


def test_an_error_in_a_helper_names_its_row(table):
    def fail_elsewhere(row):
        if os.environ.setdefault("FIRST_ROW", str(row["id"])) != "0":
            raise KeyError(row["id"])
        return slowly(row)

    with pytest.raises(KeyError) as caught:
        table.map(fail_elsewhere).count()
    assert f"at row {caught.value.args[0]} of" in str(caught.value.__notes__)


def test_results_that_cannot_be_pickled_are_computed_by_the_task(table):
    rows = table.limit(60).map(lambda row: slowly(row) and {"data": memoryview(b"x")}).take_all()
    assert rows == [{"data": b"x"}] * 60


def test_a_model_is_not_loaded_again_for_little_work(table):
    loaded = []

    def model():
        loaded[:] = loaded or [time.sleep(8) or threading.Lock()]

    assert len(table.map(lambda row: model() or time.sleep(0.005) or {"pid": os.getpid()}).unique("pid")) == 1


def first_of_its_kind():
    seen = set()
    return lambda number: number // 25 not in seen and not seen.add(number // 25)


def random_draws():
    generator = np.random.default_rng(0)
    return lambda number: generator.random()


def rare_events():
    events = []  # unchanged until helpers are at work
    return lambda number: len(events) if number not in (60, 110, 140) else events.append(number) or -len(events)


@pytest.mark.parametrize("create", [first_of_its_kind, random_draws, rare_events])
def test_a_function_with_state_has_its_serial_result(table, create):
    function = create()
    rows = table.map(lambda row: time.sleep(0.03) or {"value": function(row["id"])}).take_all()
    assert [row["value"] for row in rows] == [*map(create(), range(150))]

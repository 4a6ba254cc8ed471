"""Idle workers take over the calls of a slow function."""

import os
import subprocess
import sys
import threading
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
    ],
)
def test_a_slow_function_on_a_small_table_uses_several_workers(table, plan):
    result = plan(table).materialize()
    assert (result.count(), result.num_blocks()) == (150, 1)
    assert len(result.unique("pid")) > 1


def test_a_helper_on_the_same_host_gets_a_function_that_is_stored(table):
    """Only another host than the driver's gets it from the store."""
    weights = np.ones(100_000)
    rows = table.map(lambda row: slowly(row) | {"weight": weights[0]})
    assert len(rows.unique("pid")) >= zmesh.cluster_resources()["CPU"]


def test_slow_rows_among_many_fast_ones_are_shared():
    def work(row):
        return time.sleep(0.3) or slowly(row) if row["id"] % 200 == 1 else {"pid": 0}

    rows = data.range(5000, override_num_blocks=1).map(work).take_all()
    assert len({row["pid"] for row in rows[1201::200]}) > 1


def test_the_rows_of_small_files_are_shared(tmp_path):
    for number in range(100):
        (tmp_path / f"{number:03}.csv").write_text(f"id\n{number}")
    rows = data.read_csv(tmp_path).map(lambda row: row | slowly(row)).take_all()
    assert [row["id"] for row in rows] == [*range(100)]
    assert len({row["pid"] for row in rows}) > 1


def test_reading_ahead_keeps_the_batches_of_a_function_that_reuses_its_array(table):
    def fill(batch):
        buffer = vars(np).setdefault("_test_buffer", np.zeros(1))  # as a library would own it
        buffer[:] = batch["id"]
        return {"id": buffer}

    filled = table.limit(60).map_batches(fill, batch_size=1)
    rows = filled.map_batches(lambda batch: slowly(batch) | {"id": batch["id"] + 1}, batch_size=1).take_all()
    assert [row["id"] for row in rows] == [*range(1, 61)]


class SlowAtTheEnd:
    def __init__(self, bad_row=None):
        self.bad_row = bad_row

    def __call__(self, row):
        if row["id"] == self.bad_row:
            raise KeyError(row["id"])
        return row | (slowly(row) if row["id"] >= 900 else {"pid": 0})


def live_actors():
    return [actor for actor in list_actors() if actor["state"] != "DEAD"]


def test_idle_actors_help_a_busy_one_and_are_released():
    rows = data.range(1000).map(SlowAtTheEnd, concurrency=3).take_all()
    assert [row["id"] for row in rows] == [*range(1000)]
    assert len({row["pid"] for row in rows[900:]}) > 1
    until(lambda: not live_actors())


class Staggered:
    """Of eight blocks of 300 rows, the last is slow. One actor is free at once, and the others a little later."""

    def __call__(self, row):
        time.sleep(1.0 * (row["id"] % 300 == 0 and 0 < row["id"] < 2100))
        return row | (slowly(row) if row["id"] >= 2100 else {"pid": 0})


def test_actors_that_become_idle_later_all_help():
    rows = data.range(2400, override_num_blocks=8).map(Staggered, concurrency=8).take_all()
    assert len({row["pid"] for row in rows[2100:]}) == 8


def test_an_error_among_helping_actors_names_its_row():
    with pytest.raises(KeyError) as caught:
        data.range(1000).map(SlowAtTheEnd, fn_constructor_args=(960,), concurrency=3).take_all()
    assert "at row 960 of" in str(caught.value.__notes__)
    until(lambda: not live_actors())


class DyingHelper(SlowAtTheEnd):
    last = None

    def __call__(self, row):
        if row["id"] > 900 and self.last != 900:
            os._exit(1)
        self.last = min(900, row["id"])
        return super().__call__(row)


def test_an_actor_takes_back_the_calls_of_a_helper_that_dies():
    rows = data.range(1000).map(DyingHelper, concurrency=2, max_restarts=0).take_all()
    assert [row["id"] for row in rows] == [*range(1000)]


def test_a_generator_may_yield_more_than_a_block(monkeypatch):
    def frames(row):
        slowly(row)
        yield from ({"id": row["id"], "frame": bytes(10_000)} for _ in range(1 if row["id"] < 6 else 100))

    monkeypatch.setattr(data.DataContext.get_current(), "target_max_block_size", 200_000)
    rows = data.range(12, override_num_blocks=1).flat_map(frames).take_all()
    assert [row["id"] for row in rows] == [*range(6), *np.repeat(range(6, 12), 100)]


def test_a_call_may_wait_for_a_task_that_needs_all_cpus():
    def nested(row):
        return slowly(row) if row["id"] % 40 < 37 else zmesh.get(zmesh.remote(num_cpus=3)(slowly).remote(row))

    assert len(data.range(40, override_num_blocks=1).map(nested).take_all()) == 40


def test_a_limit_on_concurrency_holds(table):
    assert len(table.limit(20).map(slowly, concurrency=1).unique("pid")) == 1


@pytest.mark.parametrize(("blocks", "limit"), [(1, 2), (2, 2), (1, 3), (6, None)])
def test_the_limit_or_the_number_of_cpus_is_reached_and_holds(blocks, limit):
    def timed(row):
        began = time.time()
        time.sleep(0.1 if row["id"] < 30 else 0.3)
        return {"began": began, "ended": time.time()}

    rows = data.range(60, override_num_blocks=blocks).map(timed, concurrency=limit).take_all()
    most = max(sum(other["began"] <= row["began"] < other["ended"] for other in rows) for row in rows)
    assert most == (limit or zmesh.cluster_resources()["CPU"])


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


def clustered_events():
    events = []
    return lambda number: len(events) if not 60 <= number < 90 else events.append(number) or -len(events)


def clustered_numbers():
    state = {"numbers": iter(range(1, 1000))}
    return lambda number: next(state["numbers"]) if 60 <= number < 90 else 0


def generated_numbers():
    state = {}
    return lambda number: next(state.setdefault("numbers", (value for value in range(1000))))


def growing_holder():
    state = {"seen": set()}
    return lambda number: state["seen"].add(str(number % 100) * 70_000) or len(state["seen"])


def large_histogram():
    counts = np.zeros(100_000)
    return lambda number: np.add.at(counts, number % 7, 1) or counts[number % 7]


@pytest.mark.parametrize(
    "create",
    [
        first_of_its_kind,
        random_draws,
        rare_events,
        clustered_events,
        clustered_numbers,
        generated_numbers,
        growing_holder,
        large_histogram,
    ],
)
def test_a_function_with_state_has_its_serial_result(table, create):
    function = create()
    rows = table.map(lambda row: time.sleep(0.03) or {"value": function(row["id"])}).take_all()
    assert [row["value"] for row in rows] == [*map(create(), range(150))]


LATE_DRAWS_PROGRAM = """
import time
import numpy as np
import zmesh

generator = np.random.default_rng(1)

def draw(row):
    time.sleep(0.03)
    return {"x": generator.random() if row["id"] >= 40 else 0.0}

zmesh.init("local", num_cpus=4)
rows = zmesh.data.range(80, override_num_blocks=1).map(draw).take_all()
assert [row["x"] for row in rows[40:]] == [*np.random.default_rng(1).random(40)]
"""


def test_the_discarded_draws_of_helpers_cause_no_warning(tmp_path):
    (tmp_path / "main.py").write_text(LATE_DRAWS_PROGRAM)
    result = subprocess.run([sys.executable, "main.py"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (0, "")


SEEDED_PROGRAM = """
import functools, os, sys, time
import drawing
import zmesh
from zmesh import data

WHEN = sys.argv[1]

@functools.cache
def model():
    if WHEN.startswith("loader"):
        drawing.seed(7)
    return float(drawing.draw())

def sample(row):
    time.sleep(0.06)
    weight = None if WHEN in ("row", "import, step") else model()
    if WHEN.endswith("row"):
        drawing.seed(row["id"] + 9)
    if WHEN == "loader, late" and row["id"] < 4:
        return {"value": 0.0, "pid": os.getpid()}
    value = weight if WHEN == "import, weights" else row["noise"] if WHEN == "import, step" else float(drawing.draw())
    return {"value": value, "pid": os.getpid()}

def noise(row):
    return row | {"noise": float(drawing.draw()) if WHEN == "import, step" else 0}

zmesh.init("local", num_cpus=3)
rows = data.range(120, override_num_blocks=1).map(noise).map(sample).take_all()
time.sleep = lambda seconds: None
serial = [sample(noise({"id": number}))["value"] for number in range(120)]
print([row["value"] for row in rows] == serial, len({row["pid"] for row in rows}) > 1)
"""
GENERATORS = {
    "random": "from random import random as draw, seed",
    "numpy": "from numpy.random import normal as draw, seed",
    "torch": "from torch import manual_seed as seed, rand\ndraw = lambda: rand(1)",
}


@pytest.mark.parametrize("library", GENERATORS)
@pytest.mark.parametrize(
    ("when", "is_serial_result", "is_shared"),
    [
        ("import", True, False),
        ("loader", True, False),
        ("loader, late", True, None),
        ("row", True, True),
        ("model, row", True, True),
        ("import, weights", True, True),
        ("import, step", True, True),
        ("never", False, True),
    ],
)
def test_a_global_generator_that_is_seeded_once_is_state(library, when, is_serial_result, is_shared, tmp_path):
    pytest.importorskip(library)
    is_shared = is_shared and (library, when) != ("random", "model, row")  # its seeding leaves no trace
    (tmp_path / "drawing.py").write_text(f"{GENERATORS[library]}\n{'seed(7)' if 'import' in when else 'draw()'}")
    (tmp_path / "main.py").write_text(SEEDED_PROGRAM)
    run = subprocess.run([sys.executable, "main.py", when], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert run.stderr == ""
    assert run.stdout.startswith(f"{is_serial_result} {'' if is_shared is None else is_shared}")

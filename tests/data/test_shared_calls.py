"""The blocks and errors of a dataset are exactly the same if helpers make some calls of its functions.

To try other seeds: `ZMESH_SEEDS=100:2000 pytest tests/data/test_shared_calls.py -m ''`.
"""

import array
import contextlib
import itertools
import math
import os
import random
import threading
from collections import Counter
from types import SimpleNamespace

import pytest

pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")
pytest.importorskip("pandas", reason="in the extra `libraries`")

import numpy as np  # noqa: E402
import pyarrow.parquet as pq  # noqa: E402

import zmesh  # noqa: E402
from tests.data.random_tables import DOMAINS, random_positions, random_slices, take  # noqa: E402
from zmesh import data  # noqa: E402
from zmesh.data._engine.base.task_context import record_warning  # noqa: E402
from zmesh.data._engine.computation.group_runs import GroupRun  # noqa: E402
from zmesh.data._engine.execution import chunks, recorded_calls, rehearsal, shared_calls  # noqa: E402
from zmesh.data._engine.execution.outcomes import Outcome, OutOfTurnError  # noqa: E402
from zmesh.data._engine.execution.report import SourceWarnings  # noqa: E402
from zmesh.data._engine.execution.settings import RunSettings  # noqa: E402
from zmesh.data._engine.formats import bundles  # noqa: E402
from zmesh.data._engine.operators.steps import BatchStep, RowStep  # noqa: E402
from zmesh.data.expressions import lit  # noqa: E402

SEEDS = range(*map(int, os.environ.get("ZMESH_SEEDS", "0:72").split(":")))

BITMAPS = {"flag": [False, True], "text": ["a", "longer", "b", None]}


def mutated(row):
    for cell in row.values():
        if type(cell) is list and row["id"] % 5 == 0:
            cell.reverse()
    return row


def sometimes_failing(rows):
    if np.min(rows["id"]) % 7 == 3:
        raise KeyError("no such thing")
    return rows


def in_parts(batch):
    return iter([{"id": batch["id"][part], "key": batch["key"][part]} for part in (slice(1), slice(1, None))])


def with_changed_object(row):
    row["seen"].add(row["id"])
    return row


def repeated(row):
    for _ in range(300 if row["id"] == 40 else 1):
        yield row


STEPS = [
    lambda ds: ds.flat_map(repeated),
    lambda ds: ds.map(lambda row: {**row, "growing": "x" * (row["id"] > 30) * 500}),
    lambda ds: ds.select_columns(["id", "key"]).map_batches(lambda batch: batch, batch_size=1),
    lambda ds: ds.map_batches(lambda batch: {**batch, "rows": [len(batch["id"])] * len(batch["id"])}).map(dict),
    lambda ds: ds.map(lambda row: row),
    lambda ds: ds.map(mutated),
    lambda ds: ds.map(lambda row: {**row, "seen": set()}).map(with_changed_object),
    lambda ds: ds.map_batches(lambda batch: batch, batch_size=5),
    lambda ds: ds.map(lambda row: {**row, "new": [None, 1, 2.5][row["id"] % 3]}),
    lambda ds: ds.map(lambda row: {**row, "mixed": "a" if row["id"] % 4 else 1}),
    lambda ds: ds.map(sometimes_failing, on_error="skip"),
    lambda ds: ds.map(sometimes_failing),
    lambda ds: ds.flat_map(lambda row: ({**row} for _ in range(row["id"] % 3))),
    lambda ds: ds.filter(lambda row: threading.Lock() if row["id"] % 4 else None),
    lambda ds: ds.map_batches(lambda batch: {**batch, "size": [len(batch["id"])] * len(batch["id"])}, batch_size=3),
    lambda ds: ds.map_batches(lambda frame: frame, batch_size=4, batch_format="pandas"),
    lambda ds: ds.map_batches(lambda table: table.slice(1), batch_size=5, batch_format="pyarrow"),
    lambda ds: ds.map_batches(in_parts, batch_size=2),
    lambda ds: ds.map_batches(sometimes_failing, batch_size=2, on_error="skip"),
    lambda ds: ds.groupby("key").map_groups(lambda group: group),
    lambda ds: ds.groupby("key").map_groups(lambda group: {"id": group["id"][:1], "key": group["key"][:1]}),
    lambda ds: ds.groupby("key").map_groups(lambda group: in_parts(group) if group["key"][0] == 9 else group),
    lambda ds: ds.groupby("key").map_groups(lambda frame: frame.head(1), batch_format="pandas"),
    lambda ds: ds.groupby("key").map_groups(sometimes_failing),
    lambda ds: ds.union(data.from_items([{"id": 99, "key": 0, "other": "x"}])),
]


@pytest.fixture(autouse=True)
def separate_files(monkeypatch):
    """Give each small file its own table, as if it were remote or compressed."""
    monkeypatch.setattr(bundles, "FILES_MAX", 1)


@contextlib.contextmanager
def always_helped(rng, moved):
    """Move every call that can move. The helpers are this process, but get and return pickles."""

    class Helpers:
        def capacity(self):
            return None

        def __init__(self, steps):
            self.steps = steps

        def submit(self, chunk, task):
            moved.append(chunk)
            memory = chunks.memories_of(self.steps)[chunk.step]
            return zmesh.put(zmesh.get(zmesh.put(chunk)).run(self.steps, memory, is_helper=True)), None

    def create_sharer(sharer, steps, index, task, _, memory, create=shared_calls.Sharer.__init__):
        memory.first_call_s = 0.0
        create(sharer, steps, index, task, lambda: Helpers(steps), memory)
        sharer._call_s = 1e-4

    def request_second_run():
        raise RuntimeError("the task has asked for a second run")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(shared_calls.internal, "request_second_run", request_second_run)
        patch.setattr(shared_calls.internal, "is_second_run", lambda: False)
        patch.setattr(shared_calls.internal, "keeping_cpu", contextlib.nullcontext)
        patch.setattr(shared_calls, "WINDOW_CHUNKS", rng.choice([2, 1000]))
        patch.setattr(rehearsal, "MARGIN", margin := rng.choice([0.01, 1, 8]))
        patch.setattr(rehearsal, "BATCH_MARGIN", margin)
        patch.setattr(rehearsal, "perf_counter", lambda: 0.0)
        patch.setattr(RunSettings, "may_use_idle_workers", True)
        patch.setattr(shared_calls.Sharer, "_is_slow", lambda *_: rng.random() < 0.9)
        patch.setattr(shared_calls, "SAMPLE_S", rng.choice([0.0, 1e-4, 1e-3]))
        patch.setattr(chunks, "OVERRUN_S", rng.choice([-1.0, 100.0]))
        patch.setattr(shared_calls.Sharer, "__init__", create_sharer)
        yield


def outcome_of(dataset):
    try:
        tables = zmesh.get(dataset.to_arrow_refs())
    except Exception as error:
        return isinstance(error, KeyError), type(error).__name__, getattr(error, "__notes__", None) or str(error)
    return [(table.schema, repr(table.to_pylist())) for table in tables], dataset.errors()


@pytest.mark.usefixtures("two_cpus")
@pytest.mark.expects_warnings("data.skipped_rows")
@pytest.mark.parametrize("seed", SEEDS)
def test_blocks_and_errors_are_the_same_with_help(seed, monkeypatch, tmp_path):
    rng, moved = random.Random(seed), []
    count = rng.choice([60, 400])
    columns = {"id": pa.array(range(count)), "key": pa.array([rng.randrange(20) for _ in range(count)])}
    if rng.random() < 0.7:
        columns |= {name: pa.array(rng.choices(cells, k=count)) for name, cells in BITMAPS.items()}
    for domain in rng.sample(DOMAINS, rng.choice([0, 3])):
        columns[domain.name] = take(rng.choice(domain.variants), random_positions(rng, domain, count))
    tables = random_slices(rng, pa.table(columns), 2)
    steps = [*rng.sample(STEPS, rng.randrange(3)), STEPS[seed % (len(STEPS) - 1)]]
    if rng.random() < 0.7:
        monkeypatch.setattr(data.DataContext.get_current(), "target_max_block_size", rng.choice([8, 50, 400]) * count)
    if has_files := rng.random() < 0.5:
        cuts = sorted({0, count, *rng.sample(range(rng.choice([30, count])), 25)})
        for start, end in itertools.pairwise(cuts):
            rows = (f"{number},{columns['key'][number]}" for number in range(start, end))
            (tmp_path / f"{start:03}.csv").write_text("\n".join(["id,key", *rows]))

    def build():
        dataset = data.read_csv(tmp_path) if has_files else data.from_arrow(tables)
        for step in steps:
            dataset = step(dataset)
        return dataset

    expected = outcome_of(build())
    with always_helped(rng, moved):
        assert outcome_of(build()) == expected
    assert moved or len(expected) == 3 or not any(rows != "[]" for _, rows in expected[0])


def small_files(directory, cuts):
    """Return a dataset of one piece, which has a table for each range of ids."""
    directory.mkdir()
    for start, end in itertools.pairwise(cuts):
        ids = range(start, end)
        pq.write_table(pa.table({"id": ids, "score": [math.nan] * len(ids)}), directory / f"{start:03}.parquet")
    return data.read_parquet(directory, override_num_blocks=1)


def growing_step(rng, dataset, kind, log):
    """Add a step that logs its calls, and whose output is much larger for some range of ids."""
    large = range(start := rng.randrange(200), start + rng.choice([1, 10, 200]))
    size, bad_id = rng.choice([0, 2000]), rng.randrange(400)

    def note(*ids):
        with open(log, "a") as file:
            file.write(f"{[*map(int, ids)]}\n")

    def for_row(row):
        note(row["id"])
        if row["id"] == bad_id:
            raise KeyError(bad_id)
        return row | {"data": bytes(size * (row["id"] in large)), "rare": None if row["id"] % 3 else 1}

    def for_batch(batch):
        note(*batch["id"])
        cells = [bytes(size * (number in large)) for number in batch["id"]]
        return {"id": batch["id"], "score": batch["score"], "data": cells, "rows": [len(cells)] * len(cells)}

    return {
        "map": lambda: dataset.map(for_row, on_error="skip"),
        "flat_map": lambda: dataset.flat_map(lambda row: [for_row(row)] * (row["id"] % 3), on_error="skip"),
        "filter": lambda: dataset.filter(lambda row: note(row["id"]) or row["id"] not in large),
        "expression": lambda: dataset.filter(expr=f"id != {bad_id}"),
        "batches": lambda: dataset.map_batches(for_batch, batch_size=rng.choice([1, 2, 7])),
    }[kind]()


@pytest.mark.usefixtures("two_cpus")
@pytest.mark.expects_warnings("data.skipped_rows")
@pytest.mark.parametrize("seed", SEEDS[::2])
def test_sudden_growth_among_small_files_moves_no_block_and_repeats_only_batches(seed, monkeypatch, tmp_path):
    rng = random.Random(seed)
    kinds = rng.choices(["map", "flat_map", "filter", "expression", "batches"], k=rng.randint(1, 3))
    dataset = small_files(tmp_path / "rows", [0, *sorted(rng.sample(range(1, 200), rng.choice([20, 60]))), 200])
    logs = [tmp_path / f"{number}.log" for number in range(len(kinds))]
    for kind, log in zip(kinds, logs, strict=True):
        dataset = growing_step(rng, dataset, kind, log)
    monkeypatch.setattr(data.DataContext.get_current(), "target_max_block_size", rng.choice([20_000, 100_000]))

    def run():
        for log in logs:
            log.write_text("")
        return outcome_of(dataset), [Counter(log.read_text().splitlines()) for log in logs]

    expected, expected_calls = run()
    with always_helped(rng, []):
        outcome, calls = run()
    assert outcome == expected
    exact = kinds.index("batches") if "batches" in kinds else len(kinds)
    assert calls[:exact] == expected_calls[:exact]
    assert all(made >= needed for made, needed in zip(calls, expected_calls, strict=True))


@pytest.mark.usefixtures("two_cpus")
@pytest.mark.parametrize("fault", [None, "put", "get"])
def test_the_next_task_uses_the_calls_beyond_a_block_or_else_repeats_them(monkeypatch, tmp_path, fault):
    def logged(row):
        with open(log, "a") as file:
            file.write(f"{row['id']}\n")
        return row

    def grow(row):
        return row | {"data": bytes(3000 * (row["id"] >= 50))}

    def blocks():
        log.write_text("")
        return [table["id"].to_pylist() for table in zmesh.get(files.map(logged).map(grow).to_arrow_refs())]

    def fail(_):
        raise (zmesh.exceptions.SerializationError if fault == "put" else zmesh.exceptions.ObjectLostError)(fault)

    log, files = tmp_path / "calls", small_files(tmp_path / "rows", range(0, 401, 10))
    monkeypatch.setattr(data.DataContext.get_current(), "target_max_block_size", 100_000)
    stored, api = [], SimpleNamespace(put=lambda value: stored.append(None) or zmesh.put(value), get=zmesh.get)
    monkeypatch.setattr(recorded_calls, "api", api)
    if fault:
        setattr(api, fault, fail)
    expected = blocks()
    with always_helped(random.Random(0), []):
        rehearsal.MARGIN, shared_calls.WINDOW_CHUNKS = 8, 1000
        shared_calls.Sharer._is_slow = lambda sharer, _: sharer._index == 0
        assert blocks() == expected
    assert len(expected) > 1
    assert (sorted(map(int, log.read_text().split())) == [*range(400)]) == (fault is None)
    assert fault or len(stored) == 1


@pytest.mark.usefixtures("two_cpus")
@pytest.mark.expects_warnings("data.skipped_rows")
@pytest.mark.parametrize("bad_id", [20, 35])
@pytest.mark.parametrize("on_error", ["raise", "skip"])
def test_a_rehearsal_reports_a_damaged_file_in_its_turn(tmp_path, on_error, bad_id):
    small_files(tmp_path / "rows", range(41))
    damaged = tmp_path / "rows" / "030.parquet"
    damaged.write_bytes(b"PAR1" + b"\xff" * 40 + damaged.read_bytes()[44:])
    dataset = data.read_parquet(tmp_path / "rows", override_num_blocks=1, on_error=on_error)
    dataset = dataset.map(lambda row: {"id": 1 // (row["id"] - bad_id)}, on_error=on_error)
    expected = outcome_of(dataset)
    with always_helped(random.Random(0), moved := []):
        shared_calls.WINDOW_CHUNKS, shared_calls.Sharer._is_slow = 1000, lambda *_: True
        assert outcome_of(dataset) == expected
    assert moved


@pytest.mark.usefixtures("two_cpus")
@pytest.mark.parametrize("order", ["draw slow", "draw draw slow", "draw slow draw", "slow draw draw"])
def test_steps_that_share_a_generator_take_turns(tmp_path, order):
    def draw(row):
        return row | {f"draw {len(row)}": generator.random()}

    generator, dataset = random.Random(0), small_files(tmp_path / "rows", range(41))
    for name in order.split():
        dataset = dataset.map(draw if name == "draw" else dict)
    expected = outcome_of(dataset)
    generator.seed(0)
    with always_helped(random.Random(0), moved := []):
        shared_calls.WINDOW_CHUNKS = 1000
        shared_calls.Sharer._is_slow = lambda sharer, _: sharer._index == order.split().index("slow")
        assert outcome_of(dataset) == expected
    assert bool(moved) == (order in ("draw slow", "slow draw draw"))


@pytest.mark.usefixtures("two_cpus")
@pytest.mark.parametrize("reason", ["no calls", "not worthwhile"])
def test_futile_rehearsals_are_rare(monkeypatch, tmp_path, reason):
    feeds, feed, clock = [], rehearsal.Rehearsal._feed, itertools.count(step=reason == "not worthwhile")
    monkeypatch.setattr(rehearsal.Rehearsal, "_feed", lambda *args: feeds.append(None) or feed(*args))
    dataset = small_files(tmp_path / "rows", range(0, 200, 2))
    dataset = dataset.filter(lambda row: reason != "no calls" or row["id"] < 4).map(dict)
    with always_helped(random.Random(0), []):
        shared_calls.WINDOW_CHUNKS, shared_calls.Sharer._is_slow = 1000, lambda sharer, _: sharer._index == 1
        rehearsal.perf_counter = clock.__next__
        dataset.materialize()
    assert 0 < len(feeds) < 10


@pytest.mark.usefixtures("two_cpus")
def test_a_rehearsal_whose_inputs_fill_the_memory_is_not_futile(monkeypatch, tmp_path):
    def slow(row):
        np._test_seconds += 1
        return {"id": row["id"]}

    pauses, feed = [], rehearsal.Rehearsal._feed
    monkeypatch.setattr(np, "_test_seconds", 0, raising=False)
    monkeypatch.setattr(rehearsal.Rehearsal, "_feed", lambda *args: pauses.append(args[0]._backoff) or feed(*args))
    monkeypatch.setattr(data.DataContext.get_current(), "target_max_block_size", 100_000)
    dataset = small_files(tmp_path / "rows", range(61)).with_column("text", lit("x" * 10_000)).map(slow)
    with always_helped(random.Random(0), []):
        shared_calls.WINDOW_CHUNKS, shared_calls.Sharer._is_slow = 1000, lambda *_: True
        rehearsal.perf_counter = lambda: np._test_seconds
        dataset.materialize()
    assert pauses == [1] * 6


@pytest.mark.usefixtures("two_cpus")
def test_a_step_that_turns_out_to_be_slow_during_a_rehearsal_is_shared(tmp_path):
    def is_slow(sharer, calls):
        return sharer._index == 1 or calls.slice(0, 1)[0].table["id"][0].as_py() >= 10

    dataset = small_files(tmp_path / "rows", range(61)).map(dict).map(dict)
    with always_helped(random.Random(0), moved := []):
        shared_calls.WINDOW_CHUNKS, shared_calls.Sharer._is_slow = 1000, is_slow
        assert [row["id"] for row in dataset.take_all()] == [*range(60)]
    assert sum(run.count for chunk in moved if chunk.step == 0 for run in chunk.inputs) > 40


@pytest.mark.usefixtures("two_cpus")
def test_a_source_may_reuse_its_array():
    class Source(data.Datasource):
        def get_read_tasks(self, parallelism):
            return [data.ReadTask(read, None)]

    def read():
        buffer = np.zeros(1, int)
        for buffer[0] in range(40):
            yield pa.table({"id": buffer})

    with always_helped(random.Random(0), moved := []):
        shared_calls.WINDOW_CHUNKS, shared_calls.Sharer._is_slow = 1000, lambda *_: True
        assert [row["id"] for row in data.read_datasource(Source()).map(dict).take_all()] == [*range(40)]
    assert moved


@pytest.mark.usefixtures("two_cpus")
@pytest.mark.parametrize("has_state", [False, True])
def test_shifted_batches_are_shared_again_unless_they_have_state(monkeypatch, tmp_path, has_state):
    def fresh(batch):
        ids = [number for number in batch["id"].tolist() if number not in seen]
        seen.update(ids * has_state)
        return {"id": ids, "first": [ids[0] for _ in ids]}

    def grow(row):
        return row | {"data": bytes(100_000 * (row["id"] == 41))}

    seen, files = set(), small_files(tmp_path / "rows", range(0, 301, 3))
    monkeypatch.setattr(data.DataContext.get_current(), "target_max_block_size", 100_000)
    expected = outcome_of(dataset := files.map_batches(fresh, batch_size=4).map(grow))
    seen.clear()
    with always_helped(random.Random(0), moved := []):
        rehearsal.BATCH_MARGIN, shared_calls.WINDOW_CHUNKS = 8, 1000
        shared_calls.Sharer._is_slow = lambda sharer, _: sharer._index == 1
        assert outcome_of(dataset) == expected
    assert len(expected[0]) == 2
    assert has_state or sum(run.count for chunk in moved if chunk.task.part for run in chunk.inputs) > 200


@pytest.mark.usefixtures("two_cpus")
@pytest.mark.parametrize(("size", "first_id"), [(0, 100), (100_000, 20), (100_000, 100)])
def test_state_that_first_changes_in_a_rehearsal_loses_no_row(monkeypatch, tmp_path, size, first_id):
    def fresh(batch):
        ids = [number for number in batch["id"].tolist() if number not in seen]
        seen.update(number for number in ids if number >= first_id)
        return {"id": ids}

    seen, files = set(), small_files(tmp_path / "rows", range(0, 301, 3))
    monkeypatch.setattr(data.DataContext.get_current(), "target_max_block_size", 100_000)
    dataset = files.map_batches(fresh, batch_size=4).map(lambda row: row | {"data": bytes(size * (row["id"] == 41))})
    with always_helped(random.Random(0), []):
        rehearsal.BATCH_MARGIN, shared_calls.WINDOW_CHUNKS = 8, 1000
        shared_calls.Sharer._is_slow = lambda sharer, _: sharer._index == 1
        assert [row["id"] for row in dataset.take_all()] == [*range(300)]


@pytest.mark.usefixtures("two_cpus")
@pytest.mark.parametrize("batch_size", [None, 3])
def test_only_the_calls_that_were_undone_are_repeated(monkeypatch, tmp_path, batch_size):
    def count(rows):
        ids = np.atleast_1d(rows["id"]).tolist()
        with open(log, "a") as file:
            print(*ids, file=file)
        seen.extend(number for number in ids if number >= 99)
        return rows

    seen, log, files = [], tmp_path / "calls", small_files(tmp_path / "rows", range(0, 301, 3))
    monkeypatch.setattr(data.DataContext.get_current(), "target_max_block_size", 100_000)
    dataset = files.map_batches(count, batch_size=3) if batch_size else files.map(count)
    with always_helped(random.Random(0), []):
        rehearsal.BATCH_MARGIN, rehearsal.MARGIN, shared_calls.WINDOW_CHUNKS = 8, 8, 1000
        shared_calls.Sharer._is_slow = lambda sharer, _: sharer._index == 1
        dataset.map(lambda row: row | {"data": bytes(100_000 * (row["id"] == 41))}).materialize()
    assert sorted(map(int, log.read_text().split())) == sorted([*range(300), *[99, 100, 101] * bool(batch_size)])


@pytest.mark.usefixtures("two_cpus")
def test_an_input_that_cannot_be_converted_fails_in_its_turn(tmp_path):
    (tmp_path / "rows").mkdir()
    for number in range(40):
        text = pa.array([b"\xff" if number == 30 else b"a"]).view(pa.string())
        pq.write_table(pa.table({"id": [number], "text": text}), tmp_path / "rows" / f"{number:03}.parquet")
    files = data.read_parquet(tmp_path / "rows", override_num_blocks=1)
    datasets = [files.map(dict), files.map(dict).map(lambda row: {"id": 1 // (row["id"] - 20)})]
    expected = outcome_of(datasets[1])
    with always_helped(random.Random(0), []):
        shared_calls.WINDOW_CHUNKS, shared_calls.Sharer._is_slow = 1000, lambda sharer, _: sharer._index == 0
        outcomes = [*map(outcome_of, datasets)]
    assert [outcome[1] for outcome in outcomes] == ["TaskError(UnicodeDecodeError)", "TaskError(ZeroDivisionError)"]
    assert outcomes[1] == expected


def test_the_size_of_a_long_list_counts_all_of_its_items():
    outcome = Outcome([{"cell": [0.5] * 50_000}])
    assert 8 * 50_000 < outcome.nbytes < 32 * 50_000 < outcome.memory_bytes


@pytest.mark.usefixtures("two_cpus")
@pytest.mark.parametrize("rows", [1, 2])
def test_a_function_may_reuse_its_array_for_each_file(tmp_path, rows):
    def fill(row):
        buffer = vars(np).setdefault("_test_buffer", np.zeros(1))  # as a library would own it
        buffer[:] = row["id"] // rows
        return {"id": buffer}

    dataset = small_files(tmp_path / "rows", range(0, 41, rows)).map(fill).map(lambda row: {"id": row["id"][0]})
    with always_helped(random.Random(0), moved := []):
        shared_calls.WINDOW_CHUNKS, shared_calls.Sharer._is_slow = 1000, lambda *_: True
        assert [row["id"] for row in dataset.take_all()] == [number // rows for number in range(40)]
    assert moved


@pytest.mark.usefixtures("two_cpus")
@pytest.mark.expects_warnings("data.skipped_rows")
def test_an_error_that_only_another_host_has_skips_no_row(monkeypatch):
    run, calls = shared_calls.Chunk.run, []

    def run_on_a_broken_host(chunk, *args, is_helper):
        monkeypatch.setenv("BROKEN", "1" * is_helper)
        report = run(chunk, *args, is_helper=is_helper)
        monkeypatch.setenv("BROKEN", "")
        return report._replace(failure=report.failure and "another node")

    def load(row):
        if os.getenv("BROKEN") or row["id"] % 10 == 5:
            raise FileNotFoundError
        return row

    monkeypatch.setattr(shared_calls.Chunk, "run", run_on_a_broken_host)
    with always_helped(random.Random(0), calls):
        assert data.range(100).map(load, on_error="skip").count() == 90
    assert calls


@pytest.fixture
def last_offer_first(monkeypatch):
    """No helper takes an offer, and the task takes back the last one first."""

    def submit(sharer, calls, offers, capacity):
        for offer in offers:
            if offer.ref is None and offer.outcomes is None and not sharer._is_off:
                offer.ref = object()

    monkeypatch.setattr(shared_calls.Sharer, "_submit", submit)
    monkeypatch.setattr(shared_calls.Sharer, "_wait", lambda *_: [])
    monkeypatch.setattr(shared_calls.Sharer, "_take_back", lambda _, offers: [one for one in offers if one.ref][-1])
    monkeypatch.setattr(shared_calls.api, "cancel", lambda ref: None)
    with always_helped(random.Random(0), []):
        shared_calls.SAMPLE_S, shared_calls.Sharer._is_slow = 0.0, lambda *_: True
        yield


@pytest.mark.usefixtures("two_cpus", "last_offer_first")
def test_a_change_that_is_made_ahead_of_its_turn_is_undone():
    events = []
    rows = data.range(100, override_num_blocks=1).map(
        lambda row: events.extend([1] * (row["id"] >= 10)) or {"count": len(events)}
    )
    assert [row["count"] for row in rows.take_all()] == [0] * 9 + [*range(91)]


@pytest.mark.usefixtures("two_cpus", "last_offer_first")
@pytest.mark.parametrize(
    ("create", "change"),
    [
        (lambda: random.Random(0), lambda generator: generator.random()),
        (lambda: np.random.default_rng(0), lambda generator: generator.random()),
        (lambda: np.random.RandomState(0), lambda generator: generator.normal()),
        (lambda: np.zeros(3), lambda counts: np.add.at(counts, 0, 1) or counts[0]),
        (lambda: np.zeros(100_000), lambda counts: np.add.at(counts, 0, 1) or counts[0]),
        (lambda: set(range(100_000)), lambda seen: seen.add(len(seen)) or len(seen)),
    ],
)
def test_changes_of_generators_arrays_and_large_collections_are_undone(create, change):
    state, serial = create(), create()
    rows = data.range(40, override_num_blocks=1).map(lambda row: {"x": float(row["id"] >= 10 and change(state))})
    assert [row["x"] for row in rows.take_all()] == [float(number >= 10 and change(serial)) for number in range(40)]


def second_run():
    """Expect a task to ask for one, which only a worker process can get."""
    return pytest.raises(RuntimeError, match="a second run")


@pytest.mark.usefixtures("two_cpus", "last_offer_first")
@pytest.mark.parametrize("has_files", [False, True])
def test_the_task_runs_again_if_it_cannot_be_undone(has_files, tmp_path):
    numbers = array.array("i")
    rows = small_files(tmp_path / "rows", range(41)) if has_files else data.range(40, override_num_blocks=1)
    with second_run():
        rows.map(lambda row: numbers.extend([1] * (row["id"] >= 10)) or row, on_error="skip").take_all()


@pytest.mark.usefixtures("two_cpus")
@pytest.mark.parametrize(("is_shared", "batch_size"), [(True, 1), (False, 1), (True, None)])
def test_the_task_runs_again_if_reading_ahead_has_overtaken_a_shared_variable(is_shared, batch_size):
    def noting(events):
        return lambda rows: events.extend([1] * int(np.max(rows["id"]) == 500)) or rows

    events, rows = [], data.range(600, override_num_blocks=1)
    rows = rows.map_batches(noting(events), batch_size=1) if batch_size else rows.map(noting(events))
    with always_helped(random.Random(0), []), second_run() if is_shared and batch_size else contextlib.nullcontext():
        shared_calls.WINDOW_CHUNKS, shared_calls.Sharer._is_slow = 1000, lambda sharer, _: sharer._index == 1
        assert len(rows.map_batches(dict, batch_size=7).map(noting(events if is_shared else [])).take_all()) == 600


@pytest.mark.parametrize("has_state", [False, True])
def test_calls_with_state_are_not_repeated_if_their_results_cannot_be_pickled(has_state, two_cpus):
    recorded = recorded_calls.RecordedCalls(RowStep("map", dict))
    recorded.append(GroupRun(pa.table({"x": [1]}), range(2)), [Outcome([{"x": threading.Lock()}])])
    recorded.has_state = has_state
    with pytest.raises(OutOfTurnError) if has_state else contextlib.nullcontext():
        assert recorded.store() is None


@pytest.mark.usefixtures("two_cpus")
def test_a_warning_from_a_rehearsed_call_reaches_the_driver(monkeypatch, tmp_path):
    warned = []
    monkeypatch.setattr(SourceWarnings, "log", lambda _, *warning: warned.append(warning))
    rows = small_files(tmp_path / "rows", range(41)).map(
        lambda row: record_warning("name", str(row["id"] // 10)) or row
    )
    with always_helped(random.Random(0), moved := []):
        shared_calls.WINDOW_CHUNKS, shared_calls.Sharer._is_slow = 1000, lambda *_: True
        rows.materialize()
    assert moved
    assert warned == [("name", str(number)) for number in range(4)]


@pytest.mark.parametrize(
    ("columns", "for_rows", "for_batches"),
    [
        ({"x": [math.nan], "y": pa.nulls(1, pa.int64())}, [0, 1], [0, 1]),
        ({"x": [math.nan], "y": pa.nulls(1)}, [0, 1], [None, 1]),
        ({"x": [math.nan]}, [None, 1], [None, 1]),
        ({"x": [5.0], "y": pa.nulls(1, pa.int64())}, [], []),
    ],
)
def test_a_recorded_outcome_is_used_only_for_the_same_input(columns, for_rows, for_batches):
    run = GroupRun(pa.table({"x": [math.nan, 1.0], "y": [None, 1]}), range(3))
    for step, expected in (RowStep("map", dict), for_rows), (BatchStep("map_batches", dict), for_batches):
        recorded = recorded_calls.RecordedCalls(step)
        recorded.append(run, [Outcome([0]), Outcome([1])])
        outcomes = recorded.take(GroupRun(pa.table(columns), range(2))) + recorded.take(run.slice(1, 2))
        assert [None if outcome.is_abandoned else outcome.values[0] for outcome in outcomes] == expected

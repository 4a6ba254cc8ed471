"""The flight recorder: what a worker writes, and what its node reads at any moment."""

import os
import random
from typing import Any

import pytest

from tests.runtime.monitoring.support import OWNER, run, spec, unpacked
from zmesh._runtime.monitoring import recorder
from zmesh._runtime.monitoring.recorder import FAILURES_MAX, NAMES_MAX, RUNS_MAX, STREAK, Recorders, Recording
from zmesh._wire.messages import CANCELLED, ERROR, INLINE, LOST
from zmesh._wire.runs import RUN_BYTES
from zmesh._wire.series import SeriesTable


def counters_of(recording: Recording) -> dict[str, Any]:
    counters, _ = recording.counters()
    return counters


@pytest.fixture
def recorders() -> Recorders:
    recorders = Recorders()
    recorders.begin(1)
    return recorders


def test_consecutive_short_tasks_of_one_function_are_merged_into_one_history_entry(recorders: Recorders) -> None:
    record, function, now = recorders.writer(1).record, spec("f"), 10.0
    for seq in range(5000):
        record(run(function, seq, now), INLINE, None, now + 10e-6)
        now += 20e-6
    reader = recorders.reader(1)
    runs = unpacked(reader)
    assert [entry.calls for entry in runs[:STREAK]] == [1] * STREAK
    assert len(runs) < STREAK + 5
    assert sum(entry.calls for entry in runs) == 5000
    assert all(entry.ended_at - entry.started_at <= recorder.BURST_S for entry in runs)
    assert counters_of(reader)["f"].runs == 5000
    assert counters_of(reader)["f"].total_s == pytest.approx(0.05)


@pytest.mark.parametrize("seed", range(5))
def test_counters_are_correct_after_every_run(recorders: Recorders, seed: int) -> None:
    rng, record, now = random.Random(seed), recorders.writer(1).record, 1.0
    functions = [spec(f"f{number}") for number in range(4)]
    expected: dict[str, list[float]] = {}
    for seq in range(400):
        function = functions[min(3, int(rng.expovariate(2)))]
        took = rng.choice((1e-5, 1e-5, 1e-4, 0.002, 0.3))
        status = rng.choice((INLINE, INLINE, INLINE, INLINE, CANCELLED, ERROR, LOST))
        record(run(function, seq, now), status, ("KeyError", "no frame", {}), now + took)
        now += took
        if status != LOST:
            runs, failed, cancelled, total_s = expected.get(function.name, [0, 0, 0, 0.0])
            expected[function.name] = [
                runs + 1,
                failed + (status == ERROR),
                cancelled + (status == CANCELLED),
                total_s + took,
            ]
        counters, histogram = recorders.reader(1).counters()
        assert expected == {
            name: [stats.runs, stats.failed, stats.cancelled, pytest.approx(stats.total_s)]
            for name, stats in counters.items()
        }
    assert sum(histogram) == sum(runs for runs, *_ in expected.values())


def test_ring_buffer_keeps_the_newest_runs_and_filters_by_end_time(recorders: Recorders) -> None:
    record, function = recorders.writer(1).record, spec("f")
    for seq in range(RUNS_MAX + 1000):
        record(run(function, seq, float(seq)), INLINE, None, seq + 0.5)
    reader = recorders.reader(1)
    # Run 1000 is omitted, because it is the next to be overwritten.
    assert [entry.seq for entry in unpacked(reader)] == list(range(1001, RUNS_MAX + 1000))
    assert [entry.seq for entry in unpacked(reader, since=RUNS_MAX + 990.5)] == list(
        range(RUNS_MAX + 991, RUNS_MAX + 1000)
    )


def test_failures_are_counted_per_source_line_and_each_run_keeps_its_traceback(recorders: Recorders) -> None:
    record, function = recorders.writer(1).record, spec("load")
    for seq in range(30):
        where = f'  File "/data/{"ab"[seq % 2]}.py", line 7, in load\n'
        record(run(function, seq, float(seq)), ERROR, ("ValueError", f"{where}ValueError: row {seq}", {}), seq + 0.5)
    reader = recorders.reader(1)
    kinds = {entry.text.split("\0")[1]: (entry.count, entry.first_s, entry.last_s) for entry in reader.failures()}
    assert kinds == {"/data/a.py:7": (15, 0.5, 28.5), "/data/b.py:7": (15, 1.5, 29.5)}
    assert [
        reader.error_at(entry.error_position).endswith(f"ValueError: row {entry.seq}") for entry in unpacked(reader)
    ] == [True] * 30


def test_recorder_limits_how_many_failures_and_function_names_and_tracebacks_it_keeps(recorders: Recorders) -> None:
    record = recorders.writer(1).record
    for seq in range(NAMES_MAX + 100):
        text = "x" * 100_000 + f'\n  File "a.py", line {seq}, in f\nKeyError: {seq}'
        record(run(spec(f"f{seq}" + "é" * 200), seq, float(seq)), ERROR, ("KeyError", text, {}), seq + 0.5)
    reader = recorders.reader(1)
    assert sorted(entry.last_s for entry in reader.failures()) == [NAMES_MAX + 84.5 + at for at in range(FAILURES_MAX)]
    runs = unpacked(reader)
    assert reader.error_at(runs[-1].error_position).endswith(f"KeyError: {NAMES_MAX + 99}")
    assert reader.error_at(runs[0].error_position) == ""
    assert reader.names()[5].startswith("f5é")
    assert reader.names()[-1] == "others"
    assert sum(entry.failed for entry in counters_of(reader).values()) == NAMES_MAX + 100


def test_task_history_outlives_its_worker_and_is_cleared_for_the_next_worker(recorders: Recorders) -> None:
    child = os.fork()
    if not child:
        recorders.writer(1).record(run(spec("f"), 7, 1.0), INLINE, None, 1.5)
        os.kill(os.getpid(), 9)
    os.waitpid(child, 0)
    snapshot = recorders.reader(1).snapshot()
    assert [(entry.seq, entry.started_at, entry.ended_at) for entry in unpacked(recorders.reader(1))] == [(7, 1.0, 1.5)]
    recorders.begin(1)
    assert unpacked(recorders.reader(1)) == []
    assert recorders.reader(1).names() == []
    assert [entry.seq for entry in unpacked(snapshot)] == [7]
    assert counters_of(snapshot)["f"].runs == 1


def test_reader_never_sees_a_partially_written_run(recorders: Recorders) -> None:
    """Another process writes as fast as it can; each run's times are derived from its sequence number."""
    child = os.fork()
    if not child:
        record, function, seq = recorders.writer(1).record, spec("f"), 1
        while True:
            record(run(function, seq, float(seq)), INLINE, None, seq + 0.25)
            seq += 1
    try:
        reader, last = recorders.reader(1), 0
        while last < 3 * RUNS_MAX:
            runs = unpacked(reader)
            assert all(entry.started_at == entry.seq and entry.ended_at == entry.seq + 0.25 for entry in runs)
            assert [entry.seq for entry in runs] == list(range(runs[0].seq, runs[0].seq + len(runs))) if runs else True
            counter = counters_of(reader).get("f")
            assert counter is None or abs(counter.total_s - counter.runs * 0.25) <= 0.25  # read during an update
            last = runs[-1].seq if runs else 0
    finally:
        os.kill(child, 9)
        os.waitpid(child, 0)


def test_task_history_buffers_use_no_memory_until_written(recorders: Recorders) -> None:
    recorders.begin(4000)
    recorders.writer(4000).record(run(spec("f"), 1, 1.0), INLINE, None, 1.5)
    assert os.fstat(recorders._fd).st_blocks * 512 < 100_000
    assert len(recorders.reader(4000).runs(0.0)) == RUN_BYTES


def test_new_worker_starts_with_empty_records_even_if_its_predecessor_never_finished_a_task(
    recorders: Recorders,
) -> None:
    writer = recorders.writer(1)
    writer.set_job(OWNER)
    writer.became_actor(run(spec("A"), 1, 0.0))
    table = SeriesTable(writer.series)
    table.add(table.entry("counter", "rows", "", "", {}), 1.0, 5.0)
    recorders.begin(1)
    reader = recorders.reader(1)
    assert (reader.series(0.0), reader.actor, reader.job) == ([], None, bytes(16))

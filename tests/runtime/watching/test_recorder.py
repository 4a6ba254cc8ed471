"""The flight recorder: what a worker writes, and what its node reads at any moment."""

import os
import random
from types import SimpleNamespace
from typing import Any

import pytest

from zmesh._runtime.monitoring import recorder
from zmesh._runtime.monitoring.recorder import FAILURES_MAX, NAMES_MAX, RUNS_MAX, STREAK, Recorders, Recording
from zmesh._wire.messages import CANCELLED, ERROR, INLINE, LOST
from zmesh._wire.runs import RUN, RUN_BYTES
from zmesh._wire.series import SeriesTable

OWNER = b"owner of 16 byte"


def spec(name: str, **options: Any) -> Any:
    return SimpleNamespace(name=name, options=options)


def run(function: Any, seq: int, started: float, attempt: int = 0) -> Any:
    return SimpleNamespace(spec=function, victim=OWNER, seq=seq, attempt=attempt, started=started)


def unpacked(recording: Recording, since: float = 0.0) -> list[Any]:
    return list(RUN.iter_unpack(recording.runs(since)))


@pytest.fixture
def recorders() -> Recorders:
    made = Recorders()
    made.begin(1)
    return made


def test_short_runs_of_one_function_become_one_entry_but_for_the_first(recorders: Recorders) -> None:
    record, function, now = recorders.writer(1).record, spec("f"), 10.0
    for seq in range(5000):
        record(run(function, seq, now), INLINE, None, now + 10e-6)
        now += 20e-6
    found = recorders.reader(1)
    runs = unpacked(found)
    assert [one[5] for one in runs[:STREAK]] == [1] * STREAK
    assert len(runs) < STREAK + 5
    assert sum(one[5] for one in runs) == 5000
    assert all(one[3] - one[2] <= recorder.BURST_S for one in runs)
    assert found.counters()[0]["f"].runs == 5000
    assert found.counters()[0]["f"].seconds == pytest.approx(0.05)


@pytest.mark.parametrize("seed", range(5))
def test_counters_agree_with_what_ran_at_each_moment(recorders: Recorders, seed: int) -> None:
    rng, record, now = random.Random(seed), recorders.writer(1).record, 1.0
    functions = [spec(f"f{number}") for number in range(4)]
    counts: dict[str, list[float]] = {}
    for seq in range(400):
        function = functions[min(3, int(rng.expovariate(2)))]
        took = rng.choice((1e-5, 1e-5, 1e-4, 0.002, 0.3))
        status = rng.choice((INLINE, INLINE, INLINE, INLINE, CANCELLED, ERROR, LOST))
        record(run(function, seq, now), status, ("KeyError", "no frame", {}), now + took)
        now += took
        if status != LOST:
            one = counts.setdefault(function.name, [0, 0, 0, 0.0])
            one[0], one[1], one[2] = one[0] + 1, one[1] + (status == ERROR), one[2] + (status == CANCELLED)
            one[3] += took
        told = {name: [it.runs, it.failed, it.cancelled, pytest.approx(it.seconds)]
                for name, it in recorders.reader(1).counters()[0].items()}  # fmt: skip
        assert counts == told
    assert sum(recorders.reader(1).counters()[1]) == sum(one[0] for one in counts.values())


def test_the_ring_keeps_the_newest_and_gives_what_ended_since(recorders: Recorders) -> None:
    record, function = recorders.writer(1).record, spec("f")
    for seq in range(RUNS_MAX + 1000):
        record(run(function, seq, float(seq)), INLINE, None, seq + 0.5)
    found = recorders.reader(1)
    assert [one[1] for one in unpacked(found)] == list(range(1001, RUNS_MAX + 1000))  # one is about to be overwritten
    assert [one[1] for one in unpacked(found, since=RUNS_MAX + 990.5)] == list(range(RUNS_MAX + 991, RUNS_MAX + 1000))


def test_each_kind_of_failure_is_counted_and_each_run_has_its_own_text(recorders: Recorders) -> None:
    record, function = recorders.writer(1).record, spec("load")
    for seq in range(30):
        where = f'  File "/data/{"ab"[seq % 2]}.py", line 7, in load\n'
        record(run(function, seq, float(seq)), ERROR, ("ValueError", f"{where}ValueError: row {seq}", {}), seq + 0.5)
    found = recorders.reader(1)
    kinds = {one.text.split("\0")[1]: (one.count, one.first_s, one.last_s) for one in found.failures()}
    assert kinds == {"/data/a.py:7": (15, 0.5, 28.5), "/data/b.py:7": (15, 1.5, 29.5)}
    assert [found.text(one[6]).endswith(f"ValueError: row {one[1]}") for one in unpacked(found)] == [True] * 30


def test_more_kinds_names_and_bytes_than_there_is_room_for_push_out_the_oldest(recorders: Recorders) -> None:
    record = recorders.writer(1).record
    for seq in range(NAMES_MAX + 100):
        text = "x" * 100_000 + f'\n  File "a.py", line {seq}, in f\nKeyError: {seq}'
        record(run(spec(f"f{seq}" + "é" * 200), seq, float(seq)), ERROR, ("KeyError", text, {}), seq + 0.5)
    found = recorders.reader(1)
    assert sorted(one.last_s for one in found.failures()) == [NAMES_MAX + 84.5 + at for at in range(FAILURES_MAX)]
    runs = unpacked(found)
    assert found.text(runs[-1][6]).endswith(f"KeyError: {NAMES_MAX + 99}")
    assert found.text(runs[0][6]) == ""
    assert found.names()[5].startswith("f5é")
    assert found.names()[-1] == "others"
    assert sum(one.failed for one in found.counters()[0].values()) == NAMES_MAX + 100


def test_a_record_outlives_its_process_and_the_next_worker_begins_anew(recorders: Recorders) -> None:
    child = os.fork()
    if not child:
        recorders.writer(1).record(run(spec("f"), 7, 1.0), INLINE, None, 1.5)
        os.kill(os.getpid(), 9)
    os.waitpid(child, 0)
    kept = recorders.reader(1).kept()
    assert [(one[1], one[2], one[3]) for one in unpacked(recorders.reader(1))] == [(7, 1.0, 1.5)]
    recorders.begin(1)
    assert unpacked(recorders.reader(1)) == []
    assert recorders.reader(1).names() == []
    assert [one[1] for one in unpacked(kept)] == [7]
    assert kept.counters()[0]["f"].runs == 1


def test_a_reader_never_sees_half_a_run(recorders: Recorders) -> None:
    """Another process writes as fast as it can; in each run the times say which it is."""
    child = os.fork()
    if not child:
        record, function, seq = recorders.writer(1).record, spec("f"), 1
        while True:
            record(run(function, seq, float(seq)), INLINE, None, seq + 0.25)
            seq += 1
    try:
        found, last = recorders.reader(1), 0
        while last < 3 * RUNS_MAX:
            runs = unpacked(found)
            assert all(one[2] == one[1] and one[3] == one[1] + 0.25 for one in runs)
            assert [one[1] for one in runs] == list(range(runs[0][1], runs[0][1] + len(runs))) if runs else True
            counter = found.counters()[0].get("f")
            assert counter is None or abs(counter.seconds - counter.runs * 0.25) <= 0.25  # it may be read in between
            last = runs[-1][1] if runs else 0
    finally:
        os.kill(child, 9)
        os.waitpid(child, 0)


def test_a_slot_that_was_not_used_takes_no_memory(recorders: Recorders) -> None:
    recorders.begin(4000)
    recorders.writer(4000).record(run(spec("f"), 1, 1.0), INLINE, None, 1.5)
    assert os.fstat(recorders._fd).st_blocks * 512 < 100_000
    assert len(recorders.reader(4000).runs(0.0)) == RUN_BYTES


def test_the_next_worker_inherits_nothing_from_one_that_finished_no_run(recorders: Recorders) -> None:
    writer = recorders.writer(1)
    writer.belongs(OWNER)
    writer.became_actor(run(spec("A"), 1, 0.0))
    table = SeriesTable(writer.series)
    table.add(table.entry("counter", "rows", "", "", {}), 1.0, 5.0)
    recorders.begin(1)
    found = recorders.reader(1)
    assert (found.series(0.0), found.actor, found.job) == ([], None, bytes(16))

"""Selecting and merging monitoring rows, compared with a naive implementation."""

import random

import pytest

from zmesh._core.monitoring.rows import FUNCTIONS_MAX, merge, pick
from zmesh._core.monitoring.submission_times import STEP_S, STEPS_MAX, SubmissionTimes
from zmesh._wire.runs import DIED, FAILED, FINISHED, RUN, RUN_BYTES


def runs(rng: random.Random, count: int) -> list[tuple[int, int, int]]:
    """Return random runs as (seq, function, outcome)."""
    return [(seq, rng.randrange(400), rng.choice((FINISHED, FINISHED, FAILED, DIED))) for seq in range(count)]


def packed(records: list[tuple[int, int, int]]) -> bytes:
    return b"".join(RUN.pack(b"o" * 16, seq, seq, seq + 0.5, 0.5, 1, 0, function, 0, outcome, 0, 0)
                    for seq, function, outcome in records)  # fmt: skip


@pytest.mark.parametrize("seed", range(20))
def test_pick_takes_failures_first_then_the_newest(seed: int) -> None:
    rng = random.Random(seed)
    records, limit = runs(rng, rng.randrange(200)), rng.randrange(1, 60)
    function, outcomes = rng.choice((-1, records[0][1] if records else 3)), rng.choice((b"", bytes([FAILED, DIED])))
    wanted = [run for run in records if function in (-1, run[1]) and (not outcomes or run[2] in outcomes)]
    kept = sorted(sorted(wanted, key=lambda run: (run[2] == FINISHED, -run[0]))[:limit])
    data, more = pick(packed(records), limit, outcomes=outcomes, function=function)
    assert data == packed(kept)
    assert more == len(wanted) - len(kept)


def test_pick_finds_one_task() -> None:
    records = runs(random.Random(1), 300)
    task = b"o" * 16 + (255).to_bytes(8, "little")
    assert pick(packed(records), 10, task=task) == (packed([records[255]]), 0)


def test_functions_beyond_the_limit_are_added_up_and_none_is_lost() -> None:
    rows = [["function", f"f{number}", 1, 0, 0, 0, float(number), 1.0, 0] for number in range(1000)]
    for _ in range(3):  # as at each level of a query tree
        rows, _ = merge(rows, 10)
    assert len(rows) == FUNCTIONS_MAX
    assert sum(row[2] for row in rows) == 1000
    assert sum(row[6] for row in rows) == sum(range(1000))
    assert next(row for row in rows if row[1] == "f999")[6] == 999


def test_merging_runs_of_several_workers_keeps_failures_and_the_newest() -> None:
    def worker(pid: int, clock: float, records: list[tuple[int, int, int]]) -> list[object]:
        return ["runs", (b"n" * 8, pid, b"w" * 16, b"j" * 16), b"", clock, {}, packed(records), {}]

    old, new = [(seq, 0, FINISHED) for seq in range(10)], [(seq, 0, FINISHED) for seq in range(100, 110)]
    kept, more = merge([worker(1, 0.0, [*old, (11, 0, FAILED)]), worker(2, 0.0, new)], 5)
    assert {row[1][1]: len(row[5]) // RUN_BYTES for row in kept} == {1: 1, 2: 4}
    assert more == 16


def test_a_million_submission_times_are_accurate_to_one_step_in_bounded_memory() -> None:
    times, now = SubmissionTimes(), 0.0
    for seq in range(1, 1_000_000, 50):
        if now >= times.due_s:
            times.note(seq, now)
        now += 0.01
    assert len(times._seqs) <= STEPS_MAX
    assert now - 0.01 - times.of(999_951) <= STEP_S
    assert times.of(1) == 0.0


def test_equivalent_rows_are_summed_and_keep_the_most_relevant_details() -> None:
    def failure(last: float, node: bytes, text: str) -> list[object]:
        return ["failure", "f", "ValueError", "f.py:1", 2, last - 1, last, [node], text, b"w" * 16, 1]

    def waiting(since: float, seq: int) -> list[object]:
        return ["open", "f", "QUEUED", 3, "CPU 1", "no CPU is free", 1, since, b"d" * 16, seq, 0.5]

    def metric(kind: str, value: float, when: float) -> list[object]:
        return ["metric", kind, "rows", "", "", {"a": "b"}, value, when]

    rows = [failure(5.0, b"m" * 8, "old"), failure(9.0, b"n" * 8, "new"), waiting(4.0, 7), waiting(2.0, 6)]
    rows += [
        metric("counter", 2.0, 1.0),
        metric("counter", 3.0, 2.0),
        metric("gauge", 2.0, 1.0),
        metric("gauge", 3.0, 2.0),
    ]
    rows += [["duration", [1, 2]], ["duration", [0, 5]]]
    merged = {(row[0], row[1] if row[0] == "metric" else ""): row for row in merge(rows, 10)[0]}
    assert merged["failure", ""] == [
        *failure(9.0, b"n" * 8, "new")[:4],
        4,
        4.0,
        9.0,
        [b"n" * 8, b"m" * 8],
        "new",
        b"w" * 16,
        1,
    ]
    assert merged["open", ""] == ["open", "f", "QUEUED", 6, "CPU 1", "no CPU is free", 1, 2.0, b"d" * 16, 6, 1.0]
    assert (merged["metric", "counter"][6], merged["metric", "gauge"][6]) == (5.0, 3.0)
    assert merged["duration", ""] == ["duration", [1, 7]]

"""Selecting and merging monitoring rows, compared with a naive implementation."""

import random

import pytest

from zmesh._core.monitoring.rows import FUNCTIONS_MAX, merge, pick
from zmesh._core.monitoring.submission_times import STEP_S, STEPS_MAX, SubmissionTimes
from zmesh._wire.codec import checked, encode
from zmesh._wire.messages.monitoring import QueryReply
from zmesh._wire.rows import (
    ROW_CLASSES,
    DurationHistogram,
    FailureGroup,
    FunctionStats,
    MetricSample,
    PendingGroup,
    ProcessIdentity,
    Row,
    Run,
    WorkerRuns,
    pack_rows,
    unpack_rows,
)
from zmesh._wire.runs import DIED, FAILED, FINISHED, RUN, RUN_BYTES


def make_run(seq: int, function: int, outcome: int) -> Run:
    return Run(b"o" * 16, seq, seq, seq + 0.5, 0.5, function=function, outcome=outcome)


def runs(rng: random.Random, count: int) -> list[Run]:
    """Return runs with random functions and outcomes."""
    return [make_run(seq, rng.randrange(400), rng.choice((FINISHED, FINISHED, FAILED, DIED))) for seq in range(count)]


def packed(records: list[Run]) -> bytes:
    return b"".join(RUN.pack(*run) for run in records)


@pytest.mark.parametrize("seed", range(20))
def test_truncated_task_history_keeps_failures_first_and_then_the_newest_runs(seed: int) -> None:
    rng = random.Random(seed)
    records, limit = runs(rng, rng.randrange(200)), rng.randrange(1, 60)
    function = rng.choice((None, records[0].function if records else 3))
    outcomes = rng.choice((b"", bytes([FAILED, DIED])))
    wanted = [run for run in records if function in (None, run.function) and (not outcomes or run.outcome in outcomes)]
    kept = sorted(sorted(wanted, key=lambda run: (run.outcome == FINISHED, -run.seq))[:limit])
    data, more = pick(packed(records), limit, outcomes=outcomes, function=function)
    assert data == packed(kept)
    assert more == len(wanted) - len(kept)


def test_row_selection_can_filter_for_a_single_task() -> None:
    records = runs(random.Random(1), 300)
    task = b"o" * 16 + (255).to_bytes(8, "little")
    assert pick(packed(records), 10, task=task) == (packed([records[255]]), 0)


def test_functions_beyond_the_row_limit_are_aggregated_without_losing_counts() -> None:
    rows = [FunctionStats(f"f{number}", 1, 0, 0, 0, float(number), 1.0, 0) for number in range(1000)]
    for _ in range(3):  # as at each level of a query tree
        rows, _ = merge(rows, 10)
    assert len(rows) == FUNCTIONS_MAX
    assert sum(row.runs for row in rows) == 1000
    assert sum(row.total_s for row in rows) == sum(range(1000))
    assert next(row for row in rows if row.function == "f999").total_s == 999


def test_merging_task_histories_over_the_row_limit_keeps_failed_and_recent_runs() -> None:
    def worker(pid: int, clock: float, records: list[Run]) -> Row:
        return WorkerRuns(ProcessIdentity(b"n" * 8, pid, b"w" * 16, b"j" * 16), b"", clock, {}, packed(records), {})

    old = [make_run(seq, 0, FINISHED) for seq in range(10)]
    new = [make_run(seq, 0, FINISHED) for seq in range(100, 110)]
    kept, more = merge([worker(1, 0.0, [*old, make_run(11, 0, FAILED)]), worker(2, 0.0, new)], 5)
    assert {row.process.pid: len(row.data) // RUN_BYTES for row in kept} == {1: 1, 2: 4}
    assert more == 16


def test_submission_times_of_a_million_tasks_are_approximated_in_bounded_memory() -> None:
    times, now = SubmissionTimes(), 0.0
    for seq in range(1, 1_000_000, 50):
        if now >= times.due_s:
            times.note(seq, now)
        now += 0.01
    assert len(times._seqs) <= STEPS_MAX
    assert now - 0.01 - times.of(999_951) <= STEP_S
    assert times.of(1) == 0.0


def test_merging_rows_with_the_same_key_sums_counts_and_keeps_the_most_relevant_details() -> None:
    def failure(last: float, node: bytes, text: str) -> Row:
        return FailureGroup("f", "ValueError", "f.py:1", 2, last - 1, last, [node], text, b"w" * 16, 1)

    def waiting(since: float, seq: int) -> Row:
        return PendingGroup("f", "QUEUED", 3, "CPU 1", "no CPU is free", 1, since, b"d" * 16, seq, 0.5)

    def metric(kind: str, value: float, when: float) -> Row:
        return MetricSample(kind, "rows", "", "", {"a": "b"}, value, when)

    rows = [failure(5.0, b"m" * 8, "old"), failure(9.0, b"n" * 8, "new"), waiting(4.0, 7), waiting(2.0, 6)]
    rows += [
        metric("counter", 2.0, 1.0),
        metric("counter", 3.0, 2.0),
        metric("gauge", 2.0, 1.0),
        metric("gauge", 3.0, 2.0),
    ]
    rows += [DurationHistogram([1, 2]), DurationHistogram([0, 5])]
    before = pack_rows(rows)
    merged, _ = merge(rows, 10)
    assert merged == [
        FailureGroup("f", "ValueError", "f.py:1", 4, 4.0, 9.0, [b"n" * 8, b"m" * 8], "new", b"w" * 16, 1),
        PendingGroup("f", "QUEUED", 6, "CPU 1", "no CPU is free", 1, 2.0, b"d" * 16, 6, 1.0),
        metric("counter", 5.0, 2.0),
        metric("gauge", 3.0, 2.0),
        DurationHistogram([1, 7]),
    ]
    assert pack_rows(rows) == before, "merging must not modify its input"


def test_every_row_type_survives_the_wire() -> None:
    node, peer, actor = b"n" * 8, b"p" * 16, b"a" * 28
    process, task = (node, 7, peer, b"j" * 16), (peer, 9)
    packed = [
        ("function", "f", 9, 1, 2, 3, 4.0, 0.5, 6, 1),
        ("duration", (1, 2)),
        ("failure", "f", "KeyError", "a.py:1", 2, 1.0, 2.0, (node,), "traceback", peer, 9, "KeyError: 1"),
        ("runs", process, actor, 1.0, {0: "f"}, bytes(RUN_BYTES), {1: "error"}),
        ("open", "f", "QUEUED", 3, "CPU 1", "reason", 1, 1.0, peer, 9, 0.5),
        ("task", task, 0, "f", "SENT", 1.0, "reason", (), b"", "a.py:1", peer),
        ("failed", task, peer, 0, "f", "NodeDiedError", "message", "a.py:1", 1.0, 2.0, task, 3),
        ("actor", actor, "A", "name", "default", "ALIVE", peer, 0, 1, ""),
        ("origin", task, 1.0),
        ("call", peer, "f", "a.py:1"),
        ("why", "reason", 1),
        ("next", "f", 2, task),
        ("worker", process, "idle", "f", task, 1.0, 4096, actor, False),
        ("metric", "gauge", "name", "help", "", {"a": "b"}, 0.5, 1.0),
        ("job", process, "python a.py", 1.0, "job-1", "laptop"),
        ("host", node, {"memory": 1}),
        ("line", process, 1.0, "f", 1, "text"),
        ("debug", process, 1, "f", "a.py:1", 1.0, "asks", "(Pdb) ", 6, task),
        ("profile", process, {"stack": 1}),
        ("text", node, 7, "worker", "stacks"),
        ("told", "job", "{}"),
    ]
    frame = encode(QueryReply(1, packed))
    rows = unpack_rows(checked(frame).rows)
    assert {row.KIND for row in rows} == set(ROW_CLASSES)
    assert encode(QueryReply(1, pack_rows(rows))) == frame

"""The order and number of tasks that the scheduler starts. It is driven directly, without a mesh."""

from dataclasses import dataclass
from typing import Any

import pytest

from zmesh.data._engine.execution.scheduler import Assignment, Scheduler, Stage


@dataclass
class FakeBlock:
    """Stands in for an input piece or an output block."""

    name: str
    bytes: int = 10
    rows: int | None = 1


def feed(scheduler: Scheduler, count: int, **fields: Any) -> None:
    """Add `count` pieces, and end the input."""
    for number in range(count):
        scheduler.add(FakeBlock(str(number), **fields))
    scheduler.end()


def start_all(scheduler: Scheduler) -> list[Assignment]:
    return list(iter(scheduler.start, None))


def finish(scheduler: Scheduler, assignment: Assignment, size: int = 10, rest: int | None = None) -> None:
    scheduler.done(assignment, [FakeBlock(f"{assignment.items[0].name}{'abc'[assignment.part]}", size)], rest)


def take_all(scheduler: Scheduler) -> list[str]:
    return [block.name for block in iter(scheduler.take, None)]


def test_blocks_are_delivered_in_input_order_whichever_task_finishes_first() -> None:
    scheduler = Scheduler([Stage(slots=3)], budget_bytes=1 << 40)
    feed(scheduler, 3)
    first, second, third = start_all(scheduler)
    finish(scheduler, third)
    finish(scheduler, second)
    assert take_all(scheduler) == []
    finish(scheduler, first)
    assert take_all(scheduler) == ["0a", "1a", "2a"]
    assert scheduler.is_finished


def test_without_preserve_order_each_block_is_delivered_immediately() -> None:
    scheduler = Scheduler([Stage(slots=3)], budget_bytes=1 << 40, keeps_order=False)
    feed(scheduler, 3)
    _, second, _ = start_all(scheduler)
    finish(scheduler, second)
    assert take_all(scheduler) == ["1a"]


def test_a_partly_processed_piece_resumes_before_later_pieces() -> None:
    scheduler = Scheduler([Stage(slots=1)], budget_bytes=1 << 40)
    feed(scheduler, 2)
    (first,) = start_all(scheduler)
    finish(scheduler, first, rest=500)
    assert take_all(scheduler) == ["0a"], "the first block is delivered before its piece is finished"
    (resumed,) = start_all(scheduler)
    assert (resumed.row, resumed.part, resumed.items) == (500, 1, first.items)
    finish(scheduler, resumed)
    (second,) = start_all(scheduler)
    finish(scheduler, second)
    assert take_all(scheduler) == ["0b", "1a"]


def test_a_slow_consumer_pauses_and_resumes_the_tasks() -> None:
    """Unconsumed blocks count against the budget."""
    scheduler = Scheduler([Stage(slots=4)], budget_bytes=100)
    feed(scheduler, 50)
    (only,) = start_all(scheduler)  # the output size of a task is still unknown
    finish(scheduler, only, size=25)
    names = []
    while not scheduler.is_finished:
        for assignment in start_all(scheduler):
            finish(scheduler, assignment, size=25)
        held = len(scheduler._out)
        assert 1 <= held <= 4
        names.append(scheduler.take().name)
    assert names == [f"{number}a" for number in range(50)]


def test_later_stages_start_first() -> None:
    scheduler = Scheduler([Stage(slots=1), Stage(slots=1)], budget_bytes=1 << 40)
    feed(scheduler, 3)
    (read,) = start_all(scheduler)
    finish(scheduler, read)
    later, earlier = start_all(scheduler)
    assert (later.stage, earlier.stage) == (1, 0)


def test_blocks_larger_than_the_budget_are_processed_one_at_a_time() -> None:
    scheduler = Scheduler([Stage(slots=2), Stage(slots=2)], budget_bytes=5)
    feed(scheduler, 3)
    names: list[str] = []
    while not scheduler.is_finished:
        assignments = start_all(scheduler)
        assert len(assignments) <= 1
        for assignment in assignments:
            finish(scheduler, assignment, size=1000)
        names += take_all(scheduler)
    assert len(names) == 3


def test_small_blocks_are_bundled_up_to_min_rows() -> None:
    scheduler = Scheduler([Stage(slots=9, min_rows=4)], budget_bytes=1 << 40)
    assert scheduler.needs_input()
    feed(scheduler, 10)
    assert [len(assignment.items) for assignment in start_all(scheduler)] == [4, 4, 2]


def test_a_small_window_starts_with_one_task_and_grows() -> None:
    scheduler = Scheduler([Stage(slots=8)], budget_bytes=1 << 40, window=1)
    feed(scheduler, 20)
    counts = []
    while not scheduler.is_finished:
        assignments = start_all(scheduler)
        counts.append(len(assignments))
        finish(scheduler, assignments[0])
        for assignment in assignments[1:]:
            finish(scheduler, assignment)
        take_all(scheduler)
    assert counts[:3] == [1, 2, 8]


def test_queued_pieces_start_when_an_actor_becomes_ready() -> None:
    scheduler = Scheduler([Stage(slots=0)], budget_bytes=1 << 40)
    feed(scheduler, 2)
    assert start_all(scheduler) == []
    scheduler.stages[0].slots = 2
    assert len(start_all(scheduler)) == 2


@pytest.mark.parametrize(("budget_bytes", "blocks"), [(1 << 40, 3), (15, 1)])
def test_read_ahead_is_limited_while_an_actor_starts(budget_bytes: int, blocks: int) -> None:
    scheduler = Scheduler([Stage(slots=3), Stage(slots=0)], budget_bytes)
    feed(scheduler, 50)
    while assignments := start_all(scheduler):
        for assignment in assignments:
            finish(scheduler, assignment)
    assert len(scheduler.stages[1].waiting) == blocks
    assert scheduler.blocked_on(1) == "an actor"
    scheduler.stages[1].slots = 2
    assert start_all(scheduler)[0].stage == 1


def test_a_slow_consumer_pauses_the_tasks_long_before_a_large_budget_is_used() -> None:
    scheduler = Scheduler([Stage(slots=4)], budget_bytes=1 << 40)
    feed(scheduler, 50)
    for _ in range(50):
        for assignment in start_all(scheduler):
            finish(scheduler, assignment)
        assert len(scheduler._out) <= 2 * 4
        assert scheduler.take() is not None
    assert scheduler.is_finished


def test_running_tasks_count_towards_the_queue_of_a_slow_stage() -> None:
    scheduler = Scheduler([Stage(slots=4), Stage(slots=1)], budget_bytes=1 << 40)
    feed(scheduler, 50)
    reads = start_all(scheduler)
    while reads:  # the second stage starts one task, which never finishes
        finish(scheduler, reads.pop(0))
        reads += [assignment for assignment in start_all(scheduler) if assignment.stage == 0]
    assert len(scheduler.stages[1].waiting) == 4

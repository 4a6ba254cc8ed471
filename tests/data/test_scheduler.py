"""Which piece starts next: the scheduler is driven without tasks."""

from dataclasses import dataclass
from typing import Any

import pytest

from zmesh.data._engine.scheduler import Assignment, Scheduler, Stage


@dataclass
class Thing:
    """A piece or block."""

    name: str
    bytes: int = 10
    rows: int | None = 1


def fed(scheduler: Scheduler, count: int, **facts: Any) -> None:
    """Hand in as many pieces as the scheduler wants, of `count`."""
    for number in range(count):
        scheduler.add(Thing(str(number), **facts))
    scheduler.end()


def started(scheduler: Scheduler) -> list[Assignment]:
    return list(iter(scheduler.start, None))


def finish(scheduler: Scheduler, start: Assignment, size: int = 10, rest: int | None = None) -> None:
    scheduler.done(start, [Thing(f"{start.items[0].name}{'abc'[start.part]}", size)], rest)


def taken(scheduler: Scheduler) -> list[str]:
    return [block.name for block in iter(scheduler.take, None)]


def test_blocks_come_in_the_order_of_the_pieces_however_tasks_end() -> None:
    scheduler = Scheduler([Stage(slots=3)], budget_bytes=1 << 40)
    fed(scheduler, 3)
    first, second, third = started(scheduler)
    finish(scheduler, third)
    finish(scheduler, second)
    assert taken(scheduler) == []
    finish(scheduler, first)
    assert taken(scheduler) == ["0a", "1a", "2a"]
    assert scheduler.is_finished


def test_without_order_each_block_comes_at_once() -> None:
    scheduler = Scheduler([Stage(slots=3)], budget_bytes=1 << 40, keeps_order=False)
    fed(scheduler, 3)
    _, second, _ = started(scheduler)
    finish(scheduler, second)
    assert taken(scheduler) == ["1a"]


def test_a_piece_that_is_too_much_for_one_task_goes_on_in_its_place() -> None:
    scheduler = Scheduler([Stage(slots=1)], budget_bytes=1 << 40)
    fed(scheduler, 2)
    (first,) = started(scheduler)
    finish(scheduler, first, rest=500)
    assert taken(scheduler) == ["0a"], "a first block goes on before the piece is done"
    (again,) = started(scheduler)
    assert (again.row, again.part, again.items) == (500, 1, first.items)
    finish(scheduler, again)
    (second,) = started(scheduler)
    finish(scheduler, second)
    assert taken(scheduler) == ["0b", "1a"]


def test_a_slow_reader_stops_the_tasks_and_goes_on_with_them() -> None:
    """Blocks that nobody has taken use up the budget."""
    scheduler = Scheduler([Stage(slots=4)], budget_bytes=100)
    fed(scheduler, 50)
    (only,) = started(scheduler)  # how much a task makes is not known yet
    finish(scheduler, only, size=25)
    names = []
    while not scheduler.is_finished:
        for start in started(scheduler):
            finish(scheduler, start, size=25)
        held = len(scheduler._out)
        assert 1 <= held <= 4
        names.append(scheduler.take().name)
    assert names == [f"{number}a" for number in range(50)]


def test_what_is_nearest_to_the_end_starts_first() -> None:
    scheduler = Scheduler([Stage(slots=1), Stage(slots=1)], budget_bytes=1 << 40)
    fed(scheduler, 3)
    (read,) = started(scheduler)
    finish(scheduler, read)
    later, earlier = started(scheduler)
    assert (later.stage, earlier.stage) == (1, 0)


def test_a_block_larger_than_the_budget_passes_alone() -> None:
    scheduler = Scheduler([Stage(slots=2), Stage(slots=2)], budget_bytes=5)
    fed(scheduler, 3)
    names: list[str] = []
    while not scheduler.is_finished:
        starts = started(scheduler)
        assert len(starts) <= 1
        for start in starts:
            finish(scheduler, start, size=1000)
        names += taken(scheduler)
    assert len(names) == 3


def test_small_blocks_are_put_together_for_a_function_that_wants_many_rows() -> None:
    scheduler = Scheduler([Stage(slots=9, min_rows=4)], budget_bytes=1 << 40)
    assert scheduler.needs_input()
    fed(scheduler, 10)
    assert [len(start.items) for start in started(scheduler)] == [4, 4, 2]


def test_for_a_few_rows_one_piece_is_begun_and_then_ever_more() -> None:
    scheduler = Scheduler([Stage(slots=8)], budget_bytes=1 << 40, window=1)
    fed(scheduler, 20)
    counts = []
    while not scheduler.is_finished:
        starts = started(scheduler)
        counts.append(len(starts))
        finish(scheduler, starts[0])
        for start in starts[1:]:
            finish(scheduler, start)
        taken(scheduler)
    assert counts[:3] == [1, 2, 8]


def test_an_actor_that_starts_later_takes_what_waits() -> None:
    scheduler = Scheduler([Stage(slots=0)], budget_bytes=1 << 40)
    fed(scheduler, 2)
    assert started(scheduler) == []
    scheduler.stages[0].slots = 2
    assert len(started(scheduler)) == 2


@pytest.mark.parametrize(("budget_bytes", "blocks"), [(1 << 40, 3), (15, 1)])
def test_little_is_read_while_an_actor_loads_its_model(budget_bytes: int, blocks: int) -> None:
    scheduler = Scheduler([Stage(slots=3), Stage(slots=0)], budget_bytes)
    fed(scheduler, 50)
    while starts := started(scheduler):
        for start in starts:
            finish(scheduler, start)
    assert len(scheduler.stages[1].waiting) == blocks
    assert scheduler.blocked_on(1) == "an actor"
    scheduler.stages[1].slots = 2
    assert started(scheduler)[0].stage == 1


def test_a_slow_reader_stops_the_tasks_long_before_a_large_store_is_full() -> None:
    scheduler = Scheduler([Stage(slots=4)], budget_bytes=1 << 40)
    fed(scheduler, 50)
    for _ in range(50):
        for start in started(scheduler):
            finish(scheduler, start)
        assert len(scheduler._out) <= 2 * 4
        assert scheduler.take() is not None
    assert scheduler.is_finished


def test_what_is_being_made_counts_as_waiting_for_a_slow_stage() -> None:
    scheduler = Scheduler([Stage(slots=4), Stage(slots=1)], budget_bytes=1 << 40)
    fed(scheduler, 50)
    reads = started(scheduler)
    while reads:  # the second stage begins one, and never ends it
        finish(scheduler, reads.pop(0))
        reads += [start for start in started(scheduler) if start.stage == 0]
    assert len(scheduler.stages[1].waiting) == 4

"""Which piece starts next: the flow of a run is played without tasks."""

from dataclasses import dataclass
from typing import Any

import pytest

from zmesh.data.engine.flow import Flow, Stage, Start


@dataclass
class Thing:
    """A piece or block."""

    name: str
    bytes: int = 10
    rows: int | None = 1


def fed(flow: Flow, count: int, **facts: Any) -> None:
    """Hand in as many pieces as the flow wants, of `count`."""
    for number in range(count):
        flow.add(Thing(str(number), **facts))
    flow.end()


def started(flow: Flow) -> list[Start]:
    return list(iter(flow.start, None))


def finish(flow: Flow, start: Start, size: int = 10, rest: int | None = None) -> None:
    flow.done(start, [Thing(f"{start.items[0].name}{'abc'[start.part]}", size)], rest)


def taken(flow: Flow) -> list[str]:
    return [block.name for block in iter(flow.take, None)]


def test_blocks_come_in_the_order_of_the_pieces_however_tasks_end() -> None:
    flow = Flow([Stage(slots=3)], budget_bytes=1 << 40)
    fed(flow, 3)
    first, second, third = started(flow)
    finish(flow, third)
    finish(flow, second)
    assert taken(flow) == []
    finish(flow, first)
    assert taken(flow) == ["0a", "1a", "2a"]
    assert flow.is_over


def test_without_order_each_block_comes_at_once() -> None:
    flow = Flow([Stage(slots=3)], budget_bytes=1 << 40, keeps_order=False)
    fed(flow, 3)
    _, second, _ = started(flow)
    finish(flow, second)
    assert taken(flow) == ["1a"]


def test_a_piece_that_is_too_much_for_one_task_goes_on_in_its_place() -> None:
    flow = Flow([Stage(slots=1)], budget_bytes=1 << 40)
    fed(flow, 2)
    (first,) = started(flow)
    finish(flow, first, rest=500)
    assert taken(flow) == ["0a"], "a first block goes on before the piece is done"
    (again,) = started(flow)
    assert (again.row, again.part, again.items) == (500, 1, first.items)
    finish(flow, again)
    (second,) = started(flow)
    finish(flow, second)
    assert taken(flow) == ["0b", "1a"]


def test_a_slow_reader_stops_the_tasks_and_goes_on_with_them() -> None:
    """Blocks that nobody has taken use up the budget."""
    flow = Flow([Stage(slots=4)], budget_bytes=100)
    fed(flow, 50)
    (only,) = started(flow)  # how much a task makes is not known yet
    finish(flow, only, size=25)
    names = []
    while not flow.is_over:
        for start in started(flow):
            finish(flow, start, size=25)
        held = len(flow._out)
        assert 1 <= held <= 4
        names.append(flow.take().name)
    assert names == [f"{number}a" for number in range(50)]


def test_what_is_nearest_to_the_end_starts_first() -> None:
    flow = Flow([Stage(slots=1), Stage(slots=1)], budget_bytes=1 << 40)
    fed(flow, 3)
    (read,) = started(flow)
    finish(flow, read)
    later, earlier = started(flow)
    assert (later.stage, earlier.stage) == (1, 0)


def test_a_block_larger_than_the_budget_passes_alone() -> None:
    flow = Flow([Stage(slots=2), Stage(slots=2)], budget_bytes=5)
    fed(flow, 3)
    names: list[str] = []
    while not flow.is_over:
        starts = started(flow)
        assert len(starts) <= 1
        for start in starts:
            finish(flow, start, size=1000)
        names += taken(flow)
    assert len(names) == 3


def test_small_blocks_are_put_together_for_a_function_that_wants_many_rows() -> None:
    flow = Flow([Stage(slots=9, least_rows=4)], budget_bytes=1 << 40)
    assert flow.wants()
    fed(flow, 10)
    assert [len(start.items) for start in started(flow)] == [4, 4, 2]


def test_for_a_few_rows_one_piece_is_begun_and_then_ever_more() -> None:
    flow = Flow([Stage(slots=8)], budget_bytes=1 << 40, window=1)
    fed(flow, 20)
    counts = []
    while not flow.is_over:
        starts = started(flow)
        counts.append(len(starts))
        finish(flow, starts[0])
        for start in starts[1:]:
            finish(flow, start)
        taken(flow)
    assert counts[:3] == [1, 2, 8]


def test_an_actor_that_starts_later_takes_what_waits() -> None:
    flow = Flow([Stage(slots=0)], budget_bytes=1 << 40)
    fed(flow, 2)
    assert started(flow) == []
    flow.stages[0].slots = 2
    assert len(started(flow)) == 2


@pytest.mark.parametrize(("budget_bytes", "blocks"), [(1 << 40, 3), (15, 1)])
def test_little_is_read_while_an_actor_loads_its_model(budget_bytes: int, blocks: int) -> None:
    flow = Flow([Stage(slots=3), Stage(slots=0)], budget_bytes)
    fed(flow, 50)
    while starts := started(flow):
        for start in starts:
            finish(flow, start)
    assert len(flow.stages[1].waiting) == blocks
    assert flow.wanted_by(1) == "an actor"
    flow.stages[1].slots = 2
    assert started(flow)[0].stage == 1


def test_a_slow_reader_stops_the_tasks_long_before_a_large_store_is_full() -> None:
    flow = Flow([Stage(slots=4)], budget_bytes=1 << 40)
    fed(flow, 50)
    for _ in range(50):
        for start in started(flow):
            finish(flow, start)
        assert len(flow._out) <= 2 * 4
        assert flow.take() is not None
    assert flow.is_over


def test_what_is_being_made_counts_as_waiting_for_a_slow_stage() -> None:
    flow = Flow([Stage(slots=4), Stage(slots=1)], budget_bytes=1 << 40)
    fed(flow, 50)
    reads = started(flow)
    while reads:  # the second stage begins one, and never ends it
        finish(flow, reads.pop(0))
        reads += [start for start in started(flow) if start.stage == 0]
    assert len(flow.stages[1].waiting) == 4

"""Streaming generators: retries, duplicate and lost items, and generators without a reader."""

from typing import Any

import pytest

from tests.core.actors.harness import Driver as Caller
from tests.core.actors.harness import Server
from tests.core.roles.client_harness import CPU, NODE, D, Driver, W, Worker, died
from zmesh._core.records import Task
from zmesh._core.tasks.streams import REPLAY_WAIT_S
from zmesh._wire import messages as m
from zmesh._wire.ids import object_id


@pytest.fixture
def driver() -> Driver:
    return Driver()


@pytest.fixture
def worker() -> Worker:
    worker = Worker()
    worker.attach()
    worker.take_sent()
    return worker


def begin(driver: Driver, **options: Any) -> Task:
    task = driver.submit(driver.core.new_spec(D, "g", CPU, num_returns=-1, **options))
    driver.steal()
    driver.take_sent()
    return task


def item(driver: Driver, task: Task, index: int, peer: bytes = W) -> list[Any]:
    """Deliver an item, and return the messages sent to the worker."""
    driver.receive(peer, m.Done([(task.seq, task.attempt, m.ITEM, (index, m.INLINE, b"i", []))], [], []))
    return driver.take_sent(peer)


def again(driver: Driver, task: Task, peer: bytes) -> None:
    """The worker dies, another takes the task."""
    driver.receive(NODE, died(task=task))
    driver.pass_time(1.0)
    driver.steal(peer)
    driver.take_sent()


def test_retried_generator_is_told_how_many_items_were_already_consumed(driver: Driver) -> None:
    task = begin(driver, options={"backpressure": 1})
    for index in range(3):
        assert item(driver, task, index) == []
        driver.core.tasks.streams.consumed(task, index + 1)
        assert driver.take_sent(W) == [m.Consumed(task.seq, index + 1)]
    second = W[:8] + b"second.."
    again(driver, task, second)
    assert item(driver, task, 0, second) == [m.Consumed(task.seq, 3)], "else it would wait, and so would its reader"
    assert item(driver, task, 1, second) == []
    assert item(driver, task, 3, second) == []
    assert task.outputs is not None
    assert len(task.outputs) == 4
    driver.receive(second, m.Done([(task.seq, 1, m.END, 4)], [], []))
    assert task.status == m.INLINE
    driver.core.tasks.streams.consumed(task, 4)
    assert driver.take_sent() == []
    assert driver.core.tasks.streams._taken == {}


def test_stream_without_backpressure_sends_no_acknowledgements(driver: Driver) -> None:
    task = begin(driver)
    driver.core.tasks.streams.consumed(task, 0)
    assert item(driver, task, 0) == []
    driver.core.tasks.streams.consumed(task, 1)
    assert driver.take_sent(W) == []


def test_abandoned_stream_stops_its_generator_and_ends_without_an_error(driver: Driver) -> None:
    task = begin(driver)
    item(driver, task, 0)
    driver.core.tasks.streams.abandon(task, 0)
    assert driver.take_sent(W) == [m.Consumed(task.seq, m.ABANDONED)]
    assert item(driver, task, 1) == []
    driver.receive(W, m.Done([(task.seq, 0, m.END, 2)], [], []))
    assert task.status == m.INLINE


def test_stream_abandoned_before_it_starts_stops_at_its_first_item(driver: Driver) -> None:
    task = driver.submit(driver.core.new_spec(D, "g", CPU, num_returns=-1))
    driver.core.tasks.streams.abandon(task, 0)
    assert driver.take_sent(W) == []
    driver.steal()
    driver.take_sent()
    assert item(driver, task, 0) == [m.Consumed(task.seq, m.ABANDONED)]


def test_an_abandoned_stream_is_not_retried(driver: Driver) -> None:
    for reason in ("", "oom"):
        task = begin(driver, max_retries=-1)
        driver.core.tasks.streams.abandon(task, 0)
        notice = died(task=task)
        notice.reason = reason
        driver.receive(NODE, notice)
        driver.pass_time(1.0)
        assert task.status == m.ERROR
        assert not driver.core.tasks.retried


FAR = b"f" * 8
THERE = FAR + b"worker.."


def far_stream(driver: Driver, **options: Any) -> Task:
    """Return a stream that runs on another host and has stored two items there."""
    task = driver.submit(driver.core.new_spec(D, "g", CPU, num_returns=-1, **options))
    driver.steal(THERE)
    for index in range(2):
        stored(driver, task, index, THERE)
    driver.take_sent()
    return task


def stored(driver: Driver, task: Task, index: int, peer: bytes, *inside: bytes) -> None:
    place = (10 * task.attempt + index, 1000, peer)
    driver.receive(peer, m.Done([(task.seq, task.attempt, m.ITEM, (index, m.STORED, place, inside))], [], []))


def await_items(driver: Driver, task: Task) -> list[tuple[int, bool]]:
    """Wait for both lost items. Return a list that receives (index, whether it was replayed) for each."""
    heard: list[tuple[int, bool]] = []
    assert task.outputs is not None
    for item in task.outputs[:2]:
        waits = driver.core.tasks.streams.await_item(
            item, item.value, driver.now, lambda made, _, item=item: heard.append((item.index, made))
        )
        if not waits:
            heard.append((item.index, False))
    return heard


def test_items_lost_with_their_node_are_recovered_from_the_retry(driver: Driver) -> None:
    task = far_stream(driver, max_retries=1)
    heard = await_items(driver, task)
    driver.receive(NODE, m.NodeGone(FAR, "killed"))
    driver.steal(W)
    driver.pass_time(REPLAY_WAIT_S + 1)
    assert heard == [], "its node is gone, so it is yielded again"
    inner = object_id(W, 99)
    stored(driver, task, 0, W, inner)
    driver.pass_time(0.1)
    assert heard == [(0, True)]
    assert task.outputs is not None
    assert task.outputs[0].value == (10, 1000, W)
    assert task.outputs[0].share is not None
    assert [driver.core.references.oid(one) for one in task.outputs[0].share.inside] == [inner]
    assert not driver.core.tasks.streams.await_item(task.outputs[0], (0, 1000, THERE), 0.0, lambda made, now: None)
    driver.receive(W, m.Done([(task.seq, 1, m.FAILED, b"e")], [], []))
    driver.pass_time(0.1)
    assert heard == [(0, True), (1, False)]
    assert await_items(driver, task) == [(0, False), (1, False)]


def test_waiting_for_a_missing_stream_item_times_out_if_its_node_is_still_alive(driver: Driver) -> None:
    task = far_stream(driver)
    heard = await_items(driver, task)
    assert heard == []
    driver.pass_time(REPLAY_WAIT_S)
    driver.pass_time(0.1)
    assert sorted(heard) == [(0, False), (1, False)]
    assert driver.core.tasks.streams._missed == {}


def test_await_item_returns_false_for_a_task_that_is_not_a_generator(driver: Driver) -> None:
    assert not driver.core.tasks.streams.await_item(driver.submit(), (1, 1, THERE), 0.0, lambda made, now: None)


def test_actor_creation_is_not_treated_as_an_abandoned_stream() -> None:
    caller = Caller()
    handle = caller.create(restarts=1)
    caller.made(handle)
    assert caller.take_sent(m.Consumed) == []
    caller.died(W, handle.actor.creation)
    assert handle.actor.failure is None, "it is made again"


def test_worker_stops_a_generator_that_has_no_reader(worker: Worker) -> None:
    worker.work(1, options={"backpressure": 1}, returns=-1)
    running = worker.core.next(0.0)
    worker.core.item(running, m.INLINE, b"i", [], 0.0)
    assert not running.may_yield()
    worker.receive(D, m.Consumed(1, m.ABANDONED))
    assert (running.stopped, running.may_yield()) == (m.END, True)


def test_worker_stops_a_stream_whose_owner_is_dead(worker: Worker) -> None:
    worker.work(1, options={"backpressure": 1}, returns=-1)
    running = worker.core.next(0.0)
    worker.core.item(running, m.INLINE, b"i", [], 0.0)
    worker.receive(NODE, m.Detach(D, worker.core.thief.epoch, True))
    assert running.stopped == m.CANCELLED


def test_streaming_actor_call_stops_when_it_is_cancelled_or_its_caller_dies() -> None:
    for end in ("cancel", "death"):
        server = Server()
        server.called(1)
        server.called(2)
        running = server.next()
        server.core.item(running, m.INLINE, b"i", [], 0.0)
        if end == "cancel":
            assert server.core.cancel(D, m.Cancel(1, 1, True), 0.0)
            assert running.stopped is None, "it is for another attempt"
            assert server.core.cancel(D, m.Cancel(1, 0, True), 0.0)
        else:
            server.core.caller_gone(D)
        assert running.stopped == m.CANCELLED

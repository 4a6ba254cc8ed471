"""A worker that exits in an orderly way first waits until its results have arrived."""

import pytest

from tests.core.roles.client_harness import CPU, NODE, W2, D, Worker
from zmesh._core.effects import Exit
from zmesh._core.roles.worker_exit import GPU_WAIT_S
from zmesh._wire import messages as m
from zmesh._wire.messages import actors as a

ASK, RECEIPT = m.Unsteal(0), m.Unstolen(0)


def running_task(owner: bytes = D, gpus: tuple[int, ...] = (), **options: int) -> Worker:
    worker = Worker()
    worker.receive(NODE, m.Attach(owner, 1, D, CPU, list(gpus), {}))
    worker.receive(owner, m.Work([(0, D, "f", 1, options, b"digest", b"blob")], [(1, 0, 0, 0, b"x")]))
    worker.core.next(0.0)
    return worker


def finish(worker: Worker) -> None:
    worker.core.finished(m.INLINE, b"r", [], 1, worker.now)


def exits(worker: Worker) -> bool:
    return Exit() in worker.core.effects


@pytest.mark.parametrize(("sender", "news"), [(D, RECEIPT), (NODE, m.Detach(D, 1, dead=True)), (NODE, m.Stop(True))])
def test_worker_waits_for_as_long_as_the_owner_may_need_the_result(sender: bytes, news: object) -> None:
    worker = running_task(max_calls=1)
    finish(worker)
    worker.pass_time(1e6)
    assert not exits(worker)
    worker.receive(sender, news)
    assert exits(worker)


def test_worker_gives_up_its_gpus_although_the_owner_does_not_respond() -> None:
    worker = running_task(gpus=(0,), max_calls=1)
    finish(worker)
    assert not exits(worker)
    worker.pass_time(GPU_WAIT_S)
    assert exits(worker)


@pytest.mark.parametrize("is_result_last", [False, True])
def test_stopped_worker_asks_only_about_a_result_that_followed_its_unsteal(is_result_last: bool) -> None:
    worker = running_task()
    if not is_result_last:
        finish(worker)
    worker.receive(NODE, m.Detach(D, 1))
    worker.receive(D, m.Unstolen(1))
    if is_result_last:
        finish(worker)
    worker.receive(NODE, m.Stop())
    assert exits(worker) != is_result_last
    assert (ASK in worker.take_sent(D)) == is_result_last


def test_buffered_result_reaches_another_worker_at_the_end_of_the_job() -> None:
    """That worker may be an actor, which still finishes its calls."""
    worker = running_task(W2)
    finish(worker)
    worker.receive(NODE, m.Stop(over=True))
    assert not exits(worker)
    assert [type(message) for message in worker.take_sent(W2)] == [m.Steal, m.Done, m.Unsteal]
    worker.receive(W2, RECEIPT)
    assert exits(worker)


@pytest.mark.parametrize(("sender", "news"), [(W2, RECEIPT), (NODE, a.CallerGone(W2))])
def test_actor_waits_for_each_caller(sender: bytes, news: object) -> None:
    worker = running_task(max_calls=1)
    worker.core.serve({"": 1}, {}, b"", 0.0)
    worker.receive(W2, a.Call([(0, D, "A.m", 1, {"method": "m"}, b"", b"")], [(1, 0, 0, 0, b"x")]))
    worker.core.call_finished(worker.core.next_call(0.0), m.INLINE, b"r", [], 1, 0.0)
    worker.core.actor_ended((m.ERROR, ("ActorDiedError", "it has ended", {})), 0.0)
    finish(worker)
    worker.receive(D, RECEIPT)
    assert not exits(worker)
    worker.receive(sender, news)
    assert exits(worker)


@pytest.mark.parametrize("news", [m.Detach(D, 1, dead=True), a.CallerGone(D)])
def test_worker_does_not_wait_for_an_owner_that_died_before_an_item_was_sent(news: object) -> None:
    worker = running_task(max_calls=1)
    worker.receive(NODE, news)
    worker.core.item(worker.core.thief.running, m.INLINE, b"i", [], 0.0)
    finish(worker)
    assert exits(worker)

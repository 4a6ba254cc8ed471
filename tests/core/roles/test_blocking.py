"""When a task whose wait has timed out reclaims its CPU."""

from tests.core.roles.client_harness import CPU, NODE, D, N, Worker
from zmesh._core.roles.blocking import BLOCK_AFTER_S, CALL_WAIT_S, POLLING_S
from zmesh._wire import messages as m


def transitions(worker):
    return [message for message in worker.take_sent(NODE) if isinstance(message, m.Blocked | m.Unblocked)]


def timed_out_worker(*, has_child):
    worker = Worker()
    worker.receive(NODE, m.Welcome(N, 1, CPU))
    worker.attach()
    worker.work()
    worker.core.next(0)
    if has_child:
        worker.core.submission.submit(worker.core.new_spec(D, "child", CPU), b"x", None, 1, 0)
    worker.core.blocking.begin(0)
    worker.pass_time(BLOCK_AFTER_S)
    if not has_child:
        assert transitions(worker) == []
        worker.pass_time(CALL_WAIT_S)
    assert transitions(worker) == [m.Blocked()]
    worker.core.blocking.timed_out(worker.now)
    return worker


def test_task_without_queued_children_reacquires_its_cpu_as_soon_as_its_wait_times_out():
    assert transitions(timed_out_worker(has_child=False)) == [m.Unblocked()]


def test_cpu_stays_released_while_a_task_polls_for_a_queued_child():
    worker = timed_out_worker(has_child=True)
    for _ in range(3):
        worker.pass_time(0.9 * POLLING_S)
        worker.core.blocking.begin(worker.now)
        worker.core.blocking.timed_out(worker.now)
    assert transitions(worker) == []
    worker.pass_time(POLLING_S)
    assert transitions(worker) == [m.Unblocked()]


def test_polling_task_is_reported_as_unblocked_when_it_finishes():
    worker = timed_out_worker(has_child=True)
    worker.core.finished(m.INLINE, b"r", [], 1, worker.now)
    assert transitions(worker) == [m.Unblocked()]

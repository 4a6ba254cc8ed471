"""A detached worker may keep the first task that was already on its way, for a limited time."""

import pytest

from tests.core.roles.client_harness import NODE, D, Worker
from zmesh._core.tasks.thief import RUN_FIRST_S
from zmesh._wire import messages as m


@pytest.fixture
def worker():
    worker = Worker()
    worker.attach()
    worker.pass_time(2 * RUN_FIRST_S)  # the limit counts from the Detach
    worker.receive(NODE, m.Detach(D, 1, run_first=True))
    worker.take_sent()
    return worker


def test_preempted_worker_still_runs_its_first_task_if_the_task_arrives_in_time(worker):
    worker.pass_time(0.9 * RUN_FIRST_S)
    worker.work(2)
    assert worker.take_sent(D) == [m.GiveBack([(2, 0)])]
    assert worker.core.next(worker.now).seq == 1


def test_preempted_worker_returns_its_first_task_if_the_task_arrives_late(worker):
    worker.pass_time(1.1 * RUN_FIRST_S)
    worker.work(2)
    assert worker.take_sent(D) == [m.GiveBack([(2, 0), (1, 0)])]
    assert worker.core.next(worker.now) is None
    worker.receive(D, m.Unstolen(1))
    assert worker.take_sent(NODE) == [m.WorkerFree(1)]

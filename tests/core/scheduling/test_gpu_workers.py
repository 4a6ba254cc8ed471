"""A worker keeps its GPUs for life, and exits when it releases them."""

import pytest

from tests.core.roles.node_harness import CPU, DRIVER, OTHER, Host
from zmesh._wire import messages as m

ONE, TWO = CPU | {"GPU": m.UNIT}, CPU | {"GPU": 2 * m.UNIT}


def host_with_gpu_worker(gpus=1):
    host = Host(4, gpus=gpus)
    host.driver()
    host.driver(OTHER)
    host.demand(1, ONE)
    (worker,) = host.start_workers()
    assert host.take_sent(worker)[-1].gpus == [0]
    host.demand(0, ONE)
    return host, worker


def release(host, worker):
    assert [type(message) for message in host.take_sent(worker)] == [m.Detach]
    host.core.receive(worker, m.WorkerFree(host.core.matchmaking.workers[worker].epoch), host.now)


def test_gpu_stays_allocated_until_its_worker_has_exited():
    host, worker = host_with_gpu_worker()
    host.demand(1, ONE, OTHER)
    release(host, worker)
    assert [effect.message for effect in host.effects] == [m.Stop()]
    host.core.worker_ended(worker, 0, host.now, "", "")
    (second,) = host.start_workers()
    assert host.take_sent(second)[-1].gpus == [0]


def test_gpu_worker_exits_when_its_job_has_no_more_gpu_tasks():
    host, worker = host_with_gpu_worker()
    host.pass_time(2.5)
    release(host, worker)
    assert host.take_sent(worker) == [m.Stop()]


def test_job_reuses_a_worker_for_the_same_gpu():
    host, worker = host_with_gpu_worker()
    host.demand(1, {"CPU": m.UNIT, "GPU": m.UNIT // 2})
    release(host, worker)
    (attach,) = host.take_sent()
    assert (attach.victim, attach.gpus) == (DRIVER, [0])


def test_worker_started_with_one_gpu_is_not_reused_for_a_two_gpu_task():
    host, worker = host_with_gpu_worker(gpus=2)
    host.demand(1, TWO)
    release(host, worker)
    assert m.Stop() in [getattr(effect, "message", None) for effect in host.effects]
    (second,) = host.start_workers()
    assert host.take_sent(second)[-1].gpus == [0, 1]


@pytest.mark.parametrize(("shape", "reused"), [(ONE, True), (TWO, False), (CPU, False)])
def test_worker_kept_alive_by_its_objects_is_reused_only_for_the_same_gpus(shape, reused):
    host, worker = host_with_gpu_worker(gpus=2)
    host.pass_time(2.5)
    release(host, worker)
    host.core.receive(worker, m.WorkerFree(1), host.now)
    host.take_sent()
    host.demand(1, shape)
    assert (host.core.matchmaking.workers[worker].victim == DRIVER) == reused
    assert len(host.start_workers()) == (not reused)


def test_a_returned_worker_keeps_its_gpu_until_it_has_detached():
    host, shape = Host(), {"CPU": m.UNIT, "GPU": m.UNIT}
    host.driver()
    host.demand(1, shape)
    (worker,) = host.start_workers()
    attach = host.take_sent(worker)[-1]
    host.demand(0, shape, returned=[(worker, attach.epoch)])
    assert host.take_sent(worker) == [m.Detach(attach.victim, attach.epoch)]
    assert host.core.resources.free("GPU") == 0

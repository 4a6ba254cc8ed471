"""Runtime environments in matchmaking: a worker keeps one for life, and any node can set one up."""

from typing import Any

from tests.core.roles.node_harness import CPU, DRIVER, Host
from zmesh._core.roles.client import ClientCore
from zmesh._core.shapes import environment_of, without_environment
from zmesh._core.timers import Timers
from zmesh._wire import messages as m
from zmesh._wire.constraints import is_constraint

ONE, TWO = CPU | {"env:1": 1}, CPU | {"env:2": 1}


def host_with_driver(**limits: float) -> Host:
    host = Host(2, **limits)
    host.driver()
    return host


def attach_of(host: Host, worker: bytes) -> m.Attach:
    (attach,) = [message for message in host.take_sent(worker) if isinstance(message, m.Attach)]
    return attach


def set_free(host: Host, worker: bytes, epoch: int) -> None:
    """Let the surplus timeout detach a parked worker, and confirm the detachment."""
    host.pass_time(2.5)
    assert [type(message) for message in host.take_sent(worker)] == [m.Detach]
    host.core.receive(worker, m.WorkerFree(epoch), host.now)


def test_runtime_env_constraint_is_not_a_resource() -> None:
    assert is_constraint("env:1")
    assert environment_of(ONE) == "env:1"
    assert environment_of(CPU) == ""
    assert without_environment(ONE | {"GPU": 0}) == CPU


def test_runtime_env_is_sent_to_the_worker_but_not_allocated_as_a_resource() -> None:
    host = host_with_driver()
    host.demand(1, ONE)
    (worker,) = host.start_workers()
    assert attach_of(host, worker).shape == ONE
    assert host.core.resources.available["CPU"] == m.UNIT
    assert not any("env:" in name for name in host.core.resources.available)


def test_idle_worker_is_not_reused_for_another_runtime_env_of_its_job() -> None:
    host = host_with_driver()
    host.demand(1, ONE)
    (first,) = host.start_workers()
    epoch = attach_of(host, first).epoch
    host.demand(0, ONE)
    set_free(host, first, epoch)
    for shape in (TWO, CPU):
        host.demand(1, shape)
        (other,) = host.start_workers()
        assert other != first
        assert attach_of(host, other).shape == shape


def test_idle_worker_is_reused_for_the_same_runtime_env() -> None:
    host = host_with_driver()
    host.demand(1, ONE)
    (first,) = host.start_workers()
    epoch = attach_of(host, first).epoch
    host.demand(0, ONE)
    set_free(host, first, epoch)
    host.demand(1, ONE)
    assert host.start_workers() == []
    assert host.core.matchmaking.workers[first].victim == DRIVER


def test_idle_worker_of_another_runtime_env_is_preempted_but_not_reused() -> None:
    host = Host(1)
    host.driver()
    host.demand(1, ONE)
    (first,) = host.start_workers()
    epoch = attach_of(host, first).epoch
    host.pass_time(0.1)
    host.demand(1, TWO)
    assert [type(message) for message in host.take_sent(first)] == [m.Detach]
    host.core.receive(first, m.WorkerFree(epoch), host.now)
    (second,) = host.start_workers()
    assert attach_of(host, second).shape == TWO


def test_worker_limit_for_tasks_without_resources_also_applies_in_a_runtime_env() -> None:
    host = host_with_driver(zero_cpu_workers_max=1)
    host.demand(2, {"env:1": 1})
    assert len(host.start_workers()) == 2  # the limit applies to attaching, not to forking
    assert len([worker for worker in host.core.matchmaking.workers.values() if worker.victim]) == 1


def test_runtime_env_does_not_limit_the_workers_that_a_client_requests() -> None:
    effects: list[Any] = []
    client = ClientCore(DRIVER, effects, Timers(), lambda status: (0, None, ""))
    client.receive(client.node, m.Welcome(DRIVER[:8], 1, {"CPU": 3 * m.UNIT}), 0.0)
    spec = client.new_spec(DRIVER, "f", ONE)
    for _ in range(9):
        client.submission.submit(spec, b"", None, 0, 0.0)
    demands = [effect.message.workers for effect in effects if isinstance(effect.message, m.Demand)]
    assert demands[-1] == 3
    task = client.unresolved.all()[0]
    assert "env:" not in client.reasons.of(task)

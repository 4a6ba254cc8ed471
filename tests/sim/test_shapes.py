"""Many distinct resource requests, and the division of ready tasks among idle workers."""

import os
import random

import pytest

from tests.sim.failing_hosts import Mesh
from tests.sim.faults import REST_S, at_rest
from tests.sim.programs import program
from tests.sim.simulator import NODE
from zmesh._core.records import Inputs, Spec, Task
from zmesh._core.tasks import waiting_shapes
from zmesh._core.tasks.queues import TaskQueue
from zmesh._core.timers import Timers
from zmesh._wire import messages as m


def submit(mesh, cpus, seconds=0.001, **options):
    spec = mesh.program.core.new_spec(mesh.program.peer, "f", {"CPU": cpus}, **options)
    return mesh.submit(mesh.program, spec, program("work", seconds=seconds))


def is_done(tasks):
    return all(task.status != m.PENDING for task in reversed(tasks))


@pytest.mark.parametrize("hosts", [1, 3])
@pytest.mark.parametrize("step", [1, -1])
def test_many_distinct_resource_requests_are_scheduled_promptly_with_bounded_node_state(hosts, step):
    mesh, seen = Mesh(0, {}, hosts), []
    tasks = [submit(mesh, 9000 + step * number) for number in range(300)]
    mesh.run_until(lambda: seen.append(len(mesh.hosts[NODE].core.matchmaking.demands)) or is_done(tasks), 2)
    assert max(seen) < 30
    for task in tasks:
        mesh.drop(mesh.program, task)
    mesh.run(mesh.now + REST_S)
    at_rest(mesh)
    assert not mesh.program.core.victim.queues


def test_schedulable_task_is_not_blocked_by_many_queued_tasks_that_do_not_fit():
    mesh = Mesh(0, {}, 1)
    submit(mesh, m.UNIT, seconds=100, priority=1)
    mesh.run(1)
    large = [submit(mesh, 15_000 + number) for number in range(50)]
    others = [submit(mesh, cpus + number) for number in range(20) for cpus in (9000, 90_000)]
    mesh.run_until(lambda: is_done(others), 3)
    assert [task.status for task in others + large] == [m.INLINE, m.ERROR] * 20 + [m.PENDING] * 50


def test_priorities_are_respected_across_many_resource_shapes():
    mesh = Mesh(0, {}, 1)
    tasks = [submit(mesh, 15_000 + number * 37 % 100, seconds=0.2, priority=number) for number in range(100)]
    mesh.run_until(lambda: is_done(tasks[-10:]), 5)
    assert sum(task.status != m.PENDING for task in tasks) <= 11


@pytest.mark.parametrize("seed", range(5))
def test_every_minimal_pending_resource_request_is_eventually_sent_to_the_node(seed, monkeypatch):
    monkeypatch.setattr(waiting_shapes, "WINDOW_MAX", 4)
    rng, timers, shown = random.Random(seed), Timers(), set()
    waiting = waiting_shapes.WaitingShapes(timers, lambda queue, now: None)
    amounts = {tuple(rng.randint(1, 30) for _ in range(3)) for _ in range(100)}
    specs = {request: Spec(0, b"", "f", dict(zip("abc", request, strict=True))) for request in amounts}
    queues = {request: TaskQueue(spec.shape_key, spec.shape) for request, spec in specs.items()}
    for seq, request in enumerate(amounts):
        waiting.add(queues[request], Task(seq, specs[request], b"", 0))
    for second in range(30):
        timers.tick(second)
        visible = [request for request, queue in queues.items() if not queue.is_hidden]
        assert len(visible) <= 10
        shown.update(visible)
    assert all(any(all(map(int.__le__, other, request, strict=False)) for other in shown) for request in amounts)


def test_two_ready_tasks_go_to_two_idle_workers():
    mesh, row = Mesh(0, {}, 1), []
    spec = mesh.spec(mesh.program)
    mesh.statuses(2, program("work", seconds=0.5), 2)
    for _ in range(100):
        row = [mesh.submit(mesh.program, spec, program("work", seconds=0.001), Inputs(list(row))) for _ in range(2)]
    mesh.run_until(lambda: is_done(row), 5)
    workers = [start[-1] for start in mesh.starts[-200:]]
    assert all(map(bytes.__ne__, workers[::2], workers[1::2], strict=False))


@pytest.mark.parametrize("lag_s", [0.01, 0.05])
def test_tasks_finish_even_if_message_latency_exceeds_the_scheduling_time_slice(lag_s):
    mesh = Mesh(0, {}, 1)
    mesh.lags[NODE, NODE] = lag_s
    tasks = [submit(mesh, 9000 + number) for number in range(60)]
    mesh.run_until(lambda: is_done(tasks), 60 * 2 * lag_s + 1)
    assert mesh.message_counts["Attach"] < 90


def test_a_worker_moves_between_the_shapes_of_a_client_without_a_handshake():
    mesh = Mesh(0, {}, 1)
    tasks = [submit(mesh, 9000 + number) for number in range(100)]
    mesh.run_until(lambda: is_done(tasks), 2)
    assert sum(mesh.message_counts.get(name, 0) for name in ("Unsteal", "Detach")) < 10 < mesh.message_counts["Attach"]


@pytest.mark.parametrize("seed", range(int(os.environ.get("ZMESH_SEEDS", "8"))))
def test_returned_workers_race_with_preemption_without_losing_tasks_or_resources(seed):
    rng = random.Random(seed)
    mesh, tasks = Mesh(seed, {}, rng.choice([1, 2])), []
    mesh.lags[NODE, NODE] = rng.choice([0.0, 0.002, 0.006])
    for _ in range(80):
        cpus, seconds = rng.choice([3000, 9000, 9001, 15_000]) + rng.randrange(3), rng.choice([0.0001, 0.004, 0.06])
        tasks.append(
            submit(mesh, cpus, seconds, priority=rng.randrange(2), options={"max_calls": rng.choice([0] * 9 + [1])})
        )
        mesh.run(mesh.now + rng.choice([0.0, 0.0, 0.003, 0.03]))
    mesh.run_until(lambda: is_done(tasks), 30)
    assert {task.status for task in tasks} == {m.INLINE}
    for task in tasks:
        mesh.drop(mesh.program, task)
    mesh.run(mesh.now + REST_S)
    at_rest(mesh)


def test_cancelled_resource_requests_do_not_accumulate_at_the_node():
    mesh, seen = Mesh(0, {}, 1), []
    tasks = [submit(mesh, 9000 + number, seconds=5) for number in range(300)]
    mesh.run(0.3)
    for task in tasks:
        mesh.program.core.unresolved.cancel(task, mesh.now)
        mesh.program.core.timers.tick(mesh.now)
    last = submit(mesh, m.UNIT)
    mesh.run_until(lambda: seen.append(len(mesh.hosts[NODE].core.matchmaking.demands)) or is_done([last]), 2)
    assert max(seen) < 30

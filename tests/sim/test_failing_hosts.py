"""Which hosts are avoided, for how long, and what the user is told."""

import pytest

from tests.sim.failing_hosts import Mesh
from tests.sim.programs import program
from tests.sim.simulator import NODE, node_id
from zmesh._core.records import Siblings
from zmesh._core.shapes import BUNDLE
from zmesh._core.tasks import host_failures
from zmesh._wire import messages as m

SEEDS = range(6)
OTHER = node_id(1)


@pytest.mark.parametrize("broken", [NODE, OTHER], ids=["local", "remote"])
@pytest.mark.parametrize(("defect", "retries"), [("crashes", 1), ("raises", 1), ("cannot load", 0)])
@pytest.mark.parametrize("seed", SEEDS)
def test_a_broken_host_is_avoided_reported_and_used_again_after_its_repair(seed, defect, retries, broken):
    mesh = Mesh(seed, {broken: defect})
    assert mesh.statuses(100, program("work", seconds=0.5), 30, max_retries=retries) == [m.INLINE] * 100
    assert sum(start[-1][:8] == broken for start in mesh.starts) < 35
    (warning,) = mesh.warnings
    assert f"f keeps failing on node {broken.hex()}" in warning
    assert mesh.problems() == [broken]
    mesh.heal()
    mesh.run(mesh.now + 40)
    assert mesh.hosts_used() == {NODE, OTHER}
    assert mesh.problems() == []
    mesh.run(mesh.now + 3 * host_failures.MEMORY_S)
    assert mesh.program.core.victim.host_filter is None


@pytest.mark.parametrize("seed", SEEDS)
def test_long_tasks_do_not_exhaust_their_retries_on_a_broken_host(seed):
    assert Mesh(seed, {OTHER: "crashes"}).statuses(8, program("work", seconds=100), 410) == [m.INLINE] * 8


@pytest.mark.parametrize("seed", SEEDS)
def test_with_retries_disabled_few_tasks_fail_on_a_broken_host_and_no_task_runs_twice(seed):
    mesh = Mesh(seed, {OTHER: "crashes"})
    assert mesh.statuses(100, program("work", seconds=0.5), 30, max_retries=0).count(m.INLINE) >= 90
    assert set(mesh.started.values()) == {1}


@pytest.mark.parametrize(("count", "hosts"), [(1, 2), (30, 2), (1, 6), (30, 6)])
@pytest.mark.parametrize("defect", ["crashes", "raises", "cannot load"])
@pytest.mark.parametrize("seed", SEEDS)
def test_tasks_that_fail_everywhere_fail_promptly_and_no_host_is_marked_broken(seed, defect, count, hosts):
    mesh = Mesh(seed, {node_id(index): defect for index in range(hosts)}, hosts)
    assert m.INLINE not in mesh.statuses(count, program("work"), 5)
    assert len(mesh.starts) <= 4 * count
    assert (mesh.warnings, mesh.problems()) == ([], [])
    mesh.heal()
    assert len(mesh.hosts_used()) == hosts


@pytest.mark.parametrize("seed", SEEDS)
def test_no_host_stays_marked_broken_if_first_attempts_fail_on_every_host(seed):
    mesh = Mesh(seed, {})
    assert mesh.statuses(100, program("retry", times=1, seconds=0.1), 8) == [m.INLINE] * 100
    assert mesh.problems() == []


def test_task_is_retried_on_the_same_host_if_all_other_hosts_stay_full():
    mesh = Mesh(0, {})
    mesh.create(mesh.program, program("actor", lends=False), cpus=2, node=OTHER)
    mesh.run(1.0)
    assert mesh.statuses(1, program("die", times=1), host_failures.RETRY_WAIT_S + 1) == [m.INLINE]


def test_even_a_single_task_moves_off_a_host_that_cannot_start_workers():
    mesh = Mesh(0, {NODE: "cannot fork"})
    assert mesh.statuses(1, program("work"), 5) == [m.INLINE]
    assert mesh.node.status.load()["problem"] == "workers fail to start: no more processes"


def test_tasks_wait_for_the_only_suitable_host_to_restart():
    mesh = Mesh(0, {})
    mesh._cpus = 8
    mesh.join()
    mesh.run(2.0)
    mesh.leave(mesh.newcomer)
    mesh.run(5.0)
    mesh.at(30, mesh.join)
    assert mesh.statuses(1, program("work"), 5, cpus=9) == [m.ERROR]
    assert mesh.statuses(3, program("work"), 35, cpus=8) == [m.INLINE] * 3
    assert ["pending until a suitable node joins" in text for text in mesh.warnings] == [True]


def mesh_without_its_largest_host(seed, how):
    """Return the mesh, a running actor and a placement group that needed that host, and when it went."""
    mesh = Mesh(seed, {})
    mesh._cpus = 8
    mesh.join()
    mesh.run(2.0)
    mesh._cpus, driver = 2, mesh.program
    creation = driver.core.new_spec(
        driver.peer, "A", {"CPU": 4 * m.UNIT}, num_returns=-1, max_retries=3, options={"max_calls": 1, "places": 1}
    )
    actor = driver.core.submission.new_actor(creation, program("actor"), None, 0, name="A", ordered=True)
    driver.core.submission.start_actor(actor, mesh.now)
    group = NODE + mesh.rng.randbytes(8)
    driver.core.groups.create(group, driver.peer, "", "PACK", [{"CPU": 4 * m.UNIT}])
    first = mesh.call(driver, actor, program("work"))
    mesh.run(5.0)
    assert first.status == m.INLINE
    getattr(mesh, how)(mesh.newcomer)
    mesh.run(30.0)
    return mesh, actor, group, 5.0


@pytest.mark.parametrize("how", ["leave", "kill_host"])
@pytest.mark.parametrize("seed", range(2))
def test_work_waits_at_most_five_minutes_for_a_former_member(seed, how):
    mesh, actor, group, gone_s = mesh_without_its_largest_host(seed, how)
    driver, work = mesh.program, program("work")
    bundle = {f"CPU@{group.hex()}": m.UNIT, f"{BUNDLE}@{group.hex()}": 1}
    in_group = mesh.submit(driver, driver.core.new_spec(driver.peer, "f", bundle), work)
    waiting = [mesh.call(driver, actor, work), mesh.submit(driver, mesh.spec(driver, cpus=8), work)]
    mesh.at(100, mesh.join)  # an unsuitable host does not extend the wait
    mesh.run(gone_s + 280)
    waiting.append(mesh.submit(driver, mesh.spec(driver, cpus=7), work))
    mesh.run(gone_s + 283)
    assert [task.status for task in waiting] == [m.PENDING] * 3
    mesh.run(gone_s + 300)
    assert [task.status for task in (in_group, *waiting)] == [m.ERROR] * 4
    assert all("UnschedulableError" in task.value[0] for task in waiting)
    assert mesh.statuses(1, work, 2, cpus=8) == [m.ERROR]
    mesh._cpus = 8
    mesh.join()
    mesh.run(mesh.now + 5)
    mesh.leave(mesh.newcomer)
    mesh.run(mesh.now + 5)
    mesh.at(200, mesh.join)
    assert mesh.statuses(1, work, 210, cpus=4) == [m.INLINE], "each departure begins a new wait"


def test_with_rays_semantics_the_wait_for_a_former_member_has_no_limit():
    mesh, *_ = mesh_without_its_largest_host(0, "leave")
    mesh.program.core.unschedulable.stays_pending = lambda: True
    mesh._cpus = 16
    mesh.at(400, mesh.join)
    assert mesh.statuses(1, program("work"), 410, cpus=5) == [m.INLINE]


@pytest.mark.parametrize("blocked", [{(NODE, OTHER)}, {(OTHER, NODE)}, {(NODE, OTHER), (OTHER, NODE)}])
@pytest.mark.parametrize("seed", SEEDS)
def test_work_moves_away_from_a_live_but_unreachable_node(seed, blocked):
    mesh = Mesh(seed, {})
    mesh.at(1.0, lambda: mesh.blocked.update(blocked))
    assert mesh.statuses(30, program("work", seconds=0.5), 60) == [m.INLINE] * 30
    assert any("still waiting" in text and "cannot connect" in text for text in mesh.warnings)
    mesh.heal()
    mesh.run(mesh.now + 10)
    assert mesh.hosts_used() == {NODE, OTHER}


@pytest.mark.parametrize("seed", SEEDS)
def test_traffic_is_routed_through_the_only_node_that_reaches_both_sides_of_a_partition(seed):
    mesh = Mesh(seed, {}, hosts=4)
    cuts = {pair for host in (NODE, node_id(2)) for pair in ((host, OTHER), (OTHER, host))}
    mesh.at(1.0, lambda: mesh.blocked.update(cuts))
    assert mesh.statuses(100, program("work", seconds=0.5), 30, max_retries=0) == [m.INLINE] * 100


@pytest.mark.parametrize("defect", ["raises", "cannot load"])
def test_tasks_on_a_broken_host_fail_promptly_if_the_only_healthy_host_stays_full(defect):
    mesh = Mesh(0, {NODE: defect})
    mesh.create(mesh.program, program("actor", lends=False), cpus=2, node=OTHER)
    mesh.run(1.0)
    assert mesh.statuses(200, program("work"), 20) == [m.FAILED] * 200


def test_idle_worker_that_was_stopped_under_memory_pressure_can_be_replaced():
    mesh = Mesh(0, {}, hosts=1)
    mesh.create(mesh.program, program("actor"))
    assert mesh.statuses(4, program("work", seconds=0.1), 5) == [m.INLINE] * 4
    mesh.run(10.0)
    mesh.node.job_workers.memory(0.85, lambda pid, slot: (1 << 30, "f", True), mesh.now)
    mesh.carry_out_all(mesh.node_process)
    mesh.run(11.0)
    assert len(mesh.live_workers()) == 1
    assert mesh.statuses(4, program("work"), 5) == [m.INLINE] * 4


def test_broken_host_is_detected_even_if_every_task_has_a_different_name():
    mesh, siblings, tasks = Mesh(0, {OTHER: "crashes"}), Siblings("f"), []
    for number in range(40):
        spec = mesh.program.core.new_spec(mesh.program.peer, f"f {number}", {"CPU": m.UNIT})
        spec.siblings = siblings
        tasks.append(mesh.submit(mesh.program, spec, program("work", seconds=0.5)))
    mesh.run_until(lambda: all(task.status == m.INLINE for task in tasks), 30)
    assert mesh.problems() == [OTHER]


def test_an_actor_that_crashes_twice_moves_to_another_host():
    mesh, hosts = Mesh(0, {}), []
    handle = mesh.create(mesh.program, program("actor"), restarts=5)
    for _ in range(3):
        mesh.run(mesh.now + 1)
        hosts.append(handle.actor.peer[:8])
        mesh.kill(mesh.processes[handle.actor.peer])
    assert (hosts, mesh.problems()) == ([NODE, NODE, OTHER], [])

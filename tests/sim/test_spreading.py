"""SPREAD scheduling: hosts are used in turn regardless of locality, and no single host can block the work."""

from collections import Counter
from typing import Any

import pytest

from tests.sim.programs import program
from tests.sim.simulator import NODE, Process, Simulation
from zmesh._core.records import Creation, Inputs, Spec, Task
from zmesh._wire import messages as m

SEEDS = range(8)
HOSTS_AND_COUNTS = [(2, 3), (3, 6), (3, 7), (5, 5), (5, 12)]


def other(index: int) -> bytes:
    return NODE[:7] + bytes([NODE[7] + index])


def mesh(seed: int, hosts: int, cpus: int = 2) -> tuple[Simulation, Process]:
    """Return a simulation, and a driver that knows all its hosts."""
    sim = Simulation(seed, hosts=hosts, cpus=cpus)
    driver = sim.driver("d")
    sim.run_until(lambda: len(driver.core.victim.totals) == hosts, 1.0)
    return sim, driver


def spread(driver: Process, **options: Any) -> Spec:
    spec: Spec = driver.core.new_spec(driver.peer, "f", {"CPU": m.UNIT, "spread": 1}, **options)
    return spec


def shares(sim: Simulation, kind: type[Task] = Task) -> list[int]:
    """Return the number of tasks or actors that each host has started, in descending order."""
    of_actors = sim.lives if kind is Creation else {}
    hosts = [worker[:8] for _, owner, seq, _, worker in sim.starts if ((owner, seq) in of_actors) == bool(of_actors)]
    counts = Counter(hosts)
    return sorted((counts[host] for host in sim.hosts), reverse=True)


def evenly(count: int, hosts: int) -> list[int]:
    return [count // hosts + (index < count % hosts) for index in range(hosts)]


def done(sim: Simulation, tasks: list[Task], limit: float = 20.0) -> None:
    sim.run_until(lambda: all(task.status != m.PENDING for task in tasks), limit)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("hosts", "count"), HOSTS_AND_COUNTS)
def test_tasks_submitted_together_are_spread_evenly(hosts: int, count: int, seed: int) -> None:
    sim, driver = mesh(seed, hosts)
    spec = spread(driver)
    done(sim, [sim.submit(driver, spec, program("work", seconds=0.2)) for _ in range(count)])
    assert shares(sim) == evenly(count, hosts)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("hosts", "count"), HOSTS_AND_COUNTS)
def test_sequential_tasks_are_spread_evenly(hosts: int, count: int, seed: int) -> None:
    sim, driver = mesh(seed, hosts)
    spec = spread(driver)
    for _ in range(count):
        done(sim, [sim.submit(driver, spec, program("work"))])
    assert shares(sim) == evenly(count, hosts)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("maker", [0, 2])
def test_tasks_are_spread_regardless_of_where_their_argument_is_stored(maker: int, seed: int) -> None:
    sim, driver = mesh(seed, 3)
    there = driver.core.new_spec(driver.peer, "big", {"CPU": m.UNIT, f"node:{other(maker).hex()}": 1})
    big = sim.submit(driver, there, program("big"))
    done(sim, [big])
    assert big.value[2][:8] == other(maker)
    sim.starts.clear()
    spec = spread(driver)
    done(sim, [sim.submit(driver, spec, program("work", seconds=0.2), Inputs([big])) for _ in range(6)])
    assert shares(sim) == [2, 2, 2]


def actors(sim: Simulation, driver: Process, count: int, *, lends: bool = True) -> list[Any]:
    spec = spread(driver, num_returns=-1, max_retries=0, options={"max_calls": 1, "places": 1})
    handles = []
    for _ in range(count):
        init = program("actor", seconds=0.02, lends=lends)
        handles.append(driver.core.submission.new_actor(spec, init, None, 0, name="A", ordered=True))
        driver.core.submission.start_actor(handles[-1], sim.now)
        sim.carry_out_all(driver)
    return handles


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("hosts", "count"), [*HOSTS_AND_COUNTS, (3, 40)])
def test_actors_are_spread_evenly(hosts: int, count: int, seed: int) -> None:
    """Actors that need no CPU after creation may outnumber the CPUs."""
    sim, driver = mesh(seed, hosts)
    handles = actors(sim, driver, count)
    sim.run_until(lambda: all(handle.actor.peer for handle in handles), 20.0)
    assert shares(sim, Creation) == evenly(count, hosts)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("delay_s", "expected"), [(4.0, [2, 2]), (25.0, [4, 0])])
def test_actors_wait_a_while_for_a_host_that_is_slow_to_start_workers(delay_s, expected, seed):
    sim, driver = mesh(seed, 2)
    sim.stop(sim.hosts[other(1)].process, delay_s)
    handles = actors(sim, driver, 4)
    sim.run_until(lambda: all(handle.actor.peer for handle in handles), 20.0)
    assert shares(sim, Creation) == expected


@pytest.mark.parametrize("seed", SEEDS)
def test_actors_are_spread_while_workers_are_still_assigned_to_the_driver(seed: int) -> None:
    sim, driver = mesh(seed, 3)
    plain = sim.spec(driver)
    done(sim, [sim.submit(driver, plain, program("work", seconds=0.1)) for _ in range(30)])
    handles = actors(sim, driver, 6, lends=False)
    sim.run_until(lambda: all(handle.actor.peer for handle in handles), 20.0)
    assert shares(sim, Creation) == [2, 2, 2]


@pytest.mark.parametrize("seed", SEEDS)
def test_spread_scheduling_skips_a_full_host(seed: int) -> None:
    sim, driver = mesh(seed, 3)
    full = driver.core.new_spec(driver.peer, "g", {"CPU": m.UNIT, f"node:{other(1).hex()}": 1})
    held = [sim.submit(driver, full, program("hang")) for _ in range(2)]
    sim.run_until(lambda: len(sim.starts) == 2, 5.0)
    sim.starts.clear()
    spec, begun = spread(driver), sim.now
    for _ in range(20):
        done(sim, [sim.submit(driver, spec, program("work"))])
    assert shares(sim) == [10, 10, 0]
    assert sim.now - begun < 0.5, "it is asked once, not each time"
    tasks = [sim.submit(driver, spec, program("work", seconds=0.05)) for _ in range(20)]
    done(sim, tasks, 2.0)
    assert held


@pytest.mark.parametrize("seed", SEEDS)
def test_spread_task_runs_on_the_first_host_to_free_capacity_if_all_hosts_are_full(seed: int) -> None:
    sim, driver = mesh(seed, 3)
    plain = sim.spec(driver)
    busy = [sim.submit(driver, plain, program("work", seconds=2.0 + index)) for index in range(6)]
    sim.run_until(lambda: len(sim.starts) == 6, 5.0)
    spec = spread(driver)
    task = sim.submit(driver, spec, program("work"))
    done(sim, [task], 5.0)
    assert busy[-1].status == m.PENDING


@pytest.mark.parametrize("seed", SEEDS)
def test_dead_or_unresponsive_hosts_do_not_block_tasks(seed: int) -> None:
    sim, driver = mesh(seed, 4)
    spec = spread(driver)
    tasks = [sim.submit(driver, spec, program("work", seconds=0.1)) for _ in range(60)]
    sim.run(0.15)
    sim.kill_host(sim.hosts[other(1)])
    sim.stop(sim.hosts[other(2)].process, 30.0)
    done(sim, tasks[::2], 30.0)
    done(sim, [sim.submit(driver, spec, program("work")) for _ in range(6)], 10.0)


@pytest.mark.parametrize("seed", SEEDS)
def test_tasks_queued_behind_a_long_task_move_to_idle_hosts(seed: int) -> None:
    sim, driver = mesh(seed, 3, cpus=1)
    spec = spread(driver)
    long = sim.submit(driver, spec, program("work", seconds=60.0))
    short = [sim.submit(driver, spec, program("work", seconds=0.01)) for _ in range(11)]
    done(sim, short, 3.0)
    assert long.status == m.PENDING


@pytest.mark.parametrize("seed", SEEDS)
def test_spread_task_runs_on_the_first_host_to_become_free_when_actors_fill_all_hosts(seed: int) -> None:
    """Tasks of the same shape ran there before. Replies to their demands must not affect the next task."""
    sim, driver = mesh(seed, 3)
    spec = spread(driver)
    for _ in range(6):
        done(sim, [sim.submit(driver, spec, program("work"))])
    handles = actors(sim, driver, 6, lends=False)
    sim.run_until(lambda: all(handle.actor.peer for handle in handles), 20.0)
    task = sim.submit(driver, spec, program("work"))
    sim.run(sim.now + 1.0)
    assert not task.spec.host, "any host may have it"
    sim.run(sim.now + 30.0)
    assert not task.spec.host
    driver.core.unresolved.kill(handles[seed % 6].actor, sim.now, no_restart=True)
    sim.carry_out_all(driver)
    done(sim, [task], 1.0)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("cpus", [2, 4])
def test_actors_are_spread_after_tasks_with_the_same_resource_request(cpus: int, seed: int) -> None:
    sim, driver = mesh(seed, 3, cpus)
    spec = spread(driver)
    for _ in range(6):
        done(sim, [sim.submit(driver, spec, program("work"))])
    handles = actors(sim, driver, 6, lends=False)
    sim.run_until(lambda: all(handle.actor.peer for handle in handles), 20.0)
    assert shares(sim, Creation) == [2, 2, 2]
    assert not driver.core.spreading._full

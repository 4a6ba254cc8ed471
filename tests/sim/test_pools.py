"""Pools scale up and down with the work despite failures. No host is started twice, and `max` is never exceeded."""

import pytest

from tests.sim.cloud import Cloud
from tests.sim.faults import Faulty, at_rest
from tests.sim.helpers import POOL
from tests.sim.programs import program
from tests.sim.simulator import NODE, Simulation, value_of
from zmesh._core.autoscaling.policy import Member, Stall, review
from zmesh._core.records import Inputs
from zmesh._wire import messages as m
from zmesh._wire.gossip import parse_load
from zmesh._wire.messages import UNIT
from zmesh._wire.messages.pools import Pool


def all_is_well(cloud: Cloud, most: int = 10) -> None:
    assert len(dict.fromkeys(cloud.started)) == len(cloud.started), "each host is ordered once"
    assert cloud.most <= most


@pytest.mark.parametrize("seed", range(5))
def test_pool_scales_up_for_long_work_and_down_when_idle(seed: int) -> None:
    cloud = Cloud(seed)
    cloud.ask("seed1", **POOL)
    cloud.run(5.0)
    assert not cloud.started
    cloud.tasks = [300.0] * 100
    assert cloud.until(lambda: bool(cloud.started), 3.0), "the first is ordered at once"
    assert cloud.until(lambda: len(cloud.running) == 10, 200.0)
    assert cloud.until(lambda: not cloud.tasks, 2000.0)
    assert cloud.until(lambda: not cloud.running, 300.0)
    all_is_well(cloud)


def test_pool_does_not_scale_up_for_a_short_burst_of_tasks() -> None:
    cloud = Cloud(1)
    cloud.join("worker", 4)
    cloud.ask("seed0", **POOL)
    cloud.tasks = [0.5] * 100
    cloud.run(100.0)
    assert not cloud.started
    assert not cloud.tasks


@pytest.mark.parametrize("seed", range(40))
def test_pool_finishes_its_work_if_its_leader_dies_or_leaves_at_any_moment(seed: int) -> None:
    cloud = Cloud(seed, 4)
    cloud.ask("seed1", **POOL)
    cloud.tasks = [200.0] * 60
    cloud.run(cloud.rng.uniform(0.0, 40.0))
    for _ in range(2):
        leader = cloud.nodes[cloud.ask("seed0")[0].keepers[0]]
        if leader.name == "seed0":
            break  # that node owns the tasks
        cloud.rng.choice([cloud.die, cloud.leave])(leader)
        cloud.run(cloud.rng.uniform(3.0, 20.0))
    assert cloud.until(lambda: not cloud.tasks, 3000.0)
    assert cloud.until(lambda: not cloud.running, 900.0)
    all_is_well(cloud)


@pytest.mark.parametrize("seed", range(20))
def test_only_one_side_of_an_even_partition_scales_the_pool(seed: int) -> None:
    cloud = Cloud(seed, 5)
    cloud.ask("seed1", **POOL)
    cloud.tasks = [400.0] * 60
    cloud.run(cloud.rng.uniform(0.0, 60.0))
    cloud.cut(*cloud.rng.sample([f"seed{index}" for index in range(5)], cloud.rng.choice([1, 2, 3])))
    cloud.run(cloud.rng.uniform(5.0, 100.0))
    cloud.heal()
    assert cloud.until(lambda: not cloud.tasks, 3000.0)
    assert cloud.until(lambda: not cloud.running, 1500.0)
    all_is_well(cloud)


@pytest.mark.parametrize("seed", range(20))
def test_hosts_started_by_failing_commands_are_not_leaked(seed: int) -> None:
    cloud = Cloud(seed, failing=0.3)
    cloud.ask("seed0", **POOL)
    cloud.tasks = [100.0] * 60
    assert cloud.until(lambda: not cloud.tasks, 5000.0)
    cloud.run(1500.0)
    assert not [node for node in cloud.nodes.values() if node.alive and "spot" in node.name]
    all_is_well(cloud)


def test_pool_can_be_updated_and_removed_from_any_node() -> None:
    cloud = Cloud(3)
    cloud.ask("seed0", **POOL | {"least": 3})
    assert cloud.until(lambda: len(cloud.running) == 3, 5.0)
    cloud.run(100.0)
    cloud.ask("seed2", **POOL | {"least": 1, "most": 1})
    assert cloud.until(lambda: len(cloud.running) == 1, 60.0)
    cloud.ask("seed1", **POOL | {"removed": True})
    assert cloud.until(lambda: not cloud.running, 60.0)
    cloud.run(5.0)  # the pool is listed until the stop command has ended, which takes up to 3 s
    assert [cloud.ask(f"seed{index}") for index in range(3)] == [[], [], []]
    all_is_well(cloud)


def test_last_node_can_leave_a_mesh_that_has_a_pool() -> None:
    cloud = Cloud(1, 1)
    cloud.ask("seed0", **POOL)
    cloud.run(3.0)
    cloud.leave(next(iter(cloud.nodes.values())))
    cloud.run(3.0)
    assert not cloud.started


@pytest.mark.parametrize("seed", range(10))
def test_last_node_able_to_manage_a_pool_stops_the_pools_hosts_before_leaving(seed: int) -> None:
    cloud = Cloud(seed, 2)
    cloud.ask("seed0", **POOL, least=3)
    cloud.run(cloud.rng.uniform(1.0, 60.0))  # the hosts may still be booting
    first, second = list(cloud.nodes.values())[:2]
    cloud.die(second)
    cloud.run(3.0)
    cloud.leave(first)
    assert cloud.until(lambda: not first.alive, 65.0)
    assert not first.core.abandoned()
    assert not cloud.running
    all_is_well(cloud)


def test_autoscaled_hosts_shut_down_if_every_node_that_can_manage_their_pool_dies() -> None:
    cloud = Cloud(1)
    cloud.ask("seed0", **POOL, least=3)
    cloud.run(60.0)
    for node in list(cloud.nodes.values())[:3]:
        cloud.die(node)
    cloud.run(500.0)
    assert sum(node.alive for node in cloud.nodes.values()) == 3, "another may come"
    assert cloud.until(lambda: not any(node.alive for node in cloud.nodes.values()), 1000.0)


@pytest.mark.parametrize("seed", range(20))
def test_pool_survives_the_simultaneous_death_of_its_leader_and_followers(seed: int) -> None:
    """Another node takes over, even one that has just joined."""
    cloud = Cloud(seed, cloud_seeds := 3 + seed % 3)
    cloud.ask("seed1", **POOL | {"least": 2})
    cloud.tasks = [200.0] * 60
    cloud.run(cloud.rng.uniform(25.0, 100.0))
    cloud.tasks = []
    for keeper in cloud.ask("seed1")[0].keepers:
        cloud.die(cloud.nodes[keeper])
    cloud.run(cloud.rng.uniform(1.0, 20.0))
    if cloud_seeds == 3:
        cloud.join("seed9", 0)
    asked = next(node.name for node in cloud.nodes.values() if node.alive and "seed" in node.name)
    assert cloud.until(lambda: bool(cloud.ask(asked)) and len(cloud.ask(asked)[0].hosts) == 2, 900.0)
    cloud.run(100.0)
    assert len(cloud.running) == 2
    all_is_well(cloud)


@pytest.mark.parametrize("seed", range(10))
def test_tasks_are_never_rerun_while_hosts_repeatedly_join_and_leave(seed: int) -> None:
    """In each round a host joins, and another leaves gracefully while it has running tasks and needed results."""
    sim = Faulty(seed, None, hosts=3, cpus=1)
    driver, spec, tasks = sim.main, sim.spec(sim.main, max_retries=0), []
    for index in range(10):
        sim.join()
        results = [sim.submit(driver, spec, program("big", seconds=sim.rng.uniform(0.0, 0.1))) for _ in range(3)]
        used = [sim.submit(driver, spec, program("work", value=index), Inputs([one])) for one in results]
        tasks += [*results, *used]
        sim.pause(sim.rng.uniform(0.0, 0.2))
        staying = [host for host in sim.hosts.values() if host.process.alive and host.id not in (NODE, *sim.leaving)]
        sim.leave(sim.rng.choice(staying))
    sim.await_all(tasks)
    assert [value_of(task) for task in tasks if task.status != m.STORED] == [i for i in range(10) for _ in range(3)]
    assert list(sim.started.values()) == [1] * 60, "none ran again"
    for task in tasks:
        sim.drop(driver, task)
    sim.pause(200.0)
    at_rest(sim)


@pytest.mark.parametrize("seed", range(10))
def test_concurrent_creation_on_two_nodes_yields_one_pool(seed: int) -> None:
    cloud = Cloud(seed)
    cloud.ask("seed0", **POOL | {"least": 2})
    cloud.ask("seed1", **POOL | {"least": 2})  # this node has not learned of the first request yet
    cloud.run(120.0)
    assert len(cloud.running) == 2
    assert len({cloud.ask(f"seed{index}")[0].keepers[0] for index in range(3)}) == 1
    all_is_well(cloud)


def test_minority_partition_reports_why_the_pool_is_inactive() -> None:
    cloud = Cloud(1, 5)
    assert cloud.ask("seed0", **POOL)[0].why == ""
    cloud.run(15.0)
    cloud.cut("seed0", "seed1")
    cloud.run(30.0)
    assert [bool(cloud.ask(f"seed{index}")[0].why) for index in range(5)] == [True, True, False, False, False]


def test_pool_reports_that_its_hosts_failed_to_join() -> None:
    cloud = Cloud(1, boot_s=1e9)
    cloud.ask("seed0", **POOL)
    cloud.tasks = [1000.0] * 60
    assert cloud.until(lambda: "did not join" in cloud.ask("seed0")[0].why, 500.0)


def test_pool_reports_the_output_of_a_failed_start_command_after_the_host_is_stopped() -> None:
    cloud = Cloud(1, boot_s=1e9, failing=1.0, can_fail=("start",))
    cloud.ask("seed0", **POOL)
    cloud.tasks = [1000.0] * 60
    assert cloud.until(lambda: "the start command failed (no room)" in cloud.ask("seed0")[0].why, 500.0)


def test_joining_node_learns_of_pools_after_most_members_have_died() -> None:
    cloud = Cloud(1, 5)
    keeper = cloud.ask("seed0", **POOL)[0].keepers[1]
    cloud.run(15.0)
    for node in [node for node in cloud.nodes.values() if node.id != keeper]:
        cloud.die(node)
    cloud.run(5.0)
    cloud.join("late", 0)
    cloud.run(15.0)
    assert [pool.name for pool in cloud.ask("late")] == [POOL["name"]]


@pytest.mark.parametrize("removed", [False, True])
def test_a_host_whose_stop_command_fails_stays_listed_until_it_is_stopped(removed):
    cloud = Cloud(1, 5)
    cloud.ask("seed0", **POOL | {"least": 1})
    cloud.run(100.0)
    cloud._failing = 1.0
    cloud.ask("seed0", **POOL | {"removed": removed})
    cloud.run(4000.0)
    assert len(cloud.running) == 1
    assert all("still cost money" in cloud.ask(f"seed{number}")[0].why for number in range(5))
    assert [host[1] for host in cloud.ask("seed0")[0].hosts] == ["stopping"]
    cloud._failing = 0.0
    assert cloud.until(lambda: not cloud.running, 700.0)
    cloud.run(10.0)
    for number in range(5):
        assert [(pool.why, len(pool.hosts)) for pool in cloud.ask(f"seed{number}")] == ([] if removed else [("", 0)])


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("case", ["stop fails", "removed", "dead"])
def test_leftover_pool_hosts_are_stopped_even_after_the_pools_leader_and_followers_die(case, seed):
    cloud = Cloud(seed, 7 if seed % 2 else 3)
    cloud.ask("seed0", **POOL | {"least": 1})
    cloud.run(100.0)
    (name,) = cloud.running
    cloud._failing = 1.0
    if case == "dead":
        cloud.die(next(node for node in cloud.nodes.values() if node.name == name))
    cloud.ask("seed0", **POOL | {"removed": case == "removed"})
    cloud.join("other", 0)
    cloud.run(100.0)
    for keeper in cloud.ask("seed0")[0].keepers:
        cloud.die(cloud.nodes[keeper])
    cloud.run(10.0)
    assert name in cloud.running
    cloud._failing = 0.0
    assert cloud.until(lambda: not cloud.running, 2000.0)


def hosts_for_stalls(sim):
    """Return how many one-CPU hosts a pool starts for the stalled queues that the node reports."""
    load = parse_load(sim.node.status.load(), 600)
    stalls = [Stall(*fields) for fields in load.get("stalled", ())]
    pool = Pool("p", "", "", {"CPU": UNIT}, 10, boot_s=20.0, number=1)
    return len(review(pool, [Member(NODE, "seed", True, {"CPU": UNIT})], [], 1000, stalls=stalls).hosts)


@pytest.mark.parametrize("holder", ["actor", "task of another program", "own task that used to be short"])
@pytest.mark.parametrize(("waiting", "hosts"), [("tasks", 1), ("actors", 3)])
def test_pool_scales_up_for_work_queued_behind_other_work(holder, waiting, hosts):
    sim = Simulation(0, 1)
    driver, other = sim.driver("d"), sim.driver("other")
    spec, late_s = sim.spec(driver), 0.0
    if holder == "actor":
        sim.create(driver, program("actor", lends=False))
    elif holder == "task of another program":
        sim.submit(other, sim.spec(other), program("work", seconds=1000.0))
    else:
        sim.submit(driver, spec, program("work", seconds=0.01))
        sim.submit(driver, spec, program("work", seconds=1000.0))
        late_s = 60.0
    sim.run(2.0)
    assert sim.node.status.load().get("kept") == ({"CPU": 1} if holder == "actor" else None)
    for _ in range(3):
        if waiting == "tasks":
            sim.submit(driver, spec, program("work"))
        else:
            sim.create(driver, program("actor", lends=False))
    sim.run(15.0 + late_s)
    assert hosts_for_stalls(sim) == 0
    sim.run(30.0 + late_s)
    assert hosts_for_stalls(sim) == hosts


def test_load_report_says_whether_the_mesh_has_an_autoscaling_pool():
    sim = Simulation(0, 1)
    assert "pools" not in sim.node.status.load()
    sim.node.pools.known["spot"] = Pool(**POOL)
    assert parse_load(sim.node.status.load(), 600)["pools"] is True


def test_queue_that_makes_progress_is_not_reported_as_stalled():
    sim = Simulation(0, 1)
    driver = sim.driver("d")
    spec = sim.spec(driver)
    for _ in range(5):
        sim.submit(driver, spec, program("work", seconds=40.0))
    for second in range(5, 220, 5):
        sim.run(second)
        assert "stalled" not in sim.node.status.load()

"""Scheduling in large meshes: every host is reached, shares are fair, and traffic per node grows like log n.

python -m tests.sim.test_scale 1000      runs the scenarios with 1000 nodes, which takes minutes
"""

import functools
import gc
import math
import sys

import pytest

from tests.sim.large import LargeMesh
from tests.sim.programs import program
from zmesh._core.members.gossip_sender import GossipSender
from zmesh._core.members.loads import Loads
from zmesh._core.scheduling.offers import BACKLOG_EXPIRY_S
from zmesh._wire import messages as m

SMALL, SEEDS = 40, range(6)


def successive_programs(seed, hosts):
    sim = LargeMesh(seed, hosts, cpus=1)
    for index in range(5):  # more programs than a node makes offers to
        driver, tasks = sim.start(index, 2 * hosts, 0.6)
        assert sim.finish(tasks, 5.0) < 2.0
        assert sim.hosts_used() == hosts
        sim.kill(driver)
    return sim


def ten_programs(seed, hosts):
    cpus = 4 if hosts == SMALL else 1
    sim, fair = LargeMesh(seed, hosts, cpus), hosts * cpus / 10
    drivers = [sim.start(0, 4 * hosts * cpus, 1.0)[0]]
    sim.wait(0.7)
    assert sim.running() == {drivers[0].peer: hosts * cpus}
    drivers += [sim.start(index, 2 * hosts * cpus, 1.0)[0] for index in range(1, 10)]
    sim.wait(2.9)
    shares = sim.running()
    assert all(fair / 2 <= shares[driver.peer] <= 2 * fair for driver in drivers), sorted(shares.values())
    assert shares.total() >= 0.9 * hosts * cpus
    return sim


def nested_fan_out(seed, hosts):
    sim = LargeMesh(seed, hosts, cpus=1)
    _, tasks = sim.start(0, hosts // 2, program("nest", children=[program("work", seconds=1.0)] * 8))
    assert sim.finish(tasks, 20.0) < 6.0  # 4 s of work for each host
    assert sim.hosts_used() == hosts
    return sim


def changes_of_stage(seed, hosts):
    sim = LargeMesh(seed, hosts, cpus=2)
    driver, tasks = sim.start(0, 2 * hosts, 1.0)
    sim.finish(tasks, 5.0)
    for cpus in (2, 1):
        sim.hosts_used()
        assert sim.finish(sim.submit_many(driver, 2 * hosts // cpus, 1.0, cpus=cpus), 5.0) < 2.1
        assert sim.hosts_used() == hosts
    return sim


SCENARIOS = [successive_programs, ten_programs, nested_fan_out, changes_of_stage]


@functools.cache
def messages_per_node(scenario, seed, hosts):
    gc.disable()  # garbage collection is slow with this many objects
    try:
        return scenario(seed, hosts).messages_per_node()
    finally:
        gc.enable()


@pytest.mark.parametrize("scenario", SCENARIOS)
@pytest.mark.parametrize("seed", SEEDS)
def test_each_scaling_scenario_completes_on_forty_nodes(scenario, seed):
    assert messages_per_node(scenario, seed, SMALL) > 0


@pytest.mark.slow
@pytest.mark.parametrize("scenario", SCENARIOS)
@pytest.mark.parametrize("hosts", [200])
def test_messages_per_node_grow_logarithmically_with_mesh_size(scenario, hosts):
    # Use several seeds: at any size, one retransmission adds half a second of gossip to a three-second run.
    small, large = (sum(messages_per_node(scenario, seed, size) for seed in SEEDS) for size in (SMALL, hosts))
    assert large / small <= math.log(hosts) / math.log(SMALL)


@pytest.mark.slow
def test_gossiped_demand_expires_even_if_its_cancellation_message_is_lost(monkeypatch):
    news = Loads.news
    monkeypatch.setattr(Loads, "news", lambda self, *rumour: rumour[2]["backlog"] and news(self, *rumour))
    monkeypatch.setattr(Loads, "catch_up", lambda *_: None)
    sim = LargeMesh(0, SMALL, cpus=1)
    for index in range(5):
        driver, tasks = sim.start(index, 2 * SMALL, 0.5)
        sim.finish(tasks, 5.0)
        assert sim.hosts_used() == SMALL
        sim.kill(driver)
        sim.wait(4.0)


def test_nested_tasks_add_little_gossip_beyond_the_heartbeats():
    sim = LargeMesh(0, SMALL, cpus=2, loss=0.0)
    sim.wait(2.0)
    started, before = sim.now, sim.gossip.frames
    _, tasks = sim.start(0, SMALL // 2, program("nest", children=[program("work", seconds=1.0)] * 16))
    sim.finish(tasks, 7.0)
    heartbeats = sum(map(len, sim.gossip.subscribers.values())) * (sim.now - started)
    assert sim.gossip.frames - before < 3.5 * heartbeats


def test_a_lasting_backlog_is_repeated_along_with_heartbeats(monkeypatch):
    sim, beats, news = LargeMesh(0, SMALL, cpus=2, loss=0.0), set(), set()
    second_program(sim, 1, 1.0)
    sim.wait(4.0)
    beat, publish = GossipSender.beat, GossipSender.publish
    monkeypatch.setattr(GossipSender, "beat", lambda self, *load: beats.add(sim.now) or beat(self, *load))
    monkeypatch.setattr(GossipSender, "publish", lambda self, rumours: news.add(sim.now) or publish(self, rumours))
    sim.wait(BACKLOG_EXPIRY_S + 1)
    assert news
    assert news <= beats
    expiries = [backlog.expiry_s for host in sim.hosts.values() for backlog in host.core.offers._backlogs.values()]
    assert sum(expiry_s > sim.now for expiry_s in expiries) == 2 * (SMALL - 1)


def second_program(sim, host, seconds, **options):
    slots = sum(one.core.resources.total["CPU"] for one in sim.hosts.values()) // m.UNIT
    first, _ = sim.start(0, 100 * slots, seconds)
    sim.wait(1.0)
    second, _ = sim.start(host, 100 * slots, seconds, name="e", **options)
    return first.peer, second.peer


@pytest.mark.parametrize("host", [0, 1])
@pytest.mark.parametrize(("hosts", "cpus"), [(4, 8), (16, 2)])
def test_two_jobs_get_half_the_mesh_each_and_then_keep_their_workers(host, hosts, cpus):
    sim = LargeMesh(0, hosts, cpus)
    first, second = second_program(sim, host, 0.7)
    sim.wait(2.0)
    detached = sim.message_counts["Detach"]
    sim.wait(4.0)
    assert sim.running() == {first: hosts * cpus // 2, second: hosts * cpus // 2}
    assert sim.message_counts["Detach"] == detached


def test_job_that_needs_whole_hosts_gets_about_half_of_the_hosts():
    sim = LargeMesh(0, SMALL, cpus=2)
    first, second = second_program(sim, 1, 0.7, cpus=2)
    sim.wait(3.0)
    shares = sim.running()
    assert SMALL / 4 <= shares[second] <= 3 * SMALL / 4
    assert shares[first] + 2 * shares[second] == 2 * SMALL


def test_nested_tasks_count_towards_their_jobs_fair_share():
    sim = LargeMesh(0, 16, cpus=2)
    nested, _ = sim.start(0, 32, program("nest", children=[program("work", seconds=0.7)] * 40))
    sim.wait(1.5)
    flat, _ = sim.start(1, 1000, 0.7)
    sim.wait(3.0)
    assert all(15 <= sim.running()[driver.peer] <= 16 for driver in (nested, flat)), "one may be between two tasks"


def test_queued_task_starts_on_whichever_worker_becomes_free_first():
    sim = LargeMesh(0, 8, cpus=2)
    driver, _ = sim.start(0, 15, 1000.0)
    sim.wait(1.0)
    short = sim.submit_many(driver, 1, 2.0, cpus=0.9)
    sim.wait(0.5)
    _, tasks = sim.start(1, 1, 0.1, name="e")
    assert sim.finish([*short, *tasks], 10.0) < 2.5


def test_task_pinned_to_a_host_does_not_wait_for_the_whole_queue_of_another_job():
    sim = LargeMesh(0, 4, cpus=2)
    sim.start(0, 1000, 0.5)
    sim.wait(1.0)
    driver, _ = sim.start(1, 0, 0.0)
    spec = driver.core.new_spec(driver.peer, "f", {"CPU": m.UNIT, f"node:{list(sim.hosts)[2].hex()}": 1})
    assert sim.finish([sim.submit(driver, spec, program("work"))], 10.0) < 1.0


@pytest.mark.slow
@pytest.mark.parametrize("round_trip_s", [0.02, 0.08])
@pytest.mark.parametrize("task_s", [0.01, 0.05, 0.15])
def test_workers_stay_busy_despite_high_network_latency(round_trip_s, task_s):
    sim = LargeMesh(0, 2, cpus=4, loss=0.0, delay_s=round_trip_s / 2)
    sim.start(0, int(8 * 4 / task_s), task_s)
    sim.wait(1.0)
    sim.starts.clear()
    sim.wait(2.0)
    remote_starts = sum(worker[:8] != sim.node.node for *_, worker in sim.starts)
    assert remote_starts * task_s / (4 * 2.0) > 0.95


def stream(sim, driver, spec, count, seconds):
    """Submit a task every 30 us, and handle messages and timers every millisecond, like a driver in a loop."""
    tasks = []
    for index in range(count):
        tasks.append(driver.core.submission.submit(spec, program("work", seconds=seconds), None, 0, sim.now))
        if index % 32 == 31:
            sim.carry_out_all(driver)
            sim.stop(driver, 0.001)
            sim.wait(0.00101)
    sim.carry_out_all(driver)
    return tasks


def test_short_tasks_are_batched_but_subsequent_long_tasks_are_not():
    sim = LargeMesh(0, 8, cpus=8, loss=0.0, delay_s=0.0006)
    driver, tasks = sim.start(0, 64, 0.3)
    sim.finish(tasks, 2.0)
    spec = sim.spec(driver)
    tasks = stream(sim, driver, spec, 640, 0.00001)
    before = sim.message_counts["Work"]
    tasks += stream(sim, driver, spec, 3200, 0.00001)
    assert sim.message_counts["Work"] - before < 320
    sim.finish(tasks, 1.0)
    assert sim.finish(stream(sim, driver, spec, 32, 1.0), 40.0) < 1.1


def test_sequential_short_tasks_are_not_delayed_while_a_long_task_runs():
    sim = LargeMesh(0, 1, cpus=4, loss=0.0)
    driver, _ = sim.start(0, 1, 100.0)
    spec = sim.spec(driver)
    sim.finish(stream(sim, driver, spec, 320, 0.00001), 1.0)
    for _ in range(20):
        assert sim.finish(stream(sim, driver, spec, 1, 0.00001), 1.0) < 0.001


if __name__ == "__main__":
    size = int(sys.argv[1])
    for one in SCENARIOS:
        print(one.__name__, *(round(messages_per_node(one, 0, hosts)) for hosts in (SMALL, size)), flush=True)
        test_messages_per_node_grow_logarithmically_with_mesh_size(one, size)

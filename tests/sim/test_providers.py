"""Pools are safe with machines and money, whatever their provider does.

A seed decides how slow the provider is, how often it fails, loses a request or delivers the wrong host, and what the
user does to the pool. Permanent nodes have names like those of the pool's hosts.
"""

import dataclasses
import itertools

import pytest

from tests.sim.cloud import SLOTS, WALL_S, Cloud
from tests.sim.helpers import POOL
from zmesh._core.autoscaling.policy import Host
from zmesh._wire.messages import UNIT
from zmesh._wire.messages.pools import Pool

SEEDS = [*range(2), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 30))]
FAULTS = ("refuses", "fails but delivers", "loses start", "other name", "no resources", "late")
SIMILAR = ("spot-1", "spot-007", "spot-20240101", "spot-big", "spot-a-1", f"spot-{int(WALL_S) % 10**9 - 5}")


class Provider(Cloud):
    """A cloud whose commands take up to `command_s`, and whose start command suffers one of `faults`, if any."""

    def __init__(self, seed, faults=(), command_s=3.0, seeds=3):
        super().__init__(seed, seeds)
        self.faults, self.command_s = list(faults), command_s
        self.stopped, self.machines, self.down = [], [], set()

    def _command(self, node, effect):
        what, name, *words = effect.text.split()
        fault = self.rng.choice(self.faults) if self.faults else ""
        labels = dict(value.split("=") for flag, value in itertools.pairwise(words) if flag == "--label")
        if what == "start":
            self.started.append(name)
            self.machines += words[:1]
            fault = "refuses" if self.down.intersection(words) else fault
        else:
            self.stopped.append(name)
        code = int(fault in ("refuses", "fails but delivers"))

        def boot():
            if name in self.running:
                self.join(
                    f"x{name}" if fault == "other name" else name, 0 if fault == "no resources" else SLOTS, labels
                )

        def finish():
            if what == "start" and fault not in ("refuses", "loses start") and name not in self.running:
                self.running[name] = True
                self.most = max(self.most, len(self.running))
                self.at(self.rng.uniform(100.0, 200.0) if fault == "late" else self.rng.uniform(5.0, 25.0), boot)
            elif what == "stop" and not code:
                self.running.pop(name, None)
                for host in [host for host in self.nodes.values() if host.alive and host.name in (name, f"x{name}")]:
                    self.die(host, left=True)
            if node.alive:
                node.core.command_finished(effect.pool, effect.number, effect.state, code, "no" * code, self.now)
                self._carry_out(node)

        self.at(self.rng.uniform(0.1, self.command_s), finish)

    def _rows(self, node):
        return [
            row | {"busy": "seed" in row["name"] or bool(row["total"] and self.tasks)} for row in super()._rows(node)
        ]

    def hosts(self):
        return [node for node in self.nodes.values() if node.alive and node.name in self.running]


def generated(seed):
    cloud = Provider(seed)
    cloud.faults, cloud.command_s = ["", *cloud.rng.sample(FAULTS, 2)], cloud.rng.choice([1.0, 20.0])
    for name in cloud.rng.sample(SIMILAR, 2):
        cloud.join(name, 0)
    cloud.ask("seed0", **POOL | {"most": 3, "least": cloud.rng.choice([0, 2])})
    cloud.tasks = [100.0] * 40
    return cloud


@pytest.mark.parametrize("seed", SEEDS)
def test_pool_stops_all_that_it_ordered_and_nothing_else(seed):
    cloud = generated(seed)
    permanent = list(cloud.nodes.values())
    cloud.run(cloud.rng.choice([3.0, 30.0, 200.0]))
    cloud.tasks = []
    cloud.ask("seed1", **POOL | cloud.rng.choice([{"removed": True}, {"most": 0}, {"most": 3}]))
    cloud.run(100.0)
    cloud.faults = []
    assert cloud.until(lambda: not any(pool.hosts for pool in cloud.ask("seed0")), 700.0)
    cloud.run(60.0)
    assert not cloud.running
    assert sorted(set(cloud.stopped)) == sorted(cloud.started)
    assert all(node.alive for node in permanent)
    assert cloud.most <= 3


@pytest.mark.parametrize("seed", SEEDS)
def test_waiting_work_gets_a_host_once_the_provider_recovers(seed):
    cloud = generated(seed)
    cloud.run(cloud.rng.uniform(10.0, 200.0))
    cloud.faults = []
    assert cloud.until(lambda: any(node.slots for node in cloud.hosts()), 900.0)


@pytest.mark.parametrize("least", [0, 1])
def test_orders_become_rare_while_hosts_lack_the_promised_resources(least):
    cloud = Provider(0, ["no resources"], seeds=1)
    cloud.ask("seed0", **POOL | {"idle_s": 8.0, "least": least})
    cloud.tasks = [100.0]
    assert cloud.until(lambda: any("lacks" in Host(*row).error for row in cloud.ask("seed0")[0].hosts), 60.0)
    assert "could not run the waiting work" in cloud.ask("seed0")[0].why
    cloud.run(1500.0)
    assert len(cloud.started) <= 4


@pytest.mark.parametrize("has_other_work", [True, False])
def test_task_that_fits_no_host_does_not_keep_other_work_from_growing_the_pool(has_other_work):
    class Smaller(Provider):
        def _rows(self, node):
            large = [({"CPU": 5 * UNIT}, 1, 1.0)]
            rows = super()._rows(node)
            return [row | {"work": row["work"] + large * (row["name"] == "seed0")} for row in rows]

    cloud = Smaller(0, seeds=1)
    cloud.ask("seed0", **POOL | {"resources": {"CPU": 5 * UNIT}, "idle_s": 300.0, "most": 8})
    cloud.tasks = [1000.0] * 200 * has_other_work
    cloud.run(300.0)
    assert len(cloud.started) == (8 if has_other_work else 1)


def test_orders_become_rare_while_hosts_stay_idle_beside_stalled_work():
    class Unusable(Provider):
        def _rows(self, node):
            stalled = [({"CPU": UNIT}, int(self.now), 0)]
            return [row | {"stalled": stalled * (row["name"] == "seed0")} for row in super()._rows(node)]

    cloud = Unusable(0, seeds=1)
    cloud.ask("seed0", **POOL | {"idle_s": 8.0})
    cloud.run(1500.0)
    assert 2 <= len(cloud.started) <= 4


@pytest.mark.parametrize("change", [{"removed": True}, {"most": 0}, {}])
def test_hosts_that_have_not_joined_are_cancelled_when_they_are_not_needed(change):
    cloud = Provider(0, ["loses start"], command_s=10.0)
    cloud.ask("seed0", **POOL | {"boot_s": 1200.0})
    cloud.tasks = [100.0]
    assert cloud.until(lambda: bool(cloud.started), 5.0)
    cloud.tasks *= bool(change)
    cloud.ask("seed0", **POOL | {"boot_s": 1200.0} | change)
    assert cloud.ask("seed0")[0].hosts, "the pool stays listed"
    assert cloud.until(lambda: cloud.stopped == cloud.started, 15.0 if change else 45.0)


def test_failed_start_is_followed_by_another_host_long_before_it_is_late():
    cloud = Provider(0, ["refuses"])
    cloud.ask("seed0", **POOL | {"boot_s": 1200.0, "least": 1})
    cloud.run(6.0)
    cloud.faults = []
    assert cloud.until(cloud.hosts, 60.0)
    assert len(set(cloud.started)) == len(cloud.started) <= 3


def test_start_command_that_fails_after_creating_the_machine_runs_once_and_the_host_is_used():
    cloud = Provider(0, ["fails but delivers"])
    cloud.ask("seed0", **POOL | {"least": 1, "most": 1})
    cloud.run(200.0)
    assert (len(cloud.started), len(cloud.hosts()), cloud.stopped) == (1, 1, [])


@pytest.mark.parametrize(("most", "seconds"), [(2, 40.0), (1, 200.0)])
def test_pool_tries_the_next_machine_if_one_is_down(most, seconds):
    cloud = Provider(0)
    cloud.down = {"dan"}
    cloud.ask("seed0", **POOL | {"start": "start {id} {host} {up}", "places": ["dan", "eve"], "most": most})
    cloud.tasks = [100.0]
    assert cloud.until(cloud.hosts, seconds)
    assert (cloud.machines[0], "eve" in cloud.machines) == ("dan", True)


@pytest.mark.parametrize(("most", "seconds"), [(4, 60.0), (2, 660.0)])
def test_hosts_that_die_together_are_replaced_although_they_were_most_of_the_mesh(most, seconds):
    cloud = Provider(0, seeds=1)
    cloud.ask("seed0", **POOL | {"least": 2, "most": most})
    assert cloud.until(lambda: len(cloud.hosts()) == 2, 60.0)
    cloud.run(5.0)
    for node in cloud.hosts():
        cloud.die(node)
    assert cloud.until(lambda: len(cloud.hosts()) == 2, seconds)
    assert cloud.most <= most


@pytest.mark.parametrize("outage_s", [45.0, 500.0])
def test_network_outage_costs_a_full_pool_no_host(outage_s):
    cloud = Provider(0, seeds=1)
    cloud.ask("seed0", **POOL | {"least": 5, "most": 5})
    assert cloud.until(lambda: len(cloud.hosts()) == 5, 60.0)
    cloud.run(5.0)
    hosts = cloud.hosts()
    cloud.cut("seed0")
    cloud.run(outage_s)
    cloud.heal()
    cloud.run(60.0)
    assert (cloud.hosts(), cloud.stopped) == (hosts, [])


def test_work_that_needs_no_gpu_starts_hosts_without_one():
    cloud = Provider(0)
    cloud.ask("seed0", **POOL | {"name": "gpu", "resources": {"CPU": 4 * UNIT, "GPU": UNIT}})
    cloud.ask("seed0", **POOL)
    cloud.tasks = [100.0]
    cloud.run(30.0)
    assert [name.partition("-")[0] for name in cloud.started] == ["spot"]


@pytest.mark.parametrize("start", ["start {id} {up}", "start {id}"])
def test_pool_finds_its_unlabelled_hosts_after_its_record_was_lost(start):
    cloud = Provider(0)
    ours = f"spot-{int(WALL_S) % 10**9 - 86400 * 400}"
    cloud.running[ours] = True
    for name in (ours, "spot-1", "spot-20240101"):
        cloud.join(name)
    summary = dataclasses.replace(Pool(**POOL | {"start": start}), keepers=[bytes(8)])
    for node in cloud.nodes.values():
        node.core.known["spot"] = summary
        node.core._wake(cloud.now)
    cloud.run(120.0)
    assert cloud.stopped == [ours]


def test_permanent_node_with_a_name_like_a_pools_host_may_lead_the_pool_and_never_leaves():
    cloud = Provider(0, seeds=0)
    cloud.join("spot-1", 0)
    cloud.ask("spot-1", **POOL | {"least": 1})
    assert cloud.until(cloud.hosts, 60.0)
    cloud.run(700.0)
    assert all(node.alive for node in cloud.nodes.values())

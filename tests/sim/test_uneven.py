"""Hosts of unequal speed, and a driver whose link has a long round trip."""

import random

import pytest

from tests.sim.graphs import MB, LinkedMesh
from tests.sim.simulator import node_id
from zmesh._core.objects import read_ahead
from zmesh._core.records import Siblings
from zmesh._core.tasks import host_speeds
from zmesh._wire import messages as m


class UnevenMesh(LinkedMesh):
    """Six hosts of two CPUs. `slowdowns` has the factor by which each of some hosts takes longer."""

    def __init__(self, seed, slowdowns=()):
        self.slowdowns = {node_id(host): factor for host, factor in dict(slowdowns).items()}
        super().__init__(seed, 6)

    def _execute(self, process, running, code, closings):
        seconds = code.get("seconds", 0.001) * self.slowdowns.get(process.peer[:8], 1)
        super()._execute(process, running, code | {"seconds": seconds}, closings)

    def rounds(self, count, width, seconds=lambda: 0.1):
        return sum(self.finish([self.call("step", seconds()) for _ in range(width)]) for _ in range(count))

    def get(self, tasks):
        """Do what `zmesh.get` does, and return how long that takes."""
        core, start = self.main.core, self.now
        core.references.being_read[0] = set(tasks) if len(tasks) > 1 else ()
        self.finish(tasks)
        ticket = core.locations.localize(tasks)
        if len(tasks) == 1:
            core.references.read_alone(tasks[0])
        self.carry_out_all(self.main)
        self.run_until(lambda: ticket is None or ticket.status != m.PENDING, 60.0)
        assert all(core.locations.location(task)[0] == m.STORED for task in tasks)
        return self.now - start


@pytest.mark.parametrize("seed", range(4))
def test_narrow_rounds_run_on_the_faster_hosts(seed):
    rng = random.Random(seed)
    slow = rng.sample(range(1, 7), rng.choice([1, 2]))
    sim = UnevenMesh(seed, {host: rng.choice([2, 5]) for host in slow})
    sim.rounds(2, 12)
    assert sim.rounds(20, rng.randint(2, 12 - 2 * len(slow))) < 20 * 0.1 * 1.15
    assert len({start[2] for start in sim.starts}) == len(sim.starts), "a task ran twice"


def test_the_slowest_host_sets_the_pace_without_measurements(monkeypatch):
    monkeypatch.setattr(host_speeds, "SAMPLES_MIN", 1000)
    sim = UnevenMesh(0, {1: 5, 2: 5, 3: 5})
    assert sim.rounds(10, 8) > 10 * 0.5


def test_a_slow_host_works_when_the_others_are_full():
    sim = UnevenMesh(0, {1: 2})
    sim.rounds(3, 12)
    assert sim.rounds(1, 330) < 330 * 0.1 / 11 + 0.3
    assert sim.finish([sim.call("step", 1.0) for _ in range(12)]) < 2.1


def test_a_task_waits_only_briefly_for_faster_hosts_that_are_taken():
    sim = UnevenMesh(0, {1: 5})
    sim.rounds(3, 12)
    for host in [2, 3, 4, 5, 6] * 2:
        sim.call("other", 100.0, host=host)
    sim.wait(1.0)
    assert sim.rounds(4, 2) < 4 * 0.5 + host_speeds.HOLD_MAX_S + 0.2


def test_a_host_that_has_recovered_is_used_again():
    sim = UnevenMesh(0, {1: 5})
    sim.rounds(3, 12)
    speeds, spec = sim.main.core.victim.speeds, sim._specs["step", 0]
    assert [*speeds.slow_hosts(spec, sim.now)] == [node_id(1)]
    sim.slowdowns = {}
    sim.rounds(1, 12)
    assert not speeds.slow_hosts(spec, sim.now)


@pytest.mark.parametrize("seed", range(3))
def test_tasks_of_unequal_cost_on_equal_hosts_lose_no_time(seed):
    rng = random.Random(seed)
    sim, ideal_s, taken_s = UnevenMesh(seed), 0.0, 0.0
    sim.rounds(1, 12)
    for _ in range(15):
        costs = [0.1 * rng.lognormvariate(0, 1) for _ in range(rng.randint(1, 12))]
        ideal_s += max(costs)
        taken_s += sim.rounds(1, len(costs), costs.pop)
    assert taken_s < 1.1 * ideal_s


@pytest.mark.parametrize(("behind_s", "is_fast"), [(host_speeds.BEHIND_S, True), (1000.0, False)])
def test_a_slow_link_does_not_hold_up_the_end(monkeypatch, behind_s, is_fast):
    monkeypatch.setattr(host_speeds, "BEHIND_S", behind_s)
    sim = UnevenMesh(0)
    sim.links.links[node_id(2)].rate = 1 * MB
    sim.rounds(1, 12)
    assert (sim.get([sim.call("make", 0.1, MB // 4) for _ in range(120)]) < 1.3 * 3.0) == is_fast


@pytest.mark.parametrize("stride", [1, 3])
def test_a_loop_of_get_pays_few_round_trips(stride):
    sim = UnevenMesh(0)
    sim.links.latency_s = 0.02
    tasks = [sim.call("make", 0.01, MB // 20) for _ in range(100 * stride)]
    sim.finish(tasks)
    assert sum(sim.get([task]) for task in tasks[::stride]) < 0.5 + 12 * 0.04
    assert sim.links.sent_bytes == 100 * MB // 20


@pytest.mark.parametrize("nbytes", [MB // 10, 5 * MB, 40 * MB])
def test_a_loop_that_stops_has_fetched_a_bounded_amount_in_vain(nbytes):
    sim = UnevenMesh(0)
    tasks = [sim.call("make", 0.01, nbytes) for _ in range(40)]
    for task in tasks[:4]:
        sim.get([task])
    sim.wait(20.0)
    assert sim.links.sent_bytes - 4 * nbytes <= min(4 * 4 * nbytes, read_ahead.BYTES_MAX)


@pytest.mark.parametrize(("slowdown", "found"), [(1, range(7)), (8, range(120, 201))])
def test_unequal_tasks_rarely_make_a_host_seem_slow_and_mostly_reveal_a_slow_one(slowdown, found):
    spec, count = LinkedMesh(0, 1).main.core.new_spec(b"", "f", {}), 0
    spec.join(Siblings("f"))
    for rng in map(random.Random, range(200)):
        speeds = host_speeds.HostSpeeds()
        calls = [(rng.expovariate(1) * slowdown ** (n % 3 == 2), n % 3, n) for n in range(150)]
        for seconds, host, _ in sorted(calls, key=lambda call: call[2] / 6 + call[0] / slowdown):
            speeds.timed(spec, node_id(host), seconds, 0.0)
        count += node_id(2) in speeds.slow_hosts(spec, 0.0)
    assert count in found

"""A small result that stays on its host survives whatever it would have survived at its owner."""

import pytest

from tests.sim.helpers import borrow, check_objects_freed, get, other, resolve
from tests.sim.programs import SMALL_BYTES, program
from tests.sim.simulator import Simulation
from zmesh._core.records import Inputs
from zmesh._core.tasks import lineage
from zmesh._wire import messages as m


def call(sim, driver, spec, kind, *inputs):
    return sim.submit(driver, spec, program(kind, seconds=0.02), Inputs(list(inputs)) if inputs else None)


def start(seed, hosts):
    sim = Simulation(seed, hosts=hosts + 1, cpus=1, guest=True)
    driver = sim.driver("d")
    sim.run(0.1)
    return sim, driver


def host_of(sim, entry):
    return sim.hosts[entry.value[2][:8]]


@pytest.mark.parametrize("is_dropped", [False, True])
@pytest.mark.parametrize("seed", range(4))
def test_a_small_input_of_many_lost_results_is_recomputed_only_once(seed, is_dropped):
    sim, driver = start(seed, 2)
    spec = sim.spec(driver)
    small = call(sim, driver, spec, "small")
    readers = [call(sim, driver, spec, "big", small) for _ in range(16)]
    resolve(sim, readers)
    assert small.status == m.STORED
    sim.kill_host(host_of(sim, small))
    if is_dropped:
        sim.drop(driver, small)
    lost = sum(not host_of(sim, reader).process.alive for reader in readers)
    sim.run(sim.now + 3)
    assert [get(sim, driver, [reader])[0][0] for reader in readers] == [m.STORED] * 16
    assert len(sim.started) == 1 + 16 + 1 + lost
    check_objects_freed(sim, [(driver, entry) for entry in [*readers, small] if entry.refs])


def test_a_recomputed_input_that_would_evict_lineage_is_not_kept(monkeypatch):
    monkeypatch.setattr(lineage, "LINEAGE_BYTES_MAX", SMALL_BYTES)
    sim, driver = start(0, 2)
    spec = sim.spec(driver)
    small = call(sim, driver, spec, "small")
    reader = call(sim, driver, spec, "big", small)
    resolve(sim, [reader])
    sim.kill_host(host_of(sim, reader))
    sim.drop(driver, small)
    assert get(sim, driver, [reader])[0][0] == m.STORED
    assert driver.core.lineage._nbytes < SMALL_BYTES


@pytest.mark.parametrize("seed", range(12))
def test_random_graphs_of_small_results_survive_the_death_of_hosts(seed):
    sim, driver = start(seed, 5)
    rng, held = sim.rng, []
    specs = [sim.spec(driver, max_retries=retries) for retries in (3, 3, 3, -1, 0)]
    for _ in range(40):
        inputs = rng.sample(held[-6:], min(len(held), rng.choice([0, 1, 1, 2])))
        held.append(call(sim, driver, rng.choice(specs), "small", *inputs))
    resolve(sim, held)
    assert any(entry.status == m.STORED for entry in held)
    for entry in rng.sample(held, 25):
        held.remove(entry)
        sim.drop(driver, entry)
    for index in rng.sample(range(1, 6), 3):
        sim.kill_host(sim.hosts[other(index)], rng.uniform(0.1, 1))
        sim.run(sim.now + rng.choice([0, 0.5, 3]))
    found = [get(sim, driver, [entry])[0] for entry in held]
    assert [value for status, value in found if status == m.ERROR] == []
    check_objects_freed(sim, [(driver, entry) for entry in held])


@pytest.mark.parametrize("seed", range(4))
def test_a_borrowed_small_result_survives_its_owner_and_its_host(seed):
    sim, driver = start(seed, 3)
    reader, spec = sim.driver("r"), sim.spec(driver)
    small = call(sim, driver, spec, "small")
    resolve(sim, [call(sim, driver, spec, "work", small)])
    host, borrowed = host_of(sim, small), borrow(sim, driver, small, reader)
    sim.run(sim.now + 1)
    sim.kill(driver)
    sim.kill_host(host)
    sim.run(sim.now + 3)
    assert get(sim, reader, [borrowed])[0][0] == m.STORED

"""A finished small result keeps its value, and its task runs once, whichever other hosts die."""

import msgpack
import pytest

from tests.sim.helpers import check_objects_freed, get, other, resolve
from tests.sim.programs import SMALL_BYTES, program
from tests.sim.simulator import Simulation
from zmesh._core.records import Inputs
from zmesh._wire import messages as m


@pytest.mark.parametrize("seed", range(8))
def test_finished_small_results_are_not_recomputed_when_hosts_die(seed):
    sim = Simulation(seed, hosts=4, cpus=1, guest=True)
    driver = sim.driver("d")
    sim.run(0.1)
    sim.warnings, spec = [], sim.spec(driver)
    samples = [sim.submit(driver, spec, program("small", seconds=0.005, varies=True)) for _ in range(60)]
    scores = [sim.submit(driver, spec, program("work", seconds=0.005), Inputs([sample])) for sample in samples]
    resolve(sim, scores)
    for index in sim.rng.sample(range(1, 4), 2):
        sim.kill_host(sim.hosts[other(index)])
    sim.run(sim.now + 3)
    outcomes = get(sim, driver, samples)
    assert len(sim.started) == 120
    assert set(outcomes) == {(m.INLINE, msgpack.packb(bytes(SMALL_BYTES)))}
    assert sim.warnings == []
    check_objects_freed(sim, [(driver, entry) for entry in samples + scores])

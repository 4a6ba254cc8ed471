"""Under Ray's semantics, work that no node can run starts once a suitable node joins, whenever that is."""

import pytest

from tests.sim.programs import program
from tests.sim.simulator import NODE, Simulation, node_id
from zmesh._core.records import Limits
from zmesh._core.shapes import BUNDLE
from zmesh._wire import messages as m

RARE = {"rare": m.UNIT}


def join(sim, total):
    """Add a node. The two sides discover each other at independent times."""
    first, host = sim.hosts[NODE], sim._host(node_id(1), 1, 1, Limits())
    host.core.resources.total |= total
    host.core.resources.available |= total
    sim.hosts[host.id], sim.processes[host.process.peer] = host, host.process

    def meet(observer, other):
        observer.core.member_up(other.id, dict(other.core.resources.total), sim.now)
        sim.carry_out_all(observer.process)
        sim._beat(observer)

    sim.at(sim.rng.uniform(0, 0.05), lambda: meet(first, host))
    sim.at(sim.rng.uniform(0, 0.05), lambda: meet(host, first))


@pytest.mark.parametrize("seed", range(20))
def test_pending_tasks_and_actors_and_placement_groups_start_when_a_suitable_node_joins(seed):
    sim = Simulation(seed)
    sim.warnings = []
    driver = sim.driver("d")
    core, work = driver.core, program("work", seconds=0.001)
    core.unschedulable.stays_pending = core.groups.stays_pending = lambda: True
    group = NODE + sim.rng.randbytes(8)
    core.groups.create(group, driver.peer, "", "PACK", [RARE])
    ready = core.references.put(m.PENDING, None, [])
    core.groups.await_ready(group, ready, b"\x01", sim.now)
    creation = core.new_spec(driver.peer, "A", dict(RARE), num_returns=-1, options={"max_calls": 1, "places": 1})
    actor = core.submission.new_actor(creation, program("actor"), None, 0, name="A", ordered=True)
    core.submission.start_actor(actor, sim.now)
    plain = core.new_spec(driver.peer, "f", dict(RARE))
    in_group = core.new_spec(driver.peer, "f", {f"rare@{group.hex()}": m.UNIT, f"{BUNDLE}@{group.hex()}": 1})
    waiting = [ready, sim.call(driver, actor, work), *(sim.submit(driver, s, work) for s in (plain, plain, in_group))]
    sim.run(sim.now + sim.rng.uniform(0, 4))
    waiting.append(sim.submit(driver, plain, work))
    assert all(entry.status == m.PENDING for entry in waiting)
    join(sim, {"rare": 3 * m.UNIT})
    sim.run(sim.now + 10)
    assert [entry.status for entry in waiting] == [m.INLINE] * 6, sim.tail()

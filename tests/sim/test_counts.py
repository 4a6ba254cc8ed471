"""Programs nest, pass and drop refs at random. No object is freed early or leaked, despite deaths and partitions."""

import msgpack
import pytest

from tests.sim.life import Life
from tests.sim.programs import program
from tests.sim.simulator import NODE, Process, Simulation, value_of
from zmesh._core.records import Entry, Inputs
from zmesh._wire import messages as m


def other(index: int) -> bytes:
    return NODE[:7] + bytes([NODE[7] + index])


def live(sim: Simulation, life: Life, steps: int) -> None:
    for _ in range(steps):
        life.step()
        sim.run(sim.now + sim.rng.choice([0.0, 0.001, 0.01, 0.05]))


@pytest.mark.parametrize("seed", range(12))
def test_objects_are_never_leaked_or_freed_early_on_one_host(seed: int) -> None:
    sim = Simulation(seed)
    life = Life(sim, [sim.driver("d"), sim.driver("e")])
    live(sim, life, 120)
    life.ends()
    life.rest()
    assert life.freed > 20


@pytest.mark.parametrize("cuts", [0.0, 0.2])
@pytest.mark.parametrize("seed", range(12))
def test_objects_are_never_leaked_or_freed_early_across_hosts(seed: int, cuts: float) -> None:
    sim = Simulation(seed, hosts=3)
    sim.cuts = cuts
    life = Life(sim, [sim.driver("d"), sim.driver("e", other(1)), sim.driver("f", other(2))])
    live(sim, life, 120)
    life.ends()
    life.rest()


@pytest.mark.parametrize("seed", [0, 1, 2, 12, 22, 23, 34])
def test_objects_are_never_freed_early_when_links_are_slow(seed: int) -> None:
    """A message that goes through a third host can overtake one that was sent directly."""
    sim = Simulation(seed, hosts=3)
    life = Life(sim, [sim.driver("d"), sim.driver("e", other(1)), sim.driver("f", other(2))], hasty=True)
    sim.lags = {
        (source, target): sim.rng.choice([0.0, 0.005, 0.05])
        for source in sim.hosts
        for target in sim.hosts
        if source != target
    }
    live(sim, life, 200)
    life.ends()
    life.rest()


DEATHS = ("OwnerDiedError", "ActorDiedError", "ActorUnavailableError", "WorkerDiedError")
LOSSES = (*DEATHS, "ObjectLostError", "NodeDiedError")


@pytest.mark.parametrize("hosts", [1, 3])
@pytest.mark.parametrize("seed", range(12))
def test_killing_processes_never_leaks_an_object_or_frees_it_early(seed: int, hosts: int) -> None:
    sim = Simulation(seed, hosts=hosts)
    life = Life(sim, [sim.driver(name, other(index % hosts)) for index, name in enumerate("def")])
    for _ in range(4):
        live(sim, life, 30)
        if sim.ready_workers():
            sim.kill(sim.rng.choice(sim.ready_workers()))
    sim.kill(life.drivers[-1])
    live(sim, life, 30)
    life.ends(DEATHS)
    life.rest(looks=3)


@pytest.mark.parametrize("seed", range(24))
def test_after_partitions_every_ref_resolves_and_nothing_leaks(seed: int) -> None:
    """One or both sides declared the other dead. The references dropped then are counted again, or reported lost."""
    sim = Simulation(seed, hosts=3)
    sim.warnings = []
    life = Life(sim, [sim.driver(name, other(index)) for index, name in enumerate("def")])
    for _ in range(3):
        live(sim, life, 30)
        first, second = sim.rng.sample(list(sim.hosts.values()), 2)
        noticed = sim.rng.choice([(True, True), (True, False), (False, True)])
        sim.partition(first, second, sim.rng.uniform(0.1, 3.0), noticed=noticed)
        live(sim, life, 20)
        sim.run(sim.now + sim.rng.choice([0.0, 1.0, 4.0]))
    sim.run(sim.now + 5.0)
    live(sim, life, 30)
    life.ends(LOSSES)
    life.rest(looks=5)


@pytest.mark.parametrize("seed", range(16))
def test_objects_lost_in_a_partition_are_reconstructed_or_reported_to_readers(seed: int) -> None:
    sim = Simulation(seed, hosts=3, cpus=1)
    sim.warnings = []
    driver, reader = sim.driver("d"), sim.driver("r", other(2))
    life = Life(sim, [driver, reader])
    there = driver.core.new_spec(
        driver.peer, "f", {"CPU": m.UNIT, f"node:{other(1).hex()}": 1}, fallbacks=[{"CPU": m.UNIT}], max_retries=-1
    )
    results = [sim.submit(driver, there, program("big", seconds=0.01)) for _ in range(6)]
    sim.run_until(lambda: all(task.status != m.PENDING for task in results), 30.0)
    tickets = [driver.core.nested.promote([task]) for task in results]
    sim.carry_out_all(driver)
    sim.run_until(lambda: all(ticket.status != m.PENDING for ticket in tickets if ticket is not None), 5.0)
    held = [(driver, task) for task in results]
    for task in results[::2]:
        entry, ticket = reader.core.nested.claim_by_id(driver.core.references.oid(task))
        held.append((reader, entry))
        sim.carry_out_all(reader)
        sim.run_until(lambda ticket=ticket: ticket.status != m.PENDING, 5.0)
    beyond = reader.core.new_spec(
        reader.peer, "g", {"CPU": m.UNIT, f"node:{other(1).hex()}": 1}, fallbacks=[{"CPU": m.UNIT}], max_retries=-1
    )
    for process, entry in list(held):
        spec = there if process is driver else beyond
        held += [(process, sim.submit(process, spec, program("work", seconds=0.05), Inputs([entry]))) for _ in "abcd"]
    sim.run(sim.now + sim.rng.uniform(0.0, 0.5))
    noticed = sim.rng.choice([(True, True), (True, False), (False, True)])
    sim.partition(sim.hosts[NODE], sim.hosts[other(1)], sim.rng.uniform(0.1, 2.0), noticed=noticed)
    sim.run(sim.now + 5.0)
    life.held += held
    life.ends(LOSSES)
    life.rest(looks=5)


def claimed(sim: Simulation, process: Process, oid: bytes) -> Entry:
    """Register a process as a holder of an object, and return its entry."""
    entry, ticket = process.core.nested.claim_by_id(oid)
    sim.carry_out_all(process)
    sim.run_until(lambda: ticket.status == m.INLINE, 5.0)
    return entry


def boxed(sim: Simulation, process: Process, inner: Entry) -> tuple[Entry, bytes]:
    """Put and promote a value that contains a reference. Returns its entry and ID."""
    box = process.core.references.put(m.INLINE, msgpack.packb([process.core.references.oid(inner)]), [inner])
    ticket = process.core.nested.promote([box])
    sim.carry_out_all(process)
    sim.run_until(lambda: ticket.status == m.INLINE, 5.0)
    return box, process.core.references.oid(box)


def three_hosts(seed: int) -> tuple[Simulation, Life, Process, Entry]:
    """Set up a driver on host 3 that borrows a value of host 2, which has the only ref to an object of host 1."""
    sim = Simulation(seed, hosts=3, cpus=1)
    first, second, third = sim.driver("d"), sim.driver("e", other(1)), sim.driver("f", other(2))
    life = Life(sim, [first, second, third])
    original = first.core.references.put(m.INLINE, msgpack.packb(None), [])
    ticket = first.core.nested.promote([original])
    sim.carry_out_all(first)
    sim.run_until(lambda: ticket.status == m.INLINE, 5.0)
    oid = first.core.references.oid(original)
    inner = claimed(sim, second, oid)
    box, name = boxed(sim, second, inner)
    borrowed = claimed(sim, third, name)
    for process, entry in ((first, original), (second, inner), (second, box)):
        sim.drop(process, entry)
    third.core.fetch(borrowed)
    sim.carry_out_all(third)
    sim.run_until(lambda: borrowed.status == m.INLINE, 5.0)
    return sim, life, third, borrowed


@pytest.mark.parametrize("seed", range(4))
def test_nested_ref_keeps_its_object_alive_until_the_new_borrower_is_registered(seed: int) -> None:
    """The caller releases the argument on a second host, which releases the nested ref on a third."""
    sim, life, driver, box = three_hosts(seed)
    sim.lags = {(other(2), NODE): 0.1}
    task = sim.submit(driver, life._spec(driver), program("unpack", keeps=True), Inputs([box]))
    sim.drop(driver, box)
    sim.run_until(lambda: task.status != m.PENDING, 5.0)
    assert value_of(task) == [True]
    life.held.append((driver, task))
    life.ends()
    life.rest()


@pytest.mark.parametrize("seed", range(4))
def test_returned_ref_stays_valid_after_the_worker_that_returned_it_dies(seed: int) -> None:
    """The home node learns of the death from the worker's node, long before the driver's message arrives."""
    sim, life, driver, box = three_hosts(seed)
    (oid,) = msgpack.unpackb(box.value)
    there = driver.core.new_spec(driver.peer, "f", {"CPU": m.UNIT, f"node:{other(1).hex()}": 1})
    first = sim.submit(driver, there, program("unpack", keeps=True), Inputs([box]))
    sim.drop(driver, box)
    sim.run_until(lambda: first.status != m.PENDING, 5.0)
    sim.run(sim.now + 0.02)  # only the worker holds it now
    sim.lags = {(other(2), NODE): 5.0}
    second = sim.submit(driver, there, program("hand_back", oid=oid))
    sim.run_until(lambda: second.status != m.PENDING, 5.0)
    (worker,) = [process for process in sim.ready_workers() if process.peer[:8] == other(1)]
    sim.kill(worker)
    sim.run(sim.now + 10.0)
    assert second.share is not None
    (returned,) = second.share.inside
    driver.core.fetch(returned)
    sim.carry_out_all(driver)
    sim.run_until(lambda: returned.status != m.PENDING, 5.0 + 5.0)
    assert returned.status == m.INLINE
    life.held += [(driver, first), (driver, second)]
    life.ends()
    life.rest()

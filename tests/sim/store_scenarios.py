"""Scenarios with small stores for tests/sim/faults.py: segments are spilled and restored during other work."""

from tests.sim.faults import Faulty, Scenario
from tests.sim.programs import program
from tests.sim.scenarios import DIED, GONE, borrow, on, other, roles
from zmesh._core.records import Entry, Inputs
from zmesh._wire import messages as m


def _put(sim: Faulty) -> Entry | None:
    entry = sim.put_stored(sim.main)
    sim.alive()
    assert entry is not None or sim.struck, f"there is room on disk\n{sim.tail()}"
    if entry is not None:
        sim.keep([entry])
    return entry


def _look(sim: Faulty, entry: Entry, seconds: float) -> None:
    sim.alive()
    if entry.status == m.STORED:
        error = sim.look_at(sim.main, entry, seconds)
        sim.alive()
        assert not error or sim.struck, f"{error}\n{sim.tail()}"


def spilled(sim: Faulty) -> None:
    """A driver and its tasks produce more than fits in the store, and read it all: some through views, some twice."""
    roles(sim, "worker")
    driver = sim.main
    puts = [item for item in (_put(sim) for _ in range(3)) if item is not None]
    spec = sim.spec(driver, max_retries=-1)
    produced = [sim.submit(driver, spec, program("big", seconds=0.005)) for _ in range(4)]
    sim.keep(produced)
    sim.await_all(produced)
    users = [sim.submit(driver, spec, program("work", seconds=0.01), Inputs([item])) for item in (*puts, *produced)]
    sim.keep(users)
    for entry in (*puts, *produced[:2]):
        _look(sim, entry, 0.05)
    sim.await_all(users)
    pairs = [sim.submit(driver, spec, program("big", seconds=0.005), Inputs([item])) for item in produced[:2]]
    sim.keep(pairs)
    sim.await_all(pairs)


def spilled_elsewhere(sim: Faulty) -> None:
    """Results spilled on a remote host are shared, and read on that host, the driver's and a third."""
    roles(sim, "worker")
    driver, reader = sim.main, sim.driver("r", other(2))
    remote = on(driver, other(1), max_retries=-1)
    produced = [sim.submit(driver, remote, program("big", seconds=0.005)) for _ in range(6)]
    sim.keep(produced)
    sim.await_all(produced)
    sim.promote(produced[:2])
    borrowed = [borrow(sim, item, reader) for item in produced[:2]]
    spec = sim.spec(driver, max_retries=-1)
    users = [sim.submit(driver, spec, program("work", seconds=0.01), Inputs([item])) for item in produced]
    users += [sim.submit(driver, remote, program("work", seconds=0.01), Inputs([item])) for item in produced[:3]]
    sim.keep(users)
    for entry in borrowed:
        if entry is not None and reader.alive:
            reader.core.fetch(entry)
            theirs = sim.submit(reader, sim.spec(reader, max_retries=-1), program("work"), Inputs([entry]))
            sim.keep([theirs], reader)
    for entry in produced[:2]:
        _look(sim, entry, 0.05)
    sim.await_all(users)


def spilled_dropped(sim: Faulty) -> None:
    """Objects that are on disk, being spilled or being restored are dropped, passed to tasks or read concurrently."""
    roles(sim, "worker")
    driver = sim.main
    spec = sim.spec(driver, max_retries=-1)
    users: list[Entry] = []
    for round_ in range(3):
        puts = [item for item in (_put(sim) for _ in range(3)) if item is not None]
        produced = [sim.submit(driver, spec, program("big", seconds=0.002)) for _ in range(2)]
        for index, entry in enumerate((*puts, *produced)):
            if index != round_:
                users.append(sim.submit(driver, spec, program("work", seconds=0.005), Inputs([entry])))
            if index % 2:
                users.append(sim.submit(driver, spec, program("big", seconds=0.002), Inputs([entry])))
            sim.at(sim.rng.uniform(0.0, 0.05), lambda entry=entry: driver.alive and sim.drop(driver, entry))
        sim.part.held = [(process, entry) for process, entry in sim.part.held if entry not in puts]
    sim.keep(users)
    sim.await_all(users)


def crowded(sim: Faulty) -> None:
    """Reading a spilled object from a host whose store is fully pinned fails until space is freed there."""
    roles(sim)
    sim.harmless.remove("host 1 leaves")  # objects owned by its programs are lost with it
    owner, driver = sim.driver("r", other(1)), sim.main
    produced = [item for item in (sim.put_stored(owner) for _ in range(6)) if item is not None] if owner.alive else []
    sim.keep(produced, owner)
    sim.promote_of(owner, produced)
    for entry in produced[-4:]:
        if owner.alive and entry.status == m.STORED:
            sim.look_at(owner, entry, 5.0)
    sim.alive()
    borrowed = [item for item in (borrow(sim, entry, driver, owner) for entry in produced[:2]) if item is not None]
    for entry in borrowed:
        driver.core.fetch(entry)
    sim.carry_out_all(driver)
    sim.await_all(borrowed)
    for patience in (0.0, 6.0):
        sim.pause(patience)
        for entry in borrowed:
            error = sim.look_at(driver, entry, 0.01) if entry.status == m.STORED else ""
            sim.alive()
            assert not error or sim.struck or (error == "StoreFullError" and not patience), f"{error}\n{sim.tail()}"


ERRORS = (*DIED, *GONE, "StoreFullError")
SCENARIOS = {
    "spilled": Scenario(spilled, hosts=1, cpus=2, room=4, errors=ERRORS),
    "spilled and dropped": Scenario(spilled_dropped, hosts=1, cpus=2, room=4, errors=ERRORS),
    "crowded": Scenario(crowded, hosts=2, cpus=1, room=4, errors=ERRORS),
    "spilled elsewhere": Scenario(spilled_elsewhere, hosts=3, cpus=1, room=4, errors=ERRORS),
}

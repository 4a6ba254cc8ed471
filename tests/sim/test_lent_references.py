"""References that a process passed to an actor, or inside a value, stay valid after that process dies."""

import random
from typing import Any

import msgpack
import pytest

from tests.sim.programs import program
from tests.sim.simulator import NODE, Process, Simulation
from zmesh._core.records import Entry, Inputs
from zmesh._wire import messages as m


def other(index: int) -> bytes:
    return NODE[:7] + bytes([NODE[7] + index])


def resolved(sim: Simulation, entries: list[Any], limit: float = 30.0) -> None:
    sim.run_until(lambda: all(entry is None or entry.status != m.PENDING for entry in entries), limit)


def promoted(sim: Simulation, process: Process, entries: list[Entry]) -> list[bytes]:
    ticket = process.core.nested.promote(entries)
    sim.carry_out_all(process)
    resolved(sim, [ticket])
    return [process.core.references.oid(entry) for entry in entries]


def claimed(sim: Simulation, process: Process, oid: bytes) -> Entry:
    """Register a process as a holder of an object whose ID it knows."""
    entry, ticket = process.core.nested.claim_by_id(oid)
    sim.carry_out_all(process)
    resolved(sim, [ticket])
    assert ticket.status == m.INLINE
    found: Entry = entry
    return found


def read(sim: Simulation, process: Process, entry: Entry) -> None:
    process.core.fetch(entry)
    sim.carry_out_all(process)
    resolved(sim, [entry])
    assert entry.status in (m.INLINE, m.STORED), f"{entry.value}\n{sim.tail()}"


def put(sim: Simulation, process: Process, inside: list[Entry] | None = None) -> Entry:
    oids = [process.core.references.oid(entry) for entry in inside or ()]
    entry: Entry = process.core.references.put(m.INLINE, msgpack.packb(oids), inside or [])
    return entry


def actor_of(sim: Simulation) -> Process:
    return next(worker for worker in sim.ready_workers() if worker.core.server.groups)


def check_actors_cleaned_up(sim: Simulation, held: list[tuple[Process, Any]]) -> None:
    for process, entry in held:
        if process.alive:
            sim.drop(process, entry)
    sim.run(sim.now + 60.0)
    for host in sim.hosts.values():
        if host.process.alive:
            assert len(host.core.directory) == 0, sim.tail()
            assert not host.core.dead_holders, sim.tail()
            assert not host.core.clients.dead_elsewhere, sim.tail()


def with_an_actor(seed: int, hosts: int, *, fresh: bool) -> tuple[Simulation, Any, Process, Entry]:
    """Return (simulation, (the actor's creator, its handle), a caller, the caller's handle)."""
    rng = random.Random(seed)
    sim = Simulation(seed, hosts=hosts)
    owner = sim.driver("owner", other(rng.randrange(hosts)))
    handle = sim.create(owner, program("actor"), cpus=1)
    [oid] = promoted(sim, owner, [handle])
    caller = sim.driver("caller", other(rng.randrange(hosts)))
    borrowed = claimed(sim, caller, oid)
    if not fresh:  # an earlier call introduces the caller to the actor
        first = sim.call(caller, borrowed, program("work"))
        resolved(sim, [first])
        sim.drop(caller, first)
    return sim, (owner, handle), caller, borrowed


@pytest.mark.parametrize("hosts", [1, 3])
@pytest.mark.parametrize("fresh", [False, True])
@pytest.mark.parametrize("seed", range(20))
def test_ref_passed_to_an_actor_outlives_the_caller(seed: int, fresh: bool, hosts: int) -> None:
    """The caller is the only holder, and dies at a random time after its call was delivered."""
    sim, made_by, caller, handle = with_an_actor(seed, hosts, fresh=fresh)
    producer = sim.rng.choice([caller, sim.driver("maker", other(sim.rng.randrange(hosts)))])
    original = put(sim, producer)
    [oid] = promoted(sim, producer, [original])
    lent = original
    if producer is not caller:
        lent = claimed(sim, caller, oid)
        sim.drop(producer, original)
    sim.run(sim.now + 0.1)
    sim.lags = {(one, two): sim.rng.choice([0.0, 0.003]) for one in sim.hosts for two in sim.hosts if one != two}
    sim.call_starts.clear()
    slowly = {"unpacks": sim.rng.uniform(0.0, 0.02)} if seed % 3 == 0 else {}
    sim.call(caller, handle, program("keep", oids=[oid], holds=20.0, **slowly), inputs=Inputs(held=[lent]))
    sim.run_until(lambda: bool(sim.call_starts), 10.0)
    sim.run(sim.now + sim.rng.choice([0.0, 0.0001, 0.001, 0.005]))
    if seed % 5 == 1:
        sim.stop(actor_of(sim), 8.0)
    sim.kill(caller)
    kept_by_the_actor(sim, oid)
    check_actors_cleaned_up(sim, [made_by])


def kept_by_the_actor(sim: Simulation, oid: bytes) -> None:
    """Check that the actor can read the object, and is counted as a holder."""
    sim.run(sim.now + 10.0)
    actor = actor_of(sim)
    read(sim, actor, actor.core.references._borrowed[oid])
    home = sim.hosts[oid[:8]].core.directory
    assert home.counts_of(actor.peer)[oid] == 1, sim.tail()


@pytest.mark.parametrize("seed", range(40))
def test_reference_passed_to_an_actor_outlives_the_host_of_the_caller(seed: int) -> None:
    """The other nodes detect the failure at different times. The object's home is a third host."""
    sim = Simulation(seed, hosts=3)
    owner, producer, caller = (
        sim.driver(name, other(index)) for index, name in enumerate(["owner", "maker", "caller"])
    )
    handle = sim.create(owner, program("actor"), cpus=1)
    [actor] = promoted(sim, owner, [handle])
    borrowed = claimed(sim, caller, actor)
    sim.run_until(lambda: any(worker.core.server.groups for worker in sim.ready_workers()), 10.0)
    original = put(sim, producer)
    [oid] = promoted(sim, producer, [original])
    lent = claimed(sim, caller, oid)
    sim.drop(producer, original)
    sim.run(sim.now + 0.1)
    assert actor_of(sim).peer[:8] == owner.peer[:8]
    sim.call(caller, borrowed, program("keep", oids=[oid], holds=20.0), inputs=Inputs(held=[lent]))
    sim.run_until(lambda: bool(sim.call_starts), 10.0)
    sim.run(sim.now + sim.rng.choice([0.0, 0.0001, 0.001, 0.005]))
    sim.kill_host(sim.hosts[other(2)], seconds=sim.rng.choice([0.01, 0.5]))
    kept_by_the_actor(sim, oid)
    check_actors_cleaned_up(sim, [(owner, handle)])


@pytest.mark.parametrize("hosts", [1, 3])
@pytest.mark.parametrize("seed", range(20))
def test_ref_passed_to_an_actor_of_another_job_outlives_the_job_that_passed_it(seed: int, hosts: int) -> None:
    """The task held the object only through its driver. Both die, while the actor survives."""
    rng = random.Random(seed)
    sim = Simulation(seed, hosts=hosts, cpus=3)
    owner, caller = (
        sim.driver("owner", other(rng.randrange(hosts))),
        sim.driver("caller", other(rng.randrange(hosts))),
    )
    handle = sim.create(owner, program("actor"), cpus=1)
    [actor] = promoted(sim, owner, [handle])
    borrowed = claimed(sim, caller, actor)
    original = put(sim, caller)
    [oid] = promoted(sim, caller, [original])
    inner = program("keep", oids=[oid], holds=20.0)
    code = program("use", oid=actor, calls=[inner], passes=[oid])
    sim.submit(caller, sim.spec(caller), code, Inputs(held=[borrowed, original]))
    sim.run_until(lambda: bool(sim.call_starts), 10.0)
    sim.run(sim.now + sim.rng.choice([0.0, 0.0001, 0.001, 0.005]))
    user = sim.processes[sim.call_starts[0][1]]
    for one in rng.sample([caller, user], 2) if seed % 2 else [caller]:
        sim.kill(one)
    kept_by_the_actor(sim, oid)
    check_actors_cleaned_up(sim, [(owner, handle)])


@pytest.mark.parametrize("seed", range(40))
def test_nested_ref_outlives_the_process_that_passed_on_the_containing_value(seed: int) -> None:
    """The driver uses a direct link, so its report that its node holds the nested ref may be lost when it dies."""
    sim = Simulation(seed, hosts=2, cpus=1)
    driver, reader, producer = sim.driver("d"), sim.driver("r"), sim.driver("m", other(1))
    spec = sim.spec(driver)
    tasks = [sim.submit(driver, spec, program("work", seconds=0.02)) for _ in range(60)]
    sim.run_until(lambda: other(1) in driver.core.direct_links.open, 10.0)
    resolved(sim, tasks)
    original = put(sim, producer)
    [oid] = promoted(sim, producer, [original])
    borrowed = claimed(sim, driver, oid)
    sim.drop(producer, original)
    sim.run(sim.now + 0.1)
    sim.lags = {(NODE, other(1)): 0.05}
    box = put(sim, driver, [borrowed])
    [box_id] = promoted(sim, driver, [box])
    found = claimed(sim, reader, box_id)
    sim.run(sim.now + sim.rng.uniform(0.0, 0.01))
    sim.kill(driver)
    sim.run(sim.now + sim.rng.choice([0.0, 1.0, 5.0]))
    read(sim, reader, found)
    inner, new = reader.core.nested.borrow_inside(oid)
    assert new
    reader.core.nested.claim_inside(found, [inner])
    sim.drop(reader, found)
    read(sim, reader, inner)
    check_actors_cleaned_up(sim, [(reader, inner)])


class Givers:
    """Programs that pass refs to another program's actors, and die at any time, alone or with their host."""

    def __init__(self, seed: int) -> None:
        self.sim = sim = Simulation(seed, hosts=3, cpus=4)
        self.owner = sim.driver("owner")
        self.handles = [sim.create(self.owner, program("actor"), cpus=1) for _ in range(2)]
        oids = promoted(sim, self.owner, list(self.handles))
        self.programs = [sim.driver(f"p{index}", other(index % 3)) for index in range(6)]
        self.theirs = {one.peer: [claimed(sim, one, oid) for oid in oids] for one in self.programs}
        self.held: list[tuple[Process, Entry]] = []
        sim.lags = {(one, two): sim.rng.choice([0.0, 0.002, 0.02]) for one in sim.hosts for two in sim.hosts}

    def step(self) -> None:
        """Perform a random operation in a live program."""
        sim, living = self.sim, [driver for driver in self.programs if driver.alive]
        driver = sim.rng.choice(living)
        mine = [entry for process, entry in self.held if process is driver]
        mine = [entry for entry in mine if sim.hosts[driver.core.references.oid(entry)[:8]].process.alive]
        if not mine or sim.rng.random() < 0.3:
            inside = mine[:1] if sim.rng.random() < 0.5 else []
            original = put(sim, driver, inside)
            promoted(sim, driver, [original])
            self.held.append((driver, original))
        elif sim.rng.random() < 0.3:
            borrower = sim.rng.choice(living)
            self.held.append((borrower, claimed(sim, borrower, driver.core.references.oid(sim.rng.choice(mine)))))
        elif sim.rng.random() < 0.3:
            index = next(i for i, (process, _) in enumerate(self.held) if process is driver)
            sim.drop(*self.held.pop(index))
        else:
            passed = sim.rng.sample(mine, min(2, len(mine)))
            oids = [driver.core.references.oid(entry) for entry in passed]
            slowly = {"unpacks": sim.rng.uniform(0.0, 0.01)} if sim.rng.random() < 0.3 else {}
            code = program("keep", oids=oids, holds=sim.rng.uniform(0.0, 20.0), **slowly)
            sim.call(driver, sim.rng.choice(self.theirs[driver.peer]), code, inputs=Inputs(held=passed))
        sim.run(sim.now + sim.rng.choice([0.0, 0.0005, 0.005]))

    def die(self, driver: Process) -> None:
        """Kill a program in the middle of its work."""
        self.sim.kill(driver)
        self.held = [(process, entry) for process, entry in self.held if process is not driver]

    def verify(self) -> None:
        """Check that every object that an actor holds still exists, unless its home node has died."""
        for actor in [worker for worker in self.sim.live_workers() if worker.core.server.groups]:
            for oid, entry in actor.core.references._borrowed.items():
                home = self.sim.hosts[oid[:8]]
                if home.process.alive:
                    assert entry.status != m.ERROR, f"seed {self.sim.seed}: {entry.value}\n{self.sim.tail()}"
                    assert oid in home.core.directory, f"seed {self.sim.seed}: {oid.hex()} is gone\n{self.sim.tail()}"


@pytest.mark.parametrize("seed", range(16))
def test_actors_keep_the_refs_of_dead_callers_and_nothing_leaks(seed: int) -> None:
    givers = Givers(seed)
    sim = givers.sim
    for index in range(5):
        for _ in range(12):
            givers.step()
        givers.die(sim.rng.choice([driver for driver in givers.programs if driver.alive]))
        sim.run(sim.now + sim.rng.choice([0.0, 0.01, 1.0]))
        givers.verify()
        if index == 3 and seed % 2:
            gone = [driver for driver in givers.programs if driver.peer[:8] == other(2)]
            sim.kill_host(sim.hosts[other(2)], seconds=sim.rng.choice([0.01, 0.5]))
            givers.held = [(driver, entry) for driver, entry in givers.held if driver not in gone]
            if all(not driver.alive for driver in givers.programs):
                break
    for _ in range(10):
        sim.run(sim.now + 1.0)
        givers.verify()
    for driver in givers.programs:
        if driver.alive:
            givers.die(driver)
    check_actors_cleaned_up(sim, [(givers.owner, handle) for handle in givers.handles])

"""Small helpers that several simulation tests share."""

from typing import Any

from tests.sim.simulator import NODE, Process, Simulation
from zmesh._core.effects import Send
from zmesh._core.records import Entry
from zmesh._core.store import copies
from zmesh._wire import messages as m
from zmesh._wire.messages import UNIT

POOL = {
    "name": "spot", "start": "start {id} {up}", "stop": "stop {id}", "resources": {"CPU": 4 * UNIT}, "most": 10,
    "boot_s": 20.0, "idle_s": 30.0,
}  # fmt: skip


def other(index: int) -> bytes:
    return NODE[:7] + bytes([NODE[7] + index])


def started_on(sim: Simulation) -> dict[bytes, int]:
    """How many tasks each host started."""
    counts: dict[bytes, int] = {}
    for _, _, _, _, worker in sim.starts:
        counts[worker[:8]] = counts.get(worker[:8], 0) + 1
    return counts


def check_actors_cleaned_up(sim: Simulation, driver: Process, entries: list[Any]) -> None:
    """Drop all refs and handles, wait until the hosts are idle, and check that nothing has leaked."""
    for entry in entries:
        if entry.refs and driver.alive:
            sim.drop(driver, entry)
    sim.run(sim.now + 120.0)
    sim.check_order()
    for host in sim.hosts.values():
        if host.process.alive:
            assert len(host.core.directory) == 0, sim.tail()
            assert not host.core.actors.directory._records, sim.tail()
            assert host.core.resources.available == host.core.resources.total, sim.tail()
    if driver.alive:
        assert driver.core.tasks.open == 0
        assert not driver.core.actors.known
        assert not driver.core.actors.serving
    assert not sim.live_workers(), sim.tail()


def resolve(sim: Simulation, entries: list[Any], seconds: float = 60.0) -> None:
    sim.run_until(lambda: all(entry.status != m.PENDING for entry in entries), seconds)


def get(sim: Simulation, process: Process, entries: list[Any]) -> list[Any]:
    """Fetch entries as get() does, and return (status, location or failure) for each."""
    for entry in entries:
        process.core.fetch(entry)
    sim.carry_out_all(process)
    resolve(sim, entries)
    ticket = process.core.locations.localize(entries)
    sim.carry_out_all(process)
    if ticket is not None:
        sim.run_until(lambda: ticket.status != m.PENDING, 60.0)
    return [process.core.locations.location(entry) for entry in entries]


def borrow(sim: Simulation, owner: Process, entry: Entry, borrower: Process) -> Entry:
    ticket = owner.core.nested.promote([entry])
    sim.carry_out_all(owner)
    if ticket is not None:
        sim.run_until(lambda: ticket.status != m.PENDING, 5.0)
    oid = owner.core.references.oid(entry)
    owner.core.effects.append(Send(sim.host_of(owner).process.peer, m.Hold(0, [(oid, borrower.peer)])))
    sim.carry_out_all(owner)
    return borrower.core.references.borrow(oid, counted=True)


def check_objects_freed(sim: Simulation, held: list[tuple[Process, Entry]]) -> None:
    """Drop all refs, and check that nothing has leaked on any host."""
    for process, entry in held:
        sim.drop(process, entry)
    sim.run(sim.now + 2 * copies.UNUSED_S + 5)
    for process in sim.processes.values():
        if process.alive and hasattr(process.core, "lineage"):
            assert not process.core.lineage, process.name
    for host in sim.hosts.values():
        if host.process.alive:
            assert len(host.core.directory) == 0
            assert not host.core.copies
            assert not host.copies
    free = [segment for process in sim.processes.values() for segment in process.free]
    # The segments of a killed worker are freed only when its job exits.
    kept = [segment for segment, maker in sim.makers.items() if segment in sim.written and sim.processes[maker].alive]
    assert not [segment for segment in kept if segment not in free]

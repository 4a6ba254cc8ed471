"""Random object lifecycles: programs put, nest, pass, share, unpack and drop refs, while invariants are checked.

`Life` performs one random operation per `step` on the drivers of a Simulation, and checks two invariants. No object is
freed while a live process holds it, unless there has been a partition. After everything has been dropped (`rest`), no
table of any core is larger than it was at the start.
"""

from collections.abc import Callable
from itertools import count
from typing import Any

import msgpack

from tests.sim.programs import program
from tests.sim.simulator import Process, Simulation
from zmesh._core.objects.holds import REPORT_INTERVAL_S
from zmesh._core.records import Entry, Inputs
from zmesh._core.store import copies
from zmesh._runtime.node.table_sizes import table_sizes
from zmesh._wire import messages as m

# The tables that may have grown at the end: {table: reason}.
KEPT = {
    "remote_work._announced": "the backlog that was last announced",
    "submission._times._seqs": "a time for every few tasks, and a few thousand at most",
    "submission._times._times": "the same",
    "monitoring._failures._kept": "the latest failures",
    "monitoring._reports._dead_actors": "the latest dead actors",
    "specs.data": "functions live as long as the program",
    "victim.queues": "one for each shape",
    "victim.totals": "grows with the mesh",
    "victim.placement.transfers._sending_until": "grows with the mesh",
    "victim.placement.transfers._receiving_until": "grows with the mesh",
    "groups.coordinator._loads": "what each member has free",
    "node_leases._offers": "the same",
    "offers._backlogs": "the same",
    "offers._parked": "the same",
    "offers._used": "the same",
    "matchmaking.fair_shares._ranks": "a bounded cache",
    "actors.names._known_homes": "one for each member",
    "matchmaking._slots": "free worker slots; the actors of live programs may occupy some",
    "remote_nodes.totals": "one for each member",
    "remote_nodes._watched": "living clients of others that we dealt with",
    "remote_nodes._watchers": "the same, seen from there",
    "links._links": "one for each member",
    "direct_links.links._links": "one for each",
    "direct_links._links_by_peer": "the same",
    "direct_links.open": "the same",
    "dead_holders._sent_to": "one for each live client that sends to other nodes",
    "offered_links._clients": "the same, seen from there",
    "offered_links._links_by_peer": "the same",
    "offered_links.names": "the same",
    "hold_reporter._gone": "expires after a few report intervals",
    "clients._remote_configs": "living programs of other hosts",
    "job_workers._ended": "exited workers of a live program, whose results may still be needed",
    "clients.local": "drivers may have died",
    "resources.total": "resources of groups come and go",
    "timers._heap": "cancelled ones stay until they come up",
    "timers._live": "links and periodic checks keep timers",
}


class Life:
    """Random programs on drivers.

    Args:
        drivers: the processes that perform the operations. They may be killed at any time.
        hasty: whether drivers usually drop a ref right after nesting it in a value or passing it on.
    """

    def __init__(self, sim: Simulation, drivers: list[Process], *, hasty: bool = False) -> None:
        self.sim = sim
        self.hasty = hasty
        self.rng = sim.rng
        self.drivers = drivers
        self.held: list[tuple[Process, Entry]] = []
        self.boxes: list[tuple[Process, Entry]] = []  # the held entries that are known to contain references
        self.actors: list[tuple[Process, Any]] = []
        self.calls: list[tuple[Process, Any]] = []
        self.waiting: dict[int, str] = {}  # {number: description of an unfinished operation}
        self._numbers = count()
        self.freed = 0
        self.early: list[str] = []  # objects freed while a process held them
        self._specs: dict[bytes, Any] = {}
        sim.run(sim.now + 1.0)
        self._before = {process.peer: table_sizes(process.core) for process in self._alive()}
        for host in sim.hosts.values():
            self._watch(host)

    def _alive(self) -> list[Process]:
        return [process for process in self.sim.processes.values() if process.alive and process.slot < 0]

    def _watch(self, host: Any) -> None:
        freed = host.core.directory._freed

        def look(oid: bytes) -> None:
            freed(oid)
            self.freed += 1
            if self.sim.partitioned:
                return
            for process in self.sim.processes.values():
                references = getattr(process.core, "references", None)
                if not process.alive or references is None or self._orphan(process):
                    continue
                if oid in process.core.nested._finding.values():
                    continue  # its claim will fail: the process that gave it the ID may be dead
                entry = references._borrowed.get(oid)
                if entry is not None and (entry.refs or entry.share.pins):
                    self.early.append(f"{oid.hex()} was freed, and {process.name} holds it")

        host.core.directory._freed = look

    def _orphan(self, process: Process) -> bool:
        """Whether a worker works for a process that is dead, and will be killed for that."""
        if process.slot < 0:
            return False
        thief = process.core.thief
        owners = [self.sim.processes.get(peer) for peer in (thief.victim, thief.job) if peer]
        return any(owner is not None and not owner.alive for owner in owners)

    # Steps.

    def step(self) -> None:
        """Perform one random operation on a random live driver."""
        alive = [driver for driver in self.drivers if driver.alive]
        driver = self.rng.choice(alive)
        mine = [entry for process, entry in self.held if process is driver]
        acts = [self._put, self._put, self._make, self._make, self._give]
        if mine:
            acts += [self._wrap, self._wrap, self._pass, self._pass, self._share, self._need]
            acts += [self._wrap, self._share] * (4 if self.hasty else 0)
        if any(process is driver for process, _ in self.boxes):
            acts += [self._hand_on] * 8 if self.hasty else [self._open] * 4 + [self._hand_on] * 2
        if self.actors:
            acts += [self._call, self._call]
        elif self.rng.random() < 0.2:
            acts.append(self._actor)
        self.rng.choice(acts)(driver, mine)
        while len(self.held) > 40:
            self.drop(self.rng.randrange(len(self.held)))

    def _of_others(self, entries: list[Entry]) -> list[Entry]:
        """If `hasty`, return only the borrowed entries, if there are any, so that refs circulate among hosts."""
        theirs = [entry for entry in entries if entry.share is not None and entry.share.oid is not None]
        return theirs if self.hasty and theirs else entries

    def _used(self, process: Process, entries: list[Entry]) -> None:
        """If `hasty`, usually drop these entries, which the process has just used."""
        if self.hasty and self.rng.random() < 0.8:
            used = {id(entry): True for entry in entries}
            for index in reversed(range(len(self.held))):
                if self.held[index][0] is process and id(self.held[index][1]) in used:
                    self.drop(index)

    def drop(self, index: int) -> None:
        """Drop the held ref at this index."""
        process, entry = self.held.pop(index)
        self.boxes = [box for box in self.boxes if box != (process, entry)]
        if process.alive:
            self.sim.drop(process, entry)

    def _hold(self, process: Process, entry: Entry) -> None:
        self.held.append((process, entry))

    def _after(
        self, process: Process, entries: list[Any], then: Callable[[], None], whose: Process | None = None
    ) -> None:
        """Call `then` once the entries have resolved or their holder `whose` has died, unless `process` has died."""
        number = next(self._numbers)
        self.waiting[number] = f"{process.name} {then.__qualname__}"

        def look() -> None:
            asker = process if whose is None else whose
            if (
                process.alive
                and asker.alive
                and any(entry is not None and entry.status == m.PENDING for entry in entries)
            ):
                self.sim.at(0.002, look)
                return
            del self.waiting[number]
            if process.alive:
                then()
                self.sim.carry_out_all(process)

        look()

    def _spec(self, driver: Process) -> Any:
        if driver.peer not in self._specs:
            self._specs[driver.peer] = self.sim.spec(driver, max_retries=-1)
        return self._specs[driver.peer]

    def _put(self, driver: Process, mine: list[Entry]) -> None:
        if self.rng.random() < 0.5:
            self._hold(driver, driver.core.references.put(m.INLINE, msgpack.packb(None), []))
        else:
            self._hold(driver, driver.core.references.put(m.STORED, self.sim.write(driver, 0), []))

    def _make(self, driver: Process, mine: list[Entry]) -> None:
        """Submit a task whose large result is stored on the host that runs it."""
        code = program("big", seconds=self.rng.choice([0.002, 0.02, 0.1]))
        self._hold(driver, self.sim.submit(driver, self._spec(driver), code))

    def _wrap(self, driver: Process, mine: list[Entry]) -> None:
        """Put a value that contains some of the driver's refs."""
        chosen = self._promoted(driver, self._of_others(mine))

        def wrap() -> None:
            oids = [driver.core.references.oid(entry) for entry in chosen]
            box = driver.core.references.put(m.INLINE, msgpack.packb(oids), chosen)
            self._hold(driver, box)
            self.boxes.append((driver, box))
            for entry in chosen:
                driver.core.references.drop(entry)
            self._used(driver, chosen)

        self._promote(driver, chosen, wrap)

    def _promoted(self, driver: Process, mine: list[Entry]) -> list[Entry]:
        chosen = self.rng.sample(mine, min(len(mine), self.rng.choice([1, 1, 2, 3])))
        for entry in chosen:
            entry.refs += 1  # held until the operation completes
        return chosen

    def _promote(self, driver: Process, chosen: list[Entry], then: Callable[[], None]) -> None:
        ticket = driver.core.nested.promote(chosen)
        self.sim.carry_out_all(driver)
        self._after(driver, [ticket], then)

    def _pass(self, driver: Process, mine: list[Entry]) -> None:
        """Submit a task that receives nested refs, reads their objects, and may keep them for a while."""
        chosen = self._promoted(driver, mine)

        def submit() -> None:
            oids = [driver.core.references.oid(entry) for entry in chosen]
            code = program("borrow", oids=oids, seconds=0.002)
            self._hold(driver, self.sim.submit(driver, self._spec(driver), code, Inputs(held=list(chosen))))
            for entry in chosen:
                driver.core.references.drop(entry)

        self._promote(driver, chosen, submit)

    def _need(self, driver: Process, mine: list[Entry]) -> None:
        """Submit a task that takes some of the driver's objects as direct arguments."""
        chosen = self.rng.sample(mine, min(len(mine), 2))
        task = self.sim.submit(driver, self._spec(driver), program("work", seconds=0.02), Inputs(chosen))
        self._hold(driver, task)

    def _give(self, driver: Process, mine: list[Entry]) -> None:
        """Submit a task that puts objects and returns refs to them."""
        code = program("give", count=2, stored=self.rng.random() < 0.5)
        task = self.sim.submit(driver, self._spec(driver), code)
        self._hold(driver, task)
        self.boxes.append((driver, task))

    def _share(self, driver: Process, mine: list[Entry]) -> None:
        """Give an object's ID to another driver, which registers itself as a holder."""
        boxes = [box for _, box in self.boxes]
        entry = self.rng.choice(([entry for entry in mine if entry in boxes] if self.hasty else []) or mine)
        entry.refs += 1
        others = [other for other in self.drivers if other.alive and other is not driver]
        oid = driver.core.references.oid(entry)
        contains = any(box[1] is entry for box in self.boxes)

        def claim() -> None:
            if others:
                self._claim(driver, entry, self.rng.choice(others), oid, contains)
            else:
                driver.core.references.drop(entry)

        self._promote(driver, [entry], claim)

    def _claim(self, driver: Process, entry: Entry, other: Process, oid: bytes, contains: bool) -> None:
        if not other.alive:
            driver.core.references.drop(entry)
            return
        theirs, ticket = other.core.nested.claim_by_id(oid)
        self.sim.carry_out_all(other)

        def claimed() -> None:
            if ticket.status == m.ERROR:
                other.core.nested.unclaim(theirs)
                return
            self._hold(other, theirs)
            if contains:
                self.boxes.append((other, theirs))
            self._used(driver, [entry])

        self._after(other, [ticket], claimed)
        self._after(driver, [ticket], lambda: driver.core.references.drop(entry), other)

    def _open(self, driver: Process, mine: list[Entry]) -> None:
        """Read a value that contains references, and take some of them out."""
        box = self.rng.choice([entry for process, entry in self.boxes if process is driver])
        box.refs += 1
        driver.core.fetch(box)
        self.sim.carry_out_all(driver)
        self._after(driver, [box], lambda: self._take_out(driver, box))

    def _take_out(self, driver: Process, box: Entry) -> None:
        references = driver.core.references
        oids = msgpack.unpackb(box.value) if box.status == m.INLINE else []
        new_entries = []
        for oid in oids:
            if box.share is not None and box.share.oid is not None:
                entry, new = driver.core.nested.borrow_inside(oid)
                if new:
                    new_entries.append(entry)
            else:
                entry = references.borrow(oid)
            self._hold(driver, entry)
        if new_entries:
            driver.core.nested.claim_inside(box, new_entries)
        references.drop(box)

    def _hand_on(self, driver: Process, mine: list[Entry]) -> None:
        """A task gets a value that contains references, takes them out, and may keep them for a while."""
        box = self.rng.choice(self._of_others([entry for process, entry in self.boxes if process is driver]))
        driver.core.fetch(box)
        self._hold(driver, self.sim.submit(driver, self._spec(driver), program("unpack"), Inputs([box])))
        self._used(driver, [box])

    def _actor(self, driver: Process, mine: list[Entry]) -> None:
        handle = self.sim.create(driver, program("actor"), restarts=1, cpus=0)
        self.actors.append((driver, handle))

    def _call(self, driver: Process, mine: list[Entry]) -> None:
        """Call an actor from its owner. The actor either keeps the passed refs for a while, or returns new ones."""
        owner, handle = self.rng.choice(self.actors)
        theirs = [entry for process, entry in self.held if process is owner]
        if not owner.alive:
            return
        if not theirs or self.rng.random() < 0.5:
            call = self.sim.call(owner, handle, program("give", count=2), retries=-1)
            self.calls.append((owner, call))
            return
        chosen = self._promoted(owner, theirs)

        def submit() -> None:
            oids = [owner.core.references.oid(entry) for entry in chosen]
            inputs = Inputs(held=list(chosen))
            self.calls.append((owner, self.sim.call(owner, handle, program("keep", oids=oids), inputs=inputs)))
            for entry in chosen:
                owner.core.references.drop(entry)

        self._promote(owner, chosen, submit)

    # Final checks.

    def ends(self, errors: tuple[str, ...] = ()) -> None:
        """Check that every ref resolves to a value or one of these errors, and that nothing was freed early."""
        sim = self.sim
        sim.run_until(lambda: not self.waiting, 60.0)
        for process, entry in self.held:
            if process.alive:
                process.core.fetch(entry)
                sim.carry_out_all(process)
        everything = [(process, entry) for process, entry in [*self.held, *self.calls] if process.alive]
        sim.run_until(lambda: all(entry.status != m.PENDING for _, entry in everything), 120.0)
        for process, entry in everything:
            if entry.status == m.ERROR:
                name, text = entry.value[:2]
                assert name in errors, f"seed {sim.seed}: {process.name}: {name}: {text}\n{sim.tail()}"
        assert not self.early, f"seed {sim.seed}: {self.early[0]}\n{sim.tail()}"

    def rest(self, looks: int = 1) -> None:
        """Drop everything, wait for `looks` more rounds of reconciliation, and check that nothing has leaked."""
        while self.held:
            self.drop(0)
        for process, entry in [*self.calls, *self.actors]:
            if process.alive:
                self.sim.drop(process, entry)
        # Wait until unused copies and idle workers have expired, and reconciliation has repaired the counts.
        self.sim.run(self.sim.now + 2 * copies.UNUSED_S + 5 + looks * REPORT_INTERVAL_S)
        for process in self._alive():
            sizes = table_sizes(process.core)
            before = self._before.get(process.peer)
            if before is None:
                continue
            grown = {name: size for name, size in sizes.items() if size > before.get(name, 0) and name not in KEPT}
            assert not grown, f"seed {self.sim.seed}: {process.name} still has {grown}"
        assert not self.early, f"seed {self.sim.seed}: {self.early[0]}"
        written = {segment: maker for segment, maker in self.sim.makers.items() if segment in self.sim.written}
        free = [segment for process in self.sim.processes.values() for segment in process.free]
        left = [one for one, maker in written.items() if one not in free and self.sim.processes[maker].alive]
        assert not left, f"seed {self.sim.seed}: segments {left} were never freed"

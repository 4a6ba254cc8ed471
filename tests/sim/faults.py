"""Fault injection: a scenario runs once to number its messages, and then again with one fault at a chosen message.

The same seed gives the same run up to the fault. A fault may kill the message's sender or receiver, or a process with a
role in the scenario. It may drop a parcel between two hosts, its acknowledgement, both, or a gossip message. It may
also make a host join or leave gracefully. At the end, all surviving processes must be idle, with empty tables.
"""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from tests.sim.members import Members
from tests.sim.simulator import NODE, Host, Process, Simulation
from tests.sim.store_users import StoreUsers
from tests.sim.stores import Stores
from zmesh._core import effects as fx
from zmesh._core.actors.names import Names
from zmesh._core.records import Entry, Task
from zmesh._wire import messages as m

DEATHS = ("sender", "sender after", "receiver")
LOSSES = ("parcel", "acknowledgement", "both", "gossip", "disk write", "disk read")  # disk operations fail
REST_S = 200.0  # longer than any state is retained for processes that may return
LIMIT_S = 300.0
GOSSIP_MAX = 100  # losses tried per kind; later ones would affect only idle hosts


class EndedError(Exception):
    """The driver that runs the scenario has died."""


@dataclass(frozen=True)
class Fault:
    """The fault `what`, injected when message number `at` is sent. Parcels and gossip are numbered separately."""

    what: str
    at: int


@dataclass
class Part:
    """The entries and tasks that are checked when a scenario has finished."""

    held: list[tuple[Process, Entry]] = field(default_factory=list)
    once: list[tuple[Process, Task]] = field(default_factory=list)  # tasks that may start at most once


class Faulty(Members, StoreUsers):
    """A simulation with one fault.

    Attributes:
        roles: further kill targets, by name. Each function returns None if its target does not exist yet.
        events: other events that can be triggered at a message, by name.
    """

    def __init__(
        self, seed: int, fault: Fault | None, *, hosts: int, cpus: int, room: int = 0, guest: bool = False
    ) -> None:
        self.fault: Fault | None = None
        self.counts = dict.fromkeys(("message", *(one for one in LOSSES if one != "both")), 0)
        self.roles: dict[str, Callable[[], Process | Host | None]] = {}
        self.struck = False
        self.part = Part()
        self._swallow_next = False
        Members.__init__(self, cpus)
        Stores.__init__(self, room)
        Simulation.__init__(self, seed, cpus, hosts=hosts, guest=guest)
        self.events: dict[str, Callable[[], None]] = {}
        self.harmless = ["a host joins"]  # the events that must not affect any outcome
        if hosts > 1:
            self.events["a host joins"] = self.join
        for index, host in enumerate(list(self.hosts.values())[1:], 1):
            self.events[f"host {index} leaves"] = lambda host=host: self.leave(host)
            self.harmless.append(f"host {index} leaves")
        self.warnings = []
        self.main = self.driver("d")
        self.counts = dict.fromkeys(self.counts, 0)
        self.fault = fault

    @property
    def again(self) -> int:
        """The number of task reruns, under the same sequence number or a new one. Excludes actor restarts."""
        return sum(attempt > 0 and (owner, seq) not in self.lives for _, owner, seq, attempt, _ in self.starts)

    # The fault.

    def _count(self, what: str) -> int:
        self.counts[what] += 1
        return self.counts[what]

    def _carry_out(self, process: Process, effect: fx.Effect) -> None:
        if process.alive:  # the fault may have killed it during its previous effect
            super()._carry_out(process, effect)

    def _send(self, process: Process, to: bytes, message: Any) -> None:
        number, fault = self._count("message"), self.fault
        due = fault is not None and fault.what not in LOSSES and fault.at == number
        if due and fault is not None and fault.what in self.events:
            self._note(f"fault: {fault.what}, before {process.name} sends {type(message).__name__}")
            self.struck, due = fault.what not in self.harmless, False
            self.at(0.0, self.events[fault.what])
        if due and fault is not None and fault.what not in ("sender after", "receiver"):
            self._note(f"fault: {fault.what} dies before {process.name} sends {type(message).__name__}")
            self._strike(process if fault.what == "sender" else self._in_role(fault.what))
        if process.alive:
            super()._send(process, to, message)
        if due and fault is not None and fault.what in ("sender after", "receiver"):
            self._note(f"fault: {fault.what} of {type(message).__name__} from {process.name} dies")
            self._strike(process if fault.what == "sender after" else self.processes.get(to))

    def _step(self, who: Process, to: Process, what: str) -> bool:
        """Treat a store request or disk operation as a fault point, like a message. Returns whether `who` survives."""
        number, fault = self._count("message"), self.fault
        if fault is not None and fault.what not in LOSSES and fault.at == number and who.alive:
            self._note(f"fault: {fault.what} at {what} of {who.name}")
            if fault.what in self.events:
                self.struck = fault.what not in self.harmless
                self.at(0.0, self.events[fault.what])
            elif fault.what in ("sender after", "receiver"):
                doomed = who if fault.what == "sender after" else to
                self.at(0.0, lambda: self._strike(doomed))
            else:
                self._strike(who if fault.what == "sender" else self._in_role(fault.what))
        return who.alive

    def _disk_fails(self, what: str) -> bool:
        number, fault = self._count(f"disk {what}"), self.fault
        fails = fault is not None and fault == Fault(f"disk {what}", number)
        self.struck = self.struck or fails
        return fails

    def _in_role(self, name: str) -> Process | Host | None:
        return self.roles[name]() if name in self.roles else self.main

    def _strike(self, doomed: Process | Host | None) -> None:
        self.struck = True
        if isinstance(doomed, Process) and self._is_node(doomed):
            doomed = self.host_of(doomed)
        if isinstance(doomed, Host):
            if doomed.process.alive:
                self.kill_host(doomed, seconds=self.rng.uniform(0.01, 1.0))
        elif doomed is not None:
            self.kill(doomed)

    def _post(self, process: Process, effect: fx.Post | fx.PostAck) -> None:
        what = "parcel" if isinstance(effect, fx.Post) else "acknowledgement"
        if not self._lose(what):
            super()._post(process, effect)

    def _hear(self, node: bytes, load: dict[str, Any]) -> None:
        if not self._lose("gossip"):
            super()._hear(node, load)

    def _lose(self, what: str) -> bool:
        number, fault = self._count(what), self.fault
        if fault is None or fault.what not in LOSSES:
            return False
        first = "parcel" if fault.what == "both" else fault.what
        lost = (what == first and number == fault.at) or (what == "acknowledgement" and self._swallow_next)
        if lost:
            self._note(f"fault: {what} {number} is lost")
            self.struck = True
            self._swallow_next = fault.what == "both" and what == "parcel"
        return lost

    # Helpers for scenarios.

    def driver(self, name: str, node: bytes = NODE) -> Process:
        """Start a program; it is dead at once if its host is."""
        process = super().driver(name, node)
        process.alive = process.alive and self.hosts[node].process.alive
        return process

    def keep(self, entries: list[Any], process: Process | None = None) -> None:
        """Require these entries to resolve by the end of the scenario, when they are dropped."""
        self.part.held += [(process or self.main, entry) for entry in entries]

    def once(self, tasks: list[Any], process: Process | None = None) -> None:
        """As `keep`, and each may start once only."""
        self.part.once += [(process or self.main, task) for task in tasks]
        self.keep(tasks, process)

    def await_all(self, entries: list[Any], process: Process | None = None) -> None:
        """Wait until all have a value or an error; ends the scenario if the program that waits is killed."""
        process = process or self.main
        self.await_true(lambda: all(entry.status != m.PENDING for entry in entries), process)

    def await_true(self, condition: Callable[[], bool], process: Process | None = None) -> None:
        """Wait until the condition holds. Ends the scenario if the program dies."""
        process = process or self.main
        self.run_until(lambda: not process.alive or condition(), LIMIT_S)
        self.alive(process)

    def alive(self, process: Process | None = None) -> None:
        """End the scenario if that program is dead."""
        if not (process or self.main).alive:
            raise EndedError

    def pause(self, seconds: float) -> None:
        """Let time pass."""
        self.run(self.now + seconds)
        self.alive()

    def promote(self, entries: list[Any], process: Process | None = None) -> list[bytes]:
        """Register these entries with their home node, and return their IDs."""
        process = process or self.main
        self.alive(process)
        ticket = process.core.nested.promote(entries)
        self.carry_out_all(process)
        if ticket is not None:
            self.await_all([ticket], process)
        return [process.core.references.oid(entry) for entry in entries]

    def promote_of(self, process: Process, entries: list[Any]) -> None:
        """Like `promote`, but the scenario continues if that program dies."""
        with contextlib.suppress(EndedError):
            self.promote(entries, process)


@dataclass(frozen=True)
class Scenario:
    """A scenario. `play` runs it. Its results may fail with `errors` after a fault, and with `planned` in any run."""

    play: Callable[[Faulty], None]
    hosts: int = 3
    cpus: int = 1
    room: int = 0  # the capacity of each store in segments; 0 for unlimited
    guest: bool = False  # whether the driver's host is a guest, without resources
    errors: tuple[str, ...] = ()
    planned: tuple[str, ...] = ()


def run(scenario: Scenario, seed: int, fault: Fault | None) -> Faulty:
    """Run a scenario with a fault, and check its outcomes and that nothing has leaked."""
    sim = Faulty(seed, fault, hosts=scenario.hosts, cpus=scenario.cpus, room=scenario.room, guest=scenario.guest)
    try:
        scenario.play(sim)
    except EndedError:
        assert fault is not None
    outcomes = {id(entry): finish(sim, process, entry, scenario) for process, entry in sim.part.held}
    for process, task in sim.part.once:
        starts = sim.started.get((process.peer, task.seq), 0)
        starts += sum((caller, seq) == (process.peer, task.seq) for _, caller, seq, _ in sim.call_starts)
        assert starts <= 1, f"{task.spec.name} {task.seq} started {starts} times\n{sim.tail()}"
    sim.run(sim.now + 1.0)
    assert not sim.mapped_by_the_dead(), f"{sim.mapped_by_the_dead()}\n{sim.tail()}"
    for process, entry in sim.part.held:
        if process.alive:
            assert outcomes[id(entry)] in (None, outcome(entry)), f"it had another outcome before\n{sim.tail()}"
            sim.drop(process, entry)
    sim.run(sim.now + REST_S)
    sim.check_order()
    at_rest(sim)
    return sim


def outcome(entry: Entry) -> Any:
    """Return an entry's outcome, which must never change; None for stored data, which may move or be lost."""
    return None if entry.status == m.STORED else (entry.status, entry.value)


def faults_of(sim: Faulty) -> list[Fault]:
    """Return every fault that can be injected after the scenario's start, given a run without faults."""
    deaths = [Fault(what, at) for what in (*DEATHS, *sim.roles) for at in range(1, sim.counts["message"] + 1)]
    counted = {"both": "parcel"}
    losses = [
        Fault(what, at) for what in LOSSES for at in range(1, min(GOSSIP_MAX, sim.counts[counted.get(what, what)]) + 1)
    ]
    return deaths + losses


def events_of(sim: Faulty) -> list[Fault]:
    """Return every join or departure of a host at every message, given a run without faults."""
    return [Fault(what, at) for what in sim.events for at in range(1, sim.counts["message"] + 1)]


def finish(sim: Faulty, process: Process, entry: Entry, scenario: Scenario) -> Any:
    """Wait for an entry to resolve, check that any error is allowed, and return its outcome."""
    if process.alive:
        process.core.fetch(entry)
        sim.carry_out_all(process)
    sim.run_until(lambda: not process.alive or entry.status != m.PENDING, LIMIT_S)
    if process.alive and entry.status == m.ERROR:
        allowed = (*scenario.planned, *(scenario.errors if sim.struck else ()))
        assert entry.value[0] in allowed, f"{entry.value}\n{sim.tail()}"
    return outcome(entry)


def at_rest(sim: Simulation) -> None:
    """Verify that nothing is left anywhere: no worker, no allocation, no entry in any table."""
    left: list[Any] = [("worker", worker.name) for worker in sim.live_workers()]
    if isinstance(sim, Stores):
        left += sim.left_in_stores()
    for process in sim.processes.values():
        if process.alive and process.slot < 0 and hasattr(process.core, "victim"):
            left += [(process.name, name, table) for name, table in client_tables(process.core).items() if table]
    for host in sim.hosts.values():
        if host.process.alive:
            left += [(host.process.name, name, table) for name, table in node_tables(host.core).items() if table]
            if host.core.resources.available != host.core.resources.total:
                left.append((host.process.name, "allocated", host.core.resources.available))
            if host.copies:
                left.append((host.process.name, "copies", host.copies))
    assert not left, f"{left}\n{sim.tail()}"


def client_tables(core: Any) -> dict[str, Any]:
    """Return the tables that must be empty in an idle client, by name."""
    tasks, references, actors = core.tasks, core.references, core.actors
    return {
        "open": tasks.open, "retried": tasks.retried, "parents": tasks.parents, "many": tasks.many,
        "dependents": tasks.dependents, "oom": tasks._oom_kills, "thieves": core.victim.thieves,
        "queued": [queue.count for queue in core.victim.queues.values() if queue.count],
        "told": [queue.request.workers for queue in core.victim.queues.values() if queue.request.workers],
        "lent": references._lent, "borrowed": references._borrowed, "stored": references.catalog.entries(),
        "tickets": core.tickets._tickets, "rounds": core.tickets._rounds, "owed": core.nested._owed,
        "result_refs": core.nested._result_refs, "views": core.borrowed._views, "uncounted": core.borrowed._uncounted,
        "vouched": core.borrowed._reported, "following": actors._following, "actors": actors.known,
        "serving": actors.serving, "links": actors._links, "recipes": len(core.lineage),
        "sought": core.lineage._sought, "pulls": core.pulls._copies,
    }  # fmt: skip


def node_tables(core: Any) -> dict[str, Any]:
    """Return the tables that must be empty in a node whose clients are all idle, by name."""
    names: Names = core.actors.names
    placement = core.groups.coordinator
    return {
        "objects": len(core.directory), "remembered": core.directory._remembered, "copies": core.copies._copies,
        "burials": core.dead_holders._dead, "early": core.dead_holders._early,
        "announced": core.clients.dead_elsewhere, "kept": len(core.kept_segments),
        "places": core.actors.directory._records, "names": names._entries, "asked": names._asked, "ours": names._ours,
        "waiting": names._waiting,
        "workers": core.matchmaking.workers, "demands": core.matchmaking.demands,
        "groups": [group for group in placement.describe().values() if group["state"] != "REMOVED"],
        "bundles": core.resources.bundles, "leases": core.node_leases._leases, "replicas": core.replicas._replicated,
        "searches": core.replicas._searches, "parts": core.groups.participant._reservations,
    }  # fmt: skip

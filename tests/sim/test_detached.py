"""Detached actors on simulated hosts: created atomically, visible from every host, and cleaned up when they die."""

import random
from typing import Any

import msgpack
import pytest

from tests.sim.programs import program
from tests.sim.simulator import NODE, Process, Simulation, value_of
from zmesh._core.records import Entry, Inputs, Task
from zmesh._wire import messages as m
from zmesh._wire.messages.actors import NAME_FIND

SEEDS = range(20)
ACTOR = program("actor")


def resolved(sim: Simulation, entries: list[Any], limit: float = 60.0) -> None:
    sim.run_until(lambda: all(entry.status != m.PENDING for entry in entries), limit)


def find(sim: Simulation, process: Process, name: str) -> Entry | None:
    """Return a handle of the actor of that name, None if there is none."""
    reply = process.core.actors.ask_name(NAME_FIND, "ns", name)
    sim.carry_out_all(process)
    resolved(sim, [reply])
    if not reply.value:
        return None
    handle, ticket = process.core.nested.claim_by_id(reply.value[2])
    sim.carry_out_all(process)
    resolved(sim, [ticket])
    found: Entry = handle
    if ticket.status == m.INLINE:
        process.core.actors.set_current_id(reply.value[2])
        return found
    process.core.nested.unclaim(handle)
    return None


def take(sim: Simulation, process: Process, ticket: Entry) -> Entry:
    """Return the handle in the reply from the actor's owner."""
    handle: Entry = process.core.references.borrow(value_of(ticket)[1])
    process.core.actors.set_current_id(value_of(ticket)[1])
    sim.drop(process, ticket)
    return handle


def call(sim: Simulation, process: Process, handle: Entry, value: int = 7) -> Task:
    task = sim.call(process, handle, program("work", value=value))
    resolved(sim, [task])
    return task


def workers(sim: Simulation) -> list[Process]:
    """Return the workers that own no detached actors."""
    return [one for one in sim.ready_workers() if not sim.host_of(one).core.clients.is_owner(one.peer)]


def end(sim: Simulation, process: Process, handle: Entry) -> None:
    actor = process.core.actors.find(handle, "A", ordered=True)
    process.core.unresolved.kill(actor, sim.now, no_restart=True)
    sim.carry_out_all(process)


def check_actors_cleaned_up(sim: Simulation, process: Process, entries: list[Any]) -> None:
    """Drop all references, and check that nothing has leaked and that the owner processes have exited."""
    for entry in entries:
        if entry.refs:
            sim.drop(process, entry)
    for creator in [sim.processes[peer] for peer in sim.owners if sim.processes[peer].alive]:
        sim.drop(creator, sim.owners[creator.peer])
    sim.run(sim.now + 60.0)
    for host in sim.hosts.values():
        if host.process.alive:
            assert len(host.core.directory) == 0, sim.tail()
            assert not host.core.actors.directory._records, sim.tail()
            assert not host.core.actors.names._entries, sim.tail()
            assert host.core.status.detached() == [], sim.tail()
            assert host.core.resources.available == host.core.resources.total, sim.tail()
    living = [one.name for one in sim.processes.values() if one.alive and one.name[0] == "w"]
    assert not living, sim.tail()


def promoted(sim: Simulation, process: Process, entries: list[Entry]) -> None:
    ticket = process.core.nested.promote(entries)
    sim.carry_out_all(process)
    resolved(sim, [ticket])


@pytest.mark.parametrize("seed", SEEDS)
def test_detached_actor_outlives_its_driver_and_is_callable_from_every_host(seed: int) -> None:
    sim = Simulation(seed, hosts=1 + seed % 3)
    creator = sim.driver("maker")
    held = creator.core.references.put(m.STORED, sim.write(creator, 1), [])
    promoted(sim, creator, [held])
    ticket = sim.keep(creator, ACTOR, "x", restarts=1, inputs=Inputs([held], [held]))
    resolved(sim, [ticket])
    assert value_of(ticket)[0]
    first = call(sim, creator, take(sim, creator, ticket), 1)
    assert value_of(first) == [1, 0]
    sim.kill(creator)
    sim.run(sim.now + 60.0)
    assert sum(host.core.reconciliation.repaired for host in sim.hosts.values()) == 0, "all is counted as it is held"
    sim.kill(workers(sim)[0])
    sim.run(sim.now + 1.0)
    for index, host in enumerate(sim.hosts):
        user = sim.driver(f"user{index}", host)
        handle = find(sim, user, "x")
        assert handle is not None
        assert value_of(call(sim, user, handle, index)) == [index, 1]
    (reply,) = sim.node.status.detached()
    assert (reply["name"], reply["state"], reply["node"]) == ("x", "alive", sim.node.node.hex())
    end(sim, user, handle)
    for process in list(sim.processes.values()):
        if process.name.startswith("user") and process is not user:
            sim.kill(process)
    check_actors_cleaned_up(sim, user, [handle])


@pytest.mark.parametrize("seed", range(60))
def test_detached_actor_creation_is_atomic_if_the_creator_is_killed_at_a_random_time(seed: int) -> None:
    rng = random.Random(seed)
    sim = Simulation(seed, hosts=1 + seed % 2)
    creator = sim.driver("maker")
    held = creator.core.references.put(m.STORED, sim.write(creator, 1), [])
    first = creator.core.references.put(m.INLINE, msgpack.packb(1), [])
    promoted(sim, creator, [held, first])
    sim.keep(creator, ACTOR, "x", inputs=Inputs([first], [held]))
    sim.run(sim.now + rng.uniform(0.0, 0.0012))
    sim.kill(creator)
    sim.run(sim.now + 5.0)
    user = sim.driver("user", list(sim.hosts)[-1])
    handle = find(sim, user, "x")
    if handle is not None:
        assert value_of(call(sim, user, handle)) == [7, 0]
        assert len(sim.node.directory) == 3, "the actor and what it was made with"
        end(sim, user, handle)
    check_actors_cleaned_up(sim, user, [handle] if handle is not None else [])


@pytest.mark.parametrize("seed", SEEDS)
def test_detached_actor_fails_if_its_creator_dies_before_producing_its_argument(seed: int) -> None:
    sim = Simulation(seed)
    creator, user = sim.driver("maker"), sim.driver("user")
    slow = sim.submit(creator, sim.spec(creator), program("work", seconds=3.0))
    promoted(sim, creator, [slow])
    ticket = sim.keep(creator, ACTOR, "x", inputs=Inputs([slow], []))
    resolved(sim, [ticket])
    handle = find(sim, user, "x")
    assert handle is not None
    sim.kill(creator)
    task = call(sim, user, handle)
    assert task.value[0] in ("ActorDiedError", "OwnerDiedError"), task.value
    check_actors_cleaned_up(sim, user, [handle, task])


@pytest.mark.parametrize("seed", SEEDS)
def test_exactly_one_concurrent_creation_of_a_name_succeeds(seed: int) -> None:
    sim = Simulation(seed, hosts=3)
    creators = [sim.driver(f"d{index}", host) for index, host in enumerate(sim.hosts)]
    tickets = [sim.keep(creator, ACTOR, "x") for creator in creators]
    resolved(sim, tickets)
    assert [value_of(ticket)[0] for ticket in tickets].count(True) == 1
    assert len({value_of(ticket)[1] for ticket in tickets}) == 1
    sim.run(sim.now + 5.0)
    assert sum(len(host.core.status.detached()) for host in sim.hosts.values()) == 1
    creator = creators[[value_of(ticket)[0] for ticket in tickets].index(True)]
    handles = [take(sim, one, ticket) for one, ticket in zip(creators, tickets, strict=True)]
    handle = handles[creators.index(creator)]
    end(sim, creator, handle)
    for one, theirs in zip(creators, handles, strict=True):
        sim.drop(one, theirs)
    check_actors_cleaned_up(sim, creator, [])


@pytest.mark.parametrize("seed", SEEDS)
def test_detached_actor_fails_only_if_its_argument_is_lost_before_creation(seed: int) -> None:
    sim = Simulation(seed, hosts=2)
    remote, creator = list(sim.hosts.values())[1], sim.driver("maker")
    other = sim.driver("other", remote.id)
    there = other.core.references.put(m.INLINE, msgpack.packb(1), [])
    promoted(sim, other, [there])
    handle, claimed = creator.core.nested.claim_by_id(other.core.references.oid(there))
    sim.carry_out_all(creator)
    resolved(sim, [claimed])
    lost = seed % 2
    if lost:
        sim.kill_host(remote)
    ticket = sim.keep(creator, ACTOR, "x", inputs=Inputs([handle], []))
    resolved(sim, [ticket])
    created = take(sim, creator, ticket)
    if lost:
        task = call(sim, creator, created)
        assert task.status == m.ERROR
        assert "no host has a replica" in task.value[1]
        check_actors_cleaned_up(sim, creator, [handle, created, task])
    else:
        sim.kill(other)
        assert value_of(call(sim, creator, created)) == [7, 0]
        end(sim, creator, created)
        check_actors_cleaned_up(sim, creator, [handle, created])


@pytest.mark.parametrize("seed", SEEDS)
def test_detached_actor_survives_the_death_of_any_node_except_its_creating_node(seed: int) -> None:
    sim = Simulation(seed, hosts=3)
    _, second, third = sim.hosts.values()
    creator, user = sim.driver("maker", second.id), sim.driver("user")
    ticket = sim.keep(creator, ACTOR, "x", restarts=seed % 2)
    resolved(sim, [ticket])
    handle = find(sim, user, "x")
    assert handle is not None
    assert value_of(call(sim, user, handle)) == [7, 0]
    sim.kill_host(third)
    sim.run(sim.now + 5.0)
    assert value_of(call(sim, user, handle)) == [7, 0]
    sim.kill_host(second)
    task = call(sim, user, handle)
    assert task.value[0] == "ActorDiedError"
    again = sim.keep(user, ACTOR, "x")
    resolved(sim, [again])
    assert value_of(again)[0], "the name is free"
    created = take(sim, user, again)
    end(sim, user, created)
    check_actors_cleaned_up(sim, user, [handle, task, created])


@pytest.mark.parametrize("seed", SEEDS)
def test_actor_with_unlimited_restarts_survives_random_kills(seed: int) -> None:
    rng = random.Random(seed)
    sim = Simulation(seed, hosts=1 + seed % 2)
    creator, user = sim.driver("maker"), sim.driver("user", list(sim.hosts)[-1])
    ticket = sim.keep(creator, ACTOR, "x", restarts=-1, here=bool(seed % 3))
    resolved(sim, [ticket])
    sim.kill(creator)
    handle = find(sim, user, "x")
    assert handle is not None
    calls: list[Task] = []
    for _ in range(6):
        calls += [sim.call(user, handle, program("work", value=1), retries=-1) for _ in range(5)]
        sim.run(sim.now + rng.uniform(0.0, 0.05))
        living = workers(sim)
        if living and rng.random() < 0.7:
            sim.kill(rng.choice(living))
    resolved(sim, calls)
    assert all(value_of(one)[0] == 1 for one in calls)
    end(sim, user, handle)
    check_actors_cleaned_up(sim, user, [handle, *calls])


@pytest.mark.parametrize("seed", SEEDS)
def test_actor_that_exits_or_fails_releases_its_name(seed: int) -> None:
    sim = Simulation(seed)
    creator = sim.driver("maker")
    for how in (program("actor", fails=True), ACTOR, ACTOR):
        ticket = sim.keep(creator, how, "x")
        resolved(sim, [ticket])
        assert value_of(ticket)[0]
        handle = take(sim, creator, ticket)
        task = sim.call(creator, handle, program("exit"))
        resolved(sim, [task])
        assert task.value[0] == "ActorDiedError"
        sim.run(sim.now + 0.2)
        sim.drop(creator, handle)
        sim.drop(creator, task)
    check_actors_cleaned_up(sim, creator, [])


def other(index: int) -> bytes:
    return NODE[:7] + bytes([NODE[7] + index])


def far_argument(sim: Simulation, creator: Process, seed: int, seconds: float = 0.01) -> Entry:
    """Return an argument stored on the second host: a task's result or another program's `put`, by seed."""
    if seed % 2:
        there = creator.core.new_spec(creator.peer, "f", {"CPU": m.UNIT, f"node:{other(1).hex()}": 1}, max_retries=0)
        created: Entry = sim.submit(creator, there, program("big", seconds=seconds))
        promoted(sim, creator, [created])
        return created
    putter = sim.driver("putter", other(1))
    put = putter.core.references.put(m.STORED, sim.write(putter, 1), [])
    promoted(sim, putter, [put])
    handle, claim = creator.core.nested.claim_by_id(putter.core.references.oid(put))
    creator.core.fetch(handle)
    sim.carry_out_all(creator)
    resolved(sim, [handle, claim])
    return handle


@pytest.mark.parametrize("here", [True, False])
@pytest.mark.parametrize("seed", range(20))
def test_actor_restarts_after_the_host_that_stored_its_argument_dies(seed: int, here: bool) -> None:
    sim = Simulation(seed, hosts=3)
    creator, user = sim.driver("maker"), sim.driver("user", other(2))
    argument = far_argument(sim, creator, seed)
    resolved(sim, [argument])
    ticket = sim.keep(creator, ACTOR, "x", restarts=-1, inputs=Inputs([argument], []), here=here)
    resolved(sim, [ticket])
    assert value_of(ticket)[0]
    sim.kill(creator)
    sim.kill_host(sim.hosts[other(1)], seconds=0.1)
    sim.run(sim.now + 2.0)
    handle = find(sim, user, "x")
    assert handle is not None
    first = sim.call(user, handle, program("work", value=1), retries=-1)
    resolved(sim, [first])
    before = value_of(first)[1]
    for worker in workers(sim):
        sim.kill(worker)
    again = sim.call(user, handle, program("work", value=2), retries=-1)
    resolved(sim, [again])
    assert value_of(again) == [2, before + 1]
    end(sim, user, handle)
    check_actors_cleaned_up(sim, user, [handle, first, again])
    assert not sim.node.copies.stored_objects(), "the copy went with the actor"


@pytest.mark.parametrize("seed", range(1, 20, 2))
def test_detached_actor_keeps_a_copy_of_an_argument_that_becomes_ready_after_creation(seed: int) -> None:
    sim = Simulation(seed, hosts=3)
    creator, user = sim.driver("maker"), sim.driver("user", other(2))
    argument = far_argument(sim, creator, seed, seconds=1.0)
    ticket = sim.keep(creator, ACTOR, "x", restarts=-1, inputs=Inputs([argument], []))
    resolved(sim, [ticket], 0.5)
    handle = find(sim, user, "x")
    assert handle is not None
    first = sim.call(user, handle, program("work", value=1), retries=-1)
    resolved(sim, [first])
    assert value_of(first) == [1, 0]
    sim.kill(creator)
    sim.kill_host(sim.hosts[other(1)], seconds=0.1)
    sim.run(sim.now + 2.0)
    sim.kill(next(worker for worker in workers(sim) if worker.core.server.groups))
    again = sim.call(user, handle, program("work", value=2), retries=-1)
    resolved(sim, [again])
    assert value_of(again) == [2, 1]
    end(sim, user, handle)
    check_actors_cleaned_up(sim, user, [handle, first, again])


@pytest.mark.parametrize("seed", SEEDS)
def test_creation_fails_if_an_argument_does_not_fit_in_the_store(seed: int) -> None:
    sim = Simulation(seed, hosts=2)
    creator = sim.driver("maker")
    argument = far_argument(sim, creator, seed)
    resolved(sim, [argument])
    sim.full = [sim.hosts[NODE]]
    ticket = sim.keep(creator, ACTOR, "x", inputs=Inputs([argument], []))
    resolved(sim, [ticket])
    assert ticket.value[0] == "StoreFullError"
    assert "the actor 'x' cannot be made" in ticket.value[1]
    assert find(sim, creator, "x") is None
    for process in sim.processes.values():
        if process.name == "putter":
            sim.kill(process)
    check_actors_cleaned_up(sim, creator, [argument])


@pytest.mark.parametrize("seed", range(1, 8, 2))
def test_pending_constructor_argument_that_turns_out_too_large_for_the_store_causes_a_warning(seed: int) -> None:
    sim = Simulation(seed, hosts=2)
    sim.warnings = []
    creator = sim.driver("maker")
    argument = far_argument(sim, creator, seed, seconds=1.0)
    ticket = sim.keep(creator, ACTOR, "x", inputs=Inputs([argument], []))
    resolved(sim, [ticket])
    sim.full = [sim.hosts[NODE]]
    resolved(sim, [argument])
    sim.run(sim.now + 1.0)
    assert "is not on this host" in sim.warnings[0]


def use(sim: Simulation, user: Process, node: bytes) -> Task | None:
    """Get or create the named actor and call it. Returns None if that fails before the call."""
    ticket = sim.keep(user, ACTOR, "x", restarts=-1, here=False, node=node)
    resolved(sim, [ticket])
    if ticket.status == m.ERROR:
        return None
    handle = take(sim, user, ticket)
    task = call(sim, user, handle)
    sim.drop(user, handle)
    return task


@pytest.mark.parametrize("seed", SEEDS)
def test_actor_on_a_node_wrongly_declared_dead_is_callable_again_after_lookup_by_name(seed: int) -> None:
    """The caller keeps its old handle until it has the new one, as real programs do."""
    sim = Simulation(seed, hosts=2)
    sim.warnings = []
    creator, user = sim.driver("maker"), sim.driver("user", other(1))
    ticket = sim.keep(creator, ACTOR, "x")
    resolved(sim, [ticket])
    handle = find(sim, user, "x")
    assert handle is not None
    assert value_of(call(sim, user, handle)) == [7, 0]
    sim.partition(sim.hosts[NODE], sim.hosts[other(1)], 1.0)
    sim.run(sim.now + 1.0)
    assert call(sim, user, handle).value[0] == "ActorDiedError"
    sim.run(sim.now + 5.0)
    again = find(sim, user, "x")
    assert again is handle
    assert value_of(call(sim, user, again)) == [7, 0]
    sim.drop(user, again)
    sim.drop(user, handle)


@pytest.mark.parametrize("seed", range(40))
def test_get_or_create_returns_a_working_actor_under_any_partition(seed: int) -> None:
    rng = random.Random(seed)
    sim = Simulation(seed, hosts=4)
    sim.warnings = []
    users = [sim.driver(f"user{index}", host) for index, host in enumerate(sim.hosts)]
    answered = 0
    for _ in range(20):
        if rng.random() < 0.6:
            first, second = rng.sample(list(sim.hosts.values()), 2)
            noticed = rng.choice([(True, True), (True, False), (False, True)])
            sim.partition(first, second, rng.uniform(0.1, 3.0), noticed=noticed)
        sim.run(sim.now + rng.uniform(0.0, 1.0))
        task = use(sim, rng.choice(users), rng.choice(list(sim.hosts)))
        answered += task is not None and task.status == m.INLINE
    assert answered > 5

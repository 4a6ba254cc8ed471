"""A long wait gets one warning that names its cause and a remedy. A wait for running work gets none."""

from typing import Any

import pytest

from tests.sim.groups import Group
from tests.sim.programs import program
from tests.sim.simulator import Process, Simulation
from zmesh._core.effects import Send
from zmesh._core.records import Entry, Inputs
from zmesh._core.shapes import host_of
from zmesh._core.waiting.stalls import CHECK_INTERVAL_S, CHECKS_BEFORE_INSPECTION
from zmesh._wire import messages as m
from zmesh._wire.messages.waiting import AskWhy

SEEDS = range(4)
LONG_S = (CHECKS_BEFORE_INSPECTION + 1) * CHECK_INTERVAL_S


@pytest.fixture(params=SEEDS)
def sim(request: pytest.FixtureRequest) -> Simulation:
    simulation = Simulation(request.param, hosts=2, cpus=1)
    simulation.warnings = []
    for host in simulation.hosts.values():
        host.core.host.label = lambda slot, boxes=host.boxes: (
            "A" if (boxes[slot].owner, boxes[slot].seq) in simulation.lives else "f"
        )
    return simulation


def wait(sim: Simulation, process: Process, *entries: Entry) -> None:
    """Register a wait for these entries, as a blocked thread does."""
    waiter = object()
    for entry in entries:
        entry.waiter = [waiter]
    process.core.stalls.waits[waiter] = []
    process.core.stalls.watch(sim.now)
    sim.carry_out_all(process)


def named(process: Process, name: str, shape: dict[str, int], **options: Any) -> Any:
    return process.core.new_spec(process.peer, name, shape, **options)


def test_warning_names_the_actors_that_hold_all_cpus_and_a_remedy(sim: Simulation) -> None:
    driver = sim.driver("d")
    actors = [sim.create(driver, program("actor", lends=False)) for _ in range(2)]
    sim.run_until(lambda: all(handle.actor.peer for handle in actors), 5.0)
    spec = named(driver, "short", {"CPU": m.UNIT})
    tasks = [sim.submit(driver, spec, program("work")) for _ in range(3)]
    wait(sim, driver, *tasks)
    wait(sim, driver, tasks[0])
    sim.run(sim.now + 5 * LONG_S)
    (reported,) = sim.warnings or []
    assert "short waits for CPU 1: 2 of 2 CPUs are held by actors A (2)" in reported
    assert "num_cpus=0" in reported


def test_a_later_wait_for_the_same_resources_is_reported_if_other_work_holds_them(sim):
    driver = sim.driver("d")
    spec = named(driver, "short", {"CPU": m.UNIT})
    other = sim.driver("other")
    for _ in range(2):
        sim.submit(other, sim.spec(other), program("work", seconds=200.0))
    sim.run_until(lambda: len(sim.starts) == 2, 5.0)
    wait(sim, driver, task := sim.submit(driver, spec, program("work")))
    sim.run_until(lambda: task.status, 300.0)
    group = Group(sim, driver, [1, 1], "STRICT_SPREAD")
    sim.run_until(lambda: group.entry.status == m.INLINE, sim.now + 15.0)
    wait(sim, driver, sim.submit(driver, spec, program("work")))
    sim.run(sim.now + 5 * LONG_S)
    first, second = sim.warnings
    assert "held by tasks" in first
    assert "placement group" in second


def test_a_cause_is_reported_again_only_for_a_far_longer_wait(sim):
    driver, other, counts = sim.driver("d"), sim.driver("other"), []
    spec = named(driver, "short", {"CPU": m.UNIT})
    for seconds in (100.0, 100.0, 150.0, 500.0):
        blockers = [sim.submit(other, sim.spec(other), program("work", seconds=seconds)) for _ in range(2)]
        sim.run(sim.now + 5.0)
        wait(sim, driver, task := sim.submit(driver, spec, program("work")))
        sim.run_until(lambda tasks=(task, *blockers): all(one.status for one in tasks), sim.now + 2 * seconds)
        counts.append(len(sim.warnings))
    assert counts == [1, 1, 1, 2]


def test_wait_explanation_in_a_large_mesh_says_that_it_covers_only_some_nodes():
    sim = Simulation(0, hosts=10, cpus=1)
    sim.warnings = []
    driver = sim.driver("d")
    actors = [sim.create(driver, program("actor", lends=False)) for _ in range(10)]
    sim.run_until(lambda: all(handle.actor.peer for handle in actors), 15.0)
    wait(sim, driver, sim.submit(driver, named(driver, "short", {"CPU": m.UNIT}), program("work")))
    sim.run(sim.now + 2 * LONG_S)
    (reported,) = sim.warnings
    assert "short waits for CPU 1: on 8 of 10 nodes, 8 of 8 CPUs are held by actors" in reported


def test_waiting_behind_long_tasks_of_the_same_program_causes_no_warning(sim: Simulation) -> None:
    driver = sim.driver("d")
    long = [sim.submit(driver, sim.spec(driver), program("work", seconds=200.0)) for _ in range(4)]
    sim.run_until(lambda: len(sim.starts) == 2, 5.0)
    wait(sim, driver, long[3])  # the third and fourth tasks are queued behind their own function, which is normal
    wait(sim, driver, long[0])
    sim.run(sim.now + 2 * LONG_S)
    assert sim.warnings == []
    short = sim.submit(driver, named(driver, "short", {"CPU": m.UNIT // 2}), program("work"))
    wait(sim, driver, short, long[0])
    sim.run(sim.now + 2 * LONG_S)
    assert sim.warnings == [], "some of it runs"
    wait(sim, driver, short)
    sim.run(sim.now + 2 * LONG_S)
    assert sim.warnings == []
    assert "short waits for CPU 0.5: 2 of 2 CPUs are held by tasks f (2, for " in explained(sim, driver, short)


def test_waiting_for_a_running_task_or_its_dependents_causes_no_warning(sim: Simulation) -> None:
    driver = sim.driver("d")
    spec = sim.spec(driver)
    first = sim.submit(driver, spec, program("work", seconds=100.0))
    second = sim.submit(driver, spec, program("work"), Inputs([first]))
    sim.submit(driver, spec, program("work", seconds=100.0))
    sim.run_until(lambda: len(sim.starts) == 2, 5.0)
    queued = sim.submit(driver, named(driver, "g", {"CPU": m.UNIT}), program("work"))
    wait(sim, driver, sim.submit(driver, spec, program("work"), Inputs([queued, second])))
    wait(sim, driver, first)
    sim.run(5 * LONG_S)
    assert sim.warnings == []


def explained(sim: Simulation, process: Process, entry: Entry) -> str:
    texts: list[str] = []
    process.core.reasons.explain(entry, lambda reason, _: texts.append(reason.text), sim.now)
    sim.carry_out_all(process)
    sim.run_until(lambda: bool(texts), 5.0)
    return texts[0]


def test_actor_reports_its_running_call(sim: Simulation) -> None:
    driver = sim.driver("d")
    handle = sim.create(driver, program("actor"))
    sim.run_until(lambda: bool(handle.actor.peer), 5.0)
    call = sim.call(driver, handle, program("work"))
    sim.run_until(lambda: call.status != m.PENDING, 1.0)
    busy, behind = (sim.call(driver, handle, program("work", seconds=50.0)) for _ in range(2))
    wait(sim, driver, behind)
    sim.run(sim.now + 10.0)
    assert sim.warnings == []
    assert explained(sim, driver, busy).startswith("A.m runs, for 10 s")
    assert explained(sim, driver, behind).startswith("A.m waits for A.m, which its actor runs first")
    sim.stop(sim.processes[handle.actor.peer], 20.0)
    assert "has not responded" in explained(sim, driver, busy)


def test_call_is_not_reported_as_blocked_while_its_actor_has_spare_concurrency(sim: Simulation) -> None:
    driver = sim.driver("d")
    handle = sim.create(driver, program("actor"), places=2)
    sim.run_until(lambda: bool(handle.actor.peer), 5.0)
    sim.call(driver, handle, program("work", seconds=50.0))
    sim.run(sim.now + 10.0)
    actor = sim.processes[handle.actor.peer].core
    actor.receive(driver.peer, AskWhy(1, b"", 99, []), sim.now)  # a call that is in flight or has just finished
    reported = [effect.message.text for effect in actor.effects if isinstance(effect, Send)]
    assert reported == ["is about to start"]


def test_deadlock_between_two_actors_is_reported_once(sim: Simulation) -> None:
    driver = sim.driver("d")
    first, second = (sim.create(driver, program("actor")) for _ in range(2))
    sim.run_until(lambda: bool(first.actor.peer and second.actor.peer), 5.0)
    a, b = (sim.processes[handle.actor.peer] for handle in (first, second))

    def calls(caller: Process, target: Process, handle: Any) -> Any:
        """Have the call that runs in `caller` call another actor and wait."""
        core = caller.core
        ticket = driver.core.nested.promote([handle])
        sim.carry_out_all(driver)
        sim.run_until(lambda: ticket.status != m.PENDING, 1.0)
        entry = core.references.borrow(driver.core.references.oid(handle), counted=True)
        call = sim.call(caller, entry, program("work"))
        sim.run_until(lambda: bool(call.actor.peer), 5.0)
        assert call.actor.peer == target.peer
        wait(sim, caller, call)
        return call

    held = [sim.call(driver, handle, program("hang")) for handle in (first, second)]
    sim.run(sim.now + 0.1)
    calls(a, b, second)
    calls(b, a, first)
    sim.run(sim.now + 5 * LONG_S)
    (reported,) = sim.warnings or []
    assert "an actor that waits for this one: they are deadlocked" in reported
    assert held[0].status == m.PENDING


def test_warning_names_the_unresponsive_host_of_a_pending_transfer(sim: Simulation) -> None:
    driver = sim.driver("d")
    spec = sim.spec(driver)
    tasks = [sim.submit(driver, spec, program("big", seconds=0.2)) for _ in range(8)]
    sim.run_until(lambda: all(task.status != m.PENDING for task in tasks), 10.0)
    (remote, *_) = (task for task in tasks if driver.core.locations.needs_transfer(task))
    ticket = driver.core.locations.localize([remote])
    assert ticket is not None
    driver.core.effects.clear()  # the transfer never finishes
    wait(sim, driver, ticket)
    sim.run(sim.now + 2 * LONG_S)
    assert sim.warnings == [], "its node answers: they are only slow"
    here, there = (sim.hosts[peer[:8]] for peer in (driver.peer, remote.value[2]))
    sim.partition(here, there, 9 * LONG_S, noticed=(False, False))
    sim.run(sim.now + 8 * LONG_S)
    (reported,) = sim.warnings or []
    assert f"bytes of an object are stored on node {there.id.hex()}, which has not responded" in reported


def test_waiting_for_a_bundle_causes_a_warning_regardless_of_which_node_holds_the_bundle():
    sim = Simulation(0, hosts=10, cpus=1)
    sim.warnings = []
    driver, rival = sim.driver("d"), sim.driver("e")
    group = Group(sim, driver, [1] * 10, "STRICT_SPREAD")
    sim.run_until(lambda: group.entry.status == m.INLINE, 15.0)
    for index in range(10):
        group.submit(program("work", seconds=1000.0), index, driver=rival)
    sim.run_until(lambda: len(sim.starts) == 10, 15.0)
    last_member = host_of(driver.core.victim.totals[-1])
    wait(sim, driver, group.submit(program("work"), group.nodes.index(last_member)))
    sim.run(sim.now + 2 * LONG_S)
    (reported,) = sim.warnings
    assert "1 of 1 CPUs are held by tasks" in reported


def test_a_worker_that_starts_slowly_is_not_blamed_on_the_holders_of_other_cpus():
    sim = Simulation(0, cpus=2)
    sim.warnings = []
    handle = sim.create(sim.driver("colleague"), program("actor", lends=False))
    sim.run_until(lambda: handle.actor.peer, 5.0)
    spawn, driver = sim._spawn, sim.driver("d")
    sim._spawn = lambda effect: sim.at(2 * LONG_S, lambda: spawn(effect))
    task = sim.submit(driver, sim.spec(driver), program("work"))
    wait(sim, driver, task)
    sim.run_until(lambda: task.status, 5 * LONG_S)
    assert sim.now > LONG_S
    assert sim.warnings == []

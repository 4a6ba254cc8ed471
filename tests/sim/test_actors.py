"""Actors on simulated hosts: every call is resolved once, each caller's in order, and nothing is left behind."""

import random
from typing import Any

import pytest

from tests.sim.helpers import check_actors_cleaned_up
from tests.sim.programs import program
from tests.sim.simulator import NODE, Simulation, value_of
from zmesh._core.actors.caller import RETIRE_S
from zmesh._core.records import Inputs, Task
from zmesh._wire import messages as m

SEEDS = range(20)
ACTOR = program("actor")


def finish(sim: Simulation, tasks: list[Task], limit: float = 120.0) -> None:
    sim.run_until(lambda: all(task.status != m.PENDING for task in tasks), limit)


def values(tasks: list[Task]) -> list[Any]:
    return [value_of(task)[0] for task in tasks]


@pytest.mark.parametrize("seed", SEEDS)
def test_calls_run_in_order_and_the_actor_exits_when_its_last_handle_is_dropped(seed: int) -> None:
    sim = Simulation(seed)
    driver = sim.driver("d")
    handle = sim.create(driver, ACTOR)
    calls = [sim.call(driver, handle, program("work", value=i, seconds=0.0001)) for i in range(600)]
    finish(sim, calls)
    assert values(calls) == list(range(600))
    assert [seq for _, _, seq, _ in sim.call_starts] == sorted(seq for _, _, seq, _ in sim.call_starts)
    check_actors_cleaned_up(sim, driver, [handle, *calls])


def test_call_to_a_warm_worker_takes_two_messages_and_bypasses_the_node() -> None:
    sim = Simulation(1)
    driver = sim.driver("d")
    handle = sim.create(driver, ACTOR)
    finish(sim, [sim.call(driver, handle, program("work"))])
    sim.run(sim.now + 1.0)
    for _ in range(100):
        before = dict(sim.message_counts)
        finish(sim, [sim.call(driver, handle, program("work"))])
        sent = {name: count - before.get(name, 0) for name, count in sim.message_counts.items()}
        assert {name: count for name, count in sent.items() if count} == {"Call": 1, "Done": 1}


def test_default_actors_need_no_cpu_after_creation() -> None:
    sim = Simulation(2)
    driver = sim.driver("d")
    handles = [sim.create(driver, ACTOR) for _ in range(100)]
    calls = [sim.call(driver, handle, program("work", value=i)) for i, handle in enumerate(handles)]
    finish(sim, calls)
    assert values(calls) == list(range(100))
    spec = sim.spec(driver)
    tasks = [sim.submit(driver, spec, program("work", value=i)) for i in range(20)]
    finish(sim, tasks, 5.0)
    check_actors_cleaned_up(sim, driver, [*handles, *calls, *tasks])


def test_actor_that_requests_cpus_keeps_them() -> None:
    sim = Simulation(3)
    driver = sim.driver("d")
    handles = [sim.create(driver, program("actor", lends=False)) for _ in range(3)]
    calls = [sim.call(driver, handle, program("work", value=i)) for i, handle in enumerate(handles)]
    sim.run(sim.now + 5.0)
    assert [call.status for call in calls] == [m.INLINE, m.INLINE, m.PENDING]
    sim.drop(driver, handles[0])
    finish(sim, calls, 5.0)
    check_actors_cleaned_up(sim, driver, [*handles[1:], *calls])


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("lossy", [False, True])
def test_restarts_preserve_call_order_and_resend_retryable_calls(seed: int, lossy: bool) -> None:
    sim = Simulation(seed, lossy=lossy)
    driver = sim.driver("d")
    handle = sim.create(driver, ACTOR, restarts=-1)
    calls = []
    for i in range(100):
        code = program("die", value=i, times=i // 30) if i % 30 == 29 else program("work", value=i)
        calls.append(sim.call(driver, handle, code, retries=-1))
    finish(sim, calls)
    assert values(calls) == list(range(100))
    check_actors_cleaned_up(sim, driver, [handle, *calls])


@pytest.mark.parametrize("seed", SEEDS)
def test_a_call_that_always_crashes_its_actor_does_not_use_up_the_retries_of_other_calls(seed: int) -> None:
    sim, rng = Simulation(seed), random.Random(seed)
    driver = sim.driver("d")
    handle = sim.create(driver, ACTOR, restarts=-1)
    crashing, retries = rng.sample(range(100), 2), rng.randint(1, 3)
    codes = [program("die", value=i, times=99) if i in crashing else program("work", value=i) for i in range(100)]
    calls = [sim.call(driver, handle, code, retries=retries) for code in codes]
    finish(sim, calls)
    assert [i for i, call in enumerate(calls) if call.status != m.INLINE] == sorted(crashing)
    check_actors_cleaned_up(sim, driver, [handle, *calls])


@pytest.mark.parametrize("seed", SEEDS)
def test_without_retries_no_actor_call_starts_twice_when_workers_are_killed(seed: int) -> None:
    sim = Simulation(seed)
    driver = sim.driver("d")
    rng = random.Random(seed)
    handle = sim.create(driver, ACTOR, restarts=3)
    calls: list[Task] = []
    for _ in range(8):
        calls += [sim.call(driver, handle, program("work", value=0)) for _ in range(10)]
        sim.run(sim.now + rng.uniform(0.0, 0.02))
        workers = sim.ready_workers()
        if workers and rng.random() < 0.7:
            sim.kill(rng.choice(workers))
    finish(sim, calls)
    starts = [(caller, seq) for _, caller, seq, _ in sim.call_starts]
    assert len(starts) == len(dict.fromkeys(starts)), f"seed {seed}"
    for call in calls:
        assert call.status == m.INLINE or call.value[0] in ("ActorUnavailableError", "ActorDiedError")
    check_actors_cleaned_up(sim, driver, [handle, *calls])


@pytest.mark.parametrize("seed", SEEDS)
def test_only_calls_that_never_started_are_reported_as_not_run(seed: int) -> None:
    """Such a call is safe to retry elsewhere. Only calls whose results were in flight are uncertain."""
    sim = Simulation(seed)
    driver = sim.driver("d")
    handle = sim.create(driver, ACTOR)
    finish(sim, [first := sim.call(driver, handle, program("work"))])
    calls = [sim.call(driver, handle, program("work", value=0, seconds=0.01)) for _ in range(100)]
    sim.run(sim.now + random.Random(seed).uniform(0.02, 0.5))
    sim.kill(sim.ready_workers()[0])
    finish(sim, calls)
    died = [call for call in calls if call.status == m.ERROR]
    begun = [seq for _, _, seq, _ in sim.call_starts]
    assert all(call.seq not in begun for call in died if not call.value[2].get("may_have_run"))
    assert len([call for call in died if call.value[2].get("may_have_run")]) < 10
    check_actors_cleaned_up(sim, driver, [handle, first, *calls])


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("hosts", [1, 3])
def test_borrowed_handle_can_call_the_actor_and_keeps_it_alive(seed: int, hosts: int) -> None:
    sim = Simulation(seed, cpus=2, hosts=hosts)
    driver = sim.driver("d")
    handle = sim.create(driver, program("actor", dies=seed % 3), restarts=2)
    ticket = driver.core.nested.promote([handle])
    sim.carry_out_all(driver)
    assert ticket is not None
    finish(sim, [ticket])
    oid = driver.core.references.oid(handle)
    spec = sim.spec(driver)
    users = []
    for i in range(8):
        codes = [program("work", value=10 * i + k) for k in range(5)]
        held = Inputs(held=[handle])
        users.append(sim.submit(driver, spec, program("use", oid=oid, calls=codes), held))
    sim.drop(driver, handle)  # the tasks hold it from here on
    finish(sim, users)
    assert [value_of(user) for user in users] == [[10 * i + k for k in range(5)] for i in range(8)]
    check_actors_cleaned_up(sim, driver, users)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("hosts", [1, 2])
def test_random_kills_and_suspensions_never_lose_or_duplicate_results_of_a_shared_actor(seed: int, hosts: int) -> None:
    sim = Simulation(seed, hosts=hosts)
    driver = sim.driver("d")
    rng = random.Random(seed)
    handles = [sim.create(driver, ACTOR, restarts=-1) for _ in range(3)]
    ticket = driver.core.nested.promote(handles)
    sim.carry_out_all(driver)
    assert ticket is not None
    finish(sim, [ticket])
    oids = [driver.core.references.oid(handle) for handle in handles]
    spec = sim.spec(driver, max_retries=-1)
    calls: list[Task] = []
    users: list[Task] = []
    for step in range(12):
        for handle, oid in zip(handles, oids, strict=True):
            calls += [sim.call(driver, handle, program("work", value=step), retries=-1) for _ in range(3)]
            code = program("use", oid=oid, calls=[program("work", value=step)] * 3, retries=-1)
            users.append(sim.submit(driver, spec, code, Inputs(held=[handle])))
        sim.run(sim.now + rng.uniform(0.002, 0.05))
        workers = sim.live_workers()
        if workers and rng.random() < 0.6:
            sim.kill(rng.choice(workers))
        elif workers:
            sim.stop(rng.choice([*workers, driver]), rng.uniform(0.01, 0.3))
    finish(sim, [*calls, *users])
    assert [value_of(call)[0] for call in calls] == [step for step in range(12) for _ in range(9)]
    assert [value_of(user) for user in users] == [[step] * 3 for step in range(12) for _ in range(3)]
    check_actors_cleaned_up(sim, driver, [*handles, *calls, *users])


@pytest.mark.parametrize("seed", SEEDS)
def test_killed_actor_fails_pending_and_later_calls(seed: int) -> None:
    sim = Simulation(seed)
    driver = sim.driver("d")
    handle = sim.create(driver, ACTOR, restarts=-1)
    before = [sim.call(driver, handle, program("hang"), retries=-1) for _ in range(3)]
    sim.run(sim.now + random.Random(seed).uniform(0.0, 0.03))
    driver.core.unresolved.kill(handle.actor, sim.now, no_restart=True)
    sim.carry_out_all(driver)
    after = sim.call(driver, handle, program("work"))
    finish(sim, [*before, after], 5.0)
    assert all(call.value[0] == "ActorDiedError" for call in [*before, after])
    check_actors_cleaned_up(sim, driver, [handle, *before, after])


@pytest.mark.parametrize("seed", SEEDS)
def test_killed_actor_restarts_if_allowed(seed: int) -> None:
    sim = Simulation(seed)
    driver = sim.driver("d")
    handle = sim.create(driver, ACTOR, restarts=1)
    first = sim.call(driver, handle, program("work"))
    finish(sim, [first])
    driver.core.unresolved.kill(handle.actor, sim.now, no_restart=False)
    sim.carry_out_all(driver)
    sim.run(sim.now + 1.0)
    second = sim.call(driver, handle, program("work"))
    finish(sim, [second])
    assert value_of(second)[1] == 1, "the second incarnation answers"
    check_actors_cleaned_up(sim, driver, [handle, first, second])


@pytest.mark.parametrize("seed", SEEDS)
def test_constructor_failure_is_reported_by_every_call(seed: int) -> None:
    sim = Simulation(seed)
    driver = sim.driver("d")
    handle = sim.create(driver, program("actor", fails=True), restarts=5)
    calls = [sim.call(driver, handle, program("work")) for _ in range(3)]
    finish(sim, calls)
    late = sim.call(driver, handle, program("work"))
    assert [call.value[1] for call in [*calls, late]] == ["its __init__ raised"] * 4
    check_actors_cleaned_up(sim, driver, [handle, *calls, late])


@pytest.mark.parametrize("seed", SEEDS)
def test_actor_exit_fails_the_queued_calls(seed: int) -> None:
    sim = Simulation(seed)
    driver = sim.driver("d")
    handle = sim.create(driver, ACTOR, restarts=5)
    codes = [program("work", value=1), program("exit"), program("work", value=2)]
    calls = [sim.call(driver, handle, code) for code in codes]
    finish(sim, calls)
    assert calls[0].status == m.INLINE
    assert [call.value[0] for call in calls[1:]] == ["ActorDiedError"] * 2
    check_actors_cleaned_up(sim, driver, [handle, *calls])


@pytest.mark.parametrize("seed", SEEDS)
def test_call_waiting_for_its_argument_blocks_later_calls(seed: int) -> None:
    sim = Simulation(seed)
    driver = sim.driver("d")
    spec = sim.spec(driver)
    handle = sim.create(driver, ACTOR)
    slow = sim.submit(driver, spec, program("big", value=1, seconds=0.2))
    calls = [
        sim.call(driver, handle, program("work", value=0)),
        sim.call(driver, handle, program("work", value=1), inputs=Inputs(deps=[slow])),
        sim.call(driver, handle, program("work", value=2)),
    ]
    finish(sim, calls)
    assert values(calls) == [0, 1, 2]
    assert [seq for _, _, seq, _ in sim.call_starts] == [call.seq for call in calls]
    check_actors_cleaned_up(sim, driver, [handle, slow, *calls])


@pytest.mark.parametrize("seed", SEEDS)
def test_streaming_call_yields_each_item_once_across_an_actor_restart(seed: int) -> None:
    sim = Simulation(seed)
    driver = sim.driver("d")
    handle = sim.create(driver, ACTOR, restarts=-1)
    stream = sim.call(driver, handle, program("stream", items=20), retries=-1, returns=-1)
    sim.run(sim.now + random.Random(seed).uniform(0.005, 0.04))
    for worker in sim.live_workers():
        sim.kill(worker)
    finish(sim, [stream])
    assert stream.outputs is not None
    assert [value_of(item) for item in stream.outputs] == list(range(20))
    check_actors_cleaned_up(sim, driver, [handle, stream, *stream.outputs])


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("hosts", [1, 2])
def test_refs_passed_by_several_callers_stay_valid_while_the_actor_holds_them(seed: int, hosts: int) -> None:
    sim = Simulation(seed, hosts=hosts)
    driver = sim.driver("d")
    handle = sim.create(driver, ACTOR, restarts=-1)
    spec = sim.spec(driver)
    passing: list[Task] = []
    for _ in range(6):
        objects = [sim.submit(driver, spec, program("big", value=1)) for _ in range(2)]
        ticket = driver.core.nested.promote([handle, *objects])
        sim.carry_out_all(driver)
        if ticket is not None:
            finish(sim, [ticket])
        oids = [driver.core.references.oid(entry) for entry in objects]
        keep = program("keep", oids=oids)
        passing += [sim.call(driver, handle, keep, retries=-1, inputs=Inputs(held=list(objects))) for _ in range(2)]
        code = program("use", oid=driver.core.references.oid(handle), calls=[keep, keep], passes=oids, retries=-1)
        passing.append(sim.submit(driver, spec, code, Inputs(held=[handle, *objects])))
        for entry in objects:
            sim.drop(driver, entry)  # the calls hold them
        sim.run(sim.now + sim.rng.uniform(0.0, 0.02))
        if sim.rng.random() < 0.3:
            workers = [sim.processes[handle.actor.peer]] if handle.actor.peer else []
            for worker in workers:
                sim.kill(worker)
    finish(sim, passing)
    assert [value_of(one)[0] for one in passing] == [True] * 18
    check_actors_cleaned_up(sim, driver, [handle, *passing])


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("hosts", [1, 2])
def test_refs_that_an_actor_returns_outlive_it(seed: int, hosts: int) -> None:
    sim = Simulation(seed, hosts=hosts)
    driver = sim.driver("d")
    handle = sim.create(driver, program("actor"))
    giving = [sim.call(driver, handle, program("give", count=3)) for _ in range(4)]
    finish(sim, giving)
    sim.run(sim.now + sim.rng.uniform(0.0, 0.01))
    driver.core.unresolved.kill(handle.actor, sim.now, no_restart=True)
    sim.carry_out_all(driver)
    entries = [driver.core.references.borrow(oid) for one in giving for oid in value_of(one)[0]]
    for entry in entries:
        driver.core.fetch(entry)
    sim.carry_out_all(driver)
    sim.run_until(lambda: all(entry.status != m.PENDING for entry in entries), 10.0)
    assert all(entry.status == m.STORED for entry in entries)
    check_actors_cleaned_up(sim, driver, [handle, *giving, *entries])


@pytest.mark.parametrize("seed", SEEDS)
def test_actors_die_with_their_driver(seed: int) -> None:
    sim = Simulation(seed, hosts=1 + seed % 2)
    driver = sim.driver("d")
    handles = [sim.create(driver, ACTOR, restarts=-1) for _ in range(3)]
    calls = [sim.call(driver, handle, program("hang")) for handle in handles]
    sim.run(sim.now + random.Random(seed).uniform(0.0, 0.05))
    sim.kill(driver)
    check_actors_cleaned_up(sim, driver, calls)


@pytest.mark.parametrize("seed", SEEDS)
def test_cancelled_call_is_either_skipped_or_completed(seed: int) -> None:
    sim = Simulation(seed)
    driver = sim.driver("d")
    handle = sim.create(driver, ACTOR)
    calls = [sim.call(driver, handle, program("work", value=i, seconds=0.01)) for i in range(30)]
    sim.run(sim.now + random.Random(seed).uniform(0.0, 0.1))
    for call in calls[10:20]:
        driver.core.unresolved.cancel(call, sim.now)
        sim.carry_out_all(driver)
    finish(sim, calls)
    for call in [*calls[:10], *calls[20:]]:
        assert call.status == m.INLINE
    for call in calls[10:20]:
        assert call.status == m.INLINE or call.value[0] == "TaskCancelledError"
    check_actors_cleaned_up(sim, driver, [handle, *calls])


@pytest.mark.parametrize("seed", SEEDS)
def test_actors_of_a_dead_host_restart_elsewhere(seed: int) -> None:
    sim = Simulation(seed, cpus=1, hosts=3)
    driver = sim.driver("d")
    handles = [sim.create(driver, program("actor", lends=False), restarts=-1) for _ in range(3)]
    first = [sim.call(driver, handle, program("work", value=i), retries=-1) for i, handle in enumerate(handles)]
    finish(sim, first)
    homes = {handle.actor.peer[:8] for handle in handles}
    assert len(homes) == 3
    sim.kill_host(list(sim.hosts.values())[1 + seed % 2])
    sim.drop(driver, handles[0])  # frees a CPU for the actor that has to move
    sim.run(sim.now + 3.0)
    second = [sim.call(driver, handle, program("work", value=i), retries=-1) for i, handle in enumerate(handles[1:])]
    finish(sim, second)
    assert values(second) == [0, 1]
    check_actors_cleaned_up(sim, driver, [*handles[1:], *first, *second])


@pytest.mark.parametrize("seed", SEEDS)
def test_all_calls_succeed_over_a_lossy_network(seed: int) -> None:
    sim = Simulation(seed, cpus=1, hosts=2)
    sim.cuts = 0.3
    driver = sim.driver("d")
    handles = [sim.create(driver, program("actor", lends=False), restarts=-1) for _ in range(2)]
    calls = []
    for i in range(40):
        calls += [sim.call(driver, handle, program("work", value=i), retries=-1) for handle in handles]
        sim.run(sim.now + sim.rng.uniform(0.0, 0.05))
        if i == 20:
            sim.kill(sim.rng.choice(sim.live_workers()))
    finish(sim, calls)
    assert values(calls) == [i for i in range(40) for _ in handles]
    check_actors_cleaned_up(sim, driver, [*handles, *calls])


def test_unreferenced_actor_that_does_not_exit_in_time_is_killed() -> None:
    sim = Simulation(5)
    driver = sim.driver("d")
    handle = sim.create(driver, ACTOR)
    first = sim.call(driver, handle, program("work"))
    finish(sim, [first])
    worker = sim.processes[handle.actor.peer]
    sim.stop(worker, 3600.0)
    sim.drop(driver, handle)
    sim.run(sim.now + RETIRE_S + 1.0)
    assert not worker.alive
    check_actors_cleaned_up(sim, driver, [first])


@pytest.mark.parametrize("noticed", [(True, True), (True, False), (False, True)])
@pytest.mark.parametrize("seed", SEEDS)
def test_caller_partitioned_from_an_actor_but_not_from_its_owner_reconnects(
    seed: int, noticed: tuple[bool, bool]
) -> None:
    """The actor's home node has no new state to report, because the actor never died."""
    there, beyond = (NODE[:7] + bytes([NODE[7] + index]) for index in (1, 2))
    sim = Simulation(seed, hosts=3)
    sim.warnings = []
    creator, caller = sim.driver("d"), sim.driver("c", beyond)
    handle = sim.create(creator, ACTOR, node=there)
    ticket = creator.core.nested.promote([handle])
    sim.carry_out_all(creator)
    finish(sim, [ticket])
    borrowed, claimed = caller.core.nested.claim_by_id(creator.core.references.oid(handle))
    sim.carry_out_all(caller)
    calls = [sim.call(caller, borrowed, program("work", value=1))]
    finish(sim, [claimed, *calls])
    sim.partition(sim.hosts[there], sim.hosts[beyond], 2.0, noticed=noticed)
    for value in (2, 3, 4):
        sim.run(sim.now + sim.rng.uniform(0.0, 2.0))
        calls.append(sim.call(caller, borrowed, program("work", value=value), retries=-1))
    finish(sim, calls, 10.0)
    assert values(calls) == [1, 2, 3, 4]
    for entry in (*calls, borrowed):
        sim.drop(caller, entry)
    check_actors_cleaned_up(sim, creator, [handle])

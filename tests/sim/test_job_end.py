"""Programs end at random moments, over links of any latency. Nothing may stall.

ZMESH_SEEDS=100 pytest -m '' tests/sim/test_job_end.py      runs more seeds
"""

import os
import random

import pytest

from tests.sim.faults import REST_S, at_rest
from tests.sim.generated import Program
from tests.sim.programs import program
from tests.sim.simulator import Simulation
from zmesh._core import effects as fx
from zmesh._core.exit_limits import END_S
from zmesh._core.records import Inputs
from zmesh._wire import messages as m
from zmesh._wire.ids import node_peer

SEEDS = int(os.environ.get("ZMESH_SEEDS", "8"))
SEEDS_PER_TEST = 25


def start(seed):
    rng = random.Random(f"end {seed}")
    sim = Simulation(seed, hosts=rng.randint(2, 3), guest=rng.random() < 0.7, direct_links=rng.random() < 0.5)
    sim.delay_s = rng.choice((0.0, 0.01, 0.05))
    driver = sim.driver("d")
    sim.run(0.1)
    return sim, driver, rng


def end_job(sim, driver):
    """Do what _runtime/connect/shutdown.py does, and return the tickets for the nodes' confirmations."""
    driver.core.unresolved.drop_tasks(sim.now)
    tickets = {node: driver.core.tickets.ask() for node in sim.hosts}
    driver.core.effects += [fx.Send(node_peer(node), m.EndJob(ticket.seq)) for node, ticket in tickets.items()]
    sim.carry_out_all(driver)
    return tickets.values()


def play(seed):
    sim, driver, rng = start(seed)
    work = Program(sim, driver, rng)
    for part in rng.sample([work.wide, work.wide, work.shapes, work.nested, work.spread], rng.randint(1, 2)):
        part()
    if rng.random() < 0.5:
        sim.run_until(lambda: not work.unfinished(), limit=100.0)
    sim.run(sim.now + rng.choice((0.0, rng.uniform(0, 0.3))))
    tickets = end_job(sim, driver)
    sim.run_until(lambda: all(ticket.status != m.PENDING for ticket in tickets), limit=END_S / 2)
    sim.run(sim.now + 1.0)
    for host in sim.hosts.values():
        assert host.core.resources.available == host.core.resources.total, f"seed {seed}"
        assert not host.core.matchmaking.demands, f"seed {seed}"
    sim.kill(driver, 0)
    sim.run(sim.now + REST_S)
    at_rest(sim)


@pytest.mark.parametrize("seed", range(SEEDS))
def test_all_nodes_confirm_the_end_of_a_job_promptly_and_keep_no_worker_for_it(seed):
    for number in range(seed * SEEDS_PER_TEST, (seed + 1) * SEEDS_PER_TEST):
        play(number)


def ask_left_calls(sim, driver):
    """Do one round of _runtime/connect/shutdown.py, and return whether another is needed."""
    tickets = {node: driver.core.tickets.ask() for node in sim.hosts}
    driver.core.effects += [fx.Send(node_peer(node), m.AskLeftCalls(ticket.seq)) for node, ticket in tickets.items()]
    sim.carry_out_all(driver)
    sim.run_until(lambda: all(ticket.status == m.INLINE for ticket in tickets.values()), limit=END_S)
    return any(ticket.value.names or ticket.value.has_ended for ticket in tickets.values())


def relay(seed):
    sim, driver, rng = start(seed)
    codes = [program("actor", seconds=rng.choice((0.001, 0.1))) for _ in range(rng.randint(2, 4))]
    handles = [sim.create(driver, code, cpus=0) for code in codes]
    ticket = driver.core.nested.promote(handles)
    sim.carry_out_all(driver)
    sim.run_until(lambda: ticket.status != m.PENDING, limit=10.0)
    first, *others = rng.choices(handles, k=rng.randint(2, 8))
    code = program("relay", oids=[driver.core.references.oid(handle) for handle in others])
    call = sim.call(driver, first, code, inputs=Inputs(held=others))
    sim.run_until(lambda: call.status == m.INLINE, limit=10.0)
    assert not all(ask_left_calls(sim, driver) for _ in range(10_000)), f"seed {seed}"
    assert len(sim.call_starts) == 1 + len(others), f"seed {seed}"


@pytest.mark.parametrize("seed", range(SEEDS))
def test_the_rounds_at_exit_outlast_a_chain_of_calls_for_which_nothing_waits(seed):
    for number in range(seed * SEEDS_PER_TEST, (seed + 1) * SEEDS_PER_TEST):
        relay(number)

"""Injects one fault at one message of a scenario, for a sample of messages. `ZMESH_FAULTS=all` tries every one.

`ZMESH_FAULTS=300` tries 300 faults per seed. A failure shows the call of `run` that reproduces it.
"""

import os
import random
from collections.abc import Callable

import pytest

from tests.sim import scenarios, store_scenarios
from tests.sim.faults import Fault, Faulty, events_of, faults_of, run

WANTED = os.environ.get("ZMESH_FAULTS", "4")
SEEDS = range(10) if WANTED != "all" else range(1)
SCENARIOS = scenarios.SCENARIOS | store_scenarios.SCENARIOS


def chosen(name: str, seed: int, kinds: Callable[[Faulty], list[Fault]]) -> list[Fault]:
    """Return the faults to try in runs of a scenario with a seed."""
    faults = kinds(run(SCENARIOS[name], seed, None))
    return faults if WANTED == "all" else random.Random(f"{name} {seed}").sample(faults, min(int(WANTED), len(faults)))


def tried(name: str, seed: int, fault: Fault) -> Faulty:
    """Run a scenario with a fault, and return the finished simulation."""
    try:
        return run(SCENARIOS[name], seed, fault)
    except Exception as error:
        raise AssertionError(f"run(SCENARIOS[{name!r}], {seed}, {fault})") from error


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("name", SCENARIOS)
def test_any_single_fault_loses_no_result_and_leaks_nothing(name: str, seed: int) -> None:
    for fault in chosen(name, seed, faults_of):
        tried(name, seed, fault)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("name", [name for name, scenario in SCENARIOS.items() if scenario.hosts > 1])
def test_results_arrive_and_nothing_leaks_when_hosts_join_or_leave_at_any_moment(name: str, seed: int) -> None:
    """No task reruns because a host left either: its objects were copied to other hosts."""
    again = run(SCENARIOS[name], seed, None).again
    for fault in chosen(name, seed, events_of):
        sim = tried(name, seed, fault)
        assert sim.again <= again or sim.struck, f"run(SCENARIOS[{name!r}], {seed}, {fault})"

"""Random programs under random faults must make progress, give the right results and return all resources.

python -m tests.sim.test_degraded FIRST LAST      runs these seeds, and prints one line for each failure
"""

import sys

import pytest

from tests.sim.degraded import PARTITIONS, Degraded, shrink_limits
from tests.sim.faults import REST_S, at_rest
from tests.sim.generated import Program

FAULTS = ("crashes", "raises", "cannot load", "cannot fork", "slow", "memory", "passing memory", "drain", "restart")
FAULTS += ("suspended worker", "closed port", *PARTITIONS)
BOUND_S = 200  # the healthy host alone needs at most about 70 s for the work of all programs
SEEDS_PER_TEST = 20


def finish(sim, programs, when):
    deadline = sim.now + BOUND_S
    while unfinished := [(program.driver.name, program.unfinished()) for program in programs if program.unfinished()]:
        assert sim.now < deadline, f"no progress {when}: {unfinished}"
        sim.run(sim.now + 1)


def play(sim):
    rng = sim.choices
    sim.program_hosts = rng.choices(list(sim.hosts), k=rng.randint(1, 3))
    programs = [Program(sim, sim.driver(f"d{index}", host), rng) for index, host in enumerate(sim.program_hosts)]
    for fault in rng.choices(FAULTS, k=rng.randint(1, 2)):
        sim.at(rng.choice((0.0, rng.uniform(0, 3))), lambda fault=fault: sim.inject(fault))
    sim.run(0.01)
    active = programs
    if len(programs) > 1 and rng.random() < 0.5:
        sleeper, *active = programs
        for part in sleeper.wide, rng.choice((sleeper.shapes, sleeper.nested, sleeper.graph, sleeper.spread)):
            part()
        sim.at(rng.uniform(0, 1), lambda: sim.suspend(sleeper.driver))
    for program in active:
        sim.at(rng.uniform(0, 2), program.generate)
    sim.run(4.0)
    finish(sim, active, "during the faults")
    sim.heal()
    finish(sim, programs, "after the faults")
    for program in programs:
        program.check()
        program.release()
    sim.run(sim.now + REST_S)
    at_rest(sim)


def run_seed(seed):
    with pytest.MonkeyPatch.context() as patch:
        sim = Degraded(seed, shrink_limits(seed, patch))
        try:
            play(sim)
        except Exception as error:
            error.add_note(f"seed {seed}, {len(sim.hosts)} hosts: {', '.join(sim.history)}")
            raise


@pytest.mark.parametrize("seed", range(10))
def test_work_finishes_in_a_degraded_mesh_if_a_healthy_host_can_run_it(seed):
    for number in range(seed * SEEDS_PER_TEST, (seed + 1) * SEEDS_PER_TEST):
        run_seed(number)


@pytest.mark.parametrize("number", [2298, 3027, 4082])
def test_last_retry_waits_for_a_busy_host_rather_than_run_on_a_broken_host(number):
    run_seed(number)


def test_task_that_returns_from_another_host_stays_away_from_the_host_that_could_not_load_it():
    run_seed(4690)


if __name__ == "__main__":
    failures = 0
    for number in range(int(sys.argv[1]), int(sys.argv[2]) + 1):
        try:
            run_seed(number)
        except Exception as error:
            failures += 1
            print(f"{error.__notes__[-1]}: {type(error).__name__} {str(error)[:200]!r}", flush=True)
    sys.exit(f"{failures} seeds failed" if failures else 0)

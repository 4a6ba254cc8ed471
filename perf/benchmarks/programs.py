"""Small programs with the shapes of real ones, on two workers of zmesh, Ray and Dask. Needs root.

    python -m perf.benchmarks.programs [--hosts 2] [--rounds N] [--peers ray,dask] [--only TEXT ...]

Every result is checked. Each turn is a fresh cluster in a network namespace that has only a loopback interface.
"""

import argparse
import statistics
import sys

from perf.support.clusters import run_isolated
from perf.support.program_systems import OPT_IN
from perf.support.table import OURS, ROUNDS_MIN, Round, print_table, rotated
from perf.workloads.task_bench import METG

MEAN = "Overhead in small programs on {hosts}, geometric mean of relative times"


def add_mean(turns: Round, title: str) -> None:
    """Add each system's time relative to that of zmesh, over the programs that it has run."""
    ours = dict(turns[OURS])
    for figures in turns.values():
        if ratios := [
            value / ours[measure] for measure, value in figures.items() if not measure.startswith((METG, OPT_IN))
        ]:
            figures[title] = statistics.geometric_mean(ratios)


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hosts", type=int, choices=(1, 2), default=1)
    parser.add_argument("--rounds", type=int, default=ROUNDS_MIN)
    parser.add_argument("--peers", default="ray,dask", help="separated by commas, or none")
    parser.add_argument("--only", nargs="+", default=[""], metavar="TEXT", help="the rows whose titles contain it")
    options = parser.parse_args()
    names = [OURS, *(name.title() for name in options.peers.split(",") if name != "none")]

    def turn(name: str) -> dict[str, float]:
        return run_isolated(
            sys.executable, "-m", "perf.workloads.program_suite", name.lower(), str(options.hosts), *options.only
        )

    rounds = [{name: turn(name) for name in rotated(names, number)} for number in range(options.rounds)]
    for turns in rounds:
        add_mean(turns, MEAN.format(hosts="one host" if options.hosts == 1 else "two hosts"))
    print_table(rounds)


if __name__ == "__main__":
    main()

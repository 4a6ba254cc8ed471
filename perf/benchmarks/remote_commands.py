"""The CPU time of a job of `zmesh map` on another host, beside a local one. Needs root.

    python -m perf.benchmarks.remote_commands [--rounds N]

A laptop and a host with four CPUs are network namespaces. The figure counts all processes of both, including the
commands, and is the difference between a long and a short run, divided by the additional jobs.
"""

import argparse
import contextlib
import os
import time
from pathlib import Path

from perf.support.table import OURS, Round, print_table
from tests.hosts.share.machines import FULL, Machines

SHORT, LONG = 200, 1400
SETTLE_S = 2.0  # until the workers of a run have exited


def cpu_seconds(namespaces: set[str]) -> float:
    """Return the CPU time of the processes in these network namespaces, including those that have exited."""
    ticks = 0
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if os.readlink(process / "ns/net") in namespaces:
                ticks += sum(map(int, (process / "stat").read_text().rpartition(")")[2].split()[11:15]))
    own = os.times()
    return ticks / os.sysconf("SC_CLK_TCK") + own.children_user + own.children_system


def cost_of_run(lab: Machines, machine: int, jobs: int) -> float:
    """Return the CPU seconds of one run."""
    namespaces = {lab.check(each, "readlink /proc/self/ns/net").strip() for each in range(lab.count)}
    before = cpu_seconds(namespaces)
    output = lab.check(machine, f"mkdir -p work; cd work; seq {jobs} | zmesh map 'sleep 0.02; echo {{}}'")
    assert len(output.split()) == jobs
    time.sleep(SETTLE_S)
    return cpu_seconds(namespaces) - before


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    rounds: list[Round] = [{OURS: {}} for _ in range(parser.parse_args().rounds)]
    with Machines(FULL, start=False) as lab:
        lab.up(1, cpus=4)
        for figures in rounds:
            for row, machine in ("CPU time of a local job, ms", 1), ("CPU time of a job on another host, ms", 0):
                short_s, long_s = (cost_of_run(lab, machine, jobs) for jobs in (SHORT, LONG))
                figures[OURS][row] = 1000 * (long_s - short_s) / (LONG - SHORT)
    print_table(rounds)


if __name__ == "__main__":
    main()
